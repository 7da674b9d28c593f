//! *Never twice*: a check is executed once, however often it was sent, and so is whatever gives its charge back; and where the
//! client says that nothing was charged, it was not, or it was given back.

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_core::{Command, Fingerprint, Position, ShardId};

use super::replay::Replay;
use super::{Found, Secrets};
use crate::history::{Call, Op, Outcome};
use crate::load::TAGS;

/// Whether its keys may fall to several shards: those with the same `{part}` never do.
pub(super) fn spans_shards(call: &Call) -> bool {
    let Call::Check(asked) = call else { return false };
    let part = |key: &str| key.split_once('}').map(|(part, _)| part.to_owned());
    asked.iter().any(|one| part(&one.key) != part(&asked[0].key))
}

/// Finds the calls that bear a tag in the log.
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
                return Err(format!("the charge {charge:?} on {shard} was given back {times} times"));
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
        // One of several shards is asked anew where a part could not be answered, once the others' charges are given back.
        let anew = spans_shards(&op.call);
        if (places.len() > 1 && !anew) || places.iter().filter(stands).count() > 1 {
            return Err(format!("call {number} was executed {} times: {places:?}", places.len()));
        }
        match &op.outcome {
            Outcome::Failed { may_have_charged: false, text, .. } => {
                let Some(_) = places.iter().find(stands) else { continue };
                return Err(format!("call {number} failed ({text}) as not charged, and was executed at {places:?}"));
            }
            Outcome::Decided(verdict) if !verdict.is_partial => {
                // The tag is the limit named last, and its policy is always in force.
                let Some(told) = verdict.limits.last() else {
                    return Err(format!("call {number} was answered without a word of its tag"));
                };
                let said = (told.receipt.shard, told.receipt.position());
                let is_look = replays.get(&said.0).is_some_and(|replay| replay.is_look(said.1));
                let expected: &[_] = if told.receipt.is_logged() && !is_look { &[said] } else { &[] };
                let last = || places.iter().filter(stands).all(|place| *place == said);
                let fits =
                    if anew { last() && expected.iter().all(|said| places.contains(said)) } else { places == expected };
                if !fits {
                    return Err(format!("call {number} was answered from {said:?}, and was executed at {places:?}"));
                }
            }
            _ => {}
        }
    }
    Ok(())
}
