//! Tools for running many seeds: batches, shrinking, and the table of planted faults.

pub mod batch;
pub mod planted;
pub mod shrink;
