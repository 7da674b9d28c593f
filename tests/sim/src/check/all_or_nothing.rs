//! Checker `all or nothing`: if a multi-shard check is denied and reports a limit as not charged, any charge to that
//! limit was refunded. A leaky bucket in such a check is only peeked at, so it loses no queue slot.
//!
//! A refund in the log does not prove that the next caller finds the units. So a token bucket's level afterward is
//! compared with the level that it would have had without the charge.
//!
//! A client that dies during the check may leave a charge behind. A client that returns a decision has either refunded
//! the charge or reports the limit as still charged.

use std::collections::{BTreeMap, HashSet};

use quorate_core::{Index, Position, ShardCommand, ShardEntry, ShardId};
use quorate_law::Time;

use super::never_over::{BucketRefund, ModelResults};
use super::replay::{self, Replay};
use super::{CheckResult, Entry, KeySpace, Logs};
use crate::common::coverage::{Coverage, Fault};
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

/// Checks that a token bucket has its allowance again after the charge of a denied call is undone. The bucket may lack
/// only what other commands have asked for meanwhile. [`never_over`](super::never_over) has shown that callers get what the model has.
pub fn check_allowances(
    ops: &[Op],
    logs: &Logs,
    replays: &BTreeMap<ShardId, Replay>,
    results: &ModelResults,
    coverage: &Coverage,
) -> CheckResult {
    let denials = ops.iter().filter_map(|op| op.outcome.verdict()).filter(|verdict| !verdict.allowed);
    let denied: HashSet<_> =
        denials.flat_map(|it| &it.limits).map(|it| (it.receipt.shard, it.receipt.position())).collect();
    for (shard, refunds) in &results.bucket_refunds {
        let replay = &replays[shard];
        for refund @ BucketRefund { at, receipt, key, charge, before } in refunds {
            let bound = replay.rollbacks.get(&(*at, *key)).copied();
            if bound.is_none() && !denied.contains(&(*shard, *receipt)) {
                continue;
            }
            let Some((asked, taken)) = asked_since(&logs[shard], refund).zip(before.taken_since(charge)) else {
                continue;
            };
            let level_after = |taken| {
                let mut bucket = before.clone();
                bucket.roll_back(charge, taken);
                bucket.level().expect("the key is a token bucket")
            };
            let (found, due) = (level_after(bound.unwrap_or(u64::MAX)), level_after(asked.saturating_add(taken)));
            if found < due {
                return Err(format!(
                    "{shard} {at:?}: a denied call leaves its bucket with {found} units, not {due}: {refund:?}"
                ));
            }
            coverage.add(Fault::RefillRolledBack, (due > level_after(u64::MAX)).into());
        }
    }
    Ok(())
}

/// Returns the units that the commands between a charge and its `refund` ask of their key, granted or not. Returns
/// `None` after a failover, a split, a forfeit or a change of numbers, where the semantics promise only a refund.
fn asked_since(log: &BTreeMap<u64, Entry>, refund: &BucketRefund) -> Option<u64> {
    let term = log.get(&refund.receipt.index.0)?.term;
    let is_recent = |stamp: i64| Time::from(stamp) >= refund.charge.at;
    let entries =
        log.range(..=refund.at.index.0).rev().take_while(|(_, entry)| entry.stamps().last().is_none_or(is_recent));
    let (mut asked, mut has_reservation) = (0, false);
    for (index, entry) in entries {
        if entry.term > term
            || matches!(
                entry.proposal,
                Some(ShardEntry::Policies { .. } | ShardEntry::Forfeit { .. } | ShardEntry::Split { .. })
            )
        {
            return None;
        }
        for (place, command) in (0..).zip(entry.commands()) {
            let position = Position { index: Index(*index), place };
            let nth = command.keys().position(|(_, key)| key == refund.key);
            match (command.unwrapped(), nth) {
                _ if position == refund.receipt || position >= refund.at => {}
                (ShardCommand::ChangePolicies(_), _) => return None,
                (ShardCommand::Assign(_) | ShardCommand::Erase(_), _)
                    if command.keys().any(|(_, key)| key.ring == refund.key.ring) =>
                {
                    return None;
                }
                (ShardCommand::SetOverride { .. } | ShardCommand::RemoveOverride { .. }, Some(_)) => return None,
                (ShardCommand::Settle { actual, .. }, Some(nth)) => asked += actual[nth].get(),
                (ShardCommand::Adjust { units: units @ 1.., .. }, Some(_)) => asked += units.unsigned_abs(),
                (command, Some(nth))
                    if let Some(command) = command.as_check()
                        && !command.check().peek =>
                {
                    asked += command.check().limits[nth].cost.get();
                    has_reservation |= command.kind().ttl().is_some();
                }
                _ => {}
            }
        }
    }
    // Beside a reservation with the same stamp, the leader counts the charge itself too.
    Some(asked + if has_reservation || refund.charge.expires.is_some() { refund.charge.cost } else { 0 })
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
