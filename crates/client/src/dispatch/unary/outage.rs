//! Applies the rule for [long outages](crate::dispatch::outage) to the unary calls that have the default wait.

use std::time::Duration;

use futures::FutureExt as _;
use quorate_proto::v1::{self, batched_call::Method};
use tokio::time::sleep;

use super::Unary;
use super::route::Route;
use crate::caps;
use crate::dispatch::outage::goes_on;
use crate::dispatch::request::to_spec;
use crate::error::Error;
use crate::transport::unary::Idempotency;

/// Returns the limits that `method` names. A call with a handle has none.
fn limits_of(method: &Method) -> Vec<v1::CallerLimit> {
    let adjusted = |call: &v1::LimitsAdjustRequest| {
        vec![v1::CallerLimit { policy: call.policy.clone(), key: call.key.clone(), ..Default::default() }]
    };
    match method {
        Method::Check(call) | Method::CheckWithId(v1::CheckWithId { call: Some(call), .. }) => call.limits.clone(),
        Method::Reserve(call) | Method::ReserveWithId(v1::ReserveWithId { call: Some(call), .. }) => {
            call.limits.clone()
        }
        Method::Adjust(call) | Method::AdjustWithId(v1::AdjustWithId { call: Some(call), .. }) => adjusted(call),
        _ => Vec::new(),
    }
}

impl Unary {
    /// Returns the error of `method`, if it must not wait because an outage has outlasted the default wait.
    pub(super) fn fail_in_outage(&self, route: &Route<'_>, method: &Method) -> Option<Error> {
        let dispatcher = self.dispatcher.as_ref()?;
        let wait = self.default_wait?;
        let outage = match route.keys() {
            Some(keys) => dispatcher.outage_error(keys, wait),
            None => dispatcher.total_outage_error(wait),
        }?;
        // The sender of a give-up repeats it in the background.
        if let Method::GiveUp(_) = method {
            return Some(outage.charged(true));
        }
        // The endpoints may be reachable where the nodes' own addresses are not. The answer to a peek then ends the silence.
        let limits = limits_of(method);
        if limits.first().is_some_and(|first| dispatcher.start_unary_probe(first.key.as_bytes(), wait)) {
            let limit = |one: v1::CallerLimit| v1::CallerLimit::new(one.policy, one.key, Some(0), Default::default());
            let limits = limits.into_iter().map(limit).collect();
            let peek = v1::LimitsCheckRequest { limits, peek: true, ..Default::default() };
            self.connections.pool.runtime.spawn(self.detached(Method::Check(peek), wait));
        }
        Some(self.continue_correction(Some(method), outage))
    }

    /// Repeats `method` in the background, if it is a correction with the default wait that has failed for an outage. Returns
    /// the error for its caller.
    pub(super) fn continue_correction(&self, method: Option<&Method>, error: Error) -> Error {
        let Some(method @ (Method::Refund(_) | Method::RefundCheck(_) | Method::Settle(_) | Method::Release(_))) =
            method
        else {
            return error;
        };
        match &self.dispatcher {
            Some(dispatcher) if self.default_wait.is_some() && error.kind().is_unavailable() => {
                let correction = self.detached(method.clone(), caps::BACKGROUND_REFUND_TIMEOUT);
                dispatcher.background_refunds.spawn_correction(correction.boxed());
                goes_on(error)
            }
            _ => error,
        }
    }

    /// Returns a call whose result no caller gets.
    fn detached(&self, method: Method, timeout: Duration) -> impl Future<Output = ()> + Send + 'static {
        let unary = Unary { default_wait: None, deadline: timeout, replayed: Default::default(), ..self.clone() };
        async move {
            if let Err(error) = unary.exchange(Idempotency::Idempotent, timeout, Some(method)).await {
                tracing::debug!(%error, "a call in the background has failed");
            }
        }
    }

    /// Returns a future that never resolves. While it is polled, the circuit breakers watch the shards of a slow `method`.
    pub(super) fn watch<T>(&self, method: Option<&Method>) -> impl Future<Output = T> + use<'_, T> {
        let limits = method.filter(|_| self.default_wait.is_some()).map(limits_of).unwrap_or_default();
        async move {
            if let Some(dispatcher) = self.dispatcher.as_ref().filter(|_| !limits.is_empty()) {
                sleep(caps::STALL_TIMEOUT).await;
                dispatcher.watch(to_spec(&limits, None).limits.into_iter());
            }
            std::future::pending().await
        }
    }
}
