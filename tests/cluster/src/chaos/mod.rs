//! Chaos scenarios: operational faults, each injected into real processes under load.
//!
//! ```text
//!  start cluster and load ─► warm up ─► inject fault ─► remove fault ─► healthy ─► verify each key against its limit,
//!          [trial]                       [scenarios]                                and each charge against the logs
//! ```
//!
//! `just chaos` runs every scenario with one network namespace per node. `cargo test` runs some of them on loopback.

mod catalog;
pub mod drift_probe;
pub mod outcome;
mod scenarios;
pub mod trial;

pub use catalog::{Environment, Scenario};
pub use outcome::Outcome;
pub use trial::Trial;
