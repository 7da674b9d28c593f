//! Decides whether a guard defers a request's charge, makes the request wait, or charges it first.
//!
//! A request is prepaid only if it cannot be deferred in time. That takes a reservation, because a refund to a token bucket
//! would lose the refill since the charge.
//!
//! Invariant: each process has at most [`GUARD_MARGIN`](caps::GUARD_MARGIN) deferred tickets of one caller that no later limiter
//! has, and never more than the units that it knows the caller to have.

use quorate_core::{AlgorithmDef, DenialReason, PolicyDef};
use tokio::time::Instant;

use super::slots::{learn, margin, slot_of};
use super::ticket::{Payment, Prepayment, Ticket};
use super::{Admission, Checks, Terms, check_alone};
use crate::calls::reservation::Reservation;
use crate::caps;
use crate::client::Client;
use crate::error::Error;
use crate::local::guard_slots::Turn;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::Decision;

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
                return Ok((admission_of(Decision::unlimited()), Some(ticket)));
            }
            Turn::Marked if started.elapsed() < caps::GUARD_STALL_TIMEOUT => continue,
            Turn::Marked | Turn::TimedOut => {}
        }
        if !limits.iter().all(|limit| client.dispatcher.with_policy(limit.policy, can_be_held) == Some(true)) {
            break;
        }
        let reservation = hold(client, limits, terms).await?;
        let reserved = reservation.decision();
        let decision = Decision { cause: reserved.cause().map(Error::duplicate), ..reserved.clone_without_charge() };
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
