//! Checker `escrow`: a leader grants early only what a forfeit would cover, and a shard forfeits only after a fault.
//!
//! It judges every early grant that a node sent, whether or not the grant reached its caller or the log:
//!
//! - The grant's term had a committed escrow that was open for the policy, and the grant's time is within the committed
//!   horizon.
//! - The key's uncommitted early grants, including this one, add up to at most its own escrow. With a caller's
//!   limit, that is the percentage of this limit, rounded down.
//! - No uncommitted command gave allowance back to the key or changed its override or its plan.
//! - The key has no override with an end, and recovers no more slowly than its policy.
//! - The grant is committed before the escrow closes, or a forfeit follows it in time.
//!
//! [`never_over`](super::never_over) compares the committed grants and the forfeits' charges with the reference model,
//! and checks that the lost grants exceed no limit. [`forfeits`](super::forfeits) bounds what unused keys lose.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use quorate_core::{Assignment, Fingerprint, Index, Limit, Override, PolicyId, Position, ShardCommand, ShardId};
use quorate_law::{Key, Rule};

use super::cluster_view::Committed;
use super::periods::Period;
use super::replay::Replay;
use super::traffic::{Exchange, Traffic, limit_of};
use super::{CheckResult, Logs};

/// The distance from a shard's committed time to its horizon, in microseconds.
const HORIZON_US: i64 = 500_000;
/// The time for which elections may continue after a fault has ended, in microseconds.
const AFTERMATH_US: i64 = 5_000_000;

/// The early grants of each key in one period: the index of the entry that committed each, and its cost.
type Granted = HashMap<(u64, Fingerprint), Vec<(u64, u64)>>;

/// Checks every early grant in `traffic`.
pub fn check_grants(traffic: &Traffic, committed: &Committed, replays: &BTreeMap<ShardId, Replay>) -> CheckResult {
    let mut granted: BTreeMap<ShardId, Granted> = BTreeMap::new();
    for (place @ (shard, _), grant) in traffic.unlogged.iter().filter(|(_, exchange)| !exchange.charged.is_empty()) {
        let logged = committed.get(place).copied();
        let replay = replays.get(shard).ok_or_else(|| format!("{shard} granted early, but has no log"))?;
        check_grant(grant, logged, replay, granted.entry(*shard).or_default()).map_err(|problem| {
            let fate = logged.map_or("is in no log".to_owned(), |logged| format!("is logged at {logged:?}"));
            format!("{problem}: the early grant {:?} of {:?} {fate}", grant.receipt, grant.charged)
        })?;
    }
    Ok(())
}

fn check_grant(grant: &Exchange, logged: Option<Position>, replay: &Replay, granted: &mut Granted) -> CheckResult {
    let (applied, at) = (grant.receipt.index.0, grant.receipt.stamp.0);
    if !matches!(grant.command, ShardCommand::Check(_)) {
        return Err("a reservation did not wait for the commit".to_owned());
    }
    let Some(period) = replay.period_after(applied).filter(|period| period.term == grant.receipt.term.0) else {
        return Err("the leader had no committed, open escrow".to_owned());
    };
    let horizon = replay.time_after(applied) + HORIZON_US;
    if at > horizon {
        return Err(format!("the committed horizon was {horizon}"));
    }
    check_covered(period, logged, at)?;
    let end = logged.unwrap_or(Position { index: Index(period.ended), place: 0 });
    let uncommitted = Position { index: Index(applied + 1), place: 0 };
    if end < uncommitted {
        return Err("the command had already been applied".to_owned());
    }
    for Limit { policy, key, cost } in &grant.charged {
        let mut before = replay.executed.range(uncommitted..end);
        if let Some((position, _)) =
            before.find(|(at, (_, it))| gives_back(replay.operations.get(at).unwrap_or(it), *policy, *key))
        {
            return Err(format!("the uncommitted command at {position:?} gives allowance back to the key"));
        }
        let overridden =
            last_override(replay, uncommitted, *key).filter(|(_, it)| it.until.is_none_or(|end| end.0 > at));
        if let Some(until) = overridden.and_then(|(_, value)| value.until) {
            return Err(format!("the key has an override that ends at {}", until.0));
        }
        let grants = granted.entry((period.opened, *key)).or_default();
        grants.retain(|(index, _)| *index > applied);
        grants.push((end.index.0, cost.get()));
        let units: u64 = grants.iter().map(|(_, cost)| cost).sum();
        let policies = replay.policies_at(uncommitted);
        let Some((installed, escrow)) = policies.get(*policy).zip(period.escrow(&policies, *policy)) else {
            return Err(format!("the escrow of {period:?} was not open for {policy:?}"));
        };
        let rule = Rule::from(&installed.algorithm);
        let assignment = last_assignment(replay, uncommitted, *key);
        let planned = Key::planned(assignment.as_ref(), installed);
        let overridden = overridden.map(|(set_at, value)| {
            let mut value = value.clone();
            value.plan = plan_left(replay, set_at..uncommitted, *key).filter(|_| !installed.plans.is_empty());
            value.in_force(installed, assignment.as_ref().map(|it| &*it.plan))
        });
        let mut callers = Override::default();
        callers.limit = limit_of(&grant.callers, *key);
        let own = [&callers].into_iter().chain(&planned).chain(&overridden).fold(rule, Rule::overridden);
        if own.recovers_slower_than(&rule) {
            return Err(format!("the key recovers more slowly than its policy: {own:?}"));
        }
        let escrow = escrow.units(rule, own);
        if units > escrow {
            return Err(format!("{units} units of the key were uncommitted, but its escrow is {escrow}"));
        }
    }
    Ok(())
}

