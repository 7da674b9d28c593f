//! Checker `leases`: every grant from a lease is paid for by a reservation in the log.
//!
//! - A lease's grants, less their refunds, stay within its units, and its settlement reports them truthfully.
//! - A denied check keeps a leased charge only if it outlasted the wait for it before the settlement, and then says so.
//! - No grant is made after the lease's lifetime or, under a window algorithm, after its window. Both count from when
//!   the client first asked.
//! - A check with a floor spends no lease.
//! - A client never holds more of a key than the policy's lease, so it takes no more than that if it dies.
//!
//! [`never_over`](super::never_over) executes the reservations and settlements in the reference model.

use std::collections::{BTreeMap, HashSet};

use quorate_core::{
    AlgorithmDef, CheckKind, Limit, PolicyDef, PolicyDefs, PolicyVersion, Position, ShardCommand, ShardId,
};

use super::replay::Replay;
use super::traffic::{Exchange, Traffic};
use super::{CheckResult, KeySpace};
use crate::common::coverage::{Coverage, Fault};
use crate::workload::history::{Call, LimitRequest, Op, Outcome};
use crate::workload::policies::LEASED;

/// The longest time for which a client spends a lease, in microseconds.
const LIFETIME_US: i64 = 1_000_000;
/// The least time for which a settlement waits for a check that other limits may still deny, in microseconds.
const PROVISIONAL_WAIT_US: i64 = 500_000;
/// The time for which a lease size from before a policy change may still apply to a request, in microseconds. It covers
/// a suspension of the client between sizing the request and sending it.
const STALE_POLICY_US: i64 = 5_000_000;

/// A granted reservation under a leased policy, and what the callers did with it.
#[derive(Debug)]
struct Lease<'a> {
    reservation: &'a Exchange,
    limit: Limit,
    /// The simulated time from which the client must not spend it.
    ends_at: i64,
    /// The start time and cost of each call that it granted.
    grants: Vec<(i64, u64)>,
    /// The units that refunds certainly returned to it.
    refunded: u64,
    /// The units that refunds may have returned to it as well.
    maybe_refunded: u64,
    /// The units that calls without a result may have taken from it.
    maybe_granted: u64,
    /// The units that its settlement in the log reports as used.
    settled: Option<u64>,
}

type Leases<'a> = BTreeMap<(ShardId, Position), Lease<'a>>;

impl Lease<'_> {
    /// Returns the units granted to calls that started by `time`.
    fn granted_by(&self, time: i64) -> u64 {
        self.grants.iter().filter(|(at, _)| *at <= time).map(|(_, cost)| cost).sum()
    }

    fn check_units(&self) -> CheckResult {
        let (units, kept) = (self.limit.cost.get(), self.granted_by(i64::MAX).saturating_sub(self.refunded));
        let (least, most) = (kept.saturating_sub(self.maybe_refunded), (kept + self.maybe_granted).min(units));
        match self.settled {
            _ if least > units => Err(format!("callers were granted {least} units of a lease of {units}")),
            Some(actual) if !(least..=most).contains(&actual) => {
                Err(format!("a lease was settled with {actual} units, but callers used between {least} and {most}"))
            }
            _ => Ok(()),
        }
    }
}

/// Checks all leases and their grants. `charged` has the commands that the reference model charged.
pub fn check(
    ops: &[Op],
    traffic: &Traffic,
    replays: &BTreeMap<ShardId, Replay>,
    charged: &HashSet<(ShardId, Position)>,
    key_space: &KeySpace,
    coverage: &Coverage,
) -> CheckResult {
    let mut leases = find_leases(traffic, replays);
    leases.retain(|place, _| charged.contains(place));
    for (number, op) in ops.iter().enumerate() {
        add_call(op, &mut leases, key_space).map_err(|problem| format!("call {number}, {op:?}: {problem}"))?;
    }
    for lease in leases.values() {
        let is_abandoned = lease.settled.is_none() && lease.granted_by(i64::MAX) < lease.limit.cost.get();
        coverage.count(Fault::LeaseTaken);
        coverage.add(Fault::GrantedFromLease, lease.grants.len() as u64);
        coverage.add(Fault::LeasedGrantRefunded, lease.refunded);
        coverage.add(Fault::LeaseSettled, u64::from(lease.settled.is_some()));
        coverage.add(Fault::LeaseAbandoned, u64::from(is_abandoned));
        let found = lease.check_units().and_then(|()| check_held(lease, &leases, traffic, replays));
        found.map_err(|problem| format!("{problem}: {lease:?}"))?;
    }
    Ok(())
}

