//! Checker `corrected`: a refund or settlement that was reported as successful is in the log of every shard that made
//! the charge, however often it was retried. A settlement is logged with the costs that its caller gave. A correction
//! that was reported as not executed is not in the log, unless a full shard has refused its overrun there. The caller
//! learns the exact number of limits that changed.
//! [`never_twice`](super::never_twice) checks that no correction is executed twice.
//!
//! A client corrects charges to its local share by itself, and those corrections are not in any log.

use std::collections::{BTreeMap, HashMap};

use quorate_client::ErrorKind;
use quorate_core::{Position, Receipt, ShardCommand, ShardId};

use super::CheckResult;
use super::replay::Replay;
use crate::workload::history::{Call, Op, Outcome, is_from_shard};

/// Returns the actual costs in each correction, by the charge's place. They are empty for a refund. A charge has several
/// corrections if a split has divided its keys.
fn corrections(replays: &BTreeMap<ShardId, Replay>) -> BTreeMap<(ShardId, Position), Vec<Vec<u64>>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (shard, replay) in replays {
        for (_, command) in replay.own() {
            let (receipt, actual) = match command {
                ShardCommand::Refund { receipt, .. } => (receipt, Vec::new()),
                ShardCommand::Settle { receipt, actual, .. } => {
                    (receipt, actual.iter().map(|units| units.get()).collect())
                }
                _ => continue,
            };
            all.entry(replay.lineage.place(*shard, *receipt)).or_default().push(actual);
        }
    }
    all
}

/// Returns whether `part` can be one shard's part of the actual costs `whole`.
fn is_part_of(part: &[u64], whole: &[u64]) -> bool {
    let mut rest = whole.iter();
    part.is_empty() == whole.is_empty() && part.iter().all(|units| rest.any(|other| other == units))
}

/// Returns whether `call` settles a limit at more than it has reserved.
fn has_overrun(call: &Call) -> bool {
    let Call::Settle(limits, actual, _) = call else { return false };
    limits.iter().zip(actual).any(|(limit, actual)| *actual > limit.cost)
}

fn sorted<'a>(costs: impl IntoIterator<Item = &'a u64>) -> Vec<u64> {
    let mut costs: Vec<u64> = costs.into_iter().copied().collect();
    costs.sort_unstable();
    costs
}

/// Checks each refund and settlement in the history against the logs.
pub fn check(ops: &[Op], replays: &BTreeMap<ShardId, Replay>) -> CheckResult {
    let corrected = corrections(replays);
    for (number, op) in ops.iter().enumerate() {
        let expected: &[u64] = match &op.call {
            Call::Refund(..) => &[],
            Call::Settle(_, actual, _) => actual,
            _ => continue,
        };
        let charged: Vec<&Receipt> = op.call.corrects().iter().filter(|charge| is_from_shard(charge)).collect();
        let correction = |charge: &&Receipt| corrected.get(&(charge.shard, charge.position()));
        let found: Vec<_> = charged.iter().filter_map(correction).collect();
        let parts = || found.iter().copied().flatten();
        if let Some(other) = parts().find(|actual| !is_part_of(actual, expected)) {
            return Err(format!("call {number}, {op:?}, is logged with the different actual costs {other:?}"));
        }
        let is_consistent = match &op.outcome {
            Outcome::Corrected(_) => {
                found.len() == charged.len()
                    && (!op.call.is_shard_correction() || sorted(parts().flatten()) == sorted(expected))
            }
            Outcome::Failed { kind: ErrorKind::TableFull, .. } if has_overrun(&op.call) => true,
            // A correction for several shards may have reached some that had nothing left to refund.
            Outcome::Failed { may_have_charged: false, .. } => found.is_empty() || found.len() < charged.len(),
            _ => true,
        };
        if !is_consistent {
            return Err(format!(
                "call {number}, {op:?}, is in {} shard logs, which contradicts its outcome",
                found.len()
            ));
        }
    }
    Ok(())
}

/// Checks the number of changed limits that each correction reported. `changed_limits` has the reference model's number
/// for each charge.
pub fn counts(ops: &[Op], changed_limits: &HashMap<(ShardId, Position), usize>) -> CheckResult {
    for (number, op) in ops.iter().enumerate() {
        let (charged, Outcome::Corrected(reported)) = (op.call.corrects(), &op.outcome) else { continue };
        let changed =
            charged.iter().filter_map(|charge| changed_limits.get(&(charge.shard, charge.position()))).sum::<usize>();
        if changed != *reported && charged.iter().all(is_from_shard) {
            return Err(format!("call {number}, {op:?}, changed {changed} limits according to the reference model"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Cost, Micros, Stamp};

    use super::*;

    /// Checks a history in which the caller settles a cost of 3 and the log records the cost `actual`.
    fn settled(actual: u64) -> CheckResult {
        let (shard, charge) = (ShardId(1), Receipt { shard: ShardId(1), ..Receipt::default() });
        let (receipt, at, ttl) = (charge.position(), Stamp(0), Micros(1));
        let actual = [Cost::new(actual).unwrap()].into_iter().collect();
        let settle = ShardCommand::Settle { receipt, at, ttl, charges: Default::default(), actual };
        let executed = [(Position { place: 1, ..receipt }, (0, settle))].into();
        let call = Call::Settle(Vec::new(), vec![3], vec![charge]);
        let op = Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome: Outcome::Corrected(1) };
        check(&[op], &[(shard, Replay { executed, ..Replay::default() })].into())
    }

    #[test]
    fn wrong_count_of_changed_limits_is_a_violation() {
        let charge = Receipt { shard: ShardId(1), ..Receipt::default() };
        let (call, outcome) = (Call::Refund(Vec::new(), vec![charge]), Outcome::Corrected(1));
        let ops = [Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome }];
        let changed = |limits| counts(&ops, &[((charge.shard, charge.position()), limits)].into());
        assert_eq!(changed(1), Ok(()));
        assert!(changed(0).unwrap_err().contains("changed 0 limits"));
    }

    #[test]
    fn settlement_logged_with_different_cost_is_a_violation() {
        assert_eq!(settled(3), Ok(()));
        assert!(settled(0).unwrap_err().contains("is logged with the different actual costs [0]"));
    }
}
