//! [`Ticket`]: what a request owes to the limiter before authentication.
//!
//! ```text
//!                   ┌─ a later limiter checks it with its own limits ─► charged if all of them grant
//!  defer ─► ticket ─┤
//!                   └─ the request ends without one ─► charged in the background, or as a debt
//!
//!  prepay ─► charged ─► ticket ─── a later limiter refuses the request ─► refunded
//! ```
//!
//! Invariants: each process has at most [`GUARD_MARGIN`](caps::GUARD_MARGIN) deferred tickets for one caller, and never more
//! than the units that it knows the caller to have. Every ticket is charged unless it is waived or refused.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_core::{AlgorithmDef, DenialReason, LimitOptions, PolicyDef};
use tokio::time::Instant;

use super::{Admission, Checks, Terms, unlimited};
use crate::caps;
use crate::client::Client;
use crate::dispatch::auto_refund::RefundGuard;
use crate::error::Error;
use crate::local::guard_slots::{GuardSlots, Slot};
use crate::types::charge::Charge;
use crate::types::check_spec::{Limit, limit};
use crate::types::decision::{DecidedBy, Decision, LimitDecision};

/// The account of one request at one limiter. Dropping its last clone is like [`charge`](Self::charge).
#[derive(Clone)]
pub struct Ticket(Arc<Mutex<Option<Due>>>);

/// Lets a request pass without a check. Returns `None` if it must [`prepay`] instead.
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

/// Checks a request before it passes. A grant comes with a ticket, which holds its charge.
///
/// Requests that a later limiter is about to deny can use up the caller's units for a moment. So a denied request waits for
/// those of this process to end. Under `block_for`, a denial would start a block, so they leave a floor, and the requests that
/// need its units are deferred.
///
/// # Errors
/// Fails if the check has no decision.
pub async fn prepay(
    client: &Client,
    limits: &[Limit<'_>],
    terms: &Terms,
) -> Result<(Admission, Option<Ticket>), Error> {
    let (slots, index) = slot_of(client, limits);
    let (slot, deadline) = (slots.get(index), Instant::now() + caps::GUARD_WAIT_TIMEOUT);
    let needs_floor = |limit: &Limit<'_>| {
        limit.options.floor.is_none() && client.dispatcher.with_policy(limit.policy, can_avoid_block) == Some(true)
    };
    let has_floor = limits.iter().any(needs_floor);
    loop {
        let changes = slot.changes();
        let mut checked = limits.to_vec();
        for limit in checked.iter_mut().filter(|limit| needs_floor(limit)) {
            limit.options.floor = margin(limit.cost).into();
        }
        let mut admission = check_alone(client, checked, terms).await?;
        let decision = &mut admission.decision;
        learn(slots, index, decision, |_| true);
        if decision.allowed {
            slot.start_prepaid();
            let payment = Payment::Prepaid { charge: decision.take_charge(), is_refunded: false };
            return Ok((admission, Some(Ticket::new(client, limits, terms, index, payment))));
        }
        // A request that has ended meanwhile may have taken a unit that this denial still counts.
        let fitting = requests_in_floor(decision).saturating_sub(slot.changes().wrapping_sub(changes));
        if has_floor && slot.try_defer(fitting) {
            *decision = unlimited();
            return Ok((admission, Some(Ticket::new(client, limits, terms, index, Payment::Deferred))));
        }
        if !slot.has_change_after(changes, deadline).await {
            return Ok((admission, None));
        }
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

/// Returns how many requests the floors of `denial` can pay for, or 0 if it has another reason too.
fn requests_in_floor(denial: &Decision) -> u32 {
    let fitting = |limit: &LimitDecision| match limit.reason() {
        Some(DenialReason::Floor) => u32::try_from(limit.remaining / limit.cost.max(1)).unwrap_or(u32::MAX),
        _ => 0,
    };
    let denying = denial.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
    denying.map(fitting).min().unwrap_or(0).min(caps::GUARD_MARGIN)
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

/// Marks the slot if `decision` shows that one of its limits could not pay for the margin.
fn learn(slots: &GuardSlots, index: usize, decision: &Decision, is_own: impl Fn((&str, &str)) -> bool) {
    for limit in decision.limits.iter().filter(|limit| !limit.shadow && is_own((&limit.policy, &limit.key))) {
        if !limit.allowed || limit.remaining < margin(limit.cost) {
            slots.mark_low(index, limit.reset_after.max(limit.retry_after.unwrap_or_default()));
        }
    }
}

impl Ticket {
    fn new(client: &Client, limits: &[Limit<'_>], terms: &Terms, index: usize, payment: Payment) -> Ticket {
        let limits = limits.iter().map(OwnedLimit::new).collect();
        let entry = Entry { client: client.clone(), limits, terms: *terms, index, payment };
        Ticket(Arc::new(Mutex::new(Some(Due(Some(entry))))))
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
        self.take_if(|entry| {
            Arc::ptr_eq(&entry.client.dispatcher, &client.dispatcher)
                && (!entry.terms.shadow || entry.limits.iter().all(is_named))
        })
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
                (Some(at), Payment::Prepaid { .. }) if limits[at].cost <= own.cost && limits.len() > 1 => {
                    limits.remove(at);
                }
                (Some(at), Payment::Prepaid { .. }) => limits[at].cost = limits[at].cost.saturating_sub(own.cost),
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
        // The slots bound the number of these tasks.
        if let Some(entry) = self.0.take().filter(|entry| matches!(entry.payment, Payment::Deferred)) {
            entry.client.dispatcher.background_refunds.runtime.clone().spawn(entry.charge_late());
        }
    }
}

/// A request that counts in its slot until this is dropped.
struct Entry {
    client: Client,
    limits: Vec<OwnedLimit>,
    terms: Terms,
    index: usize,
    payment: Payment,
}

enum Payment {
    Deferred,
    Prepaid { charge: Option<Charge>, is_refunded: bool },
}

impl Entry {
    fn has(&self, name: (&str, &str)) -> bool {
        self.limits.iter().any(|own| own.name() == name)
    }

    fn slot(&self) -> &Slot {
        slots_of(&self.client).get(self.index)
    }

    async fn refund(mut self) {
        if let Payment::Prepaid { charge, is_refunded } = &mut self.payment {
            let dispatcher = &self.client.dispatcher;
            *is_refunded = true;
            RefundGuard::new(dispatcher, charge.take()).refund(Instant::now() + caps::GUARD_WAIT_TIMEOUT).await;
        }
    }

    /// Charges a request that has already passed. If that fails, the caller's next requests are checked first, and show why.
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
        match self.payment {
            Payment::Deferred => self.slot().end_deferred(),
            Payment::Prepaid { is_refunded, .. } => self.slot().end_prepaid(is_refunded),
        }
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
