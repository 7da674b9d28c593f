//! Reservations: charge an estimate first, and correct it once the actual cost is known.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_core::{Amounts, Cost, Floor, LimitOptions, ListedLimit, Micros, caps as core_caps};
use tokio::time::Instant;

use super::acquire::Acquire;
use super::check::Check;
use crate::caps;
use crate::dispatch::Dispatcher;
use crate::dispatch::adjust::total_changed;
use crate::error::Error;
use crate::local::fallback::{Fallback, FallbackOptions};
use crate::queue::frame::KeyCommand;
use crate::telemetry::observe;
use crate::time::to_micros;
use crate::types::charge::{Charge, ShardCharge};
use crate::types::check_spec::{CheckSpec, Limit, limit};
use crate::types::decision::{DecidedBy, Decision, LimitDecision};

/// A call that charges an estimated cost, and resolves to a [`Reservation`]. Created by
/// [`Client::reserve`](crate::Client::reserve) and [`Client::reserve_all`](crate::Client::reserve_all); nothing is sent
/// until it is awaited.
///
/// # Cancellation
///
/// If the future is dropped before it resolves, the reserved units are refunded.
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
}

impl<'a> Reserve<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        Reserve { dispatcher, spec, ttl: caps::RESERVATION_TTL, deadline: None, wait: None, fallback: None }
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

    /// Waits up to `longest` for the limits instead of returning a denial, as [`Acquire`] does. The `ttl` counts from
    /// the grant. Since other reservations may be settled for less, a long `retry_after` ends the wait early only if it is
    /// that of a [fixed](crate::Limit::fixed) limit.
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
        let deadline = self.dispatcher.deadline_from(Instant::now(), self.deadline);
        // Validation merges the limits that are named twice.
        let listed = self.spec.limits.clone();
        let ttl = self.validate().map_err(|error| observe::check_rejected(start, &self.spec, error))?;
        let Reserve { dispatcher, mut spec, fallback, .. } = self;
        let decision = match self.wait {
            Some(longest) => Acquire::new(dispatcher, spec).deadline(longest).reserving(ttl, fallback).run().await?.0,
            None => {
                let guard = dispatcher.enter(deadline).await;
                let guard = guard.map_err(|error| observe::check_rejected(start, &spec, error))?;
                let options = FallbackOptions { fallback, reserve: Some(ttl) };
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
        Ok(Reservation { dispatcher: Arc::clone(dispatcher), decision, options, listed, ttl: self.ttl })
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
/// Both consume the reservation. If it is dropped without either, the full cost stays charged. Servers drop a request's
/// handler when the peer disconnects, so do the work and the settlement in a spawned task.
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
    dispatcher: Arc<Dispatcher>,
    decision: Decision,
    /// The options of each of the decision's limits.
    options: Vec<LimitOptions>,
    listed: Vec<ListedLimit>,
    ttl: Duration,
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

    /// Corrects the charge of every limit that is not [fixed](crate::Limit::fixed) to `actual` units, and resolves to
    /// the number of limits that changed. [`Settle::outcome`] also tells what remains.
    ///
    /// If `actual` is less than the reserved cost, the difference is refunded. If it is more, the difference is charged
    /// without checking the limit, as far as the shard has memory to record it.
    ///
    /// After the reservation's [`ttl`](Reserve::ttl), settling changes nothing and logs a warning. Set the TTL to the
    /// longest time that the work can take.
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

    /// Like [`settle`](Self::settle), with a separate amount for each limit, in the order in which they were passed to
    /// [`reserve_all`](crate::Client::reserve_all). Those of all fixed limits may be left out.
    ///
    /// A list may also follow the decision's [`limits`](Decision::limits), which lack those that do not apply to the key.
    /// It fails as invalid if it fits neither or is ambiguous, so prefer [`settle_named`](Self::settle_named).
    pub fn settle_each(self, actual: &[u64]) -> Settle {
        self.settle_with(Amounts::list(actual))
    }

    /// Like [`settle`](Self::settle), with amounts in any form.
    pub fn settle_with(self, actual: Amounts) -> Settle {
        Settle { reservation: self, actual: Some(actual), deadline: None }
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
        Settle { reservation: self, actual: None, deadline: None }
    }

    fn has_failed_open(&self) -> bool {
        self.decision.decided_by == DecidedBy::FailOpen && !self.decision.limits.iter().any(|limit| limit.charged)
    }

    /// Returns the limits that are not fixed.
    fn held(&self) -> impl Iterator<Item = (&LimitDecision, &LimitOptions)> {
        self.decision.limits.iter().zip(&self.options).filter(|(_, options)| !options.is_fixed)
    }

    /// Returns the cost at which to settle each limit that is [held](Self::held), given the caller's amounts.
    fn actual_costs(&self, actual: &Amounts) -> Result<Vec<Cost>, Error> {
        let costs = actual.per_decided_limit(&self.listed).map_err(|problem| {
            Error::invalid(format!("{problem}; the reserved costs stay charged (see settle_named and settle_each)"))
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

/// The result of [`Settle::outcome`]. It describes the limit that has the least remaining, and is not fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settled {
    /// The number of limits that the settlement changed.
    pub changed: usize,
    /// The size of the limit. This and the next two are `None` if no limit applies, or its state could not be read.
    pub limit: Option<u64>,
    /// The units that the key has left.
    pub remaining: Option<u64>,
    /// The units that count. See [`LimitDecision::used`].
    pub used: Option<u64>,
    /// The time until the key has fully recovered if nothing else is charged.
    pub reset_after: Duration,
}

impl Settled {
    /// Adds the state of a limit, whose size is [`u64::MAX`] if the key is only counted.
    pub(crate) fn with_state(self, limit: u64, remaining: u64, used: u64, reset_after: Duration) -> Settled {
        let limit = Some(limit).filter(|limit| *limit != u64::MAX);
        Settled { limit, remaining: limit.and(Some(remaining)), used: Some(used), reset_after, ..self }
    }
}

/// A call that finishes a reservation. Created by [`Reservation::settle`], [`Reservation::settle_each`] and
/// [`Reservation::refund`]; nothing is sent until it is awaited.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let reservation = client.reserve("llm-tokens", "acme").cost(4_000).await?;
/// if reservation.allowed() {
///     reservation.settle(3_000).deadline(std::time::Duration::from_secs(30)).await?;
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a reservation stays charged until its settlement is awaited"]
pub struct Settle {
    reservation: Reservation,
    /// The actual cost of each limit, or `None` for a full refund.
    actual: Option<Amounts>,
    deadline: Option<Duration>,
}

impl Settle {
    /// Sets how long to wait for the settlement, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    ///
    /// A failed settlement cannot be repeated, so background work should allow as much time as an outage may last, up
    /// to one hour.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Runs the settlement, and then peeks at its limits.
    ///
    /// # Errors
    /// Same as awaiting the settlement itself. A failed peek is no error.
    pub async fn outcome(self) -> Result<Settled, Error> {
        let settled = Settled { changed: observe::call("settle", None, self.run()).await?, ..Settled::default() };
        let Reservation { dispatcher, decision, .. } = &self.reservation;
        let peeked = self.reservation.held().map(|(held, options)| {
            limit(&held.policy, &*held.key)
                .cost(0)
                .with_options(LimitOptions { limit: options.limit, ..Default::default() })
        });
        let spec = peeked.collect::<CheckSpec<'_>>().peek();
        if spec.limits.is_empty() || !decision.allowed || decision.decided_by != DecidedBy::Cluster {
            return Ok(settled);
        }
        Ok(match Check::new(dispatcher, spec).on_unavailable(Fallback::FailClosed).await {
            Ok(now) if !now.limits.is_empty() => {
                settled.with_state(now.limit, now.remaining, now.used(), now.reset_after)
            }
            _ => settled,
        })
    }

    async fn run(&self) -> Result<usize, Error> {
        let Reservation { dispatcher, decision, options, ttl: lifetime, .. } = &self.reservation;
        let limits = &decision.limits;
        let is_charged = limits.iter().any(|limit| limit.charged);
        let actual = match &self.actual {
            None if !is_charged => return Ok(0),
            None => &Amounts::same(0),
            Some(actual) => actual,
        };
        if !decision.allowed {
            return Err(Error::invalid(
                "the reservation was denied, so there is nothing to settle; look at allowed() first",
            ));
        }
        if self.reservation.has_failed_open() {
            return Ok(0);
        }
        let held = || self.reservation.held().map(|(limit, _)| limit);
        let charged = held().zip(self.reservation.actual_costs(actual)?).filter(|(limit, _)| limit.charged);
        let actual: Vec<_> = charged.map(|(limit, cost)| (limit.receipt, cost)).collect();
        let charge = Charge::of(held()).unwrap_or(Charge { parts: Vec::new() });

        let (deadline, ttl) = (dispatcher.operation_deadline(self.deadline), to_micros(*lifetime));
        let amounts = |part: &ShardCharge| -> Vec<Cost> {
            actual.iter().filter(|(receipt, _)| *receipt == part.receipt).map(|(_, cost)| *cost).collect()
        };
        let parts: Vec<_> = charge.parts.iter().map(|part| (part, amounts(part))).collect();
        let settlements = parts
            .iter()
            .map(|(part, actual)| dispatcher.adjust_charge(part, deadline, KeyCommand::Settle { part, ttl, actual }));
        let fixed = limits.iter().zip(options).filter(|(_, options)| options.is_fixed && self.actual.is_none());
        let mut fixed = Charge::of(fixed.map(|(limit, _)| limit));
        if quorate_core::planted!(RefundSkipsFixedPart) {
            fixed = None;
        }
        let refunds = fixed.iter().flat_map(|charge| &charge.parts);
        let refunds = refunds.map(|part| dispatcher.adjust_charge(part, deadline, KeyCommand::Refund(part)));
        let results = join_all(settlements.chain(refunds).collect::<Vec<_>>()).await;
        let is_expired = charge.parts.iter().zip(&results).any(|(part, result)| {
            result.as_ref().is_ok_and(|settled| settled.receipt.stamp >= part.receipt.stamp.saturating_add(ttl))
        });
        let changed = total_changed(results)?;
        if is_expired && let Some(limit) = held().find(|limit| limit.cost > 0) {
            observe::late_settlement(&dispatcher.late_settlement_log, limit, *lifetime);
        }
        Ok(changed)
    }
}

impl IntoFuture for Settle {
    /// The number of limits that the settlement changed.
    type Output = Result<usize, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("settle", None, async move { self.run().await })
    }
}