/// Checks that a grant at time `at` was committed within its period, or that the period's forfeit covers it.
fn check_covered(period: &Period, logged: Option<Position>, at: i64) -> CheckResult {
    match (logged, period.forfeited_at) {
        (Some(logged), _) if logged.index.0 < period.ended => Ok(()),
        // A shard ignores the refunds of exactly the grants between these two times.
        (None, Some(forfeited_at)) if period.last_time < at && at < forfeited_at => Ok(()),
        (None, Some(_)) => {
            Err(format!("the grant is not between the last committed time and the forfeit of {period:?}"))
        }
        _ => Err(format!("the escrow of {period:?} ended without the grant and without a forfeit")),
    }
}

/// Returns the override that `key` was last given before `position`, and where, unless it was removed. It may have ended.
fn last_override(replay: &Replay, position: Position, key: Fingerprint) -> Option<(Position, &Override)> {
    let last = replay.operations.range(..position).rev().find_map(|(at, operation)| match operation {
        ShardCommand::SetOverride { key: of, value, .. } if *of == key => Some(Some((*at, &**value))),
        ShardCommand::RemoveOverride { key: of, .. } if *of == key => Some(None),
        _ => None,
    });
    last.flatten()
}

/// Returns the assignment that `key` had before `position`. No two assigned keys of a run share a ring hash.
fn last_assignment(replay: &Replay, position: Position, key: Fingerprint) -> Option<Assignment> {
    replay.operations.range(..position).rev().find_map(|(at, operation)| {
        let ShardCommand::Assign(change) = operation else { return None };
        let is_refused = change.assignment().is_some_and(|new| !replay.policies_at(*at).plans().contains(&*new.plan));
        (!is_refused && operation.keys().any(|(_, of)| of.ring == key.ring)).then(|| change.assignment())
    })?
}

/// Returns the first plan that `key` has left within `span` at a version that binds overrides to it. No plan is empty.
fn plan_left(replay: &Replay, span: Range<Position>, key: Fingerprint) -> Option<String> {
    let plan_before = |at| last_assignment(replay, at, key).map(|it| it.plan.to_string()).unwrap_or_default();
    let changes = replay.operations.range(span).filter(|(_, operation)| matches!(operation, ShardCommand::Assign(_)));
    let mut binding = changes.map(|(at, _)| *at).filter(|at| replay.version_at(*at).rules().planned_overrides);
    binding.find_map(|at| {
        Some(plan_before(at)).filter(|plan| *plan != plan_before(Position { place: at.place + 1, ..at }))
    })
}

/// Returns whether `command` may give allowance back to `key`.
pub(super) fn gives_back(command: &ShardCommand, policy: PolicyId, key: Fingerprint) -> bool {
    match command.unwrapped() {
        ShardCommand::Refund { charges, .. } | ShardCommand::Settle { charges, .. } => {
            charges.iter().any(|it| it.key == key)
        }
        ShardCommand::Reset { key: of, .. }
        | ShardCommand::ResetAndCount { key: of, .. }
        | ShardCommand::Clear { key: of, .. }
        | ShardCommand::Adjust { key: of, units: ..0, .. }
        | ShardCommand::SetOverride { key: of, .. }
        | ShardCommand::RemoveOverride { key: of, .. } => *of == key,
        ShardCommand::Assign(change) => change.fingerprint_under(policy) == key,
        _ => false,
    }
}

