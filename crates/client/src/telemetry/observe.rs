//! The client's metrics, tracing spans and shared log messages. Metric names appear only in this module.
//!
//! With the `metrics` feature, metrics go through the `metrics` facade to the recorder that the service has installed.
//! Without it, the recording functions are empty. Label values are bounded: names of existing policies and fixed
//! strings, never keys.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::coop::cooperative;
use tokio::time::Instant;
use tracing::{Instrument as _, Level};

use super::log_sampler::{LogSampler, PolicyLogSamplers};
use crate::error::{Error, ErrorKind};
use crate::types::check_spec::CheckSpec;
use crate::types::decision::{DecidedBy, Decision, LimitDecision};

pub(crate) use recorder::{
    breaker, degraded, denial_cache_hit, describe, frame_resent, lease_requested, lease_units, leased_keys,
    rejected_by_in_flight_limit, retried,
};

/// The start time of a check, for the latency metric. Zero-sized without the `metrics` feature.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StartTime(#[cfg(feature = "metrics")] Instant);

pub(crate) fn start_timer() -> StartTime {
    StartTime(
        #[cfg(feature = "metrics")]
        Instant::now(),
    )
}

/// Returns the trace-level span for a check, or `None` in the usual case that no subscriber has enabled it.
#[inline]
pub(crate) fn span(spec: &CheckSpec<'_>) -> Option<Box<tracing::Span>> {
    let span = tracing::trace_span!(
        "quorate_check",
        policy = spec.limits.first().map(|limit| limit.policy),
        limits = spec.limits.len(),
        peek = spec.peek
    );
    (!span.is_disabled()).then(|| Box::new(span))
}

/// Boxes any call other than a single check, in a span of its own. The call consumes cooperative budget, so that a loop
/// of calls that complete immediately still yields to other tasks.
pub(crate) fn call<'a, T>(
    what: &'static str,
    policy: Option<&str>,
    run: impl Future<Output = T> + Send + 'a,
) -> BoxFuture<'a, T> {
    cooperative(run.instrument(tracing::trace_span!("quorate_call", what, policy))).boxed()
}

/// Traces and counts the result of a check.
pub(crate) fn check_finished(start: StartTime, spec: &CheckSpec<'_>, result: &Result<Decision, Error>) {
    match result {
        Ok(decision) => {
            tracing::trace!(allowed = decision.allowed, by = decision.decided_by.as_str(), "decided");
        }
        Err(error) => tracing::trace!(%error, "not decided"),
    }
    recorder::check_finished(start, spec, result);
}

/// Traces and counts a check that the client rejected before sending it. Returns `error`.
pub(crate) fn check_rejected(start: StartTime, spec: &CheckSpec<'_>, error: Error) -> Error {
    check_finished(start, spec, &Err(error.duplicate()));
    error
}

/// Logs the limits that denied, including shadow denials, at most once a second per policy, with the number of denials
/// since the last message. Keys are never logged; that is left to the service.
pub(crate) fn denied(log: &PolicyLogSamplers, decision: &Decision) {
    if (decision.allowed && !decision.limits.iter().any(|limit| limit.shadow)) || !tracing::enabled!(Level::INFO) {
        return;
    }
    let now = Instant::now();
    for limit in decision.limits.iter().filter(|limit| !limit.allowed) {
        if let Some(denials) = log.sample(limit.id, now) {
            let (policy, by) = (&*limit.policy, decision.decided_by.as_str());
            let retry_after = limit.retry_after.map(tracing::field::debug);
            tracing::info!(policy, by, denials, shadow = limit.shadow, cost = limit.cost, retry_after, "denied");
        }
    }
}

