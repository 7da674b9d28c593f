//! The calls that charge: checks, reservations, adjustments and blocks.

use std::collections::{BTreeMap, HashSet};

use quorate_core::{
    Answer, Check, CheckKind, Cost, Decision, Fingerprint, Limit, LimitAnswer, Micros, PolicyId, Receipt, ShardCommand,
    ShardId,
};
use quorate_proto::convert::keys::{check_units, policy_named};
use quorate_proto::convert::limits::{self, PartAnswer, from_us};
use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::handle_contents::Kind;
use tonic::Status;

use super::corrections::Correction;
use super::records::{Identity, Stored};
use super::{Reply, invalid, mismatch, respond};
use crate::dispatch::unary::{to_spec, to_wire};
use crate::testing::nodes::state::{ClusterState, RING, TABLE};

/// A check or a reservation that has been decided.
#[derive(Clone)]
pub(super) struct Charged {
    /// The distinct limits of the call.
    pub(super) limits: Vec<v1::CallerLimit>,
    /// The time to live, if it is a reservation.
    pub(super) ttl: Option<Micros>,
    pub(super) parts: Vec<Part>,
    /// The refund or settlement, and the number of limits that it changed.
    pub(super) corrected: Option<(Correction, u32)>,
    /// Whether the first release of the permits found any.
    pub(super) released: Option<bool>,
    /// The attempts that hold the grant, or `None` if it is pinned.
    pub(super) holders: Option<HashSet<u64>>,
}

/// The decision of one shard.
#[derive(Clone)]
pub(super) struct Part {
    /// The index in [`Charged::limits`] of each limit that the shard was asked for.
    pub(super) orders: Vec<usize>,
    pub(super) receipt: Receipt,
    pub(super) decision: Decision,
}

/// One limit of a decision.
pub(super) struct Decided<'a> {
    pub(super) request: &'a v1::CallerLimit,
    pub(super) key: Fingerprint,
    pub(super) answer: &'a LimitAnswer,
    pub(super) receipt: Receipt,
}

impl Charged {
    pub(super) fn new(limits: Vec<v1::CallerLimit>, ttl: Option<Micros>, parts: Vec<Part>) -> Charged {
        Charged { limits, ttl, parts, corrected: None, released: None, holders: None }
    }

    pub(super) fn is_granted(&self) -> bool {
        self.parts.iter().all(|part| part.decision.allowed)
    }

    /// Returns the limits that the decision reports, in the order of the call.
    pub(super) fn decided(&self) -> Vec<Decided<'_>> {
        let mut all = BTreeMap::new();
        for part in &self.parts {
            for answer in &part.decision.limits {
                let order = part.orders[usize::from(answer.ordinal)];
                let request = &self.limits[order];
                let key = Fingerprint::new(&RING, &TABLE, answer.policy, request.key.as_bytes());
                all.insert(order, Decided { request, key, answer, receipt: part.receipt });
            }
        }
        all.into_values().collect()
    }
}

impl ClusterState {
    pub(super) fn check(&mut self, mut call: v1::LimitsCheckRequest, id: Option<v1::RequestId>) -> Reply {
        let identity = self.identify_check(&mut call, id)?;
        let mut has_permits = false;
        for limit in &call.limits {
            has_permits |= self.is_concurrency(self.find(&limit.policy, &limit.key)?.0);
        }
        limits::check_permits(&call, has_permits)?;
        let (index, replayed) = self.charge_once(identity, &call, CheckKind::Check)?;
        let decision = self.merge(&self.records.charges[index]);
        let is_granted = decision.allowed && !call.peek;
        let response = v1::LimitsCheckResponse {
            decision: Some(decision),
            refund_handle: (is_granted && call.refundable).then(|| self.issue(Kind::Check, index, Vec::new())),
            permit_handle: (is_granted && has_permits).then(|| self.issue(Kind::Permit, index, Vec::new())),
            ended: self.ended(index),
        };
        Ok(respond(&response, replayed))
    }

