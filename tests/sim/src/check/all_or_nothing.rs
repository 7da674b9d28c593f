//! Checker `all or nothing`: if a multi-shard check is denied and reports a limit as not charged, any charge to that
//! limit was refunded. A leaky bucket in such a check is only peeked at, so it loses no queue slot.
//!
//! A client that dies during the check may leave a charge behind. A client that returns a decision has either refunded
//! the charge or reports the limit as still charged.

use std::collections::BTreeMap;

use quorate_core::ShardId;

use super::replay::Replay;
use super::{Found, Secrets};
use crate::history::{Call, Op, Verdict, is_of_shard};
use crate::load::{LEAKY, OPEN, SHADOW, SHARED};

/// Checks that the log has a refund for each charge of a denied check that is reported as not charged.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, secrets: &Secrets) -> Found {
    let corrections: BTreeMap<_, _> = replays.iter().map(|(shard, replay)| (*shard, replay.corrections())).collect();
    for (number, op) in ops.iter().enumerate() {
        let (Call::Check(asked), Some(verdict)) = (&op.call, op.outcome.verdict()) else { continue };
        if verdict.allowed || verdict.remembered {
            continue;
        }
        // Charges to a client's local share are not in any log.
        for told in verdict.limits.iter().filter(|told| is_of_shard(&told.receipt)) {
            let Some(asked) = asked.iter().find(|asked| *asked.policy == *told.of.0 && asked.key == told.of.1) else {
                return Err(format!("call {number} returned a result for a limit that it did not request: {told:?}"));
            };
            let denied_here =
                verdict.limits.iter().any(|limit| limit.receipt == told.receipt && !limit.allowed && !limit.shadow);
            let was_charged = told.allowed && !denied_here && asked.cost > 0;
            let place = told.receipt.position();
            if !was_charged || replays.get(&told.receipt.shard).is_some_and(|replay| replay.is_look(place)) {
                continue;
            }
            if asked.policy == LEAKY && is_denied_before_places(&op.call, verdict) {
                return Err(format!("call {number} was denied, but still took a queue slot of {asked:?}: {verdict:?}"));
            }
            if told.charged {
                continue;
            }
            let Some((policy, key)) = secrets.print(asked.policy, &asked.key) else { continue };
            let refunds = corrections.get(&told.receipt.shard).and_then(|all| all.get(&(place, policy, key)));
            if refunds.is_none() {
                return Err(format!(
                    "call {number} was denied, but its charge of {asked:?} was never refunded: {verdict:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether the check was denied by a limit that the client must wait for before it charges the leaky bucket.
/// The client does not wait that long for limits that have a fallback. Checks with several leaky buckets are exempt,
/// because one of the buckets has to be charged first.
fn is_denied_before_places(call: &Call, verdict: &Verdict) -> bool {
    call.asked().iter().filter(|one| one.policy == LEAKY).count() == 1
        && verdict.limits.iter().any(|told| !told.allowed && ![OPEN, SHARED, SHADOW].contains(&&*told.of.0))
}
