//! Workloads that send checks to a cluster, and the bookkeeping that verifies their results.

pub mod audit;
pub mod background;
pub mod batch;
pub mod canary;
pub mod ledger;
pub mod outage;
pub mod service;
