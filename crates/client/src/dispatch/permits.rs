//! Holds the permits of concurrency limits: one task per decision renews them, and releases them at the end.
//!
//! ```text
//!          sent   granted      renewal sent  confirmed
//!   ────────┼────────┼──────────────┼────────────┼──────────────────────►
//!           ├─────────── certain to count for `ttl` ──────┤
//!                                   ├─────────── certain to count for `ttl` ──────┤
//! ```
//!
//! Invariants: a permit is reported as lost no later than the shard stops counting it by its `ttl`, because that time
//! runs from before the command was sent, less a drift margin; a lost permit stays lost.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_core::AlgorithmDef;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Dispatcher;
use super::background::RefundPermit;
use super::releases::PendingRelease;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::queue::frame::KeyCommand;
use crate::telemetry::observe;
use crate::time::to_duration;
use crate::types::charge::{Charge, LimitCharge};
use crate::types::decision::Decision;
use crate::types::policies::Property;

/// Measures time on a clock that includes suspension, where the system has one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stopwatch {
    Boot(Duration),
    Timer(Instant),
}

impl Stopwatch {
    pub(crate) fn start(dispatcher: &Dispatcher) -> Stopwatch {
        let wire = &dispatcher.wire;
        wire.boot_time().map_or_else(|| Stopwatch::Timer(wire.at(Instant::now())), Stopwatch::Boot)
    }

    fn elapsed(self, dispatcher: &Dispatcher) -> Duration {
        match self {
            Stopwatch::Boot(start) => {
                dispatcher.wire.boot_time().map_or(Duration::MAX, |now| now.saturating_sub(start))
            }
            Stopwatch::Timer(start) => dispatcher.wire.at(Instant::now()).saturating_duration_since(start),
        }
    }
}

/// The time for which permits are certain to count.
#[derive(Clone, Copy, Debug)]
struct Validity {
    /// Started before the last confirmed command was sent.
    since: Stopwatch,
    ttl: Duration,
}

impl Validity {
    fn left(self, dispatcher: &Dispatcher) -> Duration {
        let margin = self.ttl / caps::LEASE_DRIFT_DIVISOR + caps::LEASE_CLOCK_MARGIN;
        self.ttl.saturating_sub(margin).saturating_sub(self.since.elapsed(dispatcher))
    }

    fn until_renewal(self, dispatcher: &Dispatcher) -> Duration {
        (self.ttl / caps::PERMIT_RENEWAL_DIVISOR).saturating_sub(self.since.elapsed(dispatcher))
    }
}

/// The permits of one decision. Dropping it releases them in the background.
#[derive(Debug)]
pub(crate) struct HeldPermits {
    dispatcher: Arc<Dispatcher>,
    /// `None` once a permit is lost.
    validity: watch::Receiver<Option<Validity>>,
    stop: Option<oneshot::Sender<Stop>>,
    keys: Vec<Box<[u8]>>,
}

/// Tells the task to release the permits.
#[derive(Debug)]
struct Stop {
    deadline: Instant,
    result: Option<oneshot::Sender<Result<usize, Error>>>,
    /// Makes closing the client wait for the release.
    _in_flight: RefundPermit,
    _pending: PendingRelease,
}

impl HeldPermits {
    /// Takes over the permits of `decision`, which was asked for when `asked` started. Returns `None` if it has none.
    #[inline]
    pub(crate) fn take(
        dispatcher: &Arc<Dispatcher>,
        decision: &mut Decision,
        asked: impl FnOnce() -> Stopwatch,
    ) -> Option<HeldPermits> {
        for (at, limit) in decision.limits.iter().enumerate() {
            if dispatcher.has_property(&limit.policy, Property::Concurrency) && limit.charged && decision.allowed {
                decision.held |= 1 << at;
            }
        }
        if decision.held == 0 { None } else { HeldPermits::spawn(dispatcher, decision, asked()) }
    }

    fn spawn(dispatcher: &Arc<Dispatcher>, decision: &Decision, asked: Stopwatch) -> Option<HeldPermits> {
        let held = || decision.limits.iter().enumerate().filter(|(at, _)| decision.is_held(*at)).map(|(_, one)| one);
        // A key is as good as new when its newest permit expires, so a grant's `reset_after` is the `ttl`.
        let shortest = held().min_by_key(|limit| limit.reset_after)?;
        let granted = Validity { since: asked, ttl: shortest.reset_after };
        let ((stop, stopped), (publish, validity)) = (oneshot::channel(), watch::channel(Some(granted)));
        let task = Task {
            dispatcher: Arc::clone(dispatcher),
            policy: Arc::clone(&shortest.policy),
            charge: Charge::of(held())?,
            publish,
        };
        dispatcher.background_refunds.runtime.spawn(task.run(granted, stopped));
        let keys = held().map(|limit| limit.key.as_bytes().into()).collect();
        Some(HeldPermits { dispatcher: Arc::clone(dispatcher), validity, stop: Some(stop), keys })
    }

    /// Returns whether a permit may have stopped counting. It reads the clock itself, since the task may be starved.
    pub(crate) fn is_lost(&self) -> bool {
        self.validity.borrow().is_none_or(|validity| validity.left(&self.dispatcher).is_zero())
    }

    /// Resolves once [`is_lost`](Self::is_lost) is true.
    pub(crate) async fn lost(&self) {
        if !self.is_lost() {
            // This fails if the runtime has stopped the task, and then nothing renews the permits.
            drop(self.validity.clone().wait_for(Option::is_none).await);
        }
    }

