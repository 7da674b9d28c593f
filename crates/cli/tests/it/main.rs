//! The integration tests of the CLI. None of them needs a cluster.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backtest;
mod backtest_logs;
mod credentials;
mod golden;
mod oversized;
mod vectors;