/// Logs that a reservation was settled after it expired, so its full cost stays charged.
pub(crate) fn late_settlement(log: &PolicyLogSamplers, limit: &LimitDecision, ttl: Duration) {
    if let Some(times) = log.sample(limit.id, Instant::now()) {
        let (policy, reserved) = (&*limit.policy, limit.cost);
        tracing::warn!(
            policy,
            reserved,
            ?ttl,
            times,
            "a reservation was settled after its TTL expired, so its full cost stays charged; use a longer ttl"
        );
    }
}

/// Logs that a permit was lost while it was held. `cause` is the error of the last renewal, if that failed.
pub(crate) fn permit_lost(log: &LogSampler, policy: &str, cause: Option<&Error>) {
    if let Some(before) = log.sample(Instant::now()) {
        let error = cause.map(tracing::field::display);
        tracing::warn!(
            policy,
            error,
            before,
            "a permit could not be renewed, so its work no longer counts as in progress"
        );
    }
}

#[cfg(feature = "metrics")]
mod recorder {
    use super::*;

    const DECISIONS: &str = "quorate_client_decisions_total";

    /// Registers the descriptions of the metrics with the recorder. Called whenever a client is created.
    pub(crate) fn describe() {
        use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
        describe_counter!(DECISIONS, "Limit decisions by policy, outcome (allowed, denied, shadow_denied) and source");
        describe_counter!(
            "quorate_client_errors_total",
            "Limits whose check failed with an error, by policy and error kind"
        );
        describe_histogram!(
            "quorate_client_check_seconds",
            Unit::Seconds,
            "Check latency, by the source of the decision"
        );
        describe_counter!(
            "quorate_client_degraded_total",
            "Limits decided by the fallback because the cluster was unavailable"
        );
        describe_counter!(
            "quorate_client_asked_again_total",
            "Retries after a routing change or an overload rejection"
        );
        describe_counter!("quorate_client_frames_sent_again_total", "Frames resent after a lost or rejected attempt");
        describe_gauge!("quorate_client_breakers_open", "Shards whose circuit breaker is open");
        describe_counter!("quorate_client_breaker_changes_total", "Circuit breaker transitions, by new state");
        describe_counter!("quorate_client_ceiling_refusals_total", "Calls rejected by a local in-flight limit");
        describe_counter!("quorate_client_denials_remembered_total", "Limit denials served from the denial cache");
        describe_gauge!("quorate_client_leased_keys", "Hot keys that have a lease or are asking for one");
        describe_counter!(
            "quorate_client_lease_requests_total",
            "Reservations for leases, by policy and outcome (granted, denied, failed)"
        );
        describe_counter!(
            "quorate_client_lease_units_total",
            "Units of leases, by policy and event (reserved, returned)"
        );
    }

    pub(super) fn check_finished(start: StartTime, spec: &CheckSpec<'_>, result: &Result<Decision, Error>) {
        let by = match result {
            Ok(decision) => decided(spec, decision),
            Err(error) => {
                failed(spec, error.kind());
                "none"
            }
        };
        // Literals make the key static, which saves its allocations and its hashing.
        let seconds = match by {
            "cluster" => metrics::histogram!("quorate_client_check_seconds", "by" => "cluster"),
            _ => metrics::histogram!("quorate_client_check_seconds", "by" => by),
        };
        seconds.record(start.0.elapsed().as_secs_f64());
    }

    fn decided(spec: &CheckSpec<'_>, decision: &Decision) -> &'static str {
        let count = |policy: &Arc<str>, outcome: &'static str, by: DecidedBy| {
            metrics::counter!(DECISIONS, "policy" => policy.clone(), "outcome" => outcome, "by" => by.as_str())
                .increment(1);
        };
        if decision.allowed && decision.cause.is_some() {
            let granted = spec.limits.iter().filter_map(|limit| limit.resolved.as_ref());
            let granted = granted.filter(|policy| decision.limits.iter().all(|limit| limit.id != policy.id));
            granted.for_each(|policy| count(&policy.name, "allowed", DecidedBy::FailOpen));
        }
        for limit in &decision.limits {
            let outcome = match (limit.allowed, limit.shadow || spec.shadow) {
                (true, _) => "allowed",
                (false, false) => "denied",
                (false, true) => "shadow_denied",
            };
            count(&limit.policy, outcome, limit.decided_by());
        }
        decision.decided_by.as_str()
    }

