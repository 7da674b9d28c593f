//! *All or nothing*: what a check of several shards was charged on some of them, and is told as denied and not charged, was refunded.
//! Where a leaky bucket would have given a place, it was only looked at.
//!
//! A client that dies in between may leave it charged. One that lives to tell has given it back, or says that it is still
//! charged.

use std::collections::BTreeMap;

use quorate_core::ShardId;

use super::replay::Replay;
use super::{Found, Secrets};
use crate::history::{Call, Op, Verdict, is_of_shard};
use crate::load::{LEAKY, OPEN, SHADOW, SHARED};

/// Looks the refund of each such charge up.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>, secrets: &Secrets) -> Found {
    let corrections: BTreeMap<_, _> = replays.iter().map(|(shard, replay)| (*shard, replay.corrections())).collect();
    for (number, op) in ops.iter().enumerate() {
        let (Call::Check(asked), Some(verdict)) = (&op.call, op.outcome.verdict()) else { continue };
        if verdict.allowed || verdict.remembered {
            continue;
        }
        // What a client charged to its own share is in no log.
        for told in verdict.limits.iter().filter(|told| is_of_shard(&told.receipt)) {
            let Some(asked) = asked.iter().find(|asked| *asked.policy == *told.of.0 && asked.key == told.of.1) else {
                return Err(format!("call {number} was told of a limit that it did not ask: {told:?}"));
            };
            let denied_here =
                verdict.limits.iter().any(|limit| limit.receipt == told.receipt && !limit.allowed && !limit.shadow);
            let was_charged = told.allowed && !denied_here && asked.cost > 0;
            let place = told.receipt.position();
            if !was_charged || replays.get(&told.receipt.shard).is_some_and(|replay| replay.is_look(place)) {
                continue;
            }
            if asked.policy == LEAKY && is_denied_before_places(&op.call, verdict) {
                return Err(format!(
                    "call {number} was denied, and took a place of {asked:?} all the same: {verdict:?}"
                ));
            }
            if told.charged {
                continue;
            }
            let Some((policy, key)) = secrets.print(asked.policy, &asked.key) else { continue };
            let refunds = corrections.get(&told.receipt.shard).and_then(|all| all.get(&(place, policy, key)));
            if refunds.is_none() {
                return Err(format!(
                    "call {number} was denied, and its charge of {asked:?} was never given back: {verdict:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Whether a limit has denied that has to be heard before a place is taken. What a client may decide by itself is not waited for so long, and
/// of several leaky buckets one is the first.
fn is_denied_before_places(call: &Call, verdict: &Verdict) -> bool {
    call.asked().iter().filter(|one| one.policy == LEAKY).count() == 1
        && verdict.limits.iter().any(|told| !told.allowed && ![OPEN, SHARED, SHADOW].contains(&&*told.of.0))
}
