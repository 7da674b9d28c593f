//! The calls that charge: checks, reservations, adjustments and blocks.

use std::collections::{BTreeMap, HashSet};

use quorate_core::{Answer, Decision, Fingerprint, LimitAnswer, Micros, PolicyId, Receipt, ShardId};
use quorate_proto::convert::keys::{check_units, policy_named};
use quorate_proto::convert::limits::{self, PartAnswer, from_us};
use quorate_proto::convert::{FrameHead, FramePacker};
use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::handle_contents::Kind;
use tonic::Status;

use super::corrections::{Corrected, Correction};
use super::records::{Identity, Stored};
use super::{Reply, invalid, mismatch, respond};
use crate::dispatch::request::{to_spec, to_wire};
use crate::testing::nodes::state::{ClusterState, RING, TABLE};

/// A check or a reservation that has been decided.
#[derive(Clone, Default)]
pub(super) struct Charged {
    /// The distinct limits of the call.
    pub(super) limits: Vec<v1::CallerLimit>,
    /// The time to live, if it is a reservation.
    pub(super) ttl: Option<Micros>,
    pub(super) parts: Vec<Part>,
    pub(super) corrected: Option<Corrected>,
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
            has_permits |= self.is_concurrency(policy_named(&self.policies, &limit.policy)?.id);
        }
        limits::check_permits(&call, has_permits)?;
        let (index, decision, replayed) = self.charge_once(identity, &call, None)?;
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
        let (index, decision, replayed) = self.charge_once(identity, &check, Some(ttl))?;
        let handle = decision.allowed.then(|| self.issue(Kind::Reservation, index, limits::listed(&listed, &decision)));
        Ok(respond(&v1::ReserveResponse { decision: Some(decision), handle, ended: self.ended(index) }, replayed))
    }

    pub(super) fn adjust(&mut self, call: v1::LimitsAdjustRequest, id: Option<v1::RequestId>) -> Reply {
        check_units(call.units)?;
        let shard = self.led_shard(&call.key)?;
        let policy = policy_named(&self.policies, &call.policy)?.id;
        let identity = self.identify(&call.idempotency_key, id, &call.key, Method::Adjust(call.clone()))?;
        self.once(identity, |state| {
            let (receipt, decision) = state.decide(shard, limits::pack_adjustment(policy, &call))?;
            Ok(respond(&limits::adjusted(&decision, &receipt), false))
        })
    }

    pub(super) fn block(&mut self, call: &v1::BlockRequest) -> Reply {
        let policy = policy_named(&self.policies, &call.policy)?.id;
        let (_, decision) =
            self.decide(self.led_shard(&call.key)?, limits::pack_block(policy, &call.key, call.duration_us))?;
        Ok(respond(&limits::blocked(&decision), false))
    }

    /// Validates `limits` and merges duplicates. Fails if one of their shards has no leader.
    fn normalize(&self, limits: &[v1::CallerLimit]) -> Result<Vec<v1::CallerLimit>, Status> {
        let merged = to_wire(&mut to_spec(limits, None)).map_err(invalid)?.limits;
        merged.iter().try_for_each(|limit| self.led_shard(&limit.key).map(drop))?;
        Ok(merged)
    }

    pub(super) fn is_concurrency(&self, policy: PolicyId) -> bool {
        self.policies.get(policy).is_some_and(|policy| policy.algorithm.is_concurrency())
    }

    /// Returns the index of the call's charge, its decision, and whether that is a replay. A reservation has a `ttl`.
    pub(super) fn charge_once(
        &mut self,
        identity: Option<Identity>,
        call: &v1::LimitsCheckRequest,
        ttl: Option<Micros>,
    ) -> Result<(usize, v1::CheckResponse, bool), Status> {
        if let Some(identity) = &identity {
            let stored = self.recall(Some(identity))?;
            self.admit_attempt(identity)?;
            if let Some(Stored::Charge(index)) = stored {
                return Ok((index, self.hold(identity, index, call)?, true));
            }
        }
        let charged = self.charge(call, ttl)?;
        let decision = self.merge(&charged);
        Ok((self.records.add(identity, charged), decision, false))
    }

    /// Decides `call` on each of its shards, and rolls it back unless all grant it.
    pub(super) fn charge(&mut self, call: &v1::LimitsCheckRequest, ttl: Option<Micros>) -> Result<Charged, Status> {
        let mut by_shard: BTreeMap<ShardId, (Vec<usize>, Vec<_>)> = BTreeMap::new();
        for (order, limit) in call.limits.iter().enumerate() {
            let asked = (policy_named(&self.policies, &limit.policy)?.id, limit, limit.cost());
            by_shard.entry(self.led_shard(&limit.key)?).or_default().extend([(order, asked)]);
        }
        let mut charged = Charged { limits: call.limits.clone(), ttl, ..Charged::default() };
        let outcome = by_shard.into_iter().try_for_each(|(shard, (orders, asked))| {
            let packer = limits::pack_check(&asked, ttl, call.peek, call.max_delay_us.map(from_us));
            self.decide(shard, packer).map(|(receipt, decision)| charged.parts.push(Part { orders, receipt, decision }))
        });
        if outcome.is_err() || !charged.is_granted() {
            self.correct(&charged, Correction::Refund)?;
        }
        outcome.map(|()| charged)
    }

    /// Executes the one command in `packer`, which is answered with a decision.
    fn decide(&mut self, shard: ShardId, packer: FramePacker) -> Result<(Receipt, Decision), Status> {
        let (mut commands, _) = self.decode(&packer.pack(&FrameHead::default())).map_err(invalid)?;
        let result = self.run(shard, commands.pop().ok_or_else(mismatch)?.1)?;
        let Answer::Decision(decision) = result.answer else { return Err(mismatch()) };
        Ok((result.receipt, decision))
    }

    /// Returns the decision on the whole call. A grant whose permit no longer counts is repeated as a denial.
    pub(super) fn merge(&self, charged: &Charged) -> v1::CheckResponse {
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
            self.fake_shard(key.ring)?.shard.inspect().permit_counts(
                self.clock.stamp(),
                receipt.position(),
                answer.policy,
                key,
            )
        };
        answer.charged && !answer.shadow && self.is_concurrency(answer.policy) && counts() != Some(true)
    }
}
