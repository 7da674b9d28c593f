//! Writes the rate limit response headers in the formats that HTTP clients understand.
//!
//! All values are integers, and times are in seconds, rounded up. The headers omit limits that are in shadow mode,
//! disabled, or of unknown state.

use std::cmp::Reverse;
use std::time::Duration;

use http::header::{HeaderName, HeaderValue};
use http::{HeaderMap, Response, StatusCode};
use sfv::{FieldType as _, Integer, KeyRef, List, ListEntry, ListSerializer, ParameterSerializer, Parser, StringRef};

use super::decided::Decided;
use super::windows::Window;
use crate::caps;
use crate::types::decision::{DecidedBy, Decision, LimitDecision};

/// A format of rate limit response headers.
///
/// The formats from the Internet-Draft `draft-ietf-httpapi-ratelimit-headers` are named by draft number, because they
/// have changed between drafts and are not yet a standard. Each variant keeps the format of its draft.
///
/// ```
/// use quorate_client::layer::{Dialect, RateLimitLayer};
/// # fn f(layer: RateLimitLayer) {
/// let layer = layer.headers([Dialect::XRateLimit, Dialect::Draft8]);
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Dialect {
    /// `X-RateLimit-Limit`, `-Remaining` and `-Reset`: the most that can be granted at once, the units available now,
    /// and the seconds until the full limit is available. With several limits, they describe the one that denied or has
    /// the fewest units left.
    XRateLimit,
    /// Like `XRateLimit`, but `X-RateLimit-Reset` is a Unix time in seconds, by this machine's clock.
    XRateLimitEpoch,
    /// Internet-Draft 6: `RateLimit-Limit`, `-Remaining` and `-Reset` as in `XRateLimit`, except that the reset of a
    /// denial equals its `Retry-After`. `RateLimit-Policy` lists each limit as `200;w=120`, unless a later draft is
    /// also enabled and writes that header. The draft forbids listing a quota twice, so of limits with the same quota
    /// only one appears: the one that `RateLimit-Limit` describes, if it is among them.
    Draft6,
    /// Internet-Draft 8: `RateLimit-Policy: "per-user";q=200;w=120` and `RateLimit: "per-user";r=137;t=38` for each
    /// limit. For a limit that denied, `t` is the wait before a retry, as in `Retry-After`, and is
    /// absent if only more credits would help. A concurrency limit has
    /// `qu="concurrent-requests"` in place of `w`.
    Draft8,
    /// Internet-Draft 9: the headers of `Draft8`. The problem document of a 429 also has the draft's type
    /// `quota-exceeded`, its title, and the member `violated-policies`.
    Draft9,
    /// Internet-Draft 10: the same responses as `Draft9`.
    Draft10,
}

impl Dialect {
    /// Returns whether this dialect identifies limits by name in `RateLimit-Policy` and `RateLimit`.
    fn names_policies(self) -> bool {
        matches!(self, Dialect::Draft8 | Dialect::Draft9 | Dialect::Draft10)
    }

    /// Returns whether this dialect defines the problem type `quota-exceeded`.
    pub(super) fn has_problem_type(self) -> bool {
        matches!(self, Dialect::Draft9 | Dialect::Draft10)
    }
}

const X_RATELIMIT: Names = Names::new("x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset");
const DRAFT: Names = Names::new("ratelimit-limit", "ratelimit-remaining", "ratelimit-reset");
const POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
const LIMIT: HeaderName = HeaderName::from_static("ratelimit");

/// The names of the three headers that describe one limit.
struct Names {
    limit: HeaderName,
    remaining: HeaderName,
    reset: HeaderName,
}

impl Names {
    const fn new(limit: &'static str, remaining: &'static str, reset: &'static str) -> Names {
        Names {
            limit: HeaderName::from_static(limit),
            remaining: HeaderName::from_static(remaining),
            reset: HeaderName::from_static(reset),
        }
    }

    /// Sets the three headers, unless the response is a denial from elsewhere or already reports a limit at least as
    /// tight. Returns whether it set them.
    fn put(&self, headers: &mut HeaderMap, limit: &LimitDecision, reset: u64, denied_elsewhere: bool) -> bool {
        let existing = headers.get(&self.remaining).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        if denied_elsewhere || existing.is_some_and(|remaining| remaining <= limit.remaining) {
            return false;
        }
        headers.insert(&self.limit, number(limit.limit));
        headers.insert(&self.remaining, number(limit.remaining));
        headers.insert(&self.reset, number(reset));
        true
    }
}

