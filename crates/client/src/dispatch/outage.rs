//! Keeps calls with a default wait from piling up in a long outage.
//!
//! The default wait of a check that fails closed, an adjustment, a reservation or a correction outlasts an election, and so an open circuit breaker.
//! Once a shard has been silent for that whole wait, such calls fail at once, and corrections go on in the background.
//! The breaker's probes find the end of the outage. A call with its own deadline always waits.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::{Instant, timeout};

use super::Dispatcher;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::queue::breaker::BreakerGate;
use crate::types::check_spec::{CheckSpec, Limit};

impl Dispatcher {
    /// Returns the error for a call on `keys`, if one of their shards has been silent for the call's whole `wait`.
    pub(crate) fn outage_error<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>, wait: Duration) -> Option<Error> {
        let routes = self.engine.routes.load();
        let routes = routes.as_ref()?;
        keys.into_iter().find_map(|key| routes.gate_of(key)?.error_after(wait))
    }

    /// Like [`outage_error`](Self::outage_error), for a call whose keys are unknown. All shards must be silent.
    pub(super) fn total_outage_error(&self, wait: Duration) -> Option<Error> {
        let routes = self.engine.routes.load();
        let routes = routes.as_ref()?;
        let mut error = None;
        for shard in &routes.topology.shards {
            error = Some(routes.queue(shard.id)?.gate.error_after(wait)?);
        }
        error
    }

    /// Like [`outage_error`](Self::outage_error), for a command in a frame. `timeout` is the caller's own, if any.
    pub(crate) fn operation_outage<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k [u8]>,
        timeout: Option<Duration>,
    ) -> Option<Error> {
        if timeout.is_some() { None } else { self.outage_error(keys, self.operation_timeout()) }
    }

    /// Runs a correction of `keys` in frames, whose caller has chosen no deadline. `start` gets the time that it may take.
    ///
    /// That time outlasts the caller's wait, because a correction by receipts cannot be repeated.
    pub(crate) async fn complete_correction<T: 'static>(
        &self,
        keys: SmallVec<[Box<[u8]>; 1]>,
        start: impl FnOnce(Duration) -> BoxFuture<'static, Result<T, Error>>,
    ) -> Result<T, Error> {
        let wait = self.operation_timeout();
        let silent_for = |time| self.outage_error(keys.iter().map(|key| &**key), time);
        let correction = self.background_refunds.complete(start(wait + caps::BACKGROUND_REFUND_TIMEOUT));
        if let Some(outage) = silent_for(wait) {
            // A local charge, or a mistake of the caller, needs no waiting.
            return correction.now_or_never().unwrap_or_else(|| Err(goes_on(outage)));
        }
        timeout(wait, correction).await.unwrap_or_else(|_| {
            let late = || Error::new(ErrorKind::Deadline, format!("no response within {wait:?}"));
            Err(goes_on(silent_for(Duration::ZERO).unwrap_or_else(late)))
        })
    }

    /// Shows the circuit breakers, which see only frames, that a unary call on `limits` is waiting.
    pub(super) fn watch<'a>(&self, limits: impl Iterator<Item = Limit<'a>>) {
        let routes = self.engine.routes.load();
        let Some(routes) = routes.as_ref() else { return };
        // One peek that waits this long opens the breaker.
        let wait = caps::BREAKER_OUTAGE.max(self.engine.slow_call_threshold.get()) + caps::BREAKER_WINDOW;
        let deadline = Instant::now() + wait;
        for limit in limits {
            if routes.gate_of(limit.key.as_bytes()).is_some_and(|gate| gate.start_watch(deadline)) {
                self.peek_in_background(limit, deadline);
            }
        }
    }

    /// Peeks at `limit` in a frame, so that its circuit breaker sees whether the shard answers.
    pub(super) fn peek_in_background(&self, limit: Limit<'_>, deadline: Instant) {
        if let Ok(outcome) = self.submit(&mut CheckSpec::from(limit).peek(), deadline) {
            self.connections.pool.runtime.spawn(outcome.map(drop));
        }
    }

    /// Returns whether a unary peek should test if the shard of `key` is silent only to frames. One does so per `wait`.
    pub(super) fn start_unary_probe(&self, key: &[u8], wait: Duration) -> bool {
        let routes = self.engine.routes.load();
        routes
            .as_ref()
            .and_then(|routes| routes.gate_of(key))
            .is_some_and(|gate| gate.start_probe(Instant::now() + wait))
    }

    /// Records that the shards of `keys` have answered a unary call.
    pub(super) fn record_unary_answer<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        if let Some(routes) = self.engine.routes.load().as_ref() {
            keys.into_iter().filter_map(|key| routes.gate_of(key)).for_each(BreakerGate::end_silence);
        }
    }
}

/// Returns the error of a correction that is not awaited because of `outage`.
pub(super) fn goes_on(outage: Error) -> Error {
    let text = "the cluster has not confirmed the call, which goes on in the background";
    Error::new(outage.kind(), text).charged(true).caused_by(outage)
}
