//! A stateless gateway in front of a Quorate cluster.
