//! Code shared by the core benchmarks.
//!
//! This is a separate package with no test targets, so that `cargo test` does not build the other rate limiters or the
//! benchmark harnesses.

pub mod keys;
pub mod load;
pub mod plain_map;
