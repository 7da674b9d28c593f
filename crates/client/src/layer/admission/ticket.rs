//! [`Ticket`]: the guard's pending charge for one request.
//!
//! ```text
//!             ┌─ a later limiter grants it with its own limits ─► passed
//!  deferred ──┼─ a later limiter refuses the request ─► free
//!             └─ the request ends without one ─► charged in the background, or as a debt
//!
//!  prepaid or passed ─── a later limiter refuses the request ─► refunded
//! ```
//!
//! A refund to a token bucket loses the refill since the charge. So a limiter that another is known to follow leaves a caller's
//! tickets deferred during a burst, and after the other has denied one of its requests.
//!
//! Invariant: every ticket is charged unless it is waived or refused.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::LimitOptions;
use tokio::time::{Instant, timeout_at};

use super::slots::{learn, slots_of};
use super::{Admission, Terms, check_alone};
use crate::calls::reservation::Reservation;
use crate::caps;
use crate::client::Client;
use crate::dispatch::auto_refund::RefundGuard;
use crate::time::to_duration;
use crate::types::charge::Charge;
use crate::types::check_spec::{Limit, limit};
use crate::types::decision::{DecidedBy, Decision};

/// The account of one request at one limiter. Dropping its last clone is like [`charge`](Self::charge).
#[derive(Clone)]
pub struct Ticket(Arc<Mutex<Option<Due>>>);

impl Ticket {
    pub(super) fn new(client: &Client, limits: &[Limit<'_>], terms: &Terms, index: usize, payment: Payment) -> Ticket {
        let limits = limits.iter().map(OwnedLimit::new).collect();
        let is_counted = matches!(payment, Payment::Deferred);
        let entry = Entry {
            client: client.clone(),
            limits,
            terms: *terms,
            index,
            payment,
            is_counted,
            limiter: None,
            has_passed: false,
            joins: false,
        };
        Ticket(Arc::new(Mutex::new(Some(Due(Some(entry))))))
    }

    /// Returns whether the ticket is open, and its request has not been charged.
    pub fn is_deferred(&self) -> bool {
        self.lock().as_ref().is_some_and(|due| matches!(due.entry().payment, Payment::Deferred))
    }

    /// Ends the ticket. A request that no limiter has checked is charged in the background.
    pub fn charge(&self) {
        drop(self.take_if(|_| true));
    }

    /// Ends the ticket for free, unless a later limiter has granted the request.
    pub fn waive(&self) {
        let Some(entry) = self.take_if(|_| true).map(Due::disarm) else { return };
        if matches!(entry.payment, Payment::Prepaid(_)) {
            entry.client.clone().dispatcher.background_refunds.spawn_always(entry.refund().boxed());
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
        let entry = due.0.as_mut()?;
        let slots = slots_of(client);
        let limiter = slots.index_of(limits.iter().map(|limit| (limit.policy, "")));
        if let Some(earlier) = entry.limiter.replace(limiter) {
            slots.get(earlier).mark_followed();
        }
        let is_followed = slots.get(limiter).is_followed();
        entry.joins = match entry.payment {
            Payment::Deferred => !(is_followed && slots.is_at_risk(entry.index)) || entry.limits.iter().any(is_named),
            Payment::Prepaid(_) => true,
            Payment::Passed(_) => false,
        };
        if entry.joins && !is_followed {
            // That check is exact, so the request needs no margin. Before a further limiter, its place shows others the burst.
            entry.leave_slot();
        }
        Some(due)
    }

    /// Takes `due` back from a later limiter with its decision, if that has got one.
    pub(super) async fn conclude(&self, due: Due, decision: Option<&Decision>) {
        let mut entry = due.disarm();
        if let Some(decision) = decision {
            learn(slots_of(&entry.client), entry.index, decision, |name| entry.has(name));
            if !decision.allowed && entry.has_passed {
                slots_of(&entry.client).mark_denied(entry.index);
            }
        }
        let Some(grant) = decision.filter(|decision| decision.allowed) else { return Box::pin(entry.refund()).await };
        entry.has_passed = true;
        if entry.joins {
            entry.payment = Payment::Passed(match &mut entry.payment {
                Payment::Deferred => {
                    let own = grant.limits.iter().filter(|limit| entry.has((&limit.policy, &limit.key)));
                    Charge::of(own).map(Prepayment::Charged)
                }
                Payment::Prepaid(paid) | Payment::Passed(paid) => paid.take(),
            });
        }
        *self.lock() = Some(Due(Some(entry)));
    }

    fn take_if(&self, wanted: impl FnOnce(&Entry) -> bool) -> Option<Due> {
        self.lock().take_if(|due| wanted(due.entry()))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Due>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Returns whether the later limiter's check counts `name` for this ticket.
    pub(super) fn has(&self, name: (&str, &str)) -> bool {
        self.entry().joins && self.entry().has(name)
    }

    /// Changes a later limiter's `limits` so that the request pays each of the ticket's once.
    pub(super) fn join<'a>(&'a self, limits: &mut Vec<Limit<'a>>) {
        let entry = self.entry();
        if !entry.joins {
            return;
        }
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
}

impl Drop for Due {
    fn drop(&mut self) {
        if let Some(entry) = self.0.take().filter(|entry| matches!(entry.payment, Payment::Deferred)) {
            entry.client.clone().dispatcher.background_refunds.spawn_always(entry.charge_late().boxed());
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
    /// The slot of the later limiter that has had the ticket last.
    limiter: Option<usize>,
    /// Whether a later limiter has granted the request.
    has_passed: bool,
    /// Whether the check of the limiter that has the ticket counts its limits.
    joins: bool,
}

pub(super) enum Payment {
    Deferred,
    Prepaid(Option<Prepayment>),
    /// A later limiter has granted the request, but another may follow.
    Passed(Option<Prepayment>),
}

pub(super) enum Prepayment {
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
        let (Payment::Prepaid(prepayment) | Payment::Passed(prepayment)) = &mut self.payment else { return };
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
            let mut debt = self.client.adjust(&own.policy, &*own.key, i64::try_from(own.cost).unwrap_or(i64::MAX));
            if let Some(window) = own.options.window {
                debt = debt.window(to_duration(window));
            }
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
