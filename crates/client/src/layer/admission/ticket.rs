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
//! A refund to a token bucket loses the refill since the charge. So a request is prepaid only if it cannot be deferred in time.
//!
//! Invariants: each process has at most [`GUARD_MARGIN`](caps::GUARD_MARGIN) deferred tickets of one caller that no later limiter
//! has, and never more than the units that it knows the caller to have. Every ticket is charged unless it is waived or refused.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::{AlgorithmDef, LimitOptions, PolicyDef};
use tokio::time::Instant;

use super::{Admission, Checks, Terms, unlimited};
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
    let is_connected = client.dispatcher.engine.routes.load().is_some();
    let most = match terms.shadow {
        true => u32::MAX,
        false if is_connected && !slots.is_low(index) => caps::GUARD_MARGIN,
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
    let (slot, mut started, mut checked) = (slots.get(index), None, limits.to_vec());
    while client.dispatcher.engine.routes.load().is_some() {
        let (marks, ended) = (slot.marks(), slot.ended());
        let most = if slots.is_low(index) { affordable(client, limits, terms).await? } else { caps::GUARD_MARGIN };
        if most == 0 {
            break;
        }
        let started = *started.get_or_insert_with(Instant::now);
        // The last few units cannot pay for a queue, so such a caller's requests wait as long as that moves.
        let is_short = most < caps::GUARD_MARGIN && started.elapsed() < caps::FAIL_CLOSED_DEADLINE;
        let deadline = if is_short { Instant::now() } else { started } + caps::GUARD_WAIT_TIMEOUT;
        match slot.wait_to_defer(most, marks, deadline).await {
            Turn::Deferred => {
                let admission = Admission { decision: unlimited(), is_billed: false, permits: None };
                return Ok((admission, Some(Ticket::new(client, limits, terms, index, Payment::Deferred))));
            }
            Turn::Marked if Instant::now() < deadline => {}
            Turn::TimedOut if is_short && slot.ended() != ended => {}
            Turn::Marked | Turn::TimedOut => {
                checked.iter_mut().for_each(|limit| avoid_block(client, limit));
                break;
            }
        }
    }
    let mut admission = check_alone(client, checked, terms).await?;
    learn(slots, index, &admission.decision, |_| true);
    let charge = admission.decision.take_charge();
    let ticket =
        admission.decision.allowed.then(|| Ticket::new(client, limits, terms, index, Payment::Prepaid(charge)));
    Ok((admission, ticket))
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

/// Prepaid requests that a later limiter is about to deny can use up the caller's units for a moment. They leave a floor, because
/// a denial for that reason starts no block.
fn avoid_block(client: &Client, limit: &mut Limit<'_>) {
    if client.dispatcher.with_policy(limit.policy, can_avoid_block) == Some(true) {
        limit.options.floor = limit.options.floor.max(margin(limit.cost).into());
    }
}

/// Returns whether `policy` has `block_for`, and takes a floor.
pub fn can_avoid_block(policy: &PolicyDef) -> bool {
    policy.block_for.is_some() && !matches!(policy.algorithm, AlgorithmDef::LeakyBucket { .. })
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
    Prepaid(Option<Charge>),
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
        if let Payment::Prepaid(charge) = &mut self.payment {
            let guard = RefundGuard::new(&self.client.dispatcher, charge.take());
            guard.refund(Instant::now() + caps::GUARD_WAIT_TIMEOUT).await;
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
                slots.mark_low(self.index, adjusted.reset_after);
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
