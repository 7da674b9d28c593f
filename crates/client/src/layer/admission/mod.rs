//! The checks of a web request, apart from HTTP. The tower layer and the Python package share them.
//!
//! ```text
//!  tickets of outer limiters ─┐
//!  rate limits and permits ───┴─► first check ─► second check: billed limits or quotas, under the request ID
//!                                      ▲                 │ denied or failed
//!                                      └──── refund ─────┘
//! ```
//!
//! A refund is whole. So only the second check's charge can be refunded later, and a request that fails or is a replay still
//! counts against the rate.

mod order;
mod queue;
mod slots;
mod ticket;

use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::Instant;

pub use self::order::order_id;
pub use self::queue::{defer, enter};
use self::ticket::Due;
pub use self::ticket::Ticket;
use crate::calls::check::Check;
use crate::calls::permit::Permit;
use crate::caps;
use crate::client::Client;
use crate::dispatch::auto_refund::RefundGuard;
use crate::dispatch::permits::{HeldPermits, Stopwatch};
use crate::error::Error;
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::telemetry::observe;
use crate::types::charge::Charge;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{DecidedBy, Decision};
use crate::types::policies::Property;
use crate::types::request::RequestId;

/// The settings of a limiter that apply to each of its checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// Whether the limiter ignores denials.
    pub shadow: bool,
    /// See [`Check::max_delay`].
    pub max_delay: Option<Duration>,
    /// See [`Check::deadline`].
    pub deadline: Option<Duration>,
    /// See [`Check::on_unavailable`].
    pub on_unavailable: Option<Fallback>,
    /// Whether the billed limits are left out, because no handler will run.
    pub skips_billed: bool,
}

/// The result of a request's checks.
pub struct Admission {
    /// The decision on all limits.
    pub decision: Decision,
    /// Whether the decision's charge is that of billed limits.
    pub is_billed: bool,
    pub(super) permits: Option<HeldPermits>,
}

impl Admission {
    /// Takes the request's permits, which are released when the result is dropped.
    pub fn take_permit(&mut self) -> Option<Permit> {
        self.permits.take().map(Permit::holding)
    }
}

/// Checks the `limits` of a request, together with those of the `tickets` that are still open. `id` must come from [`order_id`].
///
/// # Errors
/// Fails if a check has no decision. Nothing stays charged then.
pub async fn admit(
    client: &Client,
    limits: Vec<Limit<'_>>,
    id: Option<RequestId>,
    tickets: &[Ticket],
    terms: &Terms,
) -> Result<Admission, Error> {
    let tickets = if terms.shadow { &[] } else { tickets };
    let take_over = |ticket| Some((ticket, Ticket::take_over(ticket, client, &limits)?));
    let dues: SmallVec<[(&Ticket, Due); 1]> = tickets.iter().filter_map(take_over).collect();
    // This shortens the lifetime, so that the list can borrow from `dues`.
    let mut limits: Vec<Limit<'_>> = limits;
    for (_, due) in &dues {
        due.join(&mut limits);
    }
    let is_guards = |name: (&str, &str)| dues.iter().any(|(_, due)| due.has(name));
    let mut result = Checks { client, terms, is_guards: &is_guards }.run(limits, id).await;
    if let Ok(admission) = &mut result {
        keep_charges(&mut admission.decision, is_guards);
    }
    for (ticket, due) in dues {
        ticket.conclude(due, result.as_ref().ok().map(|admission| &admission.decision)).await;
    }
    result
}

/// Leaves the limits that `is_kept` names out of the decision's refundable charge.
fn keep_charges(decision: &mut Decision, is_kept: impl Fn((&str, &str)) -> bool) {
    for (at, limit) in decision.limits.iter().enumerate() {
        decision.kept |= u16::from(is_kept((&limit.policy, &limit.key))).checked_shl(at as u32).unwrap_or(0);
    }
}

/// Returns whether a policy and a key are those of a limiter before authentication.
type IsGuards<'a> = &'a (dyn Fn((&str, &str)) -> bool + Sync);

/// The checks of one request.
struct Checks<'a> {
    client: &'a Client,
    terms: &'a Terms,
    /// Such a limit counts every request that has passed, so it is never in the second check.
    is_guards: IsGuards<'a>,
}

