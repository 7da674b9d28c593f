//! Checker `all or nothing`: if a multi-shard check is denied and reports a limit as not charged, any charge to that
//! limit was refunded. A leaky bucket in such a check is only peeked at, so it loses no queue slot.
//!
//! A client that dies during the check may leave a charge behind. A client that returns a decision has either refunded
//! the charge or reports the limit as still charged.

use std::collections::BTreeMap;

use quorate_core::ShardId;

use super::replay::{self, Replay};
use super::{CheckResult, KeySpace};
use crate::workload::history::{Call, Op, Verdict, is_from_shard};
use crate::workload::policies::{FAIL_OPEN, LEAKY, LOCAL_SHARE, SHADOW};

/// Checks that the log has a refund for each charge of a denied check that is reported as not charged.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, key_space: &KeySpace) -> CheckResult {
    let corrections = replay::corrections(replays);
    for (number, op) in ops.iter().enumerate() {
        let (Call::Check(requested), Some(verdict)) = (&op.call, op.outcome.verdict()) else { continue };
        if verdict.allowed || verdict.remembered {
            continue;
        }
        // Charges to a client's local share are not in any log.
        for result in verdict.limits.iter().filter(|result| is_from_shard(&result.receipt)) {
            let Some(requested) =
                requested.iter().find(|requested| *requested.policy == *result.policy && requested.key == result.key)
            else {
                return Err(format!("call {number} returned a result for a limit that it did not request: {result:?}"));
            };
            let denied_here =
                verdict.limits.iter().any(|limit| limit.receipt == result.receipt && !limit.allowed && !limit.shadow);
            let was_charged = result.allowed && !denied_here && requested.cost > 0;
            let position = result.receipt.position();
            if !was_charged || replays.get(&result.receipt.shard).is_some_and(|replay| replay.is_peek(position)) {
                continue;
            }
            if requested.policy == LEAKY && is_denied_before_leaky_bucket(&op.call, verdict) {
                return Err(format!(
                    "call {number} was denied, but still took a queue slot of {requested:?}: {verdict:?}"
                ));
            }
            if result.charged {
                continue;
            }
            let Some((_, key)) = key_space.fingerprint(requested.policy, &requested.key) else { continue };
            if !corrections.contains_key(&((result.receipt.shard, position), key)) {
                return Err(format!(
                    "call {number} was denied, but its charge of {requested:?} was never refunded: {verdict:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns whether the check was denied by a limit that the client must wait for before it charges the leaky bucket.
/// The client does not wait that long for limits that have a fallback. Checks with several leaky buckets are exempt,
/// because one of the buckets has to be charged first.
fn is_denied_before_leaky_bucket(call: &Call, verdict: &Verdict) -> bool {
    call.limits().iter().filter(|one| one.policy == LEAKY).count() == 1
        && verdict
            .limits
            .iter()
            .any(|result| !result.allowed && ![FAIL_OPEN, LOCAL_SHARE, SHADOW].contains(&&*result.policy))
}
