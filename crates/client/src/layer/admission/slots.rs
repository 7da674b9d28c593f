//! Finds the slot that counts a caller's deferred requests, and records in it what decisions show.

use crate::caps;
use crate::client::Client;
use crate::local::guard_slots::GuardSlots;
use crate::types::check_spec::Limit;
use crate::types::decision::Decision;

/// Returns the units of the deferred requests that one process may have.
pub(super) fn margin(cost: u64) -> u64 {
    cost.saturating_mul(caps::GUARD_MARGIN.into())
}

pub(super) fn slots_of(client: &Client) -> &GuardSlots {
    client.dispatcher.guard_slots.get_or_init(GuardSlots::default)
}

pub(super) fn slot_of<'a>(client: &'a Client, limits: &[Limit<'_>]) -> (&'a GuardSlots, usize) {
    let slots = slots_of(client);
    (slots, slots.index_of(limits.iter().map(Limit::name)))
}

/// Marks the slot if `decision` shows that one of its limits could not pay for the margin. A denial by another limit has
/// changed nothing, so it does not disturb the requests that wait.
pub(super) fn learn(slots: &GuardSlots, index: usize, decision: &Decision, is_own: impl Fn((&str, &str)) -> bool) {
    for limit in decision.limits.iter().filter(|limit| !limit.shadow && is_own((&limit.policy, &limit.key))) {
        if !limit.allowed || (decision.allowed && limit.remaining < margin(limit.cost)) {
            slots.mark_low(index, limit.reset_after.max(limit.retry_after.unwrap_or_default()));
        }
    }
}
