//! Runs the calls that charge under a request ID or an idempotency key.
//!
//! A [`Request`] performs the actions of its `life_cycle`, which makes all decisions by the call's `terms`. A frame
//! serves the usual case: the first use of a check's ID, with keys that no split can divide. A unary call serves all
//! others, and reaches the same record.
//!
//! - `call` has the messages, and `frame` the two paths that need none.
//! - `decide` adds what a client's call has beyond one of [`Limits`](crate::limits::Limits): the circuit breaker and the fallback.
//! - `give_up` ends unused grants.

mod call;
mod decide;
mod frame;
mod give_up;
mod life_cycle;
mod terms;

use std::sync::Arc;

use prost::Message;
use quorate_proto::v1::{self, batched_call::Method};
use tokio::time::Instant;

pub(crate) use self::call::{Call, to_spec, to_wire};
use self::frame::may_lack_rollback;
use self::life_cycle::{Action, Event, LifeCycle, Path};
use self::terms::Terms;
use super::unary::{Unary, validate_key};
use crate::transport::unary::{Idempotency, random_key};
use crate::types::charge::StoredCharge;
use crate::types::request::{Ended, Identity, RequestId, successor};
use crate::types::results::{Adjusted, Checked};
use crate::{CheckSpec, Error, Limit, caps};

/// One call, or all attempts of a waiting one. It owns its data, so that its give-up can outlive its caller.
pub(crate) struct Request {
    unary: Unary,
    id: RequestId,
    /// The text that is sent: the caller's, the successor that the call has reached, or a generated one.
    text: Arc<str>,
    successors: u32,
    /// The number that the call holds its grant under, if its terms have one.
    attempt: Option<v1::Attempt>,
    call: Call,
    life: LifeCycle,
    /// The time at which the call started under `text`, and its deadline.
    started: Instant,
    deadline: Instant,
}

/// The part of a call that differs between a check and an adjustment.
trait Exchange {
    type Answer;

    /// Makes one attempt of `request` on `path`. Returns `None` if that path does not suit the call.
    async fn send(&mut self, request: &mut Request, path: Path) -> Option<Result<Self::Answer, Error>>;

    /// Returns the meaning of `answer` for the life cycle.
    fn event(request: &Request, answer: &Self::Answer) -> Event;
}

impl Exchange for CheckSpec<'_> {
    type Answer = Checked;

    async fn send(&mut self, request: &mut Request, path: Path) -> Option<Result<Checked, Error>> {
        match path {
            Path::Precheck => request.precheck(self).await.map(Ok),
            Path::Frame => request.send_frame(self).await,
            // Boxed, so that a check in a frame keeps a small future.
            Path::Unary => Some(Box::pin(request.send_unary()).await),
        }
    }

    fn event(request: &Request, Checked { decision, .. }: &Checked) -> Event {
        if decision.allowed {
            let is_refunded_in_full = decision.ended.as_ref().is_some_and(Ended::is_refunded_in_full);
            return Event::Grant { is_refunded_in_full };
        }
        request.remember_denials(decision);
        let may_lack_rollback = may_lack_rollback(request.call.limits(), decision);
        Event::Denial { is_replayed: decision.replayed, may_lack_rollback }
    }
}

impl Exchange for v1::LimitsAdjustRequest {
    type Answer = Adjusted;

    async fn send(&mut self, request: &mut Request, path: Path) -> Option<Result<Adjusted, Error>> {
        if path != Path::Unary {
            return None;
        }
        let result = request.send(|id, key| call::adjust_method(self, id, key)).await;
        Some(result.and_then(|(response, replayed)| super::unary::adjusted(&response, replayed)))
    }

    fn event(_: &Request, _: &Adjusted) -> Event {
        Event::Grant { is_refunded_in_full: false }
    }
}

impl Request {
    pub(crate) fn new(unary: Unary, id: RequestId) -> Request {
        let (text, life, now) = (Arc::clone(&id.text), LifeCycle::new(id.is_retry), Instant::now());
        let attempt = id.identity.forwarded_attempt();
        Request { unary, id, text, successors: 0, attempt, call: Call::default(), life, started: now, deadline: now }
    }

    /// Sends `call`, which has the limits of `spec`, within the deadline of the unary call.
    pub(crate) async fn check(mut self, call: Call, mut spec: CheckSpec<'_>) -> Result<Checked, Error> {
        self.call = call;
        let checked = self.run(&mut spec, Terms::of(&self.id, false), self.started + self.unary.deadline).await?;
        Ok(self.with_charge(checked))
    }

    pub(crate) async fn adjust(mut self, limit: Limit<'_>, units: i64) -> Result<Adjusted, Error> {
        let mut call = call::adjustment(&limit, units);
        let mut spec = CheckSpec::from(limit);
        spec.validate()?;
        let result = self.run(&mut call, Terms::of_adjustment(&self.id), self.started + self.unary.deadline).await;
        if let Some(dispatcher) = &self.unary.dispatcher {
            dispatcher.end_leases(&spec);
        }
        result
    }

