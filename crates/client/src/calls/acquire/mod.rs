//! [`Acquire`]: a check that waits until the request may proceed, instead of returning a denial.

mod attempt;
mod outlook;

use std::future::IntoFuture;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::{Floor, Micros, caps as core_caps};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::caps;
use crate::dispatch::Dispatcher;
use crate::dispatch::auto_refund::RefundGuard;
use crate::dispatch::permits::Stopwatch;
use crate::dispatch::request::Request;
use crate::dispatch::waiters::{Place, Prospect};
use crate::error::Error;
use crate::local::fallback::Fallback;
use crate::telemetry::observe;
use crate::time::to_micros;
use crate::types::charge::Charge;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::{Decision, LimitDecision};
use crate::types::request::RequestId;

/// A call that waits until its limits allow the request. Created by [`Client::acquire`](crate::Client::acquire) and
/// [`Client::acquire_all`](crate::Client::acquire_all); it does nothing until it is awaited.
///
/// With a **leaky bucket**, it takes a slot in the bucket's queue and sleeps until that slot is due. With **any other
/// algorithm**, it checks again when enough of the limit has recovered, and at least twice a second, because a
/// settlement can free units earlier. A **concurrency limit** is polled with a backoff until the deadline. Under
/// **`block_for`** the call peeks before it checks, so that waiting starts no block, unless another caller takes the
/// units in between.
///
/// The waiters of one client with the same limits and floors are served in order, whatever their costs. A waiter whose
/// future is not being polled lets the others pass. Among clients, the units go to the one that checks first.
///
/// It resolves to a [`Decision`]:
///
/// - If the decision is allowed, the request may proceed immediately.
/// - If it is denied, the limit cannot allow the request within the [deadline](Self::deadline). The denial is returned
///   as soon as that is known, without waiting for the deadline. [`retry_after`](Decision::retry_after) is then the
///   deadline that would have been long enough without other callers, or `None` if waiting alone does not help.
///   While reservations hold units of a token bucket that denies, the call waits for their settlement instead.
///
/// If the cluster is unavailable, the call waits for it until the deadline.
///
/// # Cancellation
///
/// Dropping the future refunds its charge in the background, so that later callers do not wait behind a canceled one. A
/// leaky bucket can only release the last slot of its queue: a slot with others behind it stays taken. With a
/// [request ID](Self::request_id), the charge stays for the repeat.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// let decision = client.acquire("calls-to-partner", "partner-7").deadline(Duration::from_secs(5)).await?;
/// if decision.allowed {
///     // call the partner now
/// } else {
///     println!("too busy; it would take {:?}", decision.retry_after);
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "an `Acquire` does nothing until it is awaited"]
pub struct Acquire<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    spec: CheckSpec<'a>,
    deadline: Duration,
    fallback: Option<Fallback>,
    /// The time to live, if each attempt is a reservation.
    reserve: Option<Micros>,
    request: Option<RequestId>,
    /// Whether the cluster may have a grant under the caller's request ID, which only a real attempt can find.
    may_be_repeat: bool,
    waits_for_settlements: bool,
}

