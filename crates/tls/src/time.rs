//! The wall clock, by which certificates expire.

use rustls::pki_types::UnixTime;
use x509_parser::time::ASN1Time;

/// Returns the current time in seconds since the Unix epoch.
pub fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// Formats a time as in RFC 3339.
///
/// ```
/// assert_eq!(quorate_tls::format_time(86_461), "1970-01-02T00:01:01Z");
/// ```
pub fn format_time(unix_seconds: i64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(unix_seconds).map(|time| time.to_datetime()) else {
        return format!("{unix_seconds} s after 1970");
    };
    let (hour, minute, second) = time.to_hms();
    format!("{:04}-{:02}-{:02}T{hour:02}:{minute:02}:{second:02}Z", time.year(), u8::from(time.month()), time.day())
}

pub(crate) fn to_rustls(unix_seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(std::time::Duration::from_secs(unix_seconds.max(0).unsigned_abs()))
}

pub(crate) fn format_rustls(time: UnixTime) -> String {
    format_time(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
}
