//! Checker `never twice`: a check, refund or settlement is executed at most once, however often it is retried. If the
//! client reports that nothing was charged, then nothing was charged or the charge was refunded.

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_core::{Command, Fingerprint, Position, ShardId};

use super::replay::Replay;
use super::{Found, Secrets};
use crate::history::{Call, Op, Outcome};
use crate::load::TAGS;

/// Returns whether the call is a check whose keys may belong to several shards. Keys with the same `{...}` routing
/// prefix always share a shard.
pub(super) fn spans_shards(call: &Call) -> bool {
    let Call::Check(asked) = call else { return false };
    let part = |key: &str| key.split_once('}').map(|(part, _)| part.to_owned());
    asked.iter().any(|one| part(&one.key) != part(&asked[0].key))
}

/// Checks that no charge is corrected twice, and that the executions of each tagged call match its outcome.
pub fn check(
    ops: &[Op],
    replays: &BTreeMap<ShardId, Replay>,
    charged: &HashSet<(ShardId, Position)>,
    secrets: &Secrets,
) -> Found {
    let mut executed: HashMap<Fingerprint, Vec<(ShardId, Position)>> = HashMap::new();
    let mut corrected = HashMap::new();
    let tags = secrets.print(TAGS, "").map(|(id, _)| id);
    for (shard, replay) in replays {
        for (charge, times) in replay.corrections() {
            if times > 1 {
                return Err(format!("the charge {charge:?} on {shard} was refunded or settled {times} times"));
            }
            corrected.insert((*shard, charge.0, charge.2), times);
        }
        for (position, (_, command)) in &replay.executed {
            let Command::Check(check) = command else { continue };
            for limit in check.limits.iter().filter(|limit| Some(limit.policy) == tags && !check.peek) {
                executed.entry(limit.key).or_default().push((*shard, *position));
            }
        }
    }
    for (number, op) in ops.iter().enumerate() {
        let Some((_, print)) = op.tag.as_ref().and_then(|tag| secrets.print(TAGS, tag)) else { continue };
        let places = executed.get(&print).map(Vec::as_slice).unwrap_or_default();
        let stands = |place: &&(ShardId, Position)| {
            charged.contains(place) && !corrected.contains_key(&(place.0, place.1, print))
        };
        // If one part of a multi-shard check fails, the client refunds the other parts and sends the whole check again.
        let anew = spans_shards(&op.call);
        if (places.len() > 1 && !anew) || places.iter().filter(stands).count() > 1 {
            return Err(format!("call {number} was executed {} times: {places:?}", places.len()));
        }
        match &op.outcome {
            Outcome::Failed { may_have_charged: false, text, .. } => {
                let Some(_) = places.iter().find(stands) else { continue };
                return Err(format!(
                    "call {number} failed ({text}) and reported that nothing was charged, but was executed at {places:?}"
                ));
            }
            Outcome::Decided(verdict) if !verdict.is_partial => {
                // The tag is the last limit of the check, and its policy is always enforced, so it always has a result.
                let Some(told) = verdict.limits.last() else {
                    return Err(format!("call {number} returned no result for its tag"));
                };
                let said = (told.receipt.shard, told.receipt.position());
                let is_look = replays.get(&said.0).is_some_and(|replay| replay.is_look(said.1));
                let expected: &[_] = if told.receipt.is_logged() && !is_look { &[said] } else { &[] };
                let last = || places.iter().filter(stands).all(|place| *place == said);
                let fits =
                    if anew { last() && expected.iter().all(|said| places.contains(said)) } else { places == expected };
                if !fits {
                    return Err(format!(
                        "call {number} returned a receipt for {said:?}, but was executed at {places:?}"
                    ));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
