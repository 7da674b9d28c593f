//! The calls that charge: checks, reservations and adjustments.

use std::mem::take;
use std::sync::Arc;

use quorate_core::Micros;
use quorate_proto::convert::keys::check_units;
use quorate_proto::convert::limits::{self, from_us};
use quorate_proto::v1;
use quorate_proto::v1::handle_contents::Kind;
use tonic::Status;

use super::multi_shard::Outcome;
use super::records::{CallId, Protection};
use super::response::{is_replayed, merge};
use super::sharded::{
    ChargeKind, Decided, NO_POLICY, Part, RoutedLimit, ShardedCheck, decided, name_missing_policy, normalize,
};
use super::{Answered, amounts, handle};
use crate::auth::{Action, Permission, give_back_detail};
use crate::caps;
use crate::random::Random;
use crate::services::forward::errors::{DIVIDED, charged, has_reason, mismatch};
use crate::services::forward::{Executed, Outgoing, RetrySafety, ServiceCall, policy_named};
use crate::services::request_id;

impl ServiceCall {
    /// Validates, normalizes and authorizes a check. Returns its parts, and the ID under which its answer is stored.
    pub(super) async fn prepare_check(
        &mut self,
        request: &mut v1::LimitsCheckRequest,
        id: Option<v1::RequestId>,
    ) -> Result<(ShardedCheck, Option<CallId>), Status> {
        let permission = if request.peek { Permission::Peek } else { Permission::Check };
        request.limits = normalize(take(&mut request.limits))?;
        let key = self
            .identify(take(&mut request.idempotency_key), id, &request.limits[0].key, request_id::CHECK, &*request)
            .await?;
        let kind =
            ChargeKind::Check { max_delay: request.max_delay_us.map(from_us), is_refundable: request.refundable };
        let key = key.filter(|_| !request.peek);
        let mut check = self.shard_check(permission, &request.limits, kind, key).await?;
        check.correctable_for = request.refundable.then_some(caps::REFUND_HANDLE_TTL);
        limits::check_permits(request, check.has_permits() || check.missing_policy.is_some())?;
        Ok((check, key))
    }

    pub(super) async fn check(
        mut self,
        mut request: v1::LimitsCheckRequest,
        id: Option<v1::RequestId>,
        random: Arc<dyn Random>,
    ) -> Answered<v1::LimitsCheckResponse> {
        let is_refundable = request.refundable || id.is_some();
        let (check, key) = self.prepare_check(&mut request, id).await?;
        let (check, outcomes) =
            if request.peek { self.peek(check).await? } else { self.execute(check, key, &*random).await? };
        // A node whose policies are behind may not know which limits have permits: a policy that seems removed may be
        // new, and another may have changed its algorithm.
        let known = self.state.policy_defs().version();
        let is_misread = |decided: &Decided| {
            decided.answer.version > known
                && (check.missing_policy.is_some() || (decided.has_other_permits && !request.peek))
        };
        if outcomes.iter().filter_map(Outcome::decided).any(is_misread) {
            let problem =
                "this node has not yet received the policies under which the call was decided; repeat the call";
            return Err(charged(Status::unavailable(problem), true));
        }
        let mut decision = merge(&check, &outcomes);
        let ended = match key.filter(|_| is_refundable) {
            Some(key) => self.review_repeat(key, (&check, &outcomes), &mut decision, &*random).await?,
            None => None,
        };
        let is_granted = decision.allowed && !request.peek;
        let response = v1::LimitsCheckResponse {
            refund_handle: (is_granted && request.refundable)
                .then(|| self.issue(Kind::Check, caps::REFUND_HANDLE_TTL, &check, &outcomes, Vec::new())),
            permit_handle: (is_granted && check.has_permits())
                .then(|| self.issue(Kind::Permit, permit_lifetime(&check, &outcomes), &check, &outcomes, Vec::new())),
            decision: Some(decision),
            ended,
        };
        Ok((response, is_replayed(&outcomes)))
    }

    /// Like [`prepare_check`](Self::prepare_check), for a reservation.
    pub(super) async fn prepare_reservation(
        &mut self,
        mut request: v1::ReserveRequest,
        id: Option<v1::RequestId>,
    ) -> Result<(ShardedCheck, Option<CallId>), Status> {
        request.limits = normalize(take(&mut request.limits))?;
        let ttl = limits::reservation_ttl(&mut request)?;
        // The delay is no part of the content, because a repeat has less time left, or comes from an older client.
        let kind = ChargeKind::Reserve { ttl, max_delay: request.max_delay_us.take().map(from_us) };
        let key =
            self.identify(take(&mut request.idempotency_key), id, &request.limits[0].key, "Reserve", &request).await?;
        let check = self.shard_check(Permission::Reserve, &request.limits, kind, key).await?;
        Ok((ShardedCheck { correctable_for: Some(ttl), ..check }, key))
    }

    pub(super) async fn reserve(
        mut self,
        request: v1::ReserveRequest,
        id: Option<v1::RequestId>,
        random: Arc<dyn Random>,
    ) -> Answered<v1::ReserveResponse> {
        let listed = request.limits.clone();
        let (check, key) = self.prepare_reservation(request, id).await?;
        let ChargeKind::Reserve { ttl, .. } = check.kind else { return Err(mismatch()) };
        let (check, outcomes) = self.execute(check, key, &*random).await?;
        let mut decision = merge(&check, &outcomes);
        let ended = match key {
            Some(key) => self.review_repeat(key, (&check, &outcomes), &mut decision, &*random).await?,
            None => None,
        };
        let listed = amounts::to_listed(&listed, &decision);
        let handle = decision.allowed.then(|| self.issue(Kind::Reservation, ttl, &check, &outcomes, listed));
        Ok((v1::ReserveResponse { decision: Some(decision), handle, ended }, is_replayed(&outcomes)))
    }