impl Checks<'_> {
    async fn run(&self, mut limits: Vec<Limit<'_>>, id: Option<RequestId>) -> Result<Admission, Error> {
        let dispatcher = &self.client.dispatcher;
        let asked = Stopwatch::start(dispatcher);
        // The rare paths are boxed, so that other requests keep a small future.
        if dispatcher.engine.routes.load().is_none()
            && let Some(result) = Box::pin(self.fall_back_unless_connected(&limits)).await
        {
            return result.map(|decision| self.finish(decision, asked));
        }
        if self.terms.skips_billed {
            limits.retain(|limit| !self.has(limit.name(), Property::Billed));
        }
        if limits.is_empty() {
            return Ok(self.finish(Decision::unlimited(), asked));
        }
        let has_any = |property| limits.iter().any(|limit| self.has(limit.name(), property));
        let property = if id.is_none() || has_any(Property::Billed) { Property::Billed } else { Property::Quota };
        let is_second = |limit: &Limit<'_>| self.has(limit.name(), property);
        let decision = match limits.iter().filter(|limit| is_second(limit)).count() {
            0 => self.check(limits.into(), None).await?,
            count if count == limits.len() => self.check(limits.into(), id).await?,
            _ => {
                let order: Vec<&str> = limits.iter().map(|limit| limit.policy).collect();
                let (second, first): (Vec<_>, Vec<_>) = limits.into_iter().partition(is_second);
                let mut decision = Box::pin(self.check_both(first.into(), second.into(), id)).await?;
                decision.limits.sort_by_key(|limit| order.iter().position(|policy| **policy == *limit.policy));
                keep_charges(&mut decision, |name| !self.has(name, property));
                decision
            }
        };
        Ok(self.finish(decision, asked))
    }

    /// Returns whether the policy has `property`, and the limit is not a guard's.
    fn has(&self, name: (&str, &str), property: Property) -> bool {
        self.client.dispatcher.has_property(name.0, property) && !(self.is_guards)(name)
    }

    fn options(&self) -> FallbackOptions {
        FallbackOptions { fallback: self.terms.on_unavailable, ..FallbackOptions::default() }
    }

    /// Waits for the policies, which tell the billed limits from the others. Returns the fallback's result if they do not come.
    async fn fall_back_unless_connected(&self, limits: &[Limit<'_>]) -> Option<Result<Decision, Error>> {
        let (dispatcher, start) = (&self.client.dispatcher, observe::start_timer());
        let mut spec = CheckSpec { shadow: self.terms.shadow, ..limits.iter().cloned().collect() };
        if let Err(error) = spec.validate() {
            return Some(Err(error));
        }
        let deadline = dispatcher.check_deadline(&mut spec, self.options(), Instant::now(), self.terms.deadline);
        let error = dispatcher.wait_for_topology(deadline).await.err()?;
        Some(dispatcher.finish_check(&mut spec, self.options(), start, Err(error)))
    }

    fn check<'a>(&'a self, spec: CheckSpec<'a>, id: Option<RequestId>) -> Check<'a> {
        let Terms { shadow, max_delay, deadline, on_unavailable, .. } = *self.terms;
        let mut check = Check::new(&self.client.dispatcher, CheckSpec { shadow, max_delay, ..spec });
        if !shadow {
            check = check.refund_if_late();
        }
        if let Some(id) = id {
            check = check.request_id(id.for_middleware());
        }
        if let Some(deadline) = deadline {
            check = check.deadline(deadline);
        }
        if let Some(fallback) = on_unavailable {
            check = check.on_unavailable(fallback);
        }
        check
    }

    /// Charges both checks or neither.
    async fn check_both<'a>(
        &'a self,
        first: CheckSpec<'a>,
        second: CheckSpec<'a>,
        id: Option<RequestId>,
    ) -> Result<Decision, Error> {
        let (dispatcher, started) = (&self.client.dispatcher, Instant::now());
        let mut rate = self.check(CheckSpec { skips_cache: id.is_some(), ..first }, None).await?;
        if !rate.allowed {
            return Ok(rate);
        }
        let guard = RefundGuard::new(dispatcher, Charge::from_decision(&rate));
        // If the first check has waited out an election, the second gets only the rest of that time.
        let has_waited = self.terms.deadline.is_none() && started.elapsed() > caps::SHARED_WAIT;
        let shares_wait = has_waited && !dispatcher.may_allow(&second, self.options());
        let mut check = self.check(second, id);
        if shares_wait {
            let left = dispatcher.fail_closed_deadline.saturating_sub(started.elapsed());
            check = check.deadline(left.max(caps::SHARED_WAIT));
        }
        let result = check.await;
        if result.as_ref().is_ok_and(|decision| decision.allowed) {
            guard.keep();
        } else {
            guard.refund(Instant::now() + dispatcher.deadline).await;
            rate.delay = None;
            for limit in rate.limits.iter_mut().filter(|limit| limit.charged) {
                limit.charged = false;
                limit.remaining = limit.remaining.saturating_add(limit.cost).min(limit.limit);
                limit.used = limit.used.saturating_sub(limit.cost);
            }
        }
        Ok(merge(result?, rate))
    }

    /// Takes over the permits.
    fn finish(&self, mut decision: Decision, asked: Stopwatch) -> Admission {
        let permits = HeldPermits::take(&self.client.dispatcher, &mut decision, || asked);
        let is_billed = decision.limits.iter().any(|limit| self.has((&limit.policy, &limit.key), Property::Billed));
        Admission { decision, is_billed, permits }
    }
}

/// Checks a guard's limits in one check, whose whole charge is refundable.
async fn check_alone(client: &Client, limits: Vec<Limit<'_>>, terms: &Terms) -> Result<Admission, Error> {
    Checks { client, terms, is_guards: &|_| true }.run(limits, None).await
}

/// Adds the granted `rate` limits to `decision`, which keeps its own verdict, receipt and charge.
fn merge(mut decision: Decision, rate: Decision) -> Decision {
    decision.limits.extend(rate.limits);
    decision.summarize_limits();
    decision.delay = decision.delay.max(rate.delay);
    decision.degraded |= rate.degraded;
    decision.shadow_denied |= rate.shadow_denied;
    decision.cause = decision.cause.or(rate.cause);
    if decision.allowed && decision.decided_by == DecidedBy::Cluster && rate.decided_by != DecidedBy::Lease {
        decision.decided_by = rate.decided_by;
    }
    decision
}
