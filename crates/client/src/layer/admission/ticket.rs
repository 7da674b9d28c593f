//! [`Ticket`]: what a request owes to the limiter before authentication.
//!
//! ```text
//!             ┌─ a later limiter checks it with its own limits ─► charged if all of them grant
//!  deferred ──┤
//!             └─ the request ends without one ─► charged in the background, or as a debt
//!
//!  prepaid ───── a later limiter refuses the request ─► refunded
//! ```
//!
//! A request is prepaid only if it cannot be deferred in time. That takes a reservation, because a refund to a token bucket
//! would lose the refill since the charge.
//!
//! Invariants: each process has at most [`GUARD_MARGIN`](caps::GUARD_MARGIN) deferred tickets of one caller that no later limiter
//! has, and never more than the units that it knows the caller to have. Every ticket is charged unless it is waived or refused.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::{AlgorithmDef, DenialReason, LimitOptions, PolicyDef};
use tokio::time::{Instant, timeout_at};

use super::{Admission, Checks, Terms, unlimited};
use crate::calls::reservation::Reservation;
use crate::caps;
use crate::client::Client;
use crate::dispatch::auto_refund::RefundGuard;
use crate::error::Error;
use crate::local::guard_slots::{GuardSlots, Turn};
use crate::types::charge::Charge;
use crate::types::check_spec::{CheckSpec, Limit, limit};
use crate::types::decision::{DecidedBy, Decision};

/// The account of one request at one limiter. Dropping its last clone is like [`charge`](Self::charge).
#[derive(Clone)]
pub struct Ticket(Arc<Mutex<Option<Due>>>);

