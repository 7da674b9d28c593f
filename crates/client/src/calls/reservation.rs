//! Reservations: charge an estimate first, and correct it once the actual cost is known.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::{Amounts, Cost, Floor, LimitOptions, ListedLimit, Micros, caps as core_caps};
use tokio::time::Instant;

use super::acquire::Acquire;
use super::settle::{Settle, settle_at_estimate};
use crate::caps;
use crate::dispatch::Dispatcher;
use crate::error::Error;
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::telemetry::observe;
use crate::time::{to_duration, to_micros};
use crate::types::charge::StoredCharge;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{DecidedBy, Decision, LimitDecision};
use crate::types::request::{Identity, RequestId};
use crate::types::results::Handle;

/// A call that charges an estimated cost, and resolves to a [`Reservation`]. Created by
/// [`Client::reserve`](crate::Client::reserve) and [`Client::reserve_all`](crate::Client::reserve_all); nothing is sent
/// until it is awaited.
///
/// # Cancellation
///
/// If the future is dropped before it resolves, or fails at its deadline, units that the cluster still reserves are
/// refunded. With a [request ID](Self::request_id) they stay reserved for the repeat.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// let reservation = client.reserve("llm-tokens", "acme").cost(4_000).ttl(Duration::from_secs(120)).await?;
/// if reservation.allowed() {
///     let used = 1_234; // the token count that the model reported
///     reservation.settle(used).await?;
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a reservation does nothing until it is awaited"]
pub struct Reserve<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    spec: CheckSpec<'a>,
    ttl: Duration,
    deadline: Option<Duration>,
    wait: Option<Duration>,
    fallback: Option<Fallback>,
    request: Option<RequestId>,
}

impl<'a> Reserve<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        Reserve {
            dispatcher,
            spec,
            ttl: caps::RESERVATION_TTL,
            deadline: None,
            wait: None,
            fallback: None,
            request: None,
        }
    }

    /// Sets the units to reserve under every limit that is not [fixed](crate::Limit::fixed), from 0 to 10^12. The default is 1.
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().filter(|limit| !limit.options.is_fixed).for_each(|limit| limit.cost = units);
        self
    }

    /// Sets a caller-supplied limit for every key in this reservation. See [`Limit::limit`](crate::Limit::limit).
    pub fn limit(mut self, units: u64) -> Self {
        self.spec.set_caller_limit(units);
        self
    }

    /// Sets a caller-supplied window for every key in this reservation. See [`Limit::window`](crate::Limit::window).
    pub fn window(mut self, length: Duration) -> Self {
        self.spec.set_caller_window(length);
        self
    }

    /// Sets a floor for every limit of this reservation. See [`Limit::leave`](crate::Limit::leave).
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.spec.set_floor(floor.into());
        self
    }

    /// Waits up to `longest` for the limits instead of returning a denial, as [`Acquire`] does. It also
    /// [waits for settlements](Acquire::wait_for_settlements) under the limits that are not [fixed](crate::Limit::fixed).
    ///
    /// The `ttl` counts from the grant. With a leaky bucket it is extended by `longest`, up to one hour, so that all of it is
    /// left when the reservation's turn comes.
    pub fn wait(mut self, longest: Duration) -> Self {
        self.wait = Some(longest);
        self
    }

    /// Sets how long the reservation can be settled, from 1 µs to one hour. The default is one minute. After that, the
    /// full reserved cost stays charged.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long to wait for the decision, counted from when the call is awaited. The default is the client's
    /// [deadline](crate::ClientBuilder::deadline). It has no effect with [`wait`](Self::wait).
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Overrides the fallback for this call. See [`Check::on_unavailable`](crate::Check::on_unavailable).
    ///
    /// A reservation that failed open holds nothing, and settling it has no effect. One that was granted from the local
    /// share is settled locally.
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.fallback = Some(fallback);
        self
    }

    /// Makes the reservation safe to repeat from any process: see [`RequestId`]. All repeats get the same
    /// [handle](Self::with_handle). Look at a repeat's [`ended`](Decision::ended) before you settle it.
    pub fn request_id(mut self, id: impl Into<RequestId>) -> Self {
        self.request = Some(id.into());
        self
    }

    /// Asks for a [`handle`](Reservation::handle), with which another process can settle the reservation.
    ///
    /// Only the cluster issues handles. So the call's default deadline is at least five seconds, and it falls back only if
    /// it sets [`on_unavailable`](Self::on_unavailable) itself.
    pub fn with_handle(mut self) -> Self {
        self.request.get_or_insert_with(|| RequestId::without_text(Identity::ForHandle));
        self
    }

    /// Validates the reservation, and returns its lifetime.
    fn validate(&mut self) -> Result<Micros, Error> {
        self.spec.validate()?;
        let ttl = to_micros(self.ttl);
        if ttl.0 < 1 || ttl > core_caps::RESERVATION {
            let text =
                format!("a reservation's ttl must be from 1 µs to {}, but is {:?}", core_caps::RESERVATION, self.ttl);
            return Err(Error::invalid(text));
        }
        Ok(ttl)
    }

    async fn run(mut self) -> Result<Reservation, Error> {
        let start = observe::start_timer();
        // Validation merges the limits that are named twice.
        let listed = self.spec.limits.clone();
        let mut ttl = self.validate().map_err(|error| observe::check_rejected(start, &self.spec, error))?;
        let Reserve { dispatcher, mut spec, mut fallback, request, .. } = self;
        if request.is_some() {
            fallback.get_or_insert(Fallback::FailClosed);
        }
        let options = FallbackOptions { fallback, reserve: Some(ttl) };
        let decision = match (self.wait, request) {
            (Some(longest), request) => {
                let mut acquire = Acquire::new(dispatcher, spec).deadline(longest);
                ttl = acquire.reserve(ttl, fallback, request).await;
                acquire.run().await?.0
            }
            (None, Some(id)) => {
                Box::pin(dispatcher.decide_request(&mut dispatcher.request(id), spec, self.deadline, options)).await?
            }
            (None, None) => {
                let deadline = dispatcher.check_deadline(&mut spec, options, Instant::now(), self.deadline);
                spec.late = Some(Arc::default());
                let guard = dispatcher.enter(deadline).await;
                let guard = guard.map_err(|error| observe::check_rejected(start, &spec, error))?;
                let decided = dispatcher.run_refundable(&mut spec, deadline, deadline, options).await;
                drop(guard);
                dispatcher.finish_check(&mut spec, options, start, decided)?
            }
        };
        let options_of = |decided: &LimitDecision| {
            listed.iter().find(|limit| decided.is_for(limit)).map(|limit| limit.options).unwrap_or_default()
        };
        let options = decision.limits.iter().map(options_of).collect();
        let listed = listed.iter().map(|limit| locate(limit, &decision)).collect();
        let ttl = to_duration(ttl);
        let reservation =
            Reservation { dispatcher: Arc::clone(dispatcher), decision, options, listed, ttl, is_corrected: false };
        reservation.open_limits().for_each(|limit| dispatcher.reserved.add(limit));
        Ok(reservation)
    }
}

