//! Support code for the tests that run Quorate as real processes on real disks.
//!
//! A [`harness::Cluster`] runs `quorated` processes in a temporary directory and keeps their logs beside their data.
//! Tests drive it with a [`load`] and inject [`faults`]. They [`wait`] for conditions instead of sleeping.

pub mod chaos;
pub mod faults;
pub mod fuzz;
pub mod harness;
pub mod load;
pub mod random;
pub mod upgrade;
pub mod wait;