fn find_leases<'a>(traffic: &'a Traffic, replays: &BTreeMap<ShardId, Replay>) -> Leases<'a> {
    let lease = |(shard, position): (ShardId, Position), reservation: &'a Exchange| {
        let (ShardCommand::GeneralCheck { kind: CheckKind::Reserve(ttl), .. }, [limit]) =
            (&reservation.command, &reservation.charged[..])
        else {
            return None;
        };
        let policies = replays.get(&shard)?.policies_at(position);
        let policy = policies.get(limit.policy).filter(|policy| LEASED.contains(&policy.name.as_str()))?;
        let rest_of_window = match policy.algorithm {
            AlgorithmDef::FixedWindow { window, .. } | AlgorithmDef::SlidingCounter { window, .. } => {
                window.0 - reservation.receipt.stamp.0 % window.0
            }
            _ => i64::MAX,
        };
        Some(Lease {
            reservation,
            limit: *limit,
            ends_at: reservation.first_sent_at + LIFETIME_US.min(ttl.0).min(rest_of_window),
            grants: Vec::new(),
            refunded: 0,
            maybe_refunded: 0,
            maybe_granted: 0,
            settled: None,
        })
    };
    let mut leases: Leases<'a> =
        traffic.reservations.iter().filter_map(|(place, exchange)| Some((*place, lease(*place, exchange)?))).collect();
    for (shard, replay) in replays {
        for (_, command) in replay.own() {
            if let ShardCommand::Settle { receipt, actual, .. } = command
                && let Some(lease) = leases.get_mut(&replay.lineage.place(*shard, *receipt))
            {
                lease.settled = Some(actual.iter().map(|units| units.get()).sum());
            }
        }
    }
    leases
}

/// Adds what `op` took from a lease or gave back to it. The workload names at most one leased policy in a call.
fn add_call(op: &Op, leases: &mut Leases<'_>, key_space: &KeySpace) -> CheckResult {
    let requested = op.call.limits().iter().find(|one| LEASED.contains(&one.policy));
    let Some(LimitRequest { policy, key, cost, extras, .. }) = requested else {
        let is_leased = op.outcome.verdict().is_some_and(|verdict| verdict.limits.iter().any(|limit| limit.leased));
        return if is_leased { Err("a policy without leases was decided by a lease".to_owned()) } else { Ok(()) };
    };
    let key = key_space.fingerprint(policy, key).map(|(_, fingerprint)| fingerprint);
    match (&op.call, &op.outcome) {
        (Call::Refund(requested, receipts), outcome) => {
            for receipt in receipts {
                let Some(lease) = leases.get_mut(&(receipt.shard, receipt.position())) else { continue };
                match outcome {
                    Outcome::Corrected(0) => {}
                    Outcome::Corrected(changed) if *changed == requested.len() => lease.refunded += cost,
                    _ => lease.maybe_refunded += cost,
                }
            }
        }
        (Call::Check(_), Outcome::Abandoned | Outcome::Failed { may_have_charged: true, .. }) => {
            let overlaps = |lease: &&mut Lease<'_>| {
                op.started_at < lease.ends_at && op.ended_at.is_none_or(|at| at >= lease.reservation.first_sent_at)
            };
            let of_key = leases.values_mut().filter(|lease| Some(lease.limit.key) == key);
            of_key.filter(overlaps).for_each(|lease| lease.maybe_granted += cost);
        }
        (call, outcome) => {
            let Some(verdict) = outcome.verdict() else { return Ok(()) };
            let is_all_leased = verdict.limits.iter().filter(|limit| limit.leased).count() == call.limits().len();
            if matches!(outcome, Outcome::Leased(_)) != is_all_leased {
                return Err("`decided_by` does not match the results".to_owned());
            }
            let Some(result) = verdict.limits.iter().find(|limit| limit.leased) else { return Ok(()) };
            if !extras.floor.is_none() {
                return Err("a check with a floor was decided by a lease".to_owned());
            }
            let is_grant = verdict.allowed && matches!(call, Call::Check(_));
            let may_stay_charged = matches!(call, Call::Check(_))
                && op.ended_at.is_some_and(|ended_at| ended_at - op.started_at >= PROVISIONAL_WAIT_US);
            if result.charged != is_grant && !(result.charged && may_stay_charged) {
                return Err("the leased limit must be charged exactly if the check is granted".to_owned());
            }
            if !result.charged {
                return Ok(());
            }
            let lease = leases.get_mut(&(result.receipt.shard, result.receipt.position()));
            let Some(lease) = lease.filter(|lease| Some(lease.limit.key) == key) else {
                return Err("the log has no granted reservation of this key at the receipt".to_owned());
            };
            if op.started_at >= lease.ends_at {
                return Err(format!("the lease had ended at {}", lease.ends_at));
            }
            lease.grants.push((op.started_at, *cost));
        }
    }
    Ok(())
}

