//! Advice about shards that are nearly full although no policy is named as the cause: many small ones fill them
//! together, or their nodes run a release that reports no shares.

use quorate_client::admin::MemoryBudget;
use quorate_core::{ShardId, caps};

use super::wording::{evictions, group_names};
use crate::human::count;
use crate::views::cluster::{NEARLY_FULL, ShardView, StatusView};
use crate::views::health::Problem;

/// Returns advice about shards that will soon reject checks or evict keys: at most one entry for key capacity, and one
/// for the memory of sliding logs and reservations.
pub(super) fn nearly_full_shards(status: &StatusView) -> impl Iterator<Item = Problem> {
    let advise = |budget: MemoryBudget, percent: fn(&ShardView) -> u32, resource: &str| {
        let has_named_cause = |shard: &ShardView| {
            let mut pressure = status.nodes.iter().flat_map(|node| &node.memory_pressure);
            pressure.any(|entry| entry.budget == budget && entry.shards.contains(&ShardId(shard.id)))
        };
        let is_full = |shard: &&ShardView| percent(shard) >= NEARLY_FULL && !has_named_cause(shard);
        let full: Vec<&ShardView> = status.shards.iter().filter(is_full).collect();
        let highest = full.iter().map(|shard| percent(shard)).max()?;
        let up_to = if full.len() == 1 { "" } else { "up to " };
        let evicted = evictions(full.iter().copied());
        Some(Problem::new(
            "shard_nearly_full",
            format!("{}: {up_to}{highest} % of {resource} used{evicted}", group_names(&full)),
            format!("{}; a full shard follows each policy's `on_full` setting", remedy(budget)),
        ))
    };
    let keys = advise(MemoryBudget::Keys, |shard| shard.keys_percent, "the key capacity");
    let logs =
        advise(MemoryBudget::Bytes, |shard| shard.sliding_logs_percent, "the memory for sliding logs and reservations");
    keys.into_iter().chain(logs)
}

/// Returns the ways to get more of `budget`, or to need less.
pub(super) fn remedy(budget: MemoryBudget) -> String {
    let alternative = match budget {
        MemoryBudget::Keys => format!(
            ", or use shorter windows or faster refills so that keys expire sooner; more than {} keys per shard \
             require more shards (`quorate cluster reshard`)",
            count(caps::KEYS)
        ),
        MemoryBudget::Bytes => format!(
            ", or use sliding_counter for large limits and settle reservations sooner; more than {} MiB per shard \
             requires more shards (`quorate cluster reshard`)",
            caps::LOG_BYTES >> 20
        ),
        MemoryBudget::IdempotencyKeys => {
            ", or send idempotency keys only with calls that need them; each is kept for 10 minutes".to_owned()
        }
        MemoryBudget::Handles => ", or ask for fewer handles, or for ones that expire sooner".to_owned(),
        _ => String::new(),
    };
    format!("raise `memory.state_bytes` on all nodes{alternative}")
}
