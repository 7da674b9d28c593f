//! The output of each command, as plain data rendered by pure functions, so that it can be tested without a cluster.

pub(crate) mod audit;
pub(crate) mod bench;
pub(crate) mod bench_url;
pub(crate) mod capacity;
pub(crate) mod cert;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod context;
pub(crate) mod credits;
pub(crate) mod erase;
pub(crate) mod explain;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod health;
pub(crate) mod keys;
pub(crate) mod node;
pub(crate) mod overrides;
pub(crate) mod plans;
pub(crate) mod policy;
pub(crate) mod reservation;
pub(crate) mod security;
pub(crate) mod shard;
pub(crate) mod snapshot;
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