    /// Normalizes the limits of `call`, and returns its identity. A peek has none.
    pub(super) fn identify_check(
        &self,
        call: &mut v1::LimitsCheckRequest,
        id: Option<v1::RequestId>,
    ) -> Result<Option<Identity>, Status> {
        call.limits = self.normalize(&call.limits)?;
        if call.peek {
            return Ok(None);
        }
        self.identify(&call.idempotency_key, id, &call.limits[0].key, Method::Check(call.clone()))
    }

    /// Like [`identify_check`](Self::identify_check), and also returns the reservation's time to live.
    pub(super) fn identify_reservation(
        &self,
        call: &mut v1::ReserveRequest,
        id: Option<v1::RequestId>,
    ) -> Result<(Option<Identity>, Micros), Status> {
        call.limits = self.normalize(&call.limits)?;
        let ttl = limits::reservation_ttl(call)?;
        let content = Method::Reserve(v1::ReserveRequest { max_delay_us: None, ..call.clone() });
        Ok((self.identify(&call.idempotency_key, id, &call.limits[0].key, content)?, ttl))
    }

    pub(super) fn reserve(&mut self, mut call: v1::ReserveRequest, id: Option<v1::RequestId>) -> Reply {
        let listed = call.limits.clone();
        let (identity, ttl) = self.identify_reservation(&mut call, id)?;
        let check =
            v1::LimitsCheckRequest { limits: call.limits, max_delay_us: call.max_delay_us, ..Default::default() };
        let (index, replayed) = self.charge_once(identity, &check, CheckKind::Reserve(ttl))?;
        let decision = self.merge(&self.records.charges[index]);
        let handle = decision.allowed.then(|| self.issue(Kind::Reservation, index, limits::listed(&listed, &decision)));
        Ok(respond(&v1::ReserveResponse { decision: Some(decision), handle, ended: self.ended(index) }, replayed))
    }

    pub(super) fn adjust(&mut self, call: v1::LimitsAdjustRequest, id: Option<v1::RequestId>) -> Reply {
        check_units(call.units)?;
        let shard = self.led_shard(&call.key)?;
        let (policy, key) = self.find(&call.policy, &call.key)?;
        let identity = self.identify(&call.idempotency_key, id, &call.key, Method::Adjust(call.clone()))?;
        self.once(identity, |state| {
            let command = ShardCommand::Adjust { policy, key, units: call.units, window: call.options().window };
            let (receipt, decision) = state.decide(shard, command, &[(key, &call.key)])?;
            Ok(respond(&limits::adjusted(&decision, &receipt), false))
        })
    }

    pub(super) fn block(&mut self, call: &v1::BlockRequest) -> Reply {
        let (policy, key) = self.find(&call.policy, &call.key)?;
        let command = ShardCommand::block(policy, key, from_us(call.duration_us));
        let (_, decision) = self.decide(self.led_shard(&call.key)?, command, &[])?;
        Ok(respond(&limits::blocked(&decision), false))
    }

    /// Validates `limits` and merges duplicates. Fails if one of their shards has no leader.
    fn normalize(&self, limits: &[v1::CallerLimit]) -> Result<Vec<v1::CallerLimit>, Status> {
        let merged = to_wire(to_spec(limits, None)).map_err(invalid)?.limits;
        merged.iter().try_for_each(|limit| self.led_shard(&limit.key).map(drop))?;
        Ok(merged)
    }

    fn find(&self, policy: &str, key: &str) -> Result<(PolicyId, Fingerprint), Status> {
        let policy = policy_named(&self.policies, policy)?.id;
        Ok((policy, Fingerprint::new(&RING, &TABLE, policy, key.as_bytes())))
    }

    pub(super) fn is_concurrency(&self, policy: PolicyId) -> bool {
        self.policies.get(policy).is_some_and(|policy| policy.algorithm.is_concurrency())
    }