/// Formats a number with one allocation; `HeaderValue::from` needs two.
fn number(value: u64) -> HeaderValue {
    HeaderValue::from_str(itoa::Buffer::new().format(value)).expect("digits are a valid header value")
}

/// Adds the headers of each dialect for a decision that was made `age` ago. `window` returns a limit's window,
/// and `now` returns the time since the Unix epoch.
pub(super) fn add_headers<B>(
    dialects: &[Dialect],
    decision: &Decision,
    age: Duration,
    window: impl Fn(&LimitDecision) -> Window,
    now: impl Fn() -> Duration,
    response: &mut Response<B>,
) {
    // A limit of `u64::MAX` marks a grant that was made without consulting a limit, so there is nothing to report.
    let enforced = || decision.limits.iter().filter(|one| !one.shadow && one.limit != u64::MAX);
    // If several limits deny, report the one with the longest wait.
    let wait_of = |one: &LimitDecision| if one.allowed { Some(one.reset_after) } else { one.retry_after };
    let longest = |one: &LimitDecision| Reverse((wait_of(one).is_none(), wait_of(one)));
    let Some(tightest) = enforced().min_by_key(|one| (one.allowed, one.remaining, longest(one))) else { return };
    let denied_elsewhere = tightest.allowed && is_denial(response);
    let headers = response.headers_mut();
    let left = |limit: &LimitDecision| limit.reset_after.saturating_sub(age);
    // The drafts require the reset of a denial to match `Retry-After`, if that header is present.
    let retry_reset = |allowed: bool, retry_after: Option<Duration>| {
        if allowed { None } else { wait(decision, retry_after).map(retry_seconds) }
    };
    let reset = seconds(left(tightest));
    let naming = dialects.iter().position(|dialect| dialect.names_policies());
    for (at, dialect) in dialects.iter().enumerate() {
        match dialect {
            Dialect::XRateLimit => {
                X_RATELIMIT.put(headers, tightest, reset, denied_elsewhere);
            }
            Dialect::XRateLimitEpoch => {
                X_RATELIMIT.put(headers, tightest, seconds(now() + left(tightest)), denied_elsewhere);
            }
            Dialect::Draft6 => {
                let reset = retry_reset(decision.allowed, decision.retry_after).unwrap_or(reset);
                let is_reported = DRAFT.put(headers, tightest, reset, denied_elsewhere);
                // The later drafts write the same header in a different syntax.
                if naming.is_none() {
                    list_quotas(headers, enforced(), is_reported.then_some(tightest), &window);
                }
            }
            // These drafts share their headers, so only the first of them writes.
            Dialect::Draft8 | Dialect::Draft9 | Dialect::Draft10 if naming != Some(at) => {}
            Dialect::Draft8 | Dialect::Draft9 | Dialect::Draft10 => {
                let (mut policies, mut limits) = (ListSerializer::new(), ListSerializer::new());
                for limit in enforced() {
                    let Ok(name) = StringRef::from_str(&limit.policy) else { continue };
                    let window = window(limit);
                    let quota = [("q", Some(limit.limit)), ("w", window.seconds())];
                    let policy = parameters(policies.bare_item(name), quota);
                    if window == Window::Concurrent {
                        _ = policy.parameter(KeyRef::constant("qu"), StringRef::constant("concurrent-requests"));
                    }
                    let reset = retry_reset(limit.allowed, limit.retry_after).unwrap_or_else(|| seconds(left(limit)));
                    // Only more credits lift such a denial, so no time may be promised.
                    let renews = limit.allowed || limit.retry_after.is_some() || limit.credits().is_none();
                    let state = [("r", Some(limit.remaining)), ("t", renews.then_some(reset))];
                    _ = parameters(limits.bare_item(name), state);
                }
                append(headers, &POLICY, policies);
                append(headers, &LIMIT, limits);
            }
        }
    }
}

