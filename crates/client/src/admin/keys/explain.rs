//! The state of one key under each policy.

use std::time::Duration;

use quorate_core::ScheduledChange;
use quorate_core::{AlgorithmDef, Assignment, DenialReason, Override, PolicyDef, ShardId, Stamp};
use quorate_proto::convert;
use quorate_proto::{rpc, v1};

use super::{overrides, plans};
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::admin::policies::malformed;
use crate::admin::policies::policy_from_wire;
use crate::error::Error;

/// The state and the recent denials of one key. Returned by [`Admin::explain`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// The key under each policy, in the order of the policies' names.
    pub policies: Vec<KeyReport>,
    /// The shard that owns the key.
    pub shard: ShardId,
    /// The time of the report.
    pub stamp: Stamp,
    /// The addresses of the shard's nodes that did not answer. Denials that they decided are missing.
    pub unreachable: Vec<String>,
    /// The change of the key's plan that is scheduled.
    pub scheduled: Option<ScheduledChange>,
}

/// A key under one policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyReport {
    /// The policy, with its own numbers.
    pub def: PolicyDef,
    /// The numbers that apply to the key: the policy's, changed by its plan and then by its override.
    pub effective: AlgorithmDef,
    /// Whether the key has usage or a block.
    pub has_state: bool,
    /// The key's override, if it has one.
    pub key_override: Option<Override>,
    /// The numbers of that override which apply. They are fewer if it [belongs](Override::plan) to another plan.
    pub override_in_force: Option<Override>,
    /// The end of the key's period, if a change of its plan or anchor has given it one that `effective` lacks.
    pub period_end: Option<Stamp>,
    /// The key's assignment, if its plan names the policy.
    pub assignment: Option<Assignment>,
    /// For a window or a log: the units that count, even past the limit.
    pub used: Option<u64>,
    /// Under a policy with `credits`: the key's balance, which is negative under a debt.
    pub credits: Option<i64>,
    /// If the key is blocked, the time at which the block ends.
    pub blocked_until: Option<Stamp>,
    /// Whether the policy is disabled or the key is unlimited. The next four fields are then zero.
    pub unlimited: bool,
    /// The size of the limit, for a check without a caller-supplied limit.
    pub limit: u64,
    /// The units that the key has left.
    pub remaining: u64,
    /// The units by which the usage exceeds the limit, as after an adjustment or a lowered limit.
    pub debt: u64,
    /// The time until the key has fully recovered if nothing else is charged.
    pub reset_after: Duration,
    /// If a check of cost 1 would be denied, the wait after which it would be allowed, unless it never would.
    pub retry_after: Option<Duration>,
    /// If a check of cost 1 would be denied, the reason.
    pub reason: Option<DenialReason>,
    /// The key's latest denials, newest first. Nodes keep them in memory, for a limited number of keys.
    pub recent_denials: Vec<RecentDenial>,
    /// The number of denials that the nodes remember, including those that `recent_denials` omits.
    pub denials: u64,
    /// The effect of forfeits on the policy's keys in this shard, while it lasts.
    pub forfeit: Option<ForfeitReport>,
}

/// The allowance that a policy's keys in one shard are short of, because leaders crashed while its escrow was open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForfeitReport {
    /// The units that an unused key without an override is short of. A key that was reset since has them back.
    pub units: u64,
    /// The time until such a key has fully recovered.
    pub recovers_after: Duration,
    /// Whether the leader keeps the policy's escrow closed, so that checks wait for their commit.
    pub suspends_escrow: bool,
    /// Under a policy with `caller_limit`, the part of each check's limit that counts as used, in parts per million. A
    /// reset does not return it.
    pub fraction_ppm: u32,
    /// The part that counts for this key, which can have a window of its own.
    pub key_fraction_ppm: Option<u32>,
}

/// One denial of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecentDenial {
    /// The time of the decision.
    pub stamp: Stamp,
    /// The units that were requested.
    pub cost: u64,
    /// The size of the limit in that check.
    pub limit: u64,
    /// The units that were left.
    pub remaining: u64,
    /// The wait that the caller was told, or `None` if waiting could not help.
    pub retry_after: Option<Duration>,
    /// Whether the policy was in shadow mode, so that it did not deny the check.
    pub shadow: bool,
}

impl Admin {
    /// Reports `key` under each policy for which it has usage, a block, a plan, an override, a forfeit or recent denials.
    /// If `policy` is set, reports the key under that policy alone, even if it has none of these. Nothing is charged.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// for report in admin.explain("acme", None).await?.policies {
    ///     println!("{}: {} of {} left", report.def.name, report.remaining, report.limit);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if `policy` does not exist.
    pub async fn explain(&self, key: &str, policy: Option<&str>) -> Result<Explanation, Error> {
        let request = v1::ExplainRequest { key: key.to_owned(), policy: policy.unwrap_or_default().to_owned() };
        let answer = self.call(Idempotency::ReadOnly, request, rpc::keys::EXPLAIN).await?;
        Ok(Explanation {
            policies: answer.policies.into_iter().map(KeyReport::from_wire).collect::<Result<_, _>>()?,
            shard: ShardId(answer.shard),
            stamp: Stamp(answer.stamp_us),
            unreachable: answer.unreachable,
            scheduled: answer
                .scheduled
                .as_ref()
                .map(convert::scheduled_from_wire)
                .transpose()
                .map_err(|it| malformed(&it))?,
        })
    }
}

impl KeyReport {
    fn from_wire(wire: v1::KeyReport) -> Result<KeyReport, Error> {
        let def = policy_from_wire(wire.policy.unwrap_or_default())?;
        let key_override = wire.key_override.as_ref().map(overrides::from_wire).transpose()?;
        let denial = |denial: &v1::Denial| RecentDenial {
            stamp: Stamp(denial.stamp_us),
            cost: denial.cost,
            limit: denial.limit,
            remaining: denial.remaining,
            retry_after: denial.retry_after_us.map(Duration::from_micros),
            shadow: denial.shadow,
        };
        let assignment = wire.assignment.as_ref().map(plans::from_wire).transpose()?;
        let planned =
            assignment.as_ref().map_or_else(|| def.algorithm.clone(), |assignment| def.algorithm_for(assignment));
        let part = wire.override_in_force.map(convert::numbers_from_wire).transpose().map_err(|it| malformed(&it))?;
        let override_in_force = part.or_else(|| key_override.clone());
        let effective = override_in_force.iter().fold(planned, |planned, value| planned.overridden(value));
        Ok(KeyReport {
            def,
            effective,
            has_state: wire.has_state,
            key_override,
            override_in_force,
            period_end: wire.period_end_us.map(Stamp),
            assignment,
            used: wire.used,
            credits: wire.credits,
            blocked_until: wire.blocked_until_us.map(Stamp),
            unlimited: wire.unlimited,
            limit: wire.limit,
            remaining: wire.remaining,
            debt: wire.debt,
            reset_after: Duration::from_micros(wire.reset_after_us),
            retry_after: wire.retry_after_us.map(Duration::from_micros),
            reason: DenialReason::from_name(&wire.reason),
            recent_denials: wire.recent_denials.iter().map(denial).collect(),
            denials: wire.denials,
            forfeit: wire.forfeit.map(|forfeit| ForfeitReport {
                units: forfeit.units,
                recovers_after: Duration::from_micros(forfeit.recovers_after_us),
                suspends_escrow: forfeit.suspends_escrow,
                fraction_ppm: forfeit.fraction_ppm,
                key_fraction_ppm: forfeit.key_fraction_ppm,
            }),
        })
    }
}
