//! The integration tests of the CLI. None of them needs a cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backtest;
mod golden;
mod vectors;
