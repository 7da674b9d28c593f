//! Validates the limits of a check or a reservation, and divides them among their shards.

use quorate_client::{CheckSpec, limit};
use quorate_core::{
    Algorithm, Answer, Cost, Decision, Fingerprint, LimitAnswer, Micros, Mode, PolicyId, Receipt, ShardId,
};
use quorate_proto::convert::{FramePacker, LimitRef, mark_to_wire, receipt_to_wire};
use quorate_proto::v1;
use tonic::Status;

use super::errors::charged;
use super::require_service;
use super::send::Guard;
use crate::auth::Operation;
use crate::control::ControlState;
use crate::services::admin::Cluster;
use crate::services::keys::route::mismatch;
use crate::services::keys::{Call, policy_named};

/// A valid check or reservation.
pub(super) struct Plan {
    /// At least one part, in the order of their first limits.
    pub(super) parts: Vec<Part>,
    pub(super) kind: PlanKind,
}

#[derive(Clone, Copy)]
pub(super) enum PlanKind {
    Check { max_delay: Option<Micros> },
    Reserve { ttl: Micros },
}

/// The limits of one shard.
pub(super) struct Part {
    pub(super) shard: ShardId,
    pub(super) limits: Vec<PlannedLimit>,
}

pub(super) struct PlannedLimit {
    /// The index among the distinct limits of the request.
    pub(super) order: usize,
    pub(super) request: v1::CallerLimit,
    pub(super) is_concurrency: bool,
    /// Whether a grant takes a slot in a leaky bucket's queue, which a refund may fail to free.
    pub(super) takes_slot: bool,
    policy: PolicyId,
    fingerprint: Fingerprint,
}

/// A shard's decision on its part.
#[derive(Clone)]
pub(super) struct Decided {
    pub(super) receipt: Receipt,
    pub(super) decision: Decision,
}

impl PlannedLimit {
    pub(super) fn cost(&self) -> u64 {
        self.request.cost()
    }
}

impl Part {
    /// Returns each limit that `decided` reports, with its answer.
    pub(super) fn answers<'a>(
        &'a self,
        decided: &'a Decided,
    ) -> impl Iterator<Item = (&'a PlannedLimit, &'a LimitAnswer)> + 'a {
        decided
            .decision
            .limits
            .iter()
            .filter_map(|answer| Some((self.limits.get(usize::from(answer.ordinal))?, answer)))
    }

    /// Returns the charges of the limits that `select` accepts, or `None` if there are none.
    pub(super) fn grant(&self, decided: &Decided, select: impl Fn(&PlannedLimit) -> bool) -> Option<v1::Grant> {
        let charged = (0..).zip(self.answers(decided)).filter(|(_, (limit, answer))| answer.charged && select(limit));
        let charges = charged.map(|(index, (limit, answer))| v1::HashedCharge {
            // A repeat must not name a policy that has taken the name since.
            policy: answer.policy.0,
            ring_hash: limit.fingerprint.ring,
            table_hash: limit.fingerprint.table,
            cost: limit.cost(),
            mark: mark_to_wire(answer.mark),
            index,
        });
        let grant = v1::Grant { receipt: Some(receipt_to_wire(&decided.receipt)), charges: charges.collect() };
        (!grant.charges.is_empty()).then_some(grant)
    }
}

/// Validates `limits` as the client does, fills in the default cost, and merges duplicates.
pub(super) fn normalize(limits: Vec<v1::CallerLimit>) -> Result<Vec<v1::CallerLimit>, Status> {
    let described = limits.iter().map(|one| {
        let described = limit(&one.policy, one.key.as_str()).cost(one.cost.unwrap_or(1));
        one.limit.into_iter().fold(described, quorate_client::Limit::limit)
    });
    described.collect::<CheckSpec<'_>>().validate().map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut merged: Vec<v1::CallerLimit> = Vec::with_capacity(limits.len());
    for one in limits {
        let cost = one.cost.unwrap_or(1);
        match merged.iter_mut().find(|other| other.policy == one.policy && other.key == one.key) {
            Some(other) => other.cost = Some(other.cost() + cost),
            None => merged.push(v1::CallerLimit { cost: Some(cost), ..one }),
        }
    }
    Ok(merged)
}

impl<C: Cluster> Call<C> {
    /// Authorizes `operation` on `limits`, which [`normalize`] has returned, and finds their policies and shards.
    pub(super) async fn plan(
        &mut self,
        operation: Operation,
        limits: &[v1::CallerLimit],
        kind: PlanKind,
    ) -> Result<Plan, Status> {
        limits.iter().try_for_each(|limit| self.access.permit(operation, &limit.policy))?;
        let resolve = |state: &ControlState| {
            require_service(state)?;
            limits.iter().enumerate().map(|(order, limit)| resolve(state, order, limit)).collect::<Result<Vec<_>, _>>()
        };
        let mut parts: Vec<Part> = Vec::new();
        for limit in self.validated(resolve).await? {
            let shard = self.shard_at(limit.fingerprint.ring)?.id;
            match parts.iter_mut().find(|part| part.shard == shard) {
                Some(part) => part.limits.push(limit),
                None => parts.push(Part { shard, limits: vec![limit] }),
            }
        }
        Ok(Plan { parts, kind })
    }

    /// Has the shard of `part` decide it.
    pub(super) async fn decide(
        &self,
        kind: PlanKind,
        part: &Part,
        peek: bool,
        guard: Guard,
    ) -> Result<Decided, Status> {
        let limits = part.limits.iter().map(|limit| LimitRef {
            policy: limit.policy,
            key: limit.request.key.as_bytes(),
            cost: Cost::new(limit.cost()).unwrap_or(Cost::MAX),
        });
        let limits: Vec<LimitRef<'_>> = limits.collect();
        let caller_limits: Vec<Option<u64>> = part.limits.iter().map(|limit| limit.request.limit).collect();
        let mut packer = FramePacker::default();
        match kind {
            PlanKind::Check { max_delay } => packer.check_with_limits(0, &limits, &caller_limits, peek, max_delay),
            PlanKind::Reserve { ttl } => packer.reserve_with_limits(0, &limits, &caller_limits, ttl),
        }
        match self.send(part.shard, Some(self.frame(part.shard, packer)), guard).await {
            Ok((receipt, Answer::Decision(decision))) => Ok(Decided { receipt, decision }),
            Ok(_) => Err(charged(mismatch(), !peek)),
            Err(status) if peek => Err(charged(status, false)),
            Err(status) => Err(status),
        }
    }
}

fn resolve(state: &ControlState, order: usize, limit: &v1::CallerLimit) -> Result<PlannedLimit, Status> {
    let (policy, options) = policy_named(state, &limit.policy)?;
    let is_leaky = matches!(policy.algorithm, Algorithm::LeakyBucket { .. });
    Ok(PlannedLimit {
        order,
        request: limit.clone(),
        is_concurrency: options.concurrency,
        takes_slot: is_leaky && policy.mode != Mode::Disabled && limit.cost() > 0,
        policy: policy.id,
        fingerprint: Fingerprint::new(&state.ring_secret(), &state.table_secret(), policy.id, limit.key.as_bytes()),
    })
}