/// Checks that each forfeit waited for the horizon, and followed a fault. `disturbed` has the times of the faults.
pub fn check_forfeits(logs: &Logs, replays: &BTreeMap<ShardId, Replay>, disturbed: &BTreeSet<i64>) -> CheckResult {
    for (shard, log) in logs {
        for period in replays.get(shard).into_iter().flat_map(|replay| &replay.periods) {
            let (Some(at), index) = (period.forfeited_at, period.ended) else { continue };
            let horizon = period.last_time + HORIZON_US;
            if at <= horizon {
                return Err(format!("{shard} forfeits at index {index} and time {at}, within the horizon {horizon}"));
            }
            let last = log.range(..index).rfind(|(_, entry)| entry.proposal.is_some());
            let (from, to) = (last.map_or(0, |(_, entry)| entry.observed_at), log[&index].observed_at);
            if disturbed.range(from - AFTERMATH_US..).next().is_none_or(|time| *time > to) {
                return Err(format!("{shard} forfeits at index {index}, although no fault had disturbed its leader"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        AlgorithmDef, Check, Cost, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Portion, Receipt,
        ShardEntry, ShardVersion, Stamp, Term,
    };

    use super::*;
    use crate::check::Entry;

    const SHARD: ShardId = ShardId(1);
    const FORFEITED: Period = Period {
        term: 1,
        opened: 2,
        ended: 4,
        last_time: 10,
        forfeited_at: Some(600_000),
        policies: None,
        version: ShardVersion::V4,
    };

    /// Returns the replay of a log whose only policy has an escrow of 3 units.
    fn replays(period: Period) -> BTreeMap<ShardId, Replay> {
        let mut policy = PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 9, window: Micros(9_000_000) });
        policy.escrow = Some(Portion::Units(3));
        let policies = [(Position::default(), PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(1))]))].into();
        [(SHARD, Replay { policies, periods: vec![period], times: [(2, 10)].into(), ..Replay::default() })].into()
    }

    /// Checks early grants of one key that were all lost, given as their times and costs.
    fn check_lost(period: Period, grants: &[(i64, u64)]) -> CheckResult {
        let mut traffic = Traffic::default();
        for (&(at, cost), place) in grants.iter().zip(Receipt::UNLOGGED..) {
            let receipt = Receipt { shard: SHARD, term: Term(1), index: Index(2), place, stamp: Stamp(at) };
            let (key, cost) = (Fingerprint { table: 7, ring: 7 }, Cost::new(cost).unwrap());
            let (command, charged) =
                (ShardCommand::Check(Check::default()), vec![Limit { policy: PolicyId(1), key, cost }]);
            let exchange =
                Exchange { client: 1, id: (1, 1, 0), first_sent_at: 0, command, receipt, charged, callers: Vec::new() };
            traffic.unlogged.insert((SHARD, receipt.position()), exchange);
        }
        check_grants(&traffic, &Committed::new(), &replays(period))
    }

    #[test]
    fn lost_grants_must_be_covered_by_a_forfeit() {
        assert_eq!(check_lost(FORFEITED, &[(11, 2), (500_010, 1)]), Ok(()));
        assert!(check_lost(FORFEITED, &[(11, 2), (12, 2)]).unwrap_err().contains("its escrow is 3"));
        assert!(check_lost(FORFEITED, &[(500_011, 1)]).unwrap_err().contains("the committed horizon was 500010"));
        assert!(check_lost(FORFEITED, &[(10, 1)]).unwrap_err().contains("not between"));
        let for_another = Period { policies: Some(vec![PolicyId(2)]), ..FORFEITED };
        assert!(check_lost(for_another, &[(11, 1)]).unwrap_err().contains("was not open for"));
        let closed = Period { forfeited_at: None, ..FORFEITED };
        assert!(check_lost(closed, &[(11, 1)]).unwrap_err().contains("without a forfeit"));
        assert!(check_lost(Period { term: 2, ..FORFEITED }, &[(11, 1)]).unwrap_err().contains("no committed, open"));
    }

    #[test]
    fn forfeit_needs_a_fault_and_waits_for_the_horizon() {
        let entry = |proposal, observed_at| Entry { term: 1, proposal: Some(proposal), observed_at };
        let log = [
            (2, entry(ShardEntry::OpenEscrow { stamp: Stamp(10) }, 20_000_000)),
            (4, entry(ShardEntry::Forfeit { stamp: Stamp(600_000) }, 21_000_000)),
        ];
        let logs = [(SHARD, log.into())].into();
        let check = |period, fault_at| check_forfeits(&logs, &replays(period), &[fault_at].into());
        assert_eq!(check(FORFEITED, 20_500_000), Ok(()));
        for fault_at in [1_000_000, 21_000_001] {
            assert!(check(FORFEITED, fault_at).unwrap_err().contains("no fault had disturbed"));
        }
        let too_soon = Period { forfeited_at: Some(500_010), ..FORFEITED };
        assert!(check(too_soon, 20_500_000).unwrap_err().contains("within the horizon"));
    }
}
