//! The part of checker `corrected` for adjustments, renewals and overrides. One that was reported as successful is in
//! the log as it was requested, and its caller got the reference model's answer. No adjustment is executed twice, or
//! after its caller was told that it was not executed.
//!
//! [`never_over`](super::never_over) executes them in the reference model.

use std::collections::{BTreeMap, HashMap};

use quorate_core::{Fingerprint, Override, Position, Receipt, ShardCommand, ShardId};

use super::never_over::ModelResults;
use super::replay::Replay;
use super::{CheckResult, KeySpace, true_waits};
use crate::workload::history::{Call, Op, Outcome};
use crate::workload::overrides::OverrideRequest;

type Replays = BTreeMap<ShardId, Replay>;

/// Checks the clients' adjustments and renewals, and the `overrides` that were reported as set.
pub fn check(
    ops: &[Op],
    overrides: &[OverrideRequest],
    replays: &Replays,
    model: &ModelResults,
    key_space: &KeySpace,
) -> CheckResult {
    check_adjustments(ops, replays, model, key_space)?;
    check_renewals(ops, model)?;
    overrides.iter().try_for_each(|request| check_override(request, replays, key_space))
}

/// Returns the executed operations, apart from the idempotent ones, which [`once`](super::once) checks.
fn logged(replays: &Replays) -> impl Iterator<Item = &ShardCommand> {
    let is_bare = |replay: &Replay, at: &Position| !replay.wrapped.contains(at) && replay.is_own(*at);
    let unwrapped =
        replays.values().map(move |replay| replay.operations.iter().filter(move |(at, _)| is_bare(replay, at)));
    unwrapped.flatten().map(|(_, operation)| operation)
}

fn check_adjustments(ops: &[Op], replays: &Replays, model: &ModelResults, key_space: &KeySpace) -> CheckResult {
    // The number of calls that may have been executed, by key and units.
    let mut requested: HashMap<(Fingerprint, i64), u64> = HashMap::new();
    for (number, op) in ops.iter().enumerate() {
        let Call::Adjust(one, units) = &op.call else { continue };
        let Some((policy, key)) = key_space.fingerprint(one.policy, &one.key) else { continue };
        let may_have_run = !matches!(op.outcome, Outcome::Failed { may_have_charged: false, .. });
        *requested.entry((key, *units)).or_default() += u64::from(may_have_run);
        let Outcome::Adjusted { receipt, limit, remaining, reset_after } = op.outcome else { continue };
        let found = replays.get(&receipt.shard).and_then(|replay| replay.operations.get(&receipt.position()));
        let is_as_requested = found == Some(&ShardCommand::Adjust { policy, key, units: *units, window: None });
        let Some(after) = model.adjusted.get(&(receipt.shard, receipt.position())).filter(|_| is_as_requested) else {
            return Err(format!("call {number}, {op:?}, is logged as {found:?}"));
        };
        if (after.limit(), after.remaining()) != (limit.into(), remaining.into()) {
            return Err(format!("call {number}, {op:?}, left the reference model at {after:?}"));
        }
        true_waits::check_reset(after, receipt.stamp.0.into(), reset_after.into())
            .map_err(|problem| format!("call {number}, {op:?}: {problem}"))?;
    }
    for operation in logged(replays) {
        let ShardCommand::Adjust { key, units, .. } = operation else { continue };
        let left = requested.entry((*key, *units)).or_default();
        *left = left
            .checked_sub(1)
            .ok_or_else(|| format!("{operation:?} was executed more often than it was requested"))?;
    }
    Ok(())
}

/// Checks that the results that each permit's holder got are among the model's, in the same order. A renewal that
/// failed may or may not be in the log.
fn check_renewals(ops: &[Op], model: &ModelResults) -> CheckResult {
    let mut left: HashMap<(ShardId, Position), _> = model.renewed.iter().map(|(at, all)| (*at, all.iter())).collect();
    for (number, op) in ops.iter().enumerate() {
        let (Call::Renew(_, receipts), Outcome::Renewed(reported)) = (&op.call, &op.outcome) else { continue };
        let mut is_logged = |receipt: &Receipt| {
            left.get_mut(&(receipt.shard, receipt.position()))
                .is_some_and(|counts| counts.any(|count| count == reported))
        };
        if !receipts.iter().any(&mut is_logged) {
            return Err(format!("call {number}, {op:?}, matches no renewal in the reference model"));
        }
    }
    Ok(())
}

