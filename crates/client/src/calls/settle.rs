//! [`Settle`]: the correction of a reservation, by its receipts or by its handle.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_core::{AlgorithmDef, Amounts, Cost, LimitOptions, PolicyDef};
use tokio::time::Instant;

use super::check::Check;
use super::reservation::Reservation;
use crate::caps;
use crate::dispatch::Dispatcher;
use crate::dispatch::adjust::total_changed;
use crate::error::Error;
use crate::local::fallback::Fallback;
use crate::queue::frame::KeyCommand;
use crate::telemetry::observe;
use crate::time::to_micros;
use crate::types::charge::{Charge, ShardCharge};
use crate::types::check_spec::{CheckSpec, limit};
use crate::types::decision::DecidedBy;
use crate::types::results::Settled;

/// A call that finishes a reservation. Created by [`Reservation::settle`], [`Reservation::settle_named`] and
/// [`Reservation::refund`], or by [`Client::settle`](crate::Client::settle); nothing is sent until it is awaited. Once it
/// has started, dropping the future does not stop it.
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
    dispatcher: Arc<Dispatcher>,
    target: Target,
    /// The actual cost of each limit, or `None` for a full refund.
    actual: Option<Amounts>,
    deadline: Option<Duration>,
}

#[derive(Debug)]
enum Target {
    Receipts(Box<Reservation>),
    Handle(String),
}

impl Settle {
    pub(super) fn new(reservation: Reservation, actual: Option<Amounts>) -> Settle {
        let dispatcher = Arc::clone(&reservation.dispatcher);
        match reservation.handle() {
            Some(handle) => Settle::by_handle(&dispatcher, &handle.text, actual),
            None => Settle { dispatcher, target: Target::Receipts(Box::new(reservation)), actual, deadline: None },
        }
    }

    pub(crate) fn by_handle(dispatcher: &Arc<Dispatcher>, handle: &str, actual: Option<Amounts>) -> Settle {
        Settle { dispatcher: Arc::clone(dispatcher), target: Target::Handle(handle.to_owned()), actual, deadline: None }
    }

    /// Sets how long to wait for the settlement, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    ///
    /// Without a handle, a failed settlement cannot be repeated, so background work should allow as much time as an outage
    /// may last, up to one hour. With one, the default is five seconds and the maximum is five minutes.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Runs the settlement, and also returns the state of its limits. Without a handle, that takes a peek.
    ///
    /// # Errors
    /// Same as awaiting the settlement itself. A failed peek is no error.
    pub async fn outcome(self) -> Result<Settled, Error> {
        match self.complete().await? {
            (settled, Target::Receipts(reservation)) => Ok(reservation.with_state(settled).await),
            (settled, Target::Handle(_)) => Ok(settled),
        }
    }

    async fn complete(self) -> Result<(Settled, Target), Error> {
        let dispatcher = Arc::clone(&self.dispatcher);
        let (Target::Receipts(reservation), None) = (&self.target, self.deadline) else {
            return dispatcher.background_refunds.complete(self.start()).await;
        };
        let keys = reservation.decision.limits.iter().map(|limit| limit.key.as_bytes().into()).collect();
        dispatcher.complete_correction(keys, |time| self.deadline(time).start()).await
    }

    /// Keeps the call from being compiled in each crate that awaits it.
    #[inline(never)]
    fn start(self) -> BoxFuture<'static, Result<(Settled, Target), Error>> {
        observe::call("settle", None, self.run())
    }

    async fn run(self) -> Result<(Settled, Target), Error> {
        let Settle { dispatcher, mut target, actual, deadline } = self;
        let changed = |changed| Settled { changed, ..Settled::default() };
        let settled = match (&mut target, &actual) {
            (Target::Receipts(reservation), _) => changed(reservation.correct(actual.as_ref(), deadline).await?),
            (Target::Handle(handle), Some(actual)) => dispatcher.unary(deadline).settle(handle, actual).await?,
            (Target::Handle(handle), None) => changed(dispatcher.unary(deadline).refund_handle(handle).await?),
        };
        Ok((settled, target))
    }
}

