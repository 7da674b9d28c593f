//! Anchors: the date and time from which a calendar's windows repeat.

use std::fmt;
use std::str::FromStr;

use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

use super::date::{DAY_SECONDS, first_of_year};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
const FIRST_YEAR: i64 = 1900;
const LAST_YEAR: i64 = 9998;

/// The start of one window of a calendar, to the second. The others start whole periods before and after it.
///
/// It is either a time on the clocks of the policy's time zone, or an instant, which each policy converts to its zone.
///
/// ```
/// use quorate_core::Anchor;
/// let [local, instant] = ["2026-03-15", "2026-03-15T11:22:00+01:00"].map(|text| text.parse::<Anchor>().unwrap());
/// assert_eq!([local, instant].map(|it| it.to_string()), ["2026-03-15T00:00:00", "2026-03-15T10:22:00Z"]);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Anchor {
    seconds: i64,
    is_instant: bool,
}

/// The error for a text that is no [`Anchor`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a date from the year 1900 on, with or without a time and an offset, such as 2026-03-15, \
     2026-03-15T10:22:00 or 2026-03-15T10:22:00Z"
)]
#[non_exhaustive]
pub struct InvalidAnchor;

impl Anchor {
    /// Creates an anchor that is `seconds` after 1970-01-01T00:00:00: in UTC if it `is_instant`, and otherwise on the
    /// local clocks. Returns `None` unless it is in the years 1900 to 9998.
    pub fn new(seconds: i64, is_instant: bool) -> Option<Anchor> {
        let days = first_of_year(FIRST_YEAR)..first_of_year(LAST_YEAR + 1);
        days.contains(&seconds.div_euclid(DAY_SECONDS)).then_some(Anchor { seconds, is_instant })
    }

    /// Returns the first argument of [`new`](Self::new).
    pub fn seconds(self) -> i64 {
        self.seconds
    }

    /// Returns whether the anchor is an instant, and not a local time.
    pub fn is_instant(self) -> bool {
        self.is_instant
    }

    /// Returns the midnight that starts day `day` of a month, which is also weekday `day`, counted from Monday.
    pub(in crate::policy) fn on_day(day: u8) -> Anchor {
        // January 2024 starts on a Monday.
        Anchor { seconds: (first_of_year(2024) + i64::from(day) - 1) * DAY_SECONDS, is_instant: false }
    }

    /// Returns the local time of the anchor in a zone that has `offset_at` a second.
    pub(super) fn to_local(self, offset_at: impl FnOnce(i64) -> i64) -> Anchor {
        let seconds = self.seconds + if self.is_instant { offset_at(self.seconds) } else { 0 };
        let range = first_of_year(FIRST_YEAR) * DAY_SECONDS..first_of_year(LAST_YEAR + 1) * DAY_SECONDS;
        Anchor { seconds: seconds.clamp(range.start, range.end - 1), is_instant: false }
    }
}

/// Reads RFC 3339, also with a space before the time, without the time or without the offset. A fraction of a second is
/// dropped.
impl FromStr for Anchor {
    type Err = InvalidAnchor;

    fn from_str(text: &str) -> Result<Anchor, InvalidAnchor> {
        let text = text.trim();
        let utc = text.strip_suffix(" UTC").map(|time| format!("{time}Z"));
        let (time, is_instant) = match utc.as_deref().unwrap_or(text).parse::<Timestamp>() {
            Ok(instant) => (Offset::UTC.to_datetime(instant), true),
            // The parser of local times would ignore a zone's name in brackets.
            Err(_) if text.contains('[') => return Err(InvalidAnchor),
            Err(_) => (text.parse::<DateTime>().map_err(|_| InvalidAnchor)?, false),
        };
        let seconds = time.duration_since(EPOCH).as_nanos().div_euclid(1_000_000_000);
        Anchor::new(seconds as i64, is_instant).ok_or(InvalidAnchor)
    }
}

impl fmt::Display for Anchor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = EPOCH.saturating_add(SignedDuration::from_secs(self.seconds));
        write!(f, "{time}{}", if self.is_instant { "Z" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_are_read_and_ambiguous_ones_are_not() {
        let read = |text: &str| text.parse::<Anchor>().map(|anchor| anchor.to_string()).ok();
        for (text, expected) in [
            (" 2024-01-31 09:30 ", "2024-01-31T09:30:00"),
            ("2024-01-31 09:30:00.75+00", "2024-01-31T09:30:00Z"),
            ("2024-01-31 09:30:00 UTC", "2024-01-31T09:30:00Z"),
            ("1969-12-31T23:59:59.5", "1969-12-31T23:59:59"),
        ] {
            assert_eq!(read(text).as_deref(), Some(expected));
        }
        for text in ["", "15", "03/04/2026", "2023-02-29", "1899-12-31", "2024-01-31T09:30[Asia/Tokyo]"] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