/// Finds a caller's `limit` in the `decision`.
fn locate(limit: &Limit<'_>, decision: &Decision) -> ListedLimit {
    let mut listed = ListedLimit::default();
    listed.policy = Some(limit.policy.to_owned());
    listed.cost = Some(limit.cost);
    listed.is_fixed = limit.options.is_fixed;
    listed.decided = decision.limits.iter().position(|decided| decided.is_for(limit));
    listed
}

impl<'a> IntoFuture for Reserve<'a> {
    type Output = Result<Reservation, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let policy = self.spec.limits.first().map(|limit| limit.policy);
        observe::call("reserve", policy, self.run())
    }
}

/// The result of [`Client::reserve`](crate::Client::reserve): reserved units, or a denial. Look at
/// [`allowed`](Self::allowed) before doing the work.
///
/// Finish it with [`settle`](Self::settle) to correct the charge, or with [`refund`](Self::refund) to return all of it.
/// Both consume the reservation. If it is dropped without either, it is settled at its estimate: the full cost stays charged,
/// and a token bucket starts to refill it. A reservation with a [`handle`](Self::handle) stays open instead.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let reservation = client.reserve("llm-tokens", "acme").cost(4_000).await?;
/// match reservation.decision().retry_after {
///     _ if reservation.allowed() => drop(reservation.settle(3_000).await?),
///     wait => println!("denied; retry in {wait:?}"),
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a reservation that is neither settled nor refunded stays charged"]
pub struct Reservation {
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) decision: Decision,
    /// The options of each of the decision's limits.
    pub(super) options: Vec<LimitOptions>,
    listed: Vec<ListedLimit>,
    pub(super) ttl: Duration,
    /// Whether a settlement or refund has been sent. A second one could return units twice.
    pub(super) is_corrected: bool,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.open_limits().for_each(|limit| self.dispatcher.reserved.remove(limit));
        if self.allowed() && !self.is_corrected && self.decision.stored.is_none() {
            settle_at_estimate(self);
        }
    }
}