impl Reservation {
    /// Adds the state that a peek finds to `settled`.
    async fn with_state(&self, settled: Settled) -> Settled {
        let Reservation { dispatcher, decision, .. } = self;
        let peeked = self.held().map(|(held, options)| {
            limit(&held.policy, &*held.key)
                .cost(0)
                .with_options(LimitOptions { limit: options.limit, ..Default::default() })
        });
        let spec = peeked.collect::<CheckSpec<'_>>().peek();
        if spec.limits.is_empty() || !decision.allowed || decision.decided_by != DecidedBy::Cluster {
            return settled;
        }
        match Check::new(dispatcher, spec).on_unavailable(Fallback::FailClosed).await {
            Ok(now) if !now.limits.is_empty() => {
                settled.with_state(now.limit, now.remaining, now.used(), now.reset_after)
            }
            _ => settled,
        }
    }

    /// Settles the reservation by its receipts, or refunds it if there are no `amounts`.
    async fn correct(&mut self, amounts: Option<&Amounts>, timeout: Option<Duration>) -> Result<usize, Error> {
        let is_refund = amounts.is_none();
        if is_refund && !self.decision.limits.iter().any(|limit| limit.charged) {
            return Ok(0);
        }
        if !self.allowed() {
            return Err(Error::invalid(
                "the reservation was denied, so there is nothing to settle; look at allowed() first",
            ));
        }
        if self.has_failed_open() {
            return Ok(0);
        }
        let costs = self.actual_costs(amounts.unwrap_or(&Amounts::same(0)))?;
        self.is_corrected = true;
        let Reservation { dispatcher, decision, options, ttl: lifetime, .. } = &*self;
        let limits = &decision.limits;
        let held = || self.held().map(|(limit, _)| limit);
        let charged = held().zip(costs).filter(|(limit, _)| limit.charged);
        let actual: Vec<_> = charged.map(|(limit, cost)| (limit.receipt, cost)).collect();
        let charge = Charge::of(held()).unwrap_or(Charge::NONE);

        let (deadline, ttl) = (dispatcher.operation_deadline(timeout), to_micros(*lifetime));
        let amounts = |part: &ShardCharge| -> Vec<Cost> {
            actual.iter().filter(|(receipt, _)| *receipt == part.receipt).map(|(_, cost)| *cost).collect()
        };
        let parts: Vec<_> = charge.parts.iter().map(|part| (part, amounts(part))).collect();
        let settlements = parts
            .iter()
            .map(|(part, actual)| dispatcher.adjust_charge(part, deadline, KeyCommand::Settle { part, ttl, actual }));
        let fixed = limits.iter().zip(options).filter(|(_, options)| options.is_fixed && is_refund);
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
        Box::pin(async { Ok(self.complete().await?.0.changed) })
    }
}

/// Settles the token buckets of an abandoned reservation in the background. They would not refill its units until it
/// expires; other limits treat them as used already.
pub(super) fn settle_at_estimate(reservation: &Reservation) {
    let dispatcher = &reservation.dispatcher;
    let is_bucket = |policy: &PolicyDef| matches!(policy.algorithm, AlgorithmDef::TokenBucket { .. });
    let held = reservation.held().map(|(limit, _)| limit);
    let buckets = held.filter(|limit| dispatcher.with_policy(&limit.policy, is_bucket) == Some(true));
    let ttl = to_micros(reservation.ttl);
    for part in Charge::of(buckets).unwrap_or(Charge::NONE).parts {
        let owned = Arc::clone(dispatcher);
        dispatcher.background_refunds.spawn_correction(Box::pin(async move {
            let actual: Vec<Cost> = part.items.iter().map(|item| item.cost).collect();
            let settlement = KeyCommand::Settle { part: &part, ttl, actual: &actual };
            if let Err(error) =
                owned.adjust_charge(&part, Instant::now() + caps::BACKGROUND_REFUND_TIMEOUT, settlement).await
            {
                tracing::debug!(%error, "failed to settle a dropped reservation; it holds its units until it expires");
            }
        }));
    }
}