    /// Releases the permits, and returns the number of them that still counted.
    pub(crate) async fn release(mut self, deadline: Option<Duration>) -> Result<usize, Error> {
        if self.dispatcher.operation_outage(self.keys.iter().map(|key| &**key), deadline).is_some() {
            return self.release_or_detach().await;
        }
        let (result, released) = oneshot::channel();
        self.stop(self.dispatcher.operation_deadline(deadline), Some(result));
        released.await.unwrap_or_else(|_| Err(Error::closed()))
    }

    /// Releases the permits as dropping them does. Waits for that, unless it is slow and an outage is known.
    pub(crate) async fn release_or_detach(mut self) -> Result<usize, Error> {
        let (result, mut released) = oneshot::channel();
        let deadline = self.dispatcher.operation_deadline(None);
        self.stop(deadline.max(Instant::now() + caps::BACKGROUND_REFUND_TIMEOUT), Some(result));
        while Instant::now() < deadline {
            if let Ok(released) = timeout(caps::RELEASE_OUTAGE_POLL_INTERVAL, &mut released).await {
                return released.unwrap_or_else(|_| Err(Error::closed()));
            }
            if self.dispatcher.engine.routes.load().as_ref().is_some_and(|routes| routes.has_open_breaker()) {
                break;
            }
        }
        let text = "the cluster has not confirmed the release, which goes on in the background";
        Err(Error::new(ErrorKind::Unavailable, text).charged(true))
    }

    fn stop(&mut self, deadline: Instant, result: Option<oneshot::Sender<Result<usize, Error>>>) {
        if let Some(stop) = self.stop.take() {
            let _in_flight = self.dispatcher.background_refunds.force_permit();
            let _pending = self.dispatcher.releases.start(std::mem::take(&mut self.keys));
            drop(stop.send(Stop { deadline, result, _in_flight, _pending }));
        }
    }
}

impl Drop for HeldPermits {
    fn drop(&mut self) {
        self.stop(Instant::now() + caps::BACKGROUND_REFUND_TIMEOUT, None);
    }
}

/// The background task of a [`HeldPermits`].
struct Task {
    dispatcher: Arc<Dispatcher>,
    /// The policy with the shortest `ttl`, for logs.
    policy: Arc<str>,
    charge: Charge,
    publish: watch::Sender<Option<Validity>>,
}

impl Task {
    async fn run(self, granted: Validity, mut stopped: oneshot::Receiver<Stop>) {
        let stop = tokio::select! {
            biased;
            stop = &mut stopped => stop,
            cause = self.renew_until_lost(granted) => {
                self.publish.send_replace(None);
                observe::permit_lost(&self.dispatcher.lost_permit_log, &self.policy, cause.as_ref());
                // The other permits of the decision, and one whose renewal was not confirmed, may still count.
                stopped.await
            }
        };
        let Ok(stop) = stop else { return };
        let released = self.dispatcher.refund(&self.charge, false, stop.deadline).await;
        match (stop.result, released) {
            (Some(result), released) => drop(result.send(released)),
            (None, Ok(_)) => {}
            (None, Err(error)) => {
                tracing::debug!(policy = &*self.policy, %error, "failed to release a permit; it ends after its ttl");
            }
        }
    }

    /// Renews the permits until one is lost. Returns the last error, if failed renewals are the reason.
    async fn renew_until_lost(&self, mut validity: Validity) -> Option<Error> {
        let dispatcher = &*self.dispatcher;
        let permits: usize = self.charge.parts.iter().map(|part| part.items.len()).sum();
        let mut route_changes = dispatcher.engine.changes.clone();
        let (mut failures, mut last_error) = (0, None);
        loop {
            route_changes.mark_unchanged();
            validity.ttl = self.current_ttl().map_or(validity.ttl, |ttl| ttl.min(validity.ttl));
            self.publish.send_replace(Some(validity));
            let wait = if failures == 0 { validity.until_renewal(dispatcher) } else { dispatcher.backoff(failures) };
            tokio::select! {
                biased;
                () = sleep(wait.min(validity.left(dispatcher)).max(caps::ACQUIRE_MIN_BACKOFF)) => {}
                Ok(()) = route_changes.changed() => continue,
            }
            let (asked, left) = (Stopwatch::start(dispatcher), validity.left(dispatcher));
            if left.is_zero() {
                return last_error;
            }
            match dispatcher.renew(&self.charge, Instant::now() + left.min(caps::DEADLINE_MAX)).await {
                Ok(renewed) if renewed < permits || validity.left(dispatcher).is_zero() => return None,
                Ok(_) => (validity.since, failures, last_error) = (asked, 0, None),
                Err(error) => (failures, last_error) = (failures + 1, Some(error)),
            }
        }
    }

    /// Returns the shortest `ttl` of the permits' policies as they are now. Lowering it shortens permits that are held.
    fn current_ttl(&self) -> Option<Duration> {
        let routes = self.dispatcher.engine.routes.load();
        let policies = &routes.as_ref()?.policies.set;
        let ttl = |item: &LimitCharge| match policies.get(item.policy)?.algorithm {
            AlgorithmDef::Concurrency { ttl, .. } => Some(to_duration(ttl)),
            _ => None,
        };
        self.charge.parts.iter().flat_map(|part| &part.items).filter_map(ttl).min()
    }
}

impl Dispatcher {
    /// Renews the permits in `charge` on all their shards. Returns the number of them that still counted.
    pub(crate) async fn renew(&self, charge: &Charge, deadline: Instant) -> Result<usize, Error> {
        let renewals = charge.parts.iter().map(|part| self.adjust_charge(part, deadline, KeyCommand::Renew(part)));
        super::adjust::total_changed(join_all(renewals).await)
    }
}