    /// Returns the index of the call's charge, and whether an earlier call has made it.
    pub(super) fn charge_once(
        &mut self,
        identity: Option<Identity>,
        call: &v1::LimitsCheckRequest,
        kind: CheckKind,
    ) -> Result<(usize, bool), Status> {
        if let Some(identity) = &identity {
            let stored = self.recall(Some(identity))?;
            self.admit_attempt(identity)?;
            if let Some(Stored::Charge(index)) = stored {
                return self.hold(identity, index).map(|()| (index, true));
            }
        }
        let mut by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (order, limit) in call.limits.iter().enumerate() {
            self.find(&limit.policy, &limit.key)?;
            by_shard.entry(self.led_shard(&limit.key)?).or_default().push(order);
        }
        let mut charged = Charged::new(call.limits.clone(), kind.ttl(), Vec::new());
        let outcome = by_shard.into_iter().try_for_each(|(shard, orders)| {
            self.charge_part(call, kind, shard, orders).map(|part| charged.parts.push(part))
        });
        if outcome.is_err() || !charged.is_granted() {
            self.correct(&charged, &Correction::Refund)?;
        }
        outcome.map(|()| (self.records.add(identity, charged), false))
    }

    fn charge_part(
        &mut self,
        call: &v1::LimitsCheckRequest,
        kind: CheckKind,
        shard: ShardId,
        orders: Vec<usize>,
    ) -> Result<Part, Status> {
        let mut check =
            Check { limits: Default::default(), peek: call.peek, max_delay: call.max_delay_us.map(from_us) };
        let mut options = Vec::new();
        let mut texts = Vec::new();
        for limit in orders.iter().map(|order| &call.limits[*order]) {
            let (policy, key) = self.find(&limit.policy, &limit.key)?;
            check.limits.push(Limit { policy, key, cost: Cost::new(limit.cost()).unwrap_or(Cost::MAX) });
            options.push(limit.options());
            texts.push((key, &limit.key));
        }
        let (receipt, decision) = self.decide(shard, ShardCommand::from_check(check, kind, &options), &texts)?;
        Ok(Part { orders, receipt, decision })
    }

    /// Executes a command that is answered with a decision. Policies that record usage need the `texts` of its keys.
    fn decide(
        &mut self,
        shard: ShardId,
        command: ShardCommand,
        texts: &[(Fingerprint, &String)],
    ) -> Result<(Receipt, Decision), Status> {
        let command = command.named(|policy, key| {
            let (_, text) = texts.iter().find(|(other, _)| *other == key)?;
            self.policies.get(policy)?.record_usage.then_some(text.as_bytes())
        });
        let result = self.run(shard, command)?;
        let Answer::Decision(decision) = result.answer else { return Err(mismatch()) };
        Ok((result.receipt, decision))
    }

    /// Returns the decision on the whole call. A grant whose permit no longer counts is repeated as a denial.
    fn merge(&self, charged: &Charged) -> v1::CheckResponse {
        let lost = Vec::from_iter(charged.decided().into_iter().filter(|limit| self.has_lost_permit(limit)));
        let answers = charged.parts.iter().map(|Part { orders, receipt, decision }| PartAnswer {
            asked: orders.iter().map(|order| (*order, &charged.limits[*order])).collect(),
            decision,
            receipt: *receipt,
            is_refunded: !charged.is_granted(),
            kept: Vec::new(),
            lost_permits: lost.iter().filter(|it| it.receipt == *receipt).map(|it| it.answer.ordinal.into()).collect(),
        });
        limits::merge(&Vec::from_iter(answers))
    }

    fn has_lost_permit(&self, &Decided { key, answer, receipt, .. }: &Decided<'_>) -> bool {
        let counts = || {
            self.fake_shard(key.ring)?.shard.permit_counts(self.clock.stamp(), receipt.position(), answer.policy, key)
        };
        answer.charged && !answer.shadow && self.is_concurrency(answer.policy) && counts() != Some(true)
    }
}