/// Adds `limits` to the `RateLimit-Policy` of draft 6, which must not list a quota twice. `reported` is the limit that
/// `RateLimit-Limit` describes, if it is one of `limits`. It displaces any other limit with its quota.
fn list_quotas<'a>(
    headers: &mut HeaderMap,
    limits: impl Iterator<Item = &'a LimitDecision>,
    reported: Option<&'a LimitDecision>,
    window: impl Fn(&LimitDecision) -> Window,
) {
    let quota = |entry: &ListEntry| match entry {
        ListEntry::Item(item) => item.bare_item.as_integer(),
        ListEntry::InnerList(_) => None,
    };
    let displaced = reported.map(|limit| integer(limit.limit));
    let mut listed = Vec::new();
    // Inner layers and the service may have listed quotas already.
    let lines: Vec<HeaderValue> = headers.get_all(&POLICY).iter().cloned().collect();
    headers.remove(&POLICY);
    for line in lines {
        let mut entries = Parser::new(line.as_bytes()).parse::<List>().unwrap_or_default();
        let before = entries.len();
        entries.retain(|entry| displaced.is_none() || quota(entry) != displaced);
        listed.extend(entries.iter().filter_map(quota));
        let rewritten = || entries.serialize().and_then(|text| HeaderValue::try_from(text).ok());
        if let Some(line) = if entries.len() == before { Some(line) } else { rewritten() } {
            headers.append(&POLICY, line);
        }
    }
    let mut list = ListSerializer::new();
    for limit in limits {
        let limit = reported.filter(|reported| reported.limit == limit.limit).unwrap_or(limit);
        let quota = integer(limit.limit);
        if !listed.contains(&quota) {
            listed.push(quota);
            _ = parameters(list.bare_item(quota), [("w", window(limit).seconds())]);
        }
    }
    append(headers, &POLICY, list);
}

/// Returns whether the response is a rate limit denial, from an inner layer or from the service. The HTTP status is not
/// enough: over gRPC it is 200, and `on_denied` can change it to anything.
fn is_denial<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::TOO_MANY_REQUESTS
        || response.headers().get("grpc-status").is_some_and(|status| status == "8")
        || response.extensions().get::<Decided>().is_some_and(|decided| !decided.allowed)
}

fn parameters<'a, const N: usize>(
    item: ParameterSerializer<&'a mut String>,
    named: [(&str, Option<u64>); N],
) -> ParameterSerializer<&'a mut String> {
    named.into_iter().fold(item, |item, (name, value)| match (KeyRef::from_str(name), value) {
        (Ok(name), Some(value)) => item.parameter(name, integer(value)),
        _ => item,
    })
}

/// Appends to the header instead of replacing it, because it is a list to which other layers contribute.
fn append(headers: &mut HeaderMap, name: &HeaderName, list: ListSerializer<String>) {
    if let Some(value) = list.finish().and_then(|list| HeaderValue::try_from(list).ok()) {
        headers.append(name, value);
    }
}

/// Converts to a structured field integer, saturating at its maximum.
fn integer(value: u64) -> Integer {
    i64::try_from(value).ok().and_then(|value| Integer::try_from(value).ok()).unwrap_or(Integer::MAX)
}

/// Rounds up to whole seconds, so that a caller that waits this long does not retry too early.
fn seconds(span: Duration) -> u64 {
    span.as_secs() + u64::from(span.subsec_nanos() > 0)
}

/// Returns the wait to advertise for a denial, or `None` if waiting cannot help. A local fallback denial always gets a
/// wait, because the cluster may grant the request once it is reachable again.
pub(super) fn wait(decision: &Decision, retry_after: Option<Duration>) -> Option<Duration> {
    let is_local = decision.decided_by == DecidedBy::Local;
    retry_after.or(is_local.then_some(caps::UNAVAILABLE_RETRY_AFTER))
}

/// Returns the value for `Retry-After`. It is at least 1, because 0 would invite a retry storm.
pub(super) fn retry_seconds(wait: Duration) -> u64 {
    seconds(wait).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_numbers_round_up_and_saturate() {
        let waits = [0, 1, 1_000_000, 1_000_001, 1 << 62].map(|micros| retry_seconds(Duration::from_micros(micros)));
        assert_eq!(waits, [1, 1, 1, 2, 4_611_686_018_428]);
        assert_eq!([7, u64::MAX].map(|value| integer(value).to_string()), ["7", "999999999999999"]);
    }
}