    /// Returns the answer to the ID, or to the first of its successors that the caller accepts.
    async fn run<E: Exchange>(&mut self, exchange: &mut E, terms: Terms, until: Instant) -> Result<E::Answer, Error> {
        let mut action = self.start(terms, until)?;
        loop {
            let result = match action {
                Action::Send(path) => exchange.send(self, path).await,
                Action::MoveOn => {
                    self.move_on();
                    action = self.start(terms, until)?;
                    continue;
                }
                Action::Fail(error) => return Err(error),
                Action::Return | Action::GiveUp | Action::Nothing => unreachable!("{action:?} sends nothing"),
            };
            action = match result {
                None => self.life.on(Event::Skipped),
                Some(Err(error)) => self.life.on(Event::Failure(error)),
                Some(Ok(answer)) => match self.life.on(E::event(self, &answer)) {
                    Action::Return => return Ok(answer),
                    action => action,
                },
            };
        }
    }

    /// Names the call, validates that name, and starts the life cycle under it.
    fn start(&mut self, terms: Terms, until: Instant) -> Result<Action, Error> {
        if self.id.identity.is_generated() {
            self.text = random_key()?.into();
        } else if self.id.identity == Identity::Key {
            validate_key(&self.id.text)?;
        }
        self.started = Instant::now();
        self.unary.deadline = until.saturating_duration_since(self.started).min(caps::LIMITS_TIMEOUT_MAX);
        self.deadline = self.started + self.unary.deadline;
        if terms.has_request_id() {
            self.to_wire(&self.text, false).retention().map_err(|problem| Error::invalid(problem.to_string()))?;
            // A resend after the record has expired would be charged again.
            self.deadline = self.id.ttl.map_or(self.deadline, |ttl| self.deadline.min(self.started + ttl / 2));
        }
        Ok(self.life.on(Event::Start(terms)))
    }

    fn move_on(&mut self) {
        if quorate_core::planted!(SuccessorPerAttempt)
            && let Some(attempt) = &self.attempt
        {
            self.text = format!("{}:{}", self.text, attempt.number).into();
        }
        self.text = successor(&self.text);
        self.successors += 1;
        if let Some(attempt) = &mut self.attempt {
            // Each repeat visits all predecessors, so a customer who never stops asking must not add to them forever.
            attempt.after_lapsed_denial &= self.successors < caps::LAPSED_DENIALS;
        }
    }

    /// Gives a grant the means to correct its charge.
    fn with_charge(&mut self, mut checked: Checked) -> Checked {
        if !checked.decision.allowed {
            return checked;
        }
        let is_middleware = self.id.identity == Identity::Middleware;
        // A waiting call may still have to give up.
        let call = if self.id.skips_denials { self.call.clone() } else { std::mem::take(&mut self.call) };
        let stored = match (call, &checked.refund, self.wire_id()) {
            (call, ..) if is_middleware && self.attempt.is_some() => self.hold_on(call),
            (_, Some(handle), _) => StoredCharge::Handle(handle.clone()),
            (Call::Check(call), None, request @ Some(_)) => {
                StoredCharge::Check(v1::CheckWithId { request, call: Some(call) })
            }
            _ => StoredCharge::Unrefundable,
        };
        checked.decision.charge_taken = matches!(stored, StoredCharge::Unrefundable);
        checked.decision.stored = Some(Arc::new(stored));
        checked
    }

    /// Returns the request ID of the next attempt, unless the call has a key instead.
    fn wire_id(&self) -> Option<v1::RequestId> {
        let retry = self.life.stores_denial() || self.id.keeps_denial;
        self.life.terms().has_request_id().then(|| self.to_wire(&self.text, retry))
    }

    /// Returns the message for this call's attempt under `text`. With `retry`, the cluster stores a denial.
    fn to_wire(&self, text: &str, retry: bool) -> v1::RequestId {
        v1::RequestId { attempt: self.attempt, ..self.id.to_wire(text, retry) }
    }

    async fn send_unary(&mut self) -> Result<Checked, Error> {
        let call = self.call.clone();
        let method = |request, key| call.into_method(request, key);
        let (response, replayed) = match self.call {
            Call::Check(_) => self.send(method).await?,
            Call::Reserve(_) => {
                let (v1::ReserveResponse { decision, handle, ended }, replayed) = self.send(method).await?;
                (v1::LimitsCheckResponse { decision, refund_handle: handle, permit_handle: None, ended }, replayed)
            }
        };
        self.unary.checked(self.call.limits(), response, replayed)
    }

    /// Sends the call that `method` makes of a request ID and a key. Also returns whether the response is a replay.
    async fn send<A: Message + Default>(
        &mut self,
        method: impl FnOnce(Option<v1::RequestId>, String) -> Method,
    ) -> Result<(A, bool), Error> {
        let request = self.wire_id();
        let key = if request.is_some() { String::new() } else { self.text.to_string() };
        let is_named = self.life.terms() != Terms::Unnamed;
        let idempotency = if is_named { Idempotency::Idempotent } else { Idempotency::NonIdempotent };
        let timeout = self.deadline.saturating_duration_since(Instant::now());
        self.unary.call_with(idempotency, timeout, Some(method(request, key))).await
    }
}
