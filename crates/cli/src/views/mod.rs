//! The output of each command, as plain data rendered by pure functions, so that it can be tested without a cluster.

pub(crate) mod audit;
pub mod bench;
pub mod bench_url;
pub(crate) mod capacity;
pub(crate) mod cert;
pub mod check;
pub mod cluster;
pub(crate) mod context;
pub(crate) mod credits;
pub(crate) mod erase;
pub(crate) mod explain;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod health;
pub(crate) mod keys;
pub mod node;
pub(crate) mod overrides;
pub(crate) mod plans;
pub mod policy;
pub(crate) mod reservation;
pub mod security;
pub mod shard;
pub mod snapshot;
pub(crate) mod token;
pub(crate) mod upgrade;

/// The last line of a dry run's output.
const DRY_RUN: &str = "nothing was changed: this was a dry run\n";

/// Returns `text`, or `-` for an empty table cell.
pub(crate) fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".into())
}

/// Formats bytes as lowercase hex.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