/// Checks that `lease`, together with what its client still held of the key when it asked, is within the policy's lease.
fn check_held(
    lease: &Lease<'_>,
    leases: &Leases<'_>,
    traffic: &Traffic,
    replays: &BTreeMap<ShardId, Replay>,
) -> CheckResult {
    let Exchange { client, first_sent_at: now, receipt, .. } = *lease.reservation;
    // A lease without grants may never have reached its client.
    let is_open = |(place, other): &(&(ShardId, Position), &Lease<'_>)| {
        (other.reservation.client, other.limit.key) == (client, lease.limit.key)
            && (other.reservation.first_sent_at < now && now < other.ends_at && !other.grants.is_empty())
            && traffic.settled_at.get(place).is_none_or(|at| *at > now)
    };
    let unspent =
        |lease: &Lease<'_>| lease.limit.cost.get().saturating_sub(lease.granted_by(now) + lease.maybe_granted);
    let held = lease.limit.cost.get() + leases.iter().filter(is_open).map(|(_, other)| unspent(other)).sum::<u64>();

    let known = traffic.versions.range((client, 0)..=(client, now));
    let Some(newest) = known.clone().next_back().map(|(_, version)| *version) else { return Ok(()) };
    let before = known.take_while(|((_, at), _)| *at <= now - STALE_POLICY_US).last();
    let oldest = before.map_or(PolicyVersion(0), |(_, version)| *version);
    let sets = replays.get(&receipt.shard).into_iter().flat_map(|replay| replay.policies.values());
    let sets: Vec<_> = sets.filter(|set| (oldest..=newest).contains(&set.version())).collect();
    let units = |set: &&PolicyDefs| set.get(lease.limit.policy).map_or(0, PolicyDef::lease_units);
    let most = sets.iter().map(units).max().unwrap_or(0);
    // A shard may skip a version that the client has used.
    let knows_all = sets.len() as u64 > newest.0 - oldest.0.max(1).min(newest.0);
    if held > most && knows_all {
        return Err(format!("the client held {held} units of the key, but the policy's lease is {most}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::{Check, Cost, Fingerprint, PolicyId, Receipt};

    use super::*;

    #[test]
    fn lease_must_cover_its_grants_and_be_settled_with_them() {
        let (command, receipt) = (ShardCommand::Check(Check::default()), Receipt::default());
        let reservation = &Exchange {
            client: 1,
            id: (1, 1, 0),
            first_sent_at: 0,
            command,
            receipt,
            charged: vec![],
            callers: Vec::new(),
        };
        let limit = Limit { policy: PolicyId(1), key: Fingerprint { table: 7, ring: 7 }, cost: Cost::new(5).unwrap() };
        let check = |granted, refunded, settled| {
            let grants = vec![(0, granted)];
            Lease { reservation, limit, ends_at: 1, grants, refunded, maybe_refunded: 0, maybe_granted: 0, settled }
                .check_units()
        };
        assert_eq!([check(5, 0, None), check(6, 2, Some(4))], [Ok(()), Ok(())]);
        assert!(check(6, 0, None).unwrap_err().contains("granted 6 units of a lease of 5"));
        assert!([3, 5].iter().all(|actual| check(4, 0, Some(*actual)).unwrap_err().contains("was settled with")));
    }
}
