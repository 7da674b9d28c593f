//! Checker `never twice`: a check, refund or settlement is executed at most once, however often it is retried. If the
//! client reports that nothing was charged, then nothing was charged or the charge was refunded.

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_core::{Fingerprint, Position, ShardCommand, ShardId};

use super::replay::{self, Replay};
use super::{CheckResult, KeySpace};
use crate::workload::history::{Call, LimitRequest, Op, Outcome};
use crate::workload::policies::{LEASED, PERMITS, TAGS};

/// Returns whether the call is a check whose keys may belong to several shards. Keys with the same `{...}` routing
/// prefix always share a shard, but the client treats a lease like another shard.
pub(super) fn spans_shards(call: &Call) -> bool {
    let Call::Check(requested) = call else { return false };
    let part = |key: &str| key.split_once('}').map(|(part, _)| part.to_owned());
    let is_apart = |one: &LimitRequest| part(&one.key) != part(&requested[0].key) || LEASED.contains(&one.policy);
    requested.len() > 1 && requested.iter().any(is_apart)
}

/// Checks that no charge is corrected twice, and that the executions of each tagged call match its outcome.
pub fn check(
    ops: &[Op],
    replays: &BTreeMap<ShardId, Replay>,
    charged: &HashSet<(ShardId, Position)>,
    key_space: &KeySpace,
) -> CheckResult {
    let mut executed: HashMap<Fingerprint, Vec<(ShardId, Position)>> = HashMap::new();
    let corrected = replay::corrections(replays);
    if let Some((charge, times)) =
        corrected.iter().filter(|(_, times)| **times > 1).min_by_key(|((place, _), _)| *place)
    {
        return Err(format!("the charge {charge:?} was refunded or settled {times} times"));
    }
    let tags = key_space.fingerprint(TAGS, "").map(|(id, _)| id);
    for (shard, replay) in replays {
        for (position, command) in replay.own() {
            let ShardCommand::Check(check) = command else { continue };
            for limit in check.limits.iter().filter(|limit| Some(limit.policy) == tags && !check.peek) {
                executed.entry(limit.key).or_default().push((*shard, *position));
            }
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let Some((_, fingerprint)) = op.tag.as_ref().and_then(|tag| key_space.fingerprint(TAGS, tag)) else { continue };
        let positions = executed.get(&fingerprint).map(Vec::as_slice).unwrap_or_default();
        let is_still_charged =
            |place: &&(ShardId, Position)| charged.contains(place) && !corrected.contains_key(&(**place, fingerprint));
        // If one part of a multi-shard check fails, the client refunds the other parts and sends the whole check again.
        // It also asks once more for a permit that was denied, and so not charged, while it was releasing one.
        let is_asked_again = matches!(positions, [first] | [first, _] if !charged.contains(first))
            && op.call.limits().iter().any(|one| one.policy == PERMITS);
        let may_be_resent = spans_shards(&op.call) || is_asked_again;
        if (positions.len() > 1 && !may_be_resent) || positions.iter().filter(is_still_charged).count() > 1 {
            return Err(format!("call {number} was executed {} times: {positions:?}", positions.len()));
        }
        match &op.outcome {
            Outcome::Failed { may_have_charged: false, text, .. } => {
                let Some(_) = positions.iter().find(is_still_charged) else { continue };
                return Err(format!(
                    "call {number} failed ({text}) and reported that nothing was charged, but was executed at {positions:?}"
                ));
            }
            Outcome::Decided(verdict) if !verdict.is_partial => {
                // The tag is the last limit of the check, and its policy is always enforced, so it always has a result.
                let Some(result) = verdict.limits.last() else {
                    return Err(format!("call {number} returned no result for its tag"));
                };
                let reported = (result.receipt.shard, result.receipt.position());
                let is_peek = replays.get(&reported.0).is_some_and(|replay| replay.is_peek(reported.1));
                let expected: &[_] = if result.receipt.is_logged() && !is_peek { &[reported] } else { &[] };
                let last = || positions.iter().filter(is_still_charged).all(|place| *place == reported);
                let is_consistent = if may_be_resent {
                    last() && expected.iter().all(|reported| positions.contains(reported))
                } else {
                    positions == expected
                };
                if !is_consistent {
                    return Err(format!(
                        "call {number} returned a receipt for {reported:?}, but was executed at {positions:?}"
                    ));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
