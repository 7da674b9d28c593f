//! Builds the response from the outcomes of a request's hits, and counts them in the statistics.

use std::time::Duration;

use quorate_http::unserved::Reason;

use super::config::Limit;
use super::cost::Action;
use super::proto::{Code, DescriptorStatus, HeaderValue, RateLimit, RateLimitRequest, RateLimitResponse, Unit};
use super::request_limits::{Hit, Outcome, RequestLimits};
use super::stats::Stats;
use super::{Settings, metadata, reservations};

/// The decision on a request.
pub(super) struct Answer {
    pub(super) response: RateLimitResponse,
    /// For a denial that waiting can end, the seconds until then.
    pub(super) retry_after: Option<u64>,
    /// The reason why the cluster has not decided some descriptor.
    pub(super) unserved: Option<Reason>,
}

pub(super) fn answer(
    request: &RateLimitRequest,
    mut requested: RequestLimits,
    settings: &Settings,
    stats: &Stats,
) -> Answer {
    for hit in &requested.hits {
        requested.statuses[hit.position] = status(hit);
        count(hit, settings.near_limit_ratio);
    }
    let is_over = requested.is_over();
    let is_denied = is_over && !settings.shadow_mode;
    stats.global_shadow_mode.add(u64::from(is_over && !is_denied));

    let overall_code = if is_denied { Code::OverLimit } else { Code::Ok }.into();
    let mut response = RateLimitResponse { overall_code, ..Default::default() };
    if settings.limit_response_headers_enabled {
        let names = [&settings.limit_limit_header, &settings.limit_remaining_header, &settings.limit_reset_header];
        response.response_headers_to_add = limit_headers(&requested, names);
    }
    if settings.limit_request_headers_enabled {
        let names = [
            &settings.limit_request_limit_header,
            &settings.limit_request_remaining_header,
            &settings.limit_request_reset_header,
        ];
        response.request_headers_to_add = limit_headers(&requested, names);
    }
    let retry_after = if is_denied { wait(&requested).map(|wait| whole_seconds(wait).max(1)) } else { None };
    if let Some(seconds) = retry_after
        && settings
            .retry_after
            .unwrap_or_else(|| requested.hits.iter().any(|hit| hit.is_refused() && hit.names_policy()))
    {
        response.response_headers_to_add.push(HeaderValue { key: "Retry-After".into(), value: seconds.to_string() });
    }
    if settings.response_dynamic_metadata {
        response.dynamic_metadata = Some(metadata::describe(request, &requested.hits));
    }
    if !requested.reserved.is_empty() {
        let token = reservations::token(&requested.reserved).into();
        response.dynamic_metadata.get_or_insert_default().fields.insert(reservations::METADATA_FIELD.into(), token);
    }
    response.statuses = requested.statuses;
    let unserved = if requested.hits.iter().any(|hit| hit.is_degraded) {
        Some(Reason::Unavailable)
    } else {
        (!requested.missing.is_empty()).then_some(Reason::UnknownPolicy)
    };
    Answer { response, retry_after, unserved }
}

fn status(hit: &Hit) -> DescriptorStatus {
    let code = if hit.is_refused() { Code::OverLimit } else { Code::Ok }.into();
    let Some(outcome) = hit.outcome else {
        return DescriptorStatus { code, limit_remaining: u32::MAX, ..Default::default() };
    };
    let name = hit.rule.as_ref().map_or("", |rule| &rule.name);
    let (unit, name, reset_after) = match &hit.limit {
        Limit::Window(window, _) => (window.unit(), name, outcome.reset_after),
        Limit::Multiple(multiple, _) => (multiple.window.unit(), name, outcome.reset_after),
        // Envoy presents this time as the one to wait, and a bucket allows a retry long before it is full.
        Limit::Policy(policy, _) => {
            let reset_after = outcome.retry_after.filter(|_| outcome.is_over).unwrap_or(outcome.reset_after);
            (Unit::Unknown, if name.is_empty() { &**policy } else { name }, reset_after)
        }
    };
    let narrow = |units: u64| u32::try_from(units).unwrap_or(u32::MAX);
    DescriptorStatus {
        code,
        current_limit: Some(RateLimit {
            requests_per_unit: narrow(outcome.limit),
            unit: unit.into(),
            name: name.into(),
            unit_multiplier: match hit.limit {
                Limit::Multiple(multiple, _) => Some(multiple.count),
                Limit::Window(..) | Limit::Policy(..) => None,
            },
        }),
        limit_remaining: if outcome.is_over { 0 } else { narrow(outcome.remaining) },
        duration_until_reset: Some(prost_types::Duration {
            seconds: whole_seconds(reset_after).cast_signed(),
            nanos: 0,
        }),
        shadow_over_limit: outcome.is_over && hit.is_shadow(),
    }
}

fn whole_seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

/// Describes the last descriptor that denies by itself, or else the first with the least remaining.
fn limit_headers(requested: &RequestLimits, names: [&String; 3]) -> Vec<HeaderValue> {
    let denying = requested
        .hits
        .iter()
        .rfind(|hit| hit.is_refused() && !hit.is_quota)
        .map(|hit| &requested.statuses[hit.position]);
    let limited =
        requested.statuses.iter().filter(|status| status.current_limit.is_some() && status.limit_remaining < u32::MAX);
    let described = denying.or_else(|| limited.min_by_key(|status| status.limit_remaining));
    let Some(DescriptorStatus {
        current_limit: Some(limit), limit_remaining, duration_until_reset: Some(reset), ..
    }) = described
    else {
        return Vec::new();
    };
    let values = [limit.requests_per_unit.into(), i64::from(*limit_remaining), reset.seconds];
    names
        .into_iter()
        .zip(values)
        .map(|(name, value)| HeaderValue { key: name.clone(), value: value.to_string() })
        .collect()
}

/// Returns the wait until a denied request would be admitted: it fits all its ordinary limits, and one of its
/// quotas. Returns `None` if it never would be.
fn wait(requested: &RequestLimits) -> Option<Duration> {
    let waits = |is_quota| {
        let refused = requested.hits.iter().filter(move |hit| hit.is_refused() && hit.is_quota == is_quota);
        refused.map(|hit| hit.outcome?.retry_after)
    };
    let for_quota = if requested.is_out_of_quota() { waits(true).flatten().min()? } else { Duration::ZERO };
    waits(false).try_fold(for_quota, |longest, wait| Some(longest.max(wait?)))
}

/// Divides the cost of `hit` among the rule's counters, by the part of the limit that it falls into.
fn count(hit: &Hit, near_ratio: f32) {
    let (stats, cost) = (&hit.stats, hit.cost);
    if hit.action == Action::GiveBack {
        return stats.total_negative_hits.add(cost);
    }
    stats.total_hits.add(cost);
    let Some(Outcome { is_over, is_charged, limit, remaining, .. }) = hit.outcome else { return };
    let available = remaining.saturating_add(if is_charged { cost } else { 0 }).min(limit);
    let (before, fitting) = (limit - available, cost.min(available));
    let near_from = (limit as f32 * near_ratio) as u64;
    stats.near_limit.add((before + fitting).saturating_sub(before.max(near_from)));
    if is_over {
        // A block or a queue can refuse a cost that fits.
        let over = if fitting == cost { cost } else { cost - fitting };
        stats.over_limit.add(over);
        stats.shadow_mode.add(if hit.is_shadow() { over } else { 0 });
    } else {
        stats.within_limit.add(cost);
    }
}
