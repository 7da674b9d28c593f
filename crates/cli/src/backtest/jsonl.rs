//! The output of `--output jsonl`: one JSON line for each event of a trace, or for each request and policy of a log.

use quorate_client::ErrorKind;
use quorate_core::{Decision, LimitAnswer};
use serde::Serialize;

use super::replay::{CheckOutcome, RefusedLimit};
use super::sort::Record;

#[derive(Serialize)]
struct LimitLine<'a> {
    policy: &'a str,
    key: &'a str,
    allowed: bool,
    limit: u64,
    remaining: u64,
    used: u64,
    reset_after_us: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_us: Option<i64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    shadow_denied: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    credits: Option<i64>,
}

#[derive(Serialize)]
struct CheckLine<'a> {
    allowed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Vec<LimitLine<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_us: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_us: Option<i64>,
}

fn limit_line<'a>(outcome: &'a CheckOutcome, answer: &LimitAnswer) -> LimitLine<'a> {
    let limit = &outcome.limits[usize::from(answer.ordinal)];
    answer_line(&limit.policy, &limit.key, answer)
}

fn answer_line<'a>(policy: &'a str, key: &'a str, answer: &LimitAnswer) -> LimitLine<'a> {
    LimitLine {
        policy,
        key,
        allowed: answer.allowed,
        limit: answer.limit,
        remaining: answer.remaining,
        used: answer.used(),
        reset_after_us: answer.reset_after.0,
        retry_after_us: answer.retry_after.map(|span| span.0),
        delay_us: answer.delay.map(|span| span.0),
        shadow_denied: false,
        credits: answer.credits(),
    }
}

/// Formats the result of a check.
///
/// The result has a `limits` array if the event had one (`list`), and otherwise the fields of its only limit. A single
/// disabled policy produces no limit result, so its line has only `allowed`.
pub(super) fn line(outcome: &CheckOutcome, list: bool) -> serde_json::Result<String> {
    let decision = &outcome.decision;
    if let ([answer], false) = (decision.limits.as_slice(), list) {
        let single = LimitLine {
            allowed: decision.allowed,
            shadow_denied: decision.shadow_denied,
            ..limit_line(outcome, answer)
        };
        return serde_json::to_string(&single);
    }
    serde_json::to_string(&CheckLine {
        allowed: decision.allowed,
        limits: list.then(|| decision.limits.iter().map(|answer| limit_line(outcome, answer)).collect()),
        retry_after_us: decision.retry_after.map(|span| span.0),
        delay_us: decision.delay.map(|span| span.0),
    })
}

/// Formats the result of a check above a `max_cost`. It names the policy and the key unless the event had a `limits`
/// array (`list`).
pub(super) fn refused(limits: &[RefusedLimit], list: bool) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Refused<'a> {
        #[serde(skip_serializing_if = "Option::is_none")]
        policy: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<&'a str>,
        allowed: bool,
        refused: &'static str,
    }
    let only = limits.first().filter(|_| !list).map(|only| (only.limit.policy.as_str(), only.limit.key.as_str()));
    let (policy, key) = only.unzip();
    serde_json::to_string(&Refused { policy, key, allowed: false, refused: ErrorKind::CostAboveMax.as_str() })
}

/// Formats the result of an `apply`, `override`, `assign`, `plan` or `forfeit` event.
pub(super) fn applied(warning: Option<&String>) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Applied<'a> {
        applied: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        warning: Option<&'a String>,
    }
    serde_json::to_string(&Applied { applied: true, warning })
}

/// Formats the result of a `refund` event. `refunded` is false if the charge had already been refunded.
pub(super) fn refunded(refunded: bool) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Refunded {
        refunded: bool,
    }
    serde_json::to_string(&Refunded { refunded })
}

/// Formats the result of a `renew` event.
pub(super) fn renewed(renewed: bool) -> serde_json::Result<String> {
    serde_json::to_string(&serde_json::json!({ "renewed": renewed }))
}

/// Formats the result of a `credit` or `void` event.
pub(super) fn credited(balance: i64) -> serde_json::Result<String> {
    serde_json::to_string(&serde_json::json!({ "credits": balance }))
}

/// Formats the result of an `adjust` event.
pub(super) fn adjusted(answer: &LimitAnswer) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Adjusted {
        limit: u64,
        remaining: u64,
        used: u64,
        reset_after_us: i64,
        #[serde(skip_serializing_if = "Option::is_none")]
        credits: Option<i64>,
    }
    let (limit, remaining) = (answer.limit, answer.remaining);
    serde_json::to_string(&Adjusted {
        limit,
        remaining,
        used: answer.used(),
        reset_after_us: answer.reset_after.0,
        credits: answer.credits(),
    })
}

/// Formats the result of a log's request under one policy. `decision` is `None` for a cost above `max_cost`.
pub(super) fn request(policy: &str, request: &Record<'_>, decision: Option<&Decision>) -> serde_json::Result<String> {
    #[derive(Serialize)]
    struct Timed<T> {
        at_us: u64,
        #[serde(flatten)]
        result: T,
    }
    #[derive(Serialize)]
    struct Undecided<'a> {
        policy: &'a str,
        key: &'a str,
        allowed: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        refused: Option<&'static str>,
    }
    let (at_us, key) = (request.order, request.key);
    if let Some((decision, answer)) = decision.and_then(|decision| Some((decision, decision.limits.first()?))) {
        let (allowed, shadow_denied) = (decision.allowed, decision.shadow_denied);
        let result = LimitLine { allowed, shadow_denied, ..answer_line(policy, key, answer) };
        return serde_json::to_string(&Timed { at_us, result });
    }
    let refused = decision.is_none().then_some(ErrorKind::CostAboveMax.as_str());
    serde_json::to_string(&Timed { at_us, result: Undecided { policy, key, allowed: refused.is_none(), refused } })
}
