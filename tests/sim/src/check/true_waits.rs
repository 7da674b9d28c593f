//! Checker `true waits`: with no other traffic, a retry after exactly `retry_after` is granted, and one a microsecond
//! earlier is denied. A denial without `retry_after` can never be granted. Likewise, `reset_after` is the exact time
//! until the key is back in its initial state. The expected values come from the reference model that
//! [`never_over`](super::never_over) executes.

use quorate_law::{Key, Time};

use super::CheckResult;
use crate::workload::history::{LimitResult, Verdict};

/// The request to one limit, and the reference model's verdict on it.
pub struct WaitQuery {
    /// The time of the decision.
    pub now: Time,
    /// The requested cost.
    pub cost: u64,
    /// The longest delay that the caller accepts.
    pub max_delay: Option<Time>,
    /// Whether the reference model grants the request.
    pub granted: bool,
}

/// Checks one limit's `reset_after` and `retry_after` by advancing the reference model by those times.
pub fn check_limit(model: &Key, answer: &LimitResult, query: &WaitQuery) -> CheckResult {
    let WaitQuery { now, cost, max_delay, granted } = *query;
    check_reset(model, now, answer.reset_after.into())?;
    let grants = |wait: Time| model.forecast(now + wait).grants(cost, max_delay);
    match answer.retry_after.map(Time::from) {
        Some(_) if granted => Err("a granted limit has a retry_after".to_owned()),
        None if granted => Ok(()),
        Some(wait) if wait > 0 && grants(wait) && !grants(wait - 1) => Ok(()),
        Some(wait) if wait > 0 && grants(wait) => {
            Err(format!("retry_after is too long: the request would be granted in less than {wait} µs"))
        }
        Some(wait) => Err(format!("retry_after is too short: after {wait} µs the request is still denied")),
        None if model.can_ever_grant(cost) => {
            Err("retry_after is missing, but the request would be granted after a wait".to_owned())
        }
        None => Ok(()),
    }
}

/// Checks that `reset` is the exact time from `now` until the key is back in its initial state.
pub fn check_reset(model: &Key, now: Time, reset: Time) -> CheckResult {
    let is_new = |wait: Time| model.forecast(now + wait).is_new();
    if !is_new(reset) {
        return Err(format!("reset_after is too short: after {reset} µs the key is not back in its initial state"));
    }
    if reset > 0 && is_new(reset - 1) {
        return Err(format!("reset_after is too long: the key is back in its initial state before {reset} µs"));
    }
    Ok(())
}

/// Checks that the overall verdict matches the limits' results, and that a denial's wait is the longest among the
/// enforced limits that denied, across all shards.
pub fn check_overall(verdict: &Verdict) -> CheckResult {
    let denied = verdict.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
    let longest = denied.map(|limit| limit.retry_after).try_fold(0, |longest: i64, wait| Some(longest.max(wait?)));
    let enforced = verdict.limits.iter().any(|limit| !limit.allowed && !limit.shadow);
    if verdict.allowed == enforced {
        return Err("the overall verdict contradicts the results of the limits".to_owned());
    }
    if verdict.allowed || verdict.retry_after == longest {
        return Ok(());
    }
    Err(format!("the overall retry_after must be {longest:?}, the longest among the denying limits"))
}