    fn failed(spec: &CheckSpec<'_>, kind: ErrorKind) {
        // Label only resolved policies, so that unknown names cannot inflate the label set.
        for policy in spec.limits.iter().filter_map(|limit| limit.resolved.as_ref()) {
            metrics::counter!("quorate_client_errors_total", "policy" => policy.name.clone(), "kind" => kind.as_str())
                .increment(1);
        }
    }

    /// Counts a limit that the fallback decided.
    pub(crate) fn degraded(policy: &Arc<str>, by: DecidedBy, reason: ErrorKind) {
        metrics::counter!(
            "quorate_client_degraded_total",
            "policy" => policy.clone(), "by" => by.as_str(), "reason" => reason.as_str()
        )
        .increment(1);
    }

    /// Counts a denial served from the cache.
    pub(crate) fn denial_cache_hit(denial: &Decision) {
        for limit in denial.limits.iter().filter(|limit| !limit.allowed) {
            metrics::counter!("quorate_client_denials_remembered_total", "policy" => limit.policy.clone()).increment(1);
        }
    }

    /// Records that the number of leases has changed.
    pub(crate) fn leased_keys(change: f64) {
        metrics::gauge!("quorate_client_leased_keys").increment(change);
    }

    /// Counts a reservation for a lease.
    pub(crate) fn lease_requested(policy: &Arc<str>, outcome: &'static str) {
        metrics::counter!("quorate_client_lease_requests_total", "policy" => policy.clone(), "outcome" => outcome)
            .increment(1);
    }

    /// Counts units that a lease has reserved or returned.
    pub(crate) fn lease_units(policy: &Arc<str>, event: &'static str, units: u64) {
        metrics::counter!("quorate_client_lease_units_total", "policy" => policy.clone(), "event" => event)
            .increment(units);
    }

    /// Counts a retry of a call.
    pub(crate) fn retried() {
        metrics::counter!("quorate_client_asked_again_total").increment(1);
    }

    /// Counts a resent frame.
    pub(crate) fn frame_resent() {
        metrics::counter!("quorate_client_frames_sent_again_total").increment(1);
    }

    /// Records that a shard's circuit breaker opened or closed.
    pub(crate) fn breaker(open: bool) {
        let (to, by) = if open { ("open", 1.0) } else { ("closed", -1.0) };
        metrics::gauge!("quorate_client_breakers_open").increment(by);
        metrics::counter!("quorate_client_breaker_changes_total", "to" => to).increment(1);
    }

    /// Counts a call rejected by an in-flight limit.
    pub(crate) fn rejected_by_in_flight_limit() {
        metrics::counter!("quorate_client_ceiling_refusals_total").increment(1);
    }
}

#[cfg(not(feature = "metrics"))]
mod recorder {
    use super::*;

    pub(crate) fn describe() {}
    pub(super) fn check_finished(_: StartTime, _: &CheckSpec<'_>, _: &Result<Decision, Error>) {}
    pub(crate) fn degraded(_: &Arc<str>, _: DecidedBy, _: ErrorKind) {}
    pub(crate) fn denial_cache_hit(_: &Decision) {}
    pub(crate) fn leased_keys(_: f64) {}
    pub(crate) fn lease_requested(_: &Arc<str>, _: &'static str) {}
    pub(crate) fn lease_units(_: &Arc<str>, _: &'static str, _: u64) {}
    pub(crate) fn retried() {}
    pub(crate) fn frame_resent() {}
    pub(crate) fn breaker(_: bool) {}
    pub(crate) fn rejected_by_in_flight_limit() {}
}
