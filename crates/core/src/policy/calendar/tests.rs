//! Tests of calendar windows against the time zone database.

use jiff::Timestamp;
use proptest::prelude::*;

use super::*;

fn stamp(text: &str) -> Stamp {
    Stamp(text.parse::<Timestamp>().unwrap().as_microsecond())
}

#[test]
fn every_zone_has_the_offsets_of_the_database() {
    let database = TimeZoneDatabase::bundled();
    for name in database.available() {
        let zone = database.get(name.as_str()).unwrap();
        let calendar = Calendar::new(Period::Day, name.as_str()).unwrap();
        for (from, transitions) in [("1970-01-01T00:00Z", 200), ("2198-01-01T00:00Z", 8), ("9000-01-01T00:00Z", 4)] {
            let from: Timestamp = from.parse().unwrap();
            let times = zone.following(from).take(transitions).map(|transition| transition.timestamp().as_second());
            for second in times.flat_map(|second| [second - 1, second]).chain([from.as_second()]) {
                let expected = zone.to_offset(Timestamp::from_second(second).unwrap()).seconds();
                assert_eq!(calendar.utc_offset(Stamp(second * SECOND)), expected, "{name} at {second}");
            }
        }
    }
}

#[test]
fn window_runs_from_the_first_instant_of_its_first_date() {
    let (sunday, last) = (Period::Week { starts_on: 7 }, Period::Month { starts_on: 31 });
    for (period, zone, start, end) in [
        (Period::Day, "Europe/London", "2026-03-29T00:00Z", "2026-03-30T00:00+01"),
        (Period::Day, "America/New_York", "2023-11-05T00:00-04", "2023-11-06T00:00-05"),
        // Midnight is skipped, midnight comes twice, the clock goes back across midnight, and a date is skipped.
        (Period::Day, "America/Havana", "2023-03-12T01:00-04", "2023-03-13T00:00-04"),
        (Period::Day, "America/Havana", "2023-11-05T00:00-04", "2023-11-06T00:00-05"),
        (Period::Day, "America/St_Johns", "2010-11-07T00:00-02:30", "2010-11-08T00:00-03:30"),
        (Period::Day, "Pacific/Apia", "2011-12-29T00:00-10", "2011-12-31T00:00+14"),
        (sunday, "Asia/Kolkata", "2026-12-27T00:00+05:30", "2027-01-03T00:00+05:30"),
        (last, "UTC", "2028-01-31T00:00Z", "2028-02-29T00:00Z"),
        (last, "UTC", "2100-02-28T00:00Z", "2100-03-31T00:00Z"),
        (Period::Year, "Australia/Sydney", "5000-01-01T00:00+11", "5001-01-01T00:00+11"),
    ] {
        let (calendar, start, end) = (Calendar::new(period, zone).unwrap(), stamp(start), stamp(end));
        for t in [start.0, start.0 + 600 * SECOND, end.0 - 1] {
            assert_eq!(calendar.window_at(Stamp(t)), (start, end), "{calendar:?} at {t}");
        }
    }
}

#[test]
fn unknown_zone_gets_a_suggestion() {
    let message = |zone| Calendar::new(Period::Day, zone).unwrap_err().message;
    assert_eq!(message("New York"), "unknown timezone \"New York\"; did you mean \"America/New_York\"?");
    assert!(message("Europe/Pariss").ends_with("did you mean \"Europe/Paris\"?"));
    assert!(message("+02:00").contains("expected an IANA name"));
    assert_eq!(Calendar::new(Period::Day, "europe/paris").unwrap().timezone(), "Europe/Paris");
}

proptest! {
    #[test]
    fn windows_are_contiguous_through_all_of_logical_time(t in 0..=caps::LONGEST_US, shift in 0..40, day in 1..=31_u8) {
        let t = Stamp(t >> shift);
        let weekly = Period::Week { starts_on: day % 7 + 1 };
        let rules = Calendar::new(Period::Day, "America/Santiago").unwrap();
        for period in [Period::Day, weekly, Period::Month { starts_on: day }, Period::Year] {
            let calendar = Calendar::with_rules(period, "America/Santiago", rules.rules()).unwrap();
            let (start, end) = calendar.window_at(t);
            prop_assert!(start <= t && t < end && end.0 - start.0 <= period.nominal_window().0 + 3_600 * SECOND);
            prop_assert!(end.0 > caps::LONGEST_US || calendar.window_at(end).0 == end);
        }
    }

    #[test]
    fn damaged_rules_are_refused_or_still_give_windows(at: usize, byte: u8, t in 0..1_i64 << 53) {
        let mut rules = Calendar::new(Period::Day, "Europe/Paris").unwrap().rules().to_vec();
        let at = at % rules.len();
        rules[at] = byte;
        if let Ok(calendar) = Calendar::with_rules(Period::Day, "Europe/Paris", &rules) {
            prop_assert!(calendar.next_reset(Stamp(t)) > Stamp(t));
        }
    }
}
