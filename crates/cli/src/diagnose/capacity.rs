//! Advice about shards that are nearly full although no policy is named as the cause: many small ones fill them
//! together.

use quorate_client::admin::MemoryBudget;
use quorate_core::ShardId;

use super::wording::{evictions, group_names};
use crate::human::{bytes, count};
use crate::views::cluster::{NEARLY_FULL, ShardView, StatusView};
use crate::views::health::Problem;

/// The name of [`MemoryBudget::Bytes`]. A status does not say which of these fills it.
pub(super) const BYTES_BUDGET: &str = "memory for recorded usage, plans, overrides, logs and reservations";

/// Returns advice about shards that will soon reject checks or evict keys: at most one entry for key capacity, and one
/// for the budget of bytes.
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
        let cap = cap(status, budget);
        let remedy = remedy(budget, cap, full.iter().any(|shard| is_at_cap(shard, budget, cap)));
        Some(Problem::new(
            "shard_nearly_full",
            format!("{}: {up_to}{highest} % of {resource} used{evicted}", group_names(&full)),
            format!("{remedy}; a full shard follows each policy's `on_full` setting"),
        ))
    };
    let keys = advise(MemoryBudget::Keys, |shard| shard.keys_percent, "the key capacity");
    let logs = advise(MemoryBudget::Bytes, |shard| shard.sliding_logs_percent, &format!("the {BYTES_BUDGET}"));
    keys.into_iter().chain(logs)
}

/// Returns the most of `budget` that one shard can hold, however much memory its nodes have.
pub(super) fn cap(status: &StatusView, budget: MemoryBudget) -> u64 {
    let mut reports = status.shards.iter().flat_map(|shard| &shard.replicas).flat_map(|replica| &replica.budgets);
    reports.find(|report| report.budget == budget).map_or(u64::MAX, |report| report.cap)
}

/// Returns whether `shard` reports that `budget` has reached its [`cap`].
pub(super) fn is_at_cap(shard: &ShardView, budget: MemoryBudget, cap: u64) -> bool {
    let mut reports = shard.replicas.iter().flat_map(|replica| &replica.budgets);
    reports.any(|status| status.budget == budget && status.bound >= cap)
}

/// Returns the ways to get more of `budget`, or to need less.
pub(super) fn remedy(budget: MemoryBudget, cap: u64, is_at_cap: bool) -> String {
    let raise = "raise `memory.state_bytes` on all nodes";
    let need_less = match budget {
        MemoryBudget::Keys => "use shorter windows or faster refills so that keys expire sooner",
        MemoryBudget::Bytes => {
            "use fewer or shorter keys with `record_usage`, plans and overrides, replace a large sliding_log with \
             sliding_counter, and end reservations and permits sooner"
        }
        MemoryBudget::IdempotencyKeys => {
            "send request IDs in place of idempotency keys, with a shorter `request_ttl_ms`"
        }
        MemoryBudget::Handles => "ask for fewer handles, or for ones that expire sooner",
        _ => return raise.to_owned(),
    };
    let most = if budget == MemoryBudget::Keys { format!("{} keys", count(cap)) } else { bytes(cap) };
    if is_at_cap {
        format!(
            "add shards (`quorate cluster reshard`), or {need_less}; a shard holds at most {most} on any machine, and \
             keys with one {{tag}} stay on one shard"
        )
    } else {
        format!("{raise}, or {need_less}; more than {most} per shard require more shards (`quorate cluster reshard`)")
    }
}