impl<'a> Acquire<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        Acquire {
            dispatcher,
            spec,
            deadline: caps::ACQUIRE_TIMEOUT,
            fallback: None,
            reserve: None,
            request: None,
            may_be_repeat: false,
            waits_for_settlements: false,
        }
    }

    /// Makes each attempt a reservation that lasts for `ttl` from its turn. Returns its time to live from its grant.
    pub(super) async fn reserve(
        &mut self,
        mut ttl: Micros,
        fallback: Option<Fallback>,
        request: Option<RequestId>,
    ) -> Micros {
        self.fallback = fallback;
        self.request = request;
        self.waits_for_settlements = true;
        let has_fixed = self.spec.limits.iter().any(|limit| limit.options.is_fixed);
        if has_fixed && !self.has_callers_id() {
            // Only the policies tell whether there is a leaky bucket. Without them, the first attempt reports the error.
            let timeout = self.deadline.min(caps::CONNECT_TIMEOUT);
            drop(self.dispatcher.wait_for_topology(Instant::now() + timeout).await);
        }
        // A repeat must send the same time, also from a client that does not know the policies.
        if has_fixed && (self.has_callers_id() || self.is_paced()) {
            ttl = Micros(ttl.0.saturating_add(to_micros(self.deadline).0)).min(core_caps::RESERVATION);
        }
        *self.reserve.insert(ttl)
    }

    /// Sets the cost in units, from 0 to 10^12. The default is 1.
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().for_each(|limit| limit.cost = units);
        self
    }

    /// Sets a caller-supplied limit. See [`Limit::limit`](crate::Limit::limit).
    pub fn limit(mut self, units: u64) -> Self {
        self.spec.set_caller_limit(units);
        self
    }

    /// Sets a caller-supplied window for the key. See [`Limit::window`](crate::Limit::window).
    pub fn window(mut self, length: Duration) -> Self {
        self.spec.set_caller_window(length);
        self
    }

    /// Sets a floor for every limit of this call. See [`Limit::leave`](crate::Limit::leave).
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.spec.set_floor(floor.into());
        self
    }

    /// Sets the longest time to wait, counted from when the call is awaited. The default is 10 s. The call can overrun
    /// this by the latency of the cluster's last response, up to the client's deadline.
    ///
    /// If the cluster does not respond within the client's own [deadline](crate::ClientBuilder::deadline), the policy's
    /// `on_unavailable` setting may allow the request; anything that the cluster charges afterwards is refunded. If the
    /// setting does not allow it, as with `fail_closed`, the call waits for the cluster until the deadline set here.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(caps::ACQUIRE_TIMEOUT_MAX);
        self
    }

    /// Overrides the fallback for every attempt of this call. See
    /// [`Check::on_unavailable`](crate::Check::on_unavailable).
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.fallback = Some(fallback);
        self
    }

    /// Makes the call safe to repeat from any process, with the same [deadline](Self::deadline): see [`RequestId`]. A repeat
    /// with [`retry`](RequestId::retry) looks for its grant at once, and any other when its turn comes.
    pub fn request_id(mut self, id: impl Into<RequestId>) -> Self {
        self.request = Some(id.into());
        self
    }

    /// Keeps waiting under a limit that does not recover in time, because other callers may settle their reservations for
    /// less. Meanwhile the call lets later ones pass, unless this client's own reservations hold enough.
    pub fn wait_for_settlements(mut self) -> Self {
        self.waits_for_settlements = true;
        self
    }

    /// Returns the decision, and a stopwatch that was started before the attempt that got it.
    pub(super) async fn run(mut self) -> Result<(Decision, Stopwatch), Error> {
        let until = Instant::now() + self.deadline;
        self.spec.validate().map_err(|error| observe::check_rejected(observe::start_timer(), &self.spec, error))?;
        self.request = self.request.take().map(|id| id.waiting(self.deadline));
        self.may_be_repeat = self.has_callers_id();
        let place = self.dispatcher.waiters.arrive(&self.spec, until);
        place.signal().answer_pings(pin!(self.wait(place, until))).await
    }

    async fn wait(&mut self, mut place: Place<'_>, until: Instant) -> Result<(Decision, Stopwatch), Error> {
        let is_retry = self.request.as_ref().is_some_and(|id| id.is_retry);
        let dispatcher = self.dispatcher;
        let mut polls = 0;
        let mut has_waited = false;
        let mut previous = Prospect::Speculative;
        let mut request = self.request.clone().map(|id| dispatcher.request(id));
        loop {
            if !(place.is_turn() || is_retry && self.may_be_repeat) {
                has_waited = true;
                if let Some(denial) = self.wait_in_line(&mut place, until).await?
                    && !self.may_be_repeat
                {
                    return Ok((denial, Stopwatch::start(dispatcher)));
                }
            }
            let asked = Stopwatch::start(dispatcher);
            let left = until.saturating_duration_since(Instant::now());
            let mut decision = self.decide(until, has_waited, request.as_mut()).await?;
            if decision.allowed {
                place.leave((!decision.replayed).then_some(&decision));
                return Ok((self.wait_for_slot(decision, left, request.as_ref()).await, asked));
            }
            polls += 1;
            has_waited = true;
            let Some(prospect) = self.prospect(&mut decision, until) else { return Ok((decision, asked)) };
            let pause = self.pause(&decision, until, polls);
            // A denial may be older than the settlement that the call has counted on, so only the next one costs it its place.
            place.join(&self.spec, prospect.min(previous));
            previous = prospect;
            // The others ask as soon as they are first, whatever they were told.
            if place.is_turn() {
                sleep(pause).await;
            } else if timeout_at(until, place.turn()).await.is_ok() {
                polls = 0;
            }
        }
    }

    /// Waits behind earlier callers. Returns a denial instead if the call's turn comes too late, or would not help.
    async fn wait_in_line(&self, place: &mut Place<'_>, until: Instant) -> Result<Option<Decision>, Error> {
        let mut peeked = tokio::select! {
            biased;
            () = place.turn() => return Ok(None),
            peeked = self.attempt(until, true) => peeked?,
        };
        if !peeked.allowed {
            let Some(prospect) = self.prospect(&mut peeked, until) else { return Ok(Some(peeked)) };
            place.join(&self.spec, prospect);
        }
        if Instant::now() < until {
            if timeout_at(until, place.turn()).await.is_ok() {
                return Ok(None);
            }
            peeked = self.attempt(until, true).await?;
        }
        if peeked.allowed {
            // The units are there, but an earlier caller is waiting for them.
            deny(&mut peeked, caps::ACQUIRE_POLL_INTERVAL, |_| true);
        }
        Ok(Some(peeked))
    }

    /// Sleeps until the slot that `grant` has in a leaky bucket is due. If that takes longer than `left`, as it can with
    /// a request ID, refunds the grant and returns a denial.
    async fn wait_for_slot(&self, mut grant: Decision, left: Duration, request: Option<&Request>) -> Decision {
        let Some(delay) = grant.delay.take() else { return grant };
        let is_own = !(grant.replayed && self.has_callers_id());
        if delay > left && is_own {
            let charge = grant.take_charge();
            match request.and_then(Request::hold) {
                // A repeat that came first would hold the grant, and sleep beyond its own deadline.
                Some(hold) => {
                    let give_up = Box::pin(Arc::clone(self.dispatcher).refund_unused(Arc::new(hold)));
                    let _ =
                        timeout(self.dispatcher.deadline, self.dispatcher.background_refunds.complete(give_up)).await;
                }
                None => drop(RefundGuard::new(self.dispatcher, charge)),
            }
            grant.stored = None;
            grant.limits.iter_mut().for_each(LimitDecision::mark_refunded);
            grant.summarize_limits();
            deny(&mut grant, delay, |limit| limit.delay.is_some_and(|delay| delay > left));
        } else if grant.ended.is_none() {
            let charge = if self.has_callers_id() { None } else { Charge::from_decision(&grant) };
            let refund_guard = RefundGuard::new(self.dispatcher, charge);
            sleep(delay).await;
            refund_guard.keep();
        }
        grant
    }

    fn has_callers_id(&self) -> bool {
        self.request.as_ref().is_some_and(|id| !id.identity.is_generated())
    }
}

/// Turns `decision` into a denial by the enforced limits that `denies` selects.
fn deny(decision: &mut Decision, retry_after: Duration, denies: impl Fn(&LimitDecision) -> bool) {
    let retry_after = Some(retry_after);
    (decision.allowed, decision.delay, decision.retry_after) = (false, None, retry_after);
    for limit in decision.limits.iter_mut().filter(|limit| !limit.shadow && denies(limit)) {
        (limit.allowed, limit.delay, limit.retry_after) = (false, None, retry_after);
    }
}

impl<'a> IntoFuture for Acquire<'a> {
    type Output = Result<Decision, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let policy = self.spec.limits.first().map(|limit| limit.policy);
        observe::call("acquire", policy, async { Ok(self.run().await?.0) })
    }
}