impl Reservation {
    /// Returns whether the reservation was granted.
    pub fn allowed(&self) -> bool {
        self.decision.allowed
    }

    /// Returns the full decision. Its charge belongs to the reservation and cannot be taken out.
    pub fn decision(&self) -> &Decision {
        &self.decision
    }

    /// Returns the handle for [`Client::settle`](crate::Client::settle), if the cluster has granted a reservation
    /// [with a handle](Reserve::with_handle) or a request ID.
    pub fn handle(&self) -> Option<&Handle> {
        match self.decision.stored.as_deref()? {
            StoredCharge::Handle(handle) => Some(handle),
            StoredCharge::Check(_) | StoredCharge::Hold(_) | StoredCharge::Unrefundable => None,
        }
    }

    /// Corrects the charge of every limit that is not [fixed](crate::Limit::fixed) to `actual` units, and resolves to
    /// the number of limits that changed. [`Settle::outcome`] also tells what remains.
    ///
    /// If `actual` is less than the reserved cost, the difference is refunded. If it is more, the difference is charged
    /// without checking the limit, as far as the shard has memory to record it.
    ///
    /// After the reservation's [`ttl`](Reserve::ttl), settling changes nothing and logs a warning. Set the TTL to the
    /// longest time that the work can take. With a handle, it fails with [`HandleExpired`](crate::ErrorKind::HandleExpired).
    ///
    /// # Errors
    ///
    /// The future fails with [`Invalid`](crate::ErrorKind::Invalid) if the reservation was denied or `actual` is above
    /// 10^12. It also does if the limits were reserved at different costs, such as 4,000 tokens and one request, and
    /// `actual` is not 0: mark the request as fixed, or use [`settle_named`](Self::settle_named). After an error, the
    /// full reserved cost may stay charged.
    pub fn settle(self, actual: u64) -> Settle {
        self.settle_with(Amounts::same(actual))
    }

    /// Like [`settle`](Self::settle), with an amount for each policy whose limit is not fixed, as in
    /// `settle_named(&[("tokens", 900), ("cents", 7)])`. It also fails as invalid for a missing or unknown name.
    pub fn settle_named(self, actual: &[(&str, u64)]) -> Settle {
        self.settle_with(Amounts::named(actual.iter().copied()))
    }

    /// Like [`settle`](Self::settle), with amounts in any form. Not part of the stable API: it exists for the Python
    /// package.
    #[doc(hidden)]
    pub fn settle_with(self, actual: Amounts) -> Settle {
        Settle::new(self, Some(actual))
    }

    /// Checks that `actual` fits the reservation, without consuming it as a settlement does.
    ///
    /// # Errors
    /// Fails with the [`Invalid`](crate::ErrorKind::Invalid) error that a settlement would get for these amounts.
    pub fn validate(&self, actual: &Amounts) -> Result<(), Error> {
        if !self.decision.allowed || self.has_failed_open() {
            return Ok(());
        }
        actual.per_decided_limit(&self.listed).map(drop).map_err(|problem| Error::invalid(problem.to_string()))
    }

    /// Returns the full reserved cost, because nothing was used. It does nothing for a denied reservation.
    pub fn refund(self) -> Settle {
        Settle::new(self, None)
    }

    pub(super) fn has_failed_open(&self) -> bool {
        self.decision.decided_by == DecidedBy::FailOpen && !self.decision.limits.iter().any(|limit| limit.charged)
    }

    /// Returns the limits that are not fixed.
    pub(super) fn held(&self) -> impl Iterator<Item = (&LimitDecision, &LimitOptions)> {
        self.decision.limits.iter().zip(&self.options).filter(|(_, options)| !options.is_fixed)
    }

    /// Returns the limits under which a settlement can free units.
    fn open_limits(&self) -> impl Iterator<Item = &LimitDecision> {
        let is_open = self.allowed() && self.decision.ended.is_none();
        self.held().map(|(limit, _)| limit).filter(move |limit| is_open && limit.charged)
    }

    /// Returns the cost at which to settle each limit that is [held](Self::held), given the caller's amounts.
    pub(super) fn actual_costs(&self, actual: &Amounts) -> Result<Vec<Cost>, Error> {
        let costs = actual.per_decided_limit(&self.listed).map_err(|problem| {
            Error::invalid(format!("{problem}; the reserved costs stay charged (see settle_named)"))
        })?;
        debug_assert_eq!(costs.len(), self.options.len(), "the caller has listed each limit of the decision");
        Ok(costs
            .into_iter()
            .zip(&self.options)
            .filter(|(_, options)| !options.is_fixed)
            .map(|(cost, _)| cost)
            .collect())
    }
}