    pub(super) async fn adjust_once(
        mut self,
        mut request: v1::LimitsAdjustRequest,
        id: Option<v1::RequestId>,
    ) -> Answered<v1::LimitsAdjustResponse> {
        let record = self.identify(take(&mut request.idempotency_key), id, &request.key, "Adjust", &request).await?;
        let v1::LimitsAdjustRequest { policy: name, key, units, .. } = &request;
        self.access.permit(if *units < 0 { Permission::GiveBack } else { Permission::Charge }, name)?;
        normalize(vec![v1::CallerLimit::new(name.clone(), key.clone(), None, request.options())])?;
        check_units(*units)?;
        let missing_policy = self.find_policies([name.as_str()].into_iter(), record).await?;
        loop {
            let Protection { to, safety, layout } = self.protect(record, self.hash_of(key)).await?;
            match self.send_adjustment(&request, to, safety, missing_policy.as_ref()).await {
                Err(status) if has_reason(&status, DIVIDED) => self.await_layout(layout + 1).await?,
                adjusted => return adjusted,
            }
        }
    }

    /// Executes and audits an adjustment that is authorized and valid, on the shard that owns the hash `to`. `wrap` is
    /// a constructor of [`Outgoing`].
    async fn send_adjustment(
        &self,
        request: &v1::LimitsAdjustRequest,
        to: u64,
        safety: RetrySafety,
        missing_policy: Option<&Status>,
    ) -> Answered<v1::LimitsAdjustResponse> {
        let v1::LimitsAdjustRequest { policy: name, key, units, .. } = request;
        if *units < 0 {
            self.confirm_caller().await?;
        }
        let policy = policy_named(&self.state, name).map_or(NO_POLICY, |policy| policy.id);
        let packer = limits::pack_adjustment(policy, request);
        let result = self.send(to, Outgoing::new(self.frame(packer), safety)).await;
        let result = result.map_err(|status| name_missing_policy(status, missing_policy));
        if *units < 0 {
            let mut detail = give_back_detail(*units);
            // The first attempt may have ended before its entry, so a repeat is audited too. The position tells them
            // apart from separate adjustments.
            if let (Ok(Executed { receipt, .. }), RetrySafety::Deduplicated(_)) = (&result, safety) {
                detail += &format!("; once, at {} index {} place {}", receipt.shard, receipt.index.0, receipt.place);
            }
            self.audit(&result, Action::KeyGiveBack, name, key, &detail);
        }
        let Executed { receipt, answer: decision, replayed, .. } = decided(result?)?;
        Ok((limits::adjusted(&decision, &receipt), replayed))
    }

    /// Returns the handle of a granted check or reservation. It depends only on the stored answers, so every repeat
    /// gets the same one.
    pub(super) fn issue(
        &self,
        kind: Kind,
        lifetime: Micros,
        check: &ShardedCheck,
        outcomes: &[Outcome],
        listed: Vec<v1::ListedLimit>,
    ) -> v1::Handle {
        let parts = || check.parts.iter().zip(outcomes.iter().filter_map(Outcome::decided));
        let select = |limit: &RoutedLimit| kind != Kind::Permit || limit.is_concurrency;
        let answered = || parts().flat_map(|(part, decided)| part.answers(decided)).map(|(limit, _)| limit);
        let index = |limit: &RoutedLimit| answered().filter(|other| other.order < limit.order).count() as u32;
        let grant = |(part, decided): (&Part, &Decided)| {
            let mut grant = part.grant(&self.state, decided, select)?;
            // A settlement finds a charge by its place in the decision of the whole reservation.
            for charge in grant.charges.iter_mut().filter(|_| kind == Kind::Reservation) {
                let (limit, _) = part.answers(decided).nth(charge.index as usize)?;
                charge.index = index(limit);
                charge.caller_limit = limit.request.limit;
            }
            Some(grant)
        };
        let stamps = || parts().map(|(_, decided)| decided.receipt.stamp.0);
        // Each part of a reservation expires by its own shard's time, and the handle must not outlast any.
        let mut issued_us = if kind == Kind::Reservation { stamps().min() } else { stamps().max() };
        if quorate_core::planted!(HandleOutlivesPart) {
            issued_us = stamps().max();
        }
        let contents = v1::HandleContents {
            kind: kind.into(),
            issued_us: issued_us.unwrap_or_default(),
            lifetime_us: lifetime.0,
            grants: parts().filter_map(grant).collect(),
            limits: parts().map(|(_, decided)| decided.answer.limits.len() as u32).sum(),
            fixed: answered().filter(|limit| limit.request.fixed).map(|limit| 1 << index(limit)).sum(),
            listed,
            ..v1::HandleContents::default()
        };
        if quorate_core::planted!(RepeatExtendsHandle) {
            let contents = v1::HandleContents { issued_us: self.now().0, ..contents };
            return handle::seal(&self.state, self.access.name(), contents);
        }
        handle::seal(&self.state, self.access.name(), contents)
    }
}

/// Returns the lifetime of a handle for the permits of `check`.
fn permit_lifetime(check: &ShardedCheck, outcomes: &[Outcome]) -> Micros {
    let parts = check.parts.iter().zip(outcomes.iter().filter_map(Outcome::decided));
    let permits = parts.flat_map(|(part, decided)| part.answers(decided)).filter(|(limit, _)| limit.is_concurrency);
    limits::permit_lifetime(permits.map(|(_, answer)| answer))
}
