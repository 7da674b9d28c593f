//! Checker `receipts` (real-time order): a call that starts after another call has returned is decided at a later
//! position of the shard's log. An unlogged denial also never overtakes a command that the same leader stamped earlier
//! and that may give allowance back to its keys. No leader decides without the log once its successor has committed an
//! entry. So an unlogged peek is never stale: it is at or after every decision that any caller had seen.

use std::collections::BTreeMap;

use quorate_core::{Position, Receipt, ShardId};

use super::escrow::gives_back;
use super::{CheckResult, KeySpace, Logs};
use crate::workload::history::Op;

/// The time by which an observation may precede the event that it records: one tick, in microseconds.
const OBSERVATION_SLACK_US: i64 = 8_000;

/// Checks that each decision's position is after those of all decisions on its shard that returned before the call
/// started. Only the receipts for which `counts` holds are compared.
pub fn check(ops: &[Op], counts: fn(&Receipt) -> bool) -> CheckResult {
    enum Event {
        Returned(Position, usize),
        Started(Position, usize),
    }
    let mut events: BTreeMap<ShardId, Vec<(i64, u8, Event)>> = BTreeMap::new();
    for (number, op) in ops.iter().enumerate() {
        let (Some(verdict), Some(ended_at)) = (op.outcome.verdict(), op.ended_at) else { continue };
        if verdict.remembered {
            continue; // A cached denial was decided before the call; `remembered` checks it.
        }
        for (receipt, _) in verdict.parts().into_iter().filter(|(receipt, _)| counts(receipt)) {
            let (position, events) = (receipt.position(), events.entry(receipt.shard).or_default());
            // At equal times, sort starts before returns: the true order is unknown, so the calls count as concurrent.
            events.push((op.started_at, 0, Event::Started(position, number)));
            events.push((ended_at, 1, Event::Returned(position, number)));
        }
    }
    for (shard, mut events) in events {
        events.sort_by_key(|(at, kind, _)| (*at, *kind));
        let mut last = None;
        for (_, _, event) in events {
            match event {
                Event::Returned(position, number) => last = last.max(Some((position, number))),
                Event::Started(position, number) => {
                    if let Some((before, other)) = last
                        && position <= before
                    {
                        return Err(format!(
                            "call {number} on {shard} started after call {other} returned, but was decided at {position:?}, \
                             which is not after {before:?}"
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}

/// Checks that no unlogged decision answers a call that started after an entry of a later term was applied.
pub fn leader_leases(ops: &[Op], logs: &Logs) -> CheckResult {
    // The time at which the first entry of each term was observed.
    let mut begun: BTreeMap<(ShardId, u64), i64> = BTreeMap::new();
    for (shard, log) in logs {
        log.values().for_each(|entry| _ = begun.entry((*shard, entry.term)).or_insert(entry.observed_at));
    }
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict().filter(|verdict| !verdict.remembered) else { continue };
        for (receipt, _) in verdict.parts().into_iter().filter(|(receipt, _)| !receipt.is_logged()) {
            let mut later = begun.range((receipt.shard, receipt.term.0 + 1)..(receipt.shard, u64::MAX));
            if let Some(((_, term), _)) = later.find(|(_, at)| **at + OBSERVATION_SLACK_US < op.started_at) {
                return Err(format!(
                    "call {number} was decided without the log at {receipt:?}, but started after term {term} had begun"
                ));
            }
        }
    }
    Ok(())
}

/// Checks that nothing that may give allowance back to a key was in flight when the leader denied it without the log.
pub fn unlogged(ops: &[Op], logs: &Logs, key_space: &KeySpace) -> CheckResult {
    for (number, op) in ops.iter().enumerate() {
        let Some(verdict) = op.outcome.verdict().filter(|verdict| !verdict.remembered) else { continue };
        for (receipt, limits) in verdict.parts().into_iter().filter(|(receipt, _)| !receipt.is_logged()) {
            let Some(log) = logs.get(&receipt.shard) else { continue };
            let denied = limits.iter().filter(|result| !result.allowed);
            let denied: Vec<_> =
                denied.filter_map(|result| key_space.fingerprint(&result.policy, &result.key)).collect();
            let later = log.range(receipt.index.0 + 1..).take_while(|(_, entry)| entry.term == receipt.term.0);
            let overtaken = later.flat_map(|(_, entry)| entry.steps()).take_while(|step| step.stamp < receipt.stamp);
            let mut commands = overtaken.flat_map(|step| &step.group.commands);
            let found = commands.find(|(_, it)| denied.iter().any(|(policy, key)| gives_back(it, *policy, *key)));
            if let Some(command) = found {
                return Err(format!(
                    "call {number} was denied without the log at {receipt:?} while {command:?} was in flight"
                ));
            }
        }
    }
    Ok(())
}
