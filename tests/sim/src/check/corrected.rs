//! *Corrected*: a refund or a settlement that was told as done stands in the log of every shard that had charged, however often it
//! had to be sent, and a settlement with what its caller said; one that was told as not done does not stand there. And its caller hears how
//! many limits it has changed. That none stands there twice is for [`never_twice`](super::never_twice) to say.
//!
//! What a client had granted on its own share, it also corrects by itself; that stands in no log.

use std::collections::{BTreeMap, HashMap};

use quorate_core::{Command, Position, Receipt, ShardId};

use super::Found;
use super::replay::Replay;
use crate::history::{Call, Op, Outcome, is_of_shard};

/// Every charge that was corrected, by its place, and what a settlement says that was used of its limits.
fn corrections(replay: &Replay) -> BTreeMap<Position, Vec<u64>> {
    let correction = |(_, command): &(i64, Command)| match command {
        Command::Refund { receipt, .. } => Some((*receipt, Vec::new())),
        Command::Settle { receipt, actual, .. } => Some((*receipt, actual.iter().map(|units| units.get()).collect())),
        _ => None,
    };
    replay.executed.values().filter_map(correction).collect()
}

/// Looks each correction up.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>) -> Found {
    let corrected: BTreeMap<ShardId, _> = replays.iter().map(|(shard, replay)| (*shard, corrections(replay))).collect();
    for (number, op) in ops.iter().enumerate() {
        let said: &[u64] = match &op.call {
            Call::Refund(..) => &[],
            Call::Settle(_, actual, _) => actual,
            _ => continue,
        };
        let charged: Vec<&Receipt> = op.call.corrects().iter().filter(|charge| is_of_shard(charge)).collect();
        let correction = |charge: &&Receipt| corrected.get(&charge.shard)?.get(&charge.position());
        let found: Vec<_> = charged.iter().filter_map(correction).collect();
        if let Some(other) = found.iter().find(|actual| ***actual != *said) {
            return Err(format!("call {number}, {op:?}, stands in the log as {other:?}"));
        }
        let fits = match &op.outcome {
            Outcome::Undone(_) => found.len() == charged.len(),
            // Of several, some may have been asked that had nothing left to give back.
            Outcome::Failed { may_have_charged: false, .. } => found.is_empty() || found.len() < charged.len(),
            _ => true,
        };
        if !fits {
            return Err(format!("call {number}, {op:?}, stands in {} of the logs", found.len()));
        }
    }
    Ok(())
}

/// Holds the number of limits that each caller was told against the law, which says how many were changed of the charge at each place.
pub fn counts(ops: &[Op], undone: &HashMap<(ShardId, Position), usize>) -> Found {
    for (number, op) in ops.iter().enumerate() {
        let (charged, Outcome::Undone(told)) = (op.call.corrects(), &op.outcome) else { continue };
        let changed = charged.iter().filter_map(|charge| undone.get(&(charge.shard, charge.position()))).sum::<usize>();
        if changed != *told && charged.iter().all(is_of_shard) {
            return Err(format!("call {number}, {op:?}, has changed {changed} limits"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Cost, Span, Stamp};

    use super::*;

    /// The caller says that 3 were used of what was charged at a place, and the log that so many were.
    fn settled(actual: u64) -> Found {
        let (shard, charge) = (ShardId(1), Receipt { shard: ShardId(1), ..Receipt::default() });
        let (receipt, at, ttl) = (charge.position(), Stamp(0), Span(1));
        let actual = [Cost::new(actual).unwrap()].into_iter().collect();
        let settle = Command::Settle { receipt, at, ttl, charges: Default::default(), actual };
        let executed = [(Position { place: 1, ..receipt }, (0, settle))].into();
        let call = Call::Settle(Vec::new(), vec![3], vec![charge]);
        let op = Op { client: 0, asked: 0, answered: Some(1), call, tag: None, outcome: Outcome::Undone(1) };
        check(&[op], &[(shard, Replay { executed, ..Replay::default() })].into())
    }

    #[test]
    fn who_hears_of_more_limits_than_were_changed_is_found() {
        let charge = Receipt { shard: ShardId(1), ..Receipt::default() };
        let (call, outcome) = (Call::Refund(Vec::new(), vec![charge]), Outcome::Undone(1));
        let ops = [Op { client: 0, asked: 0, answered: Some(1), call, tag: None, outcome }];
        let changed = |limits| counts(&ops, &[((charge.shard, charge.position()), limits)].into());
        assert_eq!(changed(1), Ok(()));
        assert!(changed(0).unwrap_err().contains("has changed 0 limits"));
    }

    #[test]
    fn a_settlement_that_says_something_else_is_found() {
        assert_eq!(settled(3), Ok(()));
        assert!(settled(0).unwrap_err().contains("stands in the log as [0]"));
    }
}
