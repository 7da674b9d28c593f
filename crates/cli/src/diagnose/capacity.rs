//! Advice about shards that are nearly full.

use quorate_core::caps;

use super::wording::group_names;
use crate::human::count;
use crate::views::cluster::{NEARLY_FULL, ShardView, StatusView};
use crate::views::health::Problem;

/// Returns advice about shards that will soon reject checks or evict keys: at most one entry for key capacity, and one
/// for the memory of sliding logs and reservations.
pub(super) fn nearly_full_shards(status: &StatusView) -> impl Iterator<Item = Problem> {
    let advise = |percent: fn(&ShardView) -> u32, resource: &str, remedy: &str| {
        let full: Vec<&ShardView> = status.shards.iter().filter(|shard| percent(shard) >= NEARLY_FULL).collect();
        let highest = full.iter().map(|shard| percent(shard)).max()?;
        let up_to = if full.len() == 1 { "" } else { "up to " };
        let evicted = match full.iter().map(|shard| shard.evicted).sum::<u64>() {
            0 => String::new(),
            keys => format!("; keys evicted so far, which may have had their usage reset: {}", count(keys)),
        };
        Some(Problem::new(
            "shard_nearly_full",
            format!("{}: {up_to}{highest} % of {resource} used{evicted}", group_names(&full)),
            format!("{remedy}; a full shard follows each policy's `on_full` setting"),
        ))
    };
    let keys = advise(
        |shard| shard.keys_percent,
        "the key capacity",
        &format!(
            "raise `memory.state_bytes` on all nodes, or use shorter windows or faster refills so that keys expire \
             sooner; more than {} keys per shard require a cluster with more shards",
            count(caps::KEYS)
        ),
    );
    let logs = advise(
        |shard| shard.sliding_logs_percent,
        "the memory for sliding logs and reservations",
        &format!(
            "raise `memory.state_bytes` on all nodes, or use sliding_counter for large limits and settle reservations \
             sooner; more than {} MiB per shard requires a cluster with more shards",
            caps::LOG_BYTES >> 20
        ),
    );
    keys.into_iter().chain(logs)
}
