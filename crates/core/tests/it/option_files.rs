//! Calendars, blocking, concurrency and overrides in policy files.

use quorate_core::policy::file;
use quorate_core::{Micros, Period, Stamp};

use crate::fixture::{BUCKET, DAILY, LOG, PERMITS, WINDOW};

const MONTHLY: &str = "algorithm = 'fixed_window', limit = 10, calendar = 'month'";

pub(crate) fn policy(fields: &str) -> String {
    format!("[[policy]]\nname = 'p'\n{}\n", fields.replace(", ", "\n"))
}

pub(crate) fn with_override(fields: &str) -> String {
    format!("{}[[override]]\npolicy = 'p'\nkey = 'k'\n{}\n", policy(WINDOW), fields.replace(", ", "\n"))
}

fn only_error(text: &str) -> String {
    let problems = file::parse_file(text, "p.toml").unwrap_err();
    assert_eq!(problems.len(), 1, "{problems:?}");
    problems[0].to_string()
}

/// Returns the fields of policies that have every option between them.
pub(crate) fn with_options() -> [String; 4] {
    [
        DAILY.to_owned(),
        format!("{MONTHLY}, starts_on = 31, caller_limit = true, block_for = '15m', track_keys = false"),
        format!("{}, starts_on = 'sunday', lease = '5%'", MONTHLY.replace("month", "week")),
        PERMITS.to_owned(),
    ]
}

#[test]
fn options_are_written_as_they_are_read() {
    for fields in with_options() {
        let policies = file::parse_file(&policy(&fields), "p.toml").unwrap().defs;
        let written = file::write(&policies);
        assert!(fields.split(", ").all(|field| written.contains(&field.replace('\'', "\""))), "{written}");
        assert_eq!(file::parse_file(&written, "p.toml").unwrap().defs, policies);
    }
}

#[test]
fn calendar_defaults_to_utc_and_the_first_day() {
    let weekly = file::parse_file(&policy(&MONTHLY.replace("month", "Weekly")), "p.toml").unwrap().defs.remove(0);
    let calendar = weekly.algorithm.calendar().unwrap();
    assert_eq!((calendar.period(), calendar.timezone()), (Period::Week { starts_on: 1 }, "UTC"));
    assert_eq!(weekly.algorithm.next_reset(Stamp(0)), Some(Stamp(4 * 86_400_000_000)));
}

#[test]
fn wrong_option_is_one_error_that_names_the_cause() {
    for (base, more, expected) in [
        (MONTHLY, "window = '1d'", ":6: policy \"p\": window and calendar both set the window"),
        (
            MONTHLY,
            "timezone = 'Berlin'",
            ":6: policy \"p\": unknown timezone \"Berlin\"; did you mean \"Europe/Berlin\"?",
        ),
        (MONTHLY, "starts_on = 32", "starts_on is 32; expected a day of the month, 1 to 31"),
        (DAILY, "starts_on = 1", "starts_on is for a week or a month, not a day"),
        (WINDOW, "timezone = 'UTC'", "timezone needs a fixed_window with a calendar"),
        (LOG, "calendar = 'day'", "calendar does not work with a sliding_log; remove it, or use a fixed_window"),
        (BUCKET, "caller_limit = true", "caller_limit does not work with a token_bucket"),
        (WINDOW, "caller_limit = 100", "caller_limit is 100; expected true or false"),
        (WINDOW, "caller_limit = true, lease = 1", "caller_limit does not work together with lease"),
        (WINDOW, "block_for = '1h', escrow = 1", "block_for does not work together with escrow"),
        (WINDOW, "block_for = 900", "block_for is 900; a unit is missing"),
        (WINDOW, "block_for = '400d'", "block_for is 400d; it must be 1ms to 366d"),
        (PERMITS, "escrow = 1", "escrow does not work with a concurrency limit"),
        ("algorithm = 'concurrency', limit = 1", "ttl = '0s'", ":5: policy \"p\": ttl is 0ms; it must be 1ms to 366d"),
        ("algorithm = 'concurrency', limit = 1", "window = '1s'", "a concurrency takes limit and ttl"),
        ("algorithm = 'fixed_window', limit = 1", "window = '1 month'", "calendar = \"month\""),
        ("algorithm = 'fixed_window', limit = 1", "calendar = 'mnth'", "did you mean month?"),
        ("algorithm = 'fixed_window', limit = 1", "calender = 'day'", "did you mean calendar?"),
    ] {
        let error = only_error(&policy(&format!("{base}, {more}")));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn override_is_read_with_its_policy_and_line() {
    let text = with_override("limit = '1k', window = '1h', until = 1970-01-01T02:00:01+02:00, reason = 'trial'");
    let spec =
        file::parse_file(&format!("\u{feff}{}", text.replace('\n', "\r\n")), "p.toml").unwrap().overrides.remove(0);
    assert_eq!((spec.policy.as_str(), spec.line, spec.value.key.as_str()), ("p", 6, "k"));
    assert_eq!((spec.value.limit, spec.value.window), (Some(1_000), Some(Micros(3_600_000_000))));
    assert_eq!((spec.value.until, spec.value.reason.as_str()), (Some(Stamp(1_000_000)), "trial"));
}

#[test]
fn wrong_override_is_one_error_that_names_the_cause() {
    for (fields, expected) in [
        ("capacity = 5", ":9: override \"k\": a fixed_window policy has no capacity to override"),
        ("limit = 5, unlimited = true", "an unlimited key has no limit"),
        ("reason = 'none'", "the override sets nothing; give limit, window or unlimited"),
        ("limit = 1000000000001", "limit is 1000000000001; it must be 0 to 1000000000000"),
        ("limit = 5, until = 2027-01-01", "expected a date, a time and an offset from UTC"),
        ("limit = 5, for = '1h'", "unknown field \"for\"; did you mean until?"),
        (&format!("limit = 5, reason = '{}'", "r".repeat(257)), "reason has 257 bytes; the maximum is 256"),
        ("limit = 5, [[override]], key = 'b', limit = 1", ":10: override \"b\": the override has no policy"),
        ("limit = 5, [[override]], policy = 'p', key = 'k', limit = 1", ":10: this key already has an override"),
    ] {
        let error = only_error(&with_override(fields));
        assert!(error.contains(expected), "{error}");
    }
    assert!(only_error(&format!("{}[[policy.override]]\nkey = 'k'", policy(WINDOW))).contains("as an [[override]]"));
}
