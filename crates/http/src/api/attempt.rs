//! Reads the number of a caller's attempt, and the stored answers from which the caller moves on.
//!
//! On a check or a reservation they are headers.

use http::HeaderValue;
use quorate_client::limits::ForwardedAttempt;

use super::callers::Caller;
use super::problem::Problem;
use super::request::Headers;
use super::response::Response;

/// Parses the text of an attempt's number.
pub(super) fn numbered(text: &str) -> Result<ForwardedAttempt, &'static str> {
    let is_hex = (1..=16).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut attempt = ForwardedAttempt::default();
    attempt.number = match u64::from_str_radix(text, 16) {
        Ok(number) if is_hex => number,
        _ => return Err("expected a random number of 1 to 16 hexadecimal digits"),
    };
    Ok(attempt)
}

/// Parses the headers `Quorate-Attempt` and `Quorate-Supersede`.
pub(super) fn from_headers(
    number: Option<&HeaderValue>,
    cases: Option<&HeaderValue>,
) -> Result<Option<ForwardedAttempt>, Problem> {
    let Some(number) = number else {
        return cases.map_or(Ok(None), |_| Err(Problem::malformed("Quorate-Supersede needs a Quorate-Attempt")));
    };
    let mut attempt = numbered(number.to_str().unwrap_or_default().trim())
        .map_err(|why| Problem::malformed(format!("invalid Quorate-Attempt: {why}")))?;
    let cases = cases.map_or(&[][..], HeaderValue::as_bytes).split(|byte| *byte == b',');
    for case in cases.map(<[u8]>::trim_ascii).filter(|case| !case.is_empty()) {
        match case {
            b"refunded" => attempt.after_refund = true,
            b"denied" => attempt.after_denial = true,
            b"lapsed" => attempt.after_lapsed_denial = true,
            _ => return Err(Problem::malformed("Quorate-Supersede may list only refunded, denied and lapsed")),
        }
    }
    Ok(Some(attempt))
}

/// Repeats the attempt's number in the `response` to a decision, once the caller's client has reached the cluster.
/// The caller can then rely on give-ups.
pub(super) fn confirm(headers: &Headers, caller: Option<&Caller>, response: &mut Response) {
    if let (Some(attempt), Some(_), Some(caller)) = (headers.attempt, &headers.request_id, caller)
        && !caller.client.topology().shards.is_empty()
        && let Ok(number) = HeaderValue::try_from(format!("{:016x}", attempt.number))
    {
        response.headers_mut().insert("quorate-attempt", number);
    }
}
