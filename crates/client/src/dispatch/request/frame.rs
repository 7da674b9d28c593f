//! The paths of a [`Request`] that use the client's frames: the precheck, and the first use of a check's ID.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::key::route;
use quorate_proto::v1;
use tokio::time::Instant;

use super::life_cycle::Earlier;
use super::{Call, Request};
use crate::dispatch::{Dispatcher, into_decision};
use crate::queue::outcome::Failure;
use crate::queue::reply::ReplySlot;
use crate::types::results::Checked;
use crate::{CheckSpec, Decision, Error, Limit};

impl Request {
    /// Returns the client that prechecks the call, and the caller's deadline. A node cannot precheck a call with a generated
    /// ID, because only its sender knows that it is no repeat.
    fn prechecker(&self) -> Option<(&Arc<Dispatcher>, Instant)> {
        let is_new = self.id.identity.is_generated() && self.life.earlier() != Earlier::Call;
        let dispatcher = self.unary.dispatcher.as_ref().filter(|_| is_new && self.call.limits().len() > 1)?;
        Some((dispatcher, self.deadline))
    }

    /// Returns the denial of `spec`, if a precheck gets one.
    pub(super) async fn precheck(&self, spec: &CheckSpec<'_>) -> Option<Checked> {
        let (dispatcher, deadline) = self.prechecker()?;
        if !dispatcher.should_precheck(spec.limits.iter().map(Limit::name), self.started, deadline) {
            return None;
        }
        Some(self.first_answer(Box::pin(dispatcher.precheck(spec, deadline)).await?))
    }

    /// Remembers the keys that deny in `denial`, for later prechecks.
    pub(super) fn remember_denials(&self, denial: &Decision) {
        if let Some((dispatcher, deadline)) = self.prechecker() {
            dispatcher.remember_denied_keys(denial, self.started, deadline);
        }
    }

    /// Makes one attempt in a frame, if one can carry the call.
    pub(super) async fn send_frame(&self, spec: &mut CheckSpec<'_>) -> Option<Result<Checked, Error>> {
        // A frame carries no handle.
        let Call::Check(v1::LimitsCheckRequest { refundable: false, require_permit: false, .. }) = self.call else {
            return None;
        };
        let dispatcher = self.unary.dispatcher.as_ref()?;
        // The endpoints may be reachable where the leader is not, so they keep half of a long deadline.
        let deadline = self.deadline.min(self.started + dispatcher.deadline.max(self.unary.deadline / 2));
        let result = dispatcher.try_request(spec, self.wire_id()?, deadline).await?;
        Some(result.map(|decision| self.first_answer(decision)))
    }

    fn first_answer(&self, decision: Decision) -> Checked {
        self.unary.replayed.store(false, Ordering::Relaxed);
        Checked { decision, refund: None, permit: None }
    }
}

impl Dispatcher {
    /// Makes one attempt to decide a validated check in a frame. Returns `None` if no frame can carry it.
    pub(crate) async fn try_request(
        &self,
        spec: &mut CheckSpec<'_>,
        request: v1::RequestId,
        deadline: Instant,
    ) -> Option<Result<Decision, Error>> {
        let has_one_route = has_one_route(spec.limits.iter().map(|limit| &limit.key));
        if self.engine.routes.load().is_none() || spec.peek || !has_one_route || self.takes_permit(spec) {
            return None;
        }
        if self.breaker_error(spec).is_some() {
            return None;
        }
        let overdue_at = Instant::now() + self.deadline;
        let slot = |deadline| ReplySlot::overdue_at(deadline, overdue_at);
        spec.request = Some(Box::new(request));
        let submitted = self.submit_with_slot(spec, deadline, None, slot);
        spec.request = None;
        let decision = submitted.ok()?.await.map_err(Failure::into_error).and_then(|it| into_decision(&it, spec));
        // A refund by its receipt would leave the stored grant standing.
        Some(decision.map(|decision| Decision { charge_taken: true, ..decision }))
    }
}

/// Returns whether the node may not have finished the rollback of `denial` of these `limits`. A repeat or a give-up then does.
pub(super) fn may_lack_rollback(limits: &[v1::CallerLimit], denial: &Decision) -> bool {
    (denial.limits.len() < limits.len() || denial.limits.iter().any(|limit| limit.charged))
        && !has_one_route(limits.iter().map(|limit| &limit.key))
}

/// Returns whether no split can divide the `keys`.
fn has_one_route<'a>(keys: impl Iterator<Item = &'a String>) -> bool {
    let mut routes = keys.map(|key| route(key.as_bytes()));
    let first = routes.next();
    routes.all(|other| Some(other) == first)
}