fn check_override(request: &OverrideRequest, replays: &Replays, key_space: &KeySpace) -> CheckResult {
    let target = key_space.fingerprint(request.policy, &request.value.key);
    let is_as_requested = |operation: &ShardCommand| {
        let ShardCommand::SetOverride { policy, key, value, .. } = operation else { return false };
        let mut value = Override::clone(value);
        Some((*policy, *key)) == target
            && value.until.take().is_some() == request.lifetime.is_some()
            && value == request.value
    };
    if replays.values().flat_map(|replay| replay.operations.values()).any(is_as_requested) {
        return Ok(());
    }
    Err(format!("{request:?} was reported as set, but is in no log"))
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        AlgorithmDef, HashRange, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, RingSecret, TableSecret,
    };
    use quorate_law::{Key, Rule};

    use super::*;
    use crate::workload::history::LimitRequest;

    const SHARD: ShardId = ShardId(1);

    fn key_space() -> KeySpace {
        let policy = PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 5, window: Micros(60) });
        let policies = PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(1))]);
        let (ring, table) = (RingSecret([1; 16]), TableSecret([2; 16]));
        KeySpace { ring, table, shards: vec![(SHARD, HashRange::WHOLE)], policies, lineages: BTreeMap::new() }
    }

    fn replays(operations: Vec<ShardCommand>) -> Replays {
        let operations = (0..).map(|place| Position { place, ..Position::default() }).zip(operations).collect();
        [(SHARD, Replay { operations, ..Replay::default() })].into()
    }

    fn op(call: Call, outcome: Outcome) -> Op {
        Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome }
    }

    #[test]
    fn adjustment_is_logged_once_as_requested_and_answered_as_in_the_model() {
        let (key_space, receipt) = (key_space(), Receipt { shard: SHARD, ..Receipt::default() });
        let (policy, key) = key_space.fingerprint("window", "alice").unwrap();
        let mut after = Key::new(Rule::FixedWindow { limit: 5, window: 60 });
        assert!(after.adjust(2));
        let model = ModelResults { adjusted: [((SHARD, receipt.position()), after)].into(), ..ModelResults::default() };
        let run = |logged: &[i64], remaining| {
            let one = LimitRequest {
                policy: "window",
                key: "alice".to_owned(),
                cost: 1,
                limit: None,
                extras: Default::default(),
            };
            let ops = [op(Call::Adjust(one, 2), Outcome::Adjusted { receipt, limit: 5, remaining, reset_after: 60 })];
            let logged =
                logged.iter().map(|units| ShardCommand::Adjust { policy, key, units: *units, window: None }).collect();
            check(&ops, &[], &replays(logged), &model, &key_space)
        };
        assert_eq!(run(&[2], 3), Ok(()));
        assert!(run(&[2], 4).unwrap_err().contains("left the reference model at"));
        assert!(run(&[-2], 3).unwrap_err().contains("is logged as"));
        assert!(run(&[2, 2], 3).unwrap_err().contains("more often than it was requested"));
    }

    #[test]
    fn renewal_must_report_what_the_model_did() {
        let receipt = Receipt { shard: SHARD, ..Receipt::default() };
        let model =
            ModelResults { renewed: [((SHARD, receipt.position()), vec![1, 0])].into(), ..ModelResults::default() };
        let run = |results: [usize; 2]| {
            check_renewals(
                &results.map(|count| op(Call::Renew(Vec::new(), vec![receipt]), Outcome::Renewed(count))),
                &model,
            )
        };
        assert_eq!(run([1, 0]), Ok(()));
        assert!(run([1, 1]).unwrap_err().contains("matches no renewal"));
    }

    #[test]
    fn override_that_was_reported_as_set_must_be_logged() {
        let (key_space, value) = (key_space(), Override::new("alice"));
        let (policy, key) = key_space.fingerprint("window", "alice").unwrap();
        let request = OverrideRequest { policy: "window", value: value.clone(), lifetime: None };
        let set = ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false };
        assert_eq!(check_override(&request, &replays(vec![set]), &key_space), Ok(()));
        assert!(check_override(&request, &replays(Vec::new()), &key_space).unwrap_err().contains("is in no log"));
    }
}
