//! Integration tests of the simulator.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cli;
