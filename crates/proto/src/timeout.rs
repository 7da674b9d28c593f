//! Parses the deadline of a gRPC call.

use std::time::Duration;

use tonic::metadata::MetadataMap;

/// The header that has the time until the deadline.
pub const HEADER: &str = "grpc-timeout";

/// Parses the value of [`HEADER`]: up to eight digits, followed by a unit.
pub fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Returns 7/8 of the call's timeout, which leaves time for the response to arrive.
pub fn for_handler(metadata: &MetadataMap) -> Option<Duration> {
    let timeout = parse(metadata.get(HEADER)?.to_str().ok()?)?;
    Some(timeout - timeout / 8)
}