/// Lets a request pass without a check. Returns `None` if it must [`enter`] instead.
pub fn defer(client: &Client, limits: &[Limit<'_>], terms: &Terms) -> Option<Ticket> {
    let (slots, index) = slot_of(client, limits);
    let most = match terms.shadow {
        true => u32::MAX,
        false if are_known(client, limits) && !slots.is_low(index) => caps::GUARD_MARGIN,
        false => 0,
    };
    slots.get(index).try_defer(most).then(|| Ticket::new(client, limits, terms, index, Payment::Deferred))
}

/// Defers a request once its caller has the units and the margin for that, or else checks it. A grant comes with a ticket, and
/// only a check with an admission that has limits.
///
/// # Errors
/// Fails if the cluster gives no decision.
pub async fn enter(client: &Client, limits: &[Limit<'_>], terms: &Terms) -> Result<(Admission, Option<Ticket>), Error> {
    let (slots, index) = slot_of(client, limits);
    let (slot, mut started) = (slots.get(index), None);
    while are_known(client, limits) {
        let (marks, ended) = (slot.marks(), slot.ended());
        let most = if slots.is_low(index) { affordable(client, limits, terms).await? } else { caps::GUARD_MARGIN };
        if most == 0 {
            break;
        }
        let wait = if started.is_none() { caps::GUARD_WAIT_TIMEOUT } else { caps::GUARD_RETRY_INTERVAL };
        let started = *started.get_or_insert_with(Instant::now);
        match slot.wait_to_defer(most, marks, Instant::now() + wait).await {
            Turn::Deferred => {
                let ticket = Ticket::new(client, limits, terms, index, Payment::Deferred);
                return Ok((admission_of(unlimited()), Some(ticket)));
            }
            Turn::Marked if started.elapsed() < caps::GUARD_STALL_TIMEOUT => continue,
            Turn::Marked | Turn::TimedOut => {}
        }
        if !limits.iter().all(|limit| client.dispatcher.with_policy(limit.policy, can_be_held) == Some(true)) {
            break;
        }
        let reservation = hold(client, limits, terms).await?;
        let decision = reservation.decision().clone_without_charge();
        let longest = if slot.ended() == ended { caps::GUARD_STALL_TIMEOUT } else { caps::FAIL_CLOSED_DEADLINE };
        if decision.reason() == Some(DenialReason::Floor) && started.elapsed() < longest {
            continue;
        }
        learn(slots, index, &decision, |_| true);
        let payment = decision.allowed.then(|| Payment::Prepaid(Some(Prepayment::Held(Box::new(reservation)))));
        return Ok((admission_of(decision), payment.map(|payment| Ticket::new(client, limits, terms, index, payment))));
    }
    let mut admission = check_alone(client, limits.to_vec(), terms).await?;
    learn(slots, index, &admission.decision, |_| true);
    let payment = Payment::Prepaid(admission.decision.take_charge().map(Prepayment::Charged));
    let ticket = admission.decision.allowed.then(|| Ticket::new(client, limits, terms, index, payment));
    Ok((admission, ticket))
}

/// Returns whether the client has the policies. If not, only a check before the request can report that.
fn are_known(client: &Client, limits: &[Limit<'_>]) -> bool {
    limits.iter().all(|limit| client.dispatcher.with_policy(limit.policy, |_| ()).is_some())
}

fn admission_of(decision: Decision) -> Admission {
    Admission { decision, is_billed: false, permits: None }
}

/// Returns the number of requests that the caller can pay for, up to the margin. It is 0 if only a check can decide.
async fn affordable(client: &Client, limits: &[Limit<'_>], terms: &Terms) -> Result<u32, Error> {
    let mut spec: CheckSpec<'_> = limits.iter().cloned().collect();
    spec.validate()?;
    if client.dispatcher.cached_denial(&mut spec.clone(), Instant::now()).is_ok() {
        return Ok(0);
    }
    let decision = Checks { client, terms, is_guards: &|_| true }.check(spec.peek(), None).await?;
    if !decision.allowed || decision.cause().is_some() {
        return Ok(0);
    }
    let enforced = decision.limits.iter().filter(|limit| !limit.shadow);
    let fitting = enforced.filter_map(|limit| limit.remaining.checked_div(limit.cost)).min().unwrap_or(u64::MAX);
    Ok(u32::try_from(fitting).unwrap_or(u32::MAX).clamp(1, caps::GUARD_MARGIN))
}

/// Reserves the units of a request. It leaves those of the margin, so that requests which a later limiter is about to deny
/// neither get a colleague refused nor start a block.
async fn hold(client: &Client, limits: &[Limit<'_>], terms: &Terms) -> Result<Reservation, Error> {
    let held = limits.iter().map(|limit| limit.clone().leave(limit.options.floor.max(margin(limit.cost).into())));
    let mut reserve = client.reserve_all(held).ttl(caps::GUARD_HOLD_TTL);
    if let Some(deadline) = terms.deadline {
        reserve = reserve.deadline(deadline);
    }
    if let Some(fallback) = terms.on_unavailable {
        reserve = reserve.on_unavailable(fallback);
    }
    reserve.await
}

/// Returns whether `policy` takes a reservation with a floor.
fn can_be_held(policy: &PolicyDef) -> bool {
    !matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. } | AlgorithmDef::Concurrency { .. })
}

/// Returns the units of the deferred requests that one process may have.
fn margin(cost: u64) -> u64 {
    cost.saturating_mul(caps::GUARD_MARGIN.into())
}

/// Checks a ticket's limits in one check, whose whole charge is refundable.
async fn check_alone(client: &Client, limits: Vec<Limit<'_>>, terms: &Terms) -> Result<Admission, Error> {
    let mut admission = Checks { client, terms, is_guards: &|_| true }.run(limits, None).await?;
    admission.decision.kept = 0;
    Ok(admission)
}

fn slots_of(client: &Client) -> &GuardSlots {
    client.dispatcher.guard_slots.get_or_init(GuardSlots::default)
}

fn slot_of<'a>(client: &'a Client, limits: &[Limit<'_>]) -> (&'a GuardSlots, usize) {
    let slots = slots_of(client);
    (slots, slots.index_of(limits.iter().map(Limit::name)))
}

/// Marks the slot if `decision` shows that one of its limits could not pay for the margin. A denial by another limit has
/// changed nothing, so it does not disturb the requests that wait.
fn learn(slots: &GuardSlots, index: usize, decision: &Decision, is_own: impl Fn((&str, &str)) -> bool) {
    for limit in decision.limits.iter().filter(|limit| !limit.shadow && is_own((&limit.policy, &limit.key))) {
        if !limit.allowed || (decision.allowed && limit.remaining < margin(limit.cost)) {
            slots.mark_low(index, limit.reset_after.max(limit.retry_after.unwrap_or_default()));
        }
    }
}

impl Ticket {
    fn new(client: &Client, limits: &[Limit<'_>], terms: &Terms, index: usize, payment: Payment) -> Ticket {
        let limits = limits.iter().map(OwnedLimit::new).collect();
        let is_counted = matches!(payment, Payment::Deferred);
        let entry = Entry { client: client.clone(), limits, terms: *terms, index, payment, is_counted };
        Ticket(Arc::new(Mutex::new(Some(Due(Some(entry))))))
    }

    /// Returns whether the ticket is open, and its request has not been charged.
    pub fn is_deferred(&self) -> bool {
        let due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        due.as_ref().is_some_and(|due| matches!(due.entry().payment, Payment::Deferred))
    }

    /// Ends the ticket. A request that no limiter has checked is charged in the background.
    pub fn charge(&self) {
        drop(self.take_if(|_| true));
    }

    /// Ends the ticket for free.
    pub fn waive(&self) {
        if let Some(entry) = self.take_if(|_| true).map(Due::disarm) {
            entry.client.dispatcher.background_refunds.runtime.clone().spawn(entry.refund());
        }
    }

    /// Hands the ticket to a later limiter, which is about to check `limits`. The limits of a limiter in shadow mode must not
    /// deny, so they join no check that does not name them.
    pub(super) fn take_over(&self, client: &Client, limits: &[Limit<'_>]) -> Option<Due> {
        let is_named = |own: &OwnedLimit| limits.iter().any(|limit| limit.name() == own.name());
        let mut due = self.take_if(|entry| {
            Arc::ptr_eq(&entry.client.dispatcher, &client.dispatcher)
                && (!entry.terms.shadow || entry.limits.iter().all(is_named))
        })?;
        // That check is exact, so the request needs no margin.
        due.0.iter_mut().for_each(Entry::leave_slot);
        Some(due)
    }

    fn take_if(&self, wanted: impl FnOnce(&Entry) -> bool) -> Option<Due> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take_if(|due| wanted(due.entry()))
    }
}

/// An open ticket. Dropping it charges the request.
pub(super) struct Due(Option<Entry>);

impl Due {
    fn entry(&self) -> &Entry {
        self.0.as_ref().expect("only the end of a ticket takes its entry")
    }

    fn disarm(mut self) -> Entry {
        self.0.take().expect("only the end of a ticket takes its entry")
    }

    pub(super) fn has(&self, name: (&str, &str)) -> bool {
        self.entry().has(name)
    }

    /// Changes a later limiter's `limits` so that the request pays each of the ticket's once.
    pub(super) fn join<'a>(&'a self, limits: &mut Vec<Limit<'a>>) {
        let entry = self.entry();
        for own in &entry.limits {
            match (limits.iter().position(|limit| limit.name() == own.name()), &entry.payment) {
                (None, Payment::Deferred) => limits.push(own.borrowed()),
                (Some(at), Payment::Prepaid(_)) if limits[at].cost <= own.cost && limits.len() > 1 => {
                    limits.remove(at);
                }
                (Some(at), Payment::Prepaid(_)) => limits[at].cost = limits[at].cost.saturating_sub(own.cost),
                _ => {}
            }
        }
    }

    /// Ends the ticket with the later limiter's decision, if that has got one.
    pub(super) async fn conclude(self, decision: Option<&Decision>) {
        let entry = self.disarm();
        if let Some(decision) = decision {
            learn(slots_of(&entry.client), entry.index, decision, |name| entry.has(name));
        }
        if !decision.is_some_and(|decision| decision.allowed) {
            Box::pin(entry.refund()).await;
        }
    }
}

impl Drop for Due {
    fn drop(&mut self) {
        if let Some(entry) = self.0.take().filter(|entry| matches!(entry.payment, Payment::Deferred)) {
            entry.client.dispatcher.background_refunds.runtime.clone().spawn(entry.charge_late());
        }
    }
}

struct Entry {
    client: Client,
    limits: Vec<OwnedLimit>,
    terms: Terms,
    index: usize,
    payment: Payment,
    /// Whether the request is among the deferred ones of its slot.
    is_counted: bool,
}

enum Payment {
    Deferred,
    Prepaid(Option<Prepayment>),
}

enum Prepayment {
    Charged(Charge),
    /// Dropping it settles it in full.
    Held(Box<Reservation>),
}

impl Entry {
    fn has(&self, name: (&str, &str)) -> bool {
        self.limits.iter().any(|own| own.name() == name)
    }

    fn leave_slot(&mut self) {
        if std::mem::take(&mut self.is_counted) {
            slots_of(&self.client).get(self.index).end_deferred();
        }
    }

    async fn refund(mut self) {
        let Payment::Prepaid(prepayment) = &mut self.payment else { return };
        let deadline = Instant::now() + caps::GUARD_RETRY_INTERVAL;
        // Both refunds go on in the background after the deadline.
        match prepayment.take() {
            Some(Prepayment::Charged(charge)) => {
                drop(RefundGuard::new(&self.client.dispatcher, Some(charge)).refund(deadline).await)
            }
            Some(Prepayment::Held(reservation)) => drop(timeout_at(deadline, reservation.refund().into_future()).await),
            None => {}
        }
    }

    /// Charges a request that has already passed. If that fails, the caller's next requests ask the cluster first, and show why.
    async fn charge_late(self) {
        let (slots, limits) = (slots_of(&self.client), self.limits.iter().map(OwnedLimit::borrowed).collect());
        let Ok(Admission { decision, .. }) = check_alone(&self.client, limits, &self.terms).await else {
            return slots.mark_low(self.index, Duration::ZERO);
        };
        learn(slots, self.index, &decision, |_| true);
        if matches!(decision.decided_by, DecidedBy::Local | DecidedBy::FailOpen) {
            return slots.mark_low(self.index, Duration::ZERO);
        }
        if decision.allowed || self.terms.shadow {
            return;
        }
        for own in &self.limits {
            // A leaky bucket or a concurrency limit has no debts.
            let debt = self.client.adjust(&own.policy, &*own.key, i64::try_from(own.cost).unwrap_or(i64::MAX));
            if let Ok(adjusted) = debt.fail_fast().await {
                slots.mark_low(self.index, adjusted.reset_after.max(caps::GUARD_DEBT_TIMEOUT));
            }
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.leave_slot();
    }
}

struct OwnedLimit {
    policy: String,
    key: String,
    cost: u64,
    options: LimitOptions,
}

impl OwnedLimit {
    fn new(limit: &Limit<'_>) -> OwnedLimit {
        OwnedLimit { policy: limit.policy.to_owned(), key: limit.key.clone(), cost: limit.cost, options: limit.options }
    }

    fn name(&self) -> (&str, &str) {
        (&self.policy, &self.key)
    }

    fn borrowed(&self) -> Limit<'_> {
        limit(&self.policy, &*self.key).cost(self.cost).with_options(self.options)
    }
}
