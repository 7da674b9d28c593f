//! The workload: the policies, the calls that the simulated clients make, and the history that records them.

pub mod application;
pub mod billing;
mod bursts;
mod calls;
pub mod flood;
mod floors;
pub mod history;
pub mod idempotent;
pub mod mix;
mod operations;
pub mod overrides;
pub mod plans;
pub mod policies;
pub mod quotas;
pub mod requests;
pub mod service;
mod splits;
mod supplied;
