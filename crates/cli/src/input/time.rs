//! Parses dates and times as logs, programs and spreadsheets write them.
//!
//! One scanner collects the numbers and words of a text, and their lengths and order give their meaning. This covers
//! ISO 8601, RFC 2822, the common log format, `ctime` and local forms, without trying a list of patterns on each line.
//! A time without a zone is UTC.

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

use super::epoch::split_digits;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// Words that add nothing to a date.
const FILLERS: [&str; 7] = ["t", "at", "of", "st", "nd", "rd", "th"];
/// The abbreviations that stand for one zone only, with its offset in hours.
const ZONES: [(&str, i32); 17] = [
    ("z", 0),
    ("utc", 0),
    ("gmt", 0),
    ("ut", 0),
    ("wet", 0),
    ("west", 1),
    ("cet", 1),
    ("cest", 2),
    ("eet", 2),
    ("eest", 3),
    ("jst", 9),
    ("edt", -4),
    ("est", -5),
    ("mdt", -6),
    ("mst", -7),
    ("pdt", -7),
    ("pst", -8),
];

/// A time in microseconds since the Unix epoch. Its two readings differ only for a date such as `02/03/2026`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Moment {
    /// The time if the day comes before the month, or `None` if that gives no valid date.
    pub(crate) day_first: Option<u64>,
    /// The time if the month comes before the day, or `None` if that gives no valid date.
    pub(crate) month_first: Option<u64>,
    pub(crate) has_time_of_day: bool,
    /// The offset from UTC in seconds, if the text gives one as a number or an abbreviation.
    pub(crate) offset: Option<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeError {
    /// The text is not a time from 1970 on.
    Invalid,
    NoDate,
    NoYear,
    /// The zone is an unknown abbreviation, or one that several zones share.
    UnclearZone,
    /// The local time occurs twice or not at all in its zone.
    UnclearLocalTime,
}

/// The parts of a text, before their meaning is settled.
#[derive(Default)]
struct Parts {
    /// The numbers of the date, each with its count of digits.
    numbers: [(i32, usize); 3],
    count: usize,
    /// True if a point follows the first number, which is then the day.
    dotted: bool,
    month: Option<i32>,
    /// The hour, minute, second and microsecond.
    clock: Option<[i32; 4]>,
    is_afternoon: Option<bool>,
    /// The offset from UTC in seconds.
    offset: Option<i32>,
    zone: Option<TimeZone>,
    has_unclear_zone: bool,
}

pub(crate) fn parse(text: &str) -> Result<Moment, TimeError> {
    let mut parts = Parts::default();
    parts.scan(text).ok_or(TimeError::Invalid)?;
    let year = |(year, digits)| match digits {
        4 => Ok(year),
        2 => Ok(year + if year < 70 { 2000 } else { 1900 }),
        _ => Err(TimeError::Invalid),
    };
    let (year, day_first, month_first) = match (parts.month, &parts.numbers[..parts.count]) {
        (None, []) if parts.clock.is_some() => return Err(TimeError::NoDate),
        (Some(_), [(_, 1..=2)]) | (None, [(_, 1..=2), (_, 1..=2)]) if parts.clock.is_some() => {
            return Err(TimeError::NoYear);
        }
        (Some(month), &[(year, 4), (day, _)]) => (year, (month, day), (month, day)),
        (Some(month), &[(day, _), last]) => (year(last)?, (month, day), (month, day)),
        (None, &[(year, 4), (month, _), (day, _)]) => (year, (month, day), (month, day)),
        (None, &[(day, _), (month, _), last]) if parts.dotted => (year(last)?, (month, day), (month, day)),
        (None, &[(first, _), (second, _), last]) => (year(last)?, (second, first), (first, second)),
        _ => return Err(TimeError::Invalid),
    };
    let at = parts.instant(year, day_first)?;
    let other = if month_first == day_first { at } else { parts.instant(year, month_first)? };
    match at.or(other) {
        None => Err(TimeError::Invalid),
        Some(_) if parts.has_unclear_zone => Err(TimeError::UnclearZone),
        Some(_) => Ok(Moment {
            day_first: at,
            month_first: other,
            has_time_of_day: parts.clock.is_some(),
            offset: parts.offset,
        }),
    }
}

/// Returns the zone that a time names, such as `Europe/Paris`.
pub(crate) fn named_zone(text: &str) -> Option<TimeZone> {
    let words = text.split([' ', '[', ']', '(', ')', '!']);
    let mut names = words.filter(|word| word.contains('/') && word.starts_with(char::is_alphabetic));
    names.find_map(|name| TimeZone::get(name).ok())
}

/// Returns whether `word` is the English name of a month, or its abbreviation.
pub(crate) fn is_month(word: &str) -> bool {
    MONTHS.iter().any(|name| abbreviates(word, name))
}

fn abbreviates(word: &str, name: &str) -> bool {
    word.len() >= 3 && name.get(..word.len()).is_some_and(|start| word.eq_ignore_ascii_case(start))
}

impl Parts {
    fn scan(&mut self, mut text: &str) -> Option<()> {
        let mut has_numeric_offset = false;
        while let Some(next) = text.chars().next() {
            let rest = &text[next.len_utf8()..];
            text = match next {
                '0'..='9' => self.number(text)?,
                // Only the year can follow an offset. Anything else repeats the zone: `+0100 CET`, `+01:00[…]`.
                'a'..='z' | 'A'..='Z' | '(' | '[' if has_numeric_offset => return Some(()),
                'a'..='z' | 'A'..='Z' => self.word(text)?,
                '+' | '-' | '−' if self.expects_offset() && rest.starts_with(|c: char| c.is_ascii_digit()) => {
                    has_numeric_offset = true;
                    self.numeric_offset(if next == '+' { 1 } else { -1 }, rest)?
                }
                '-' | '/' | '.' | ',' | ':' | '_' | '@' | '[' | ']' | '(' | ')' | '年' | '月' | '日' => rest,
                _ if next.is_whitespace() => rest,
                _ => return None,
            };
        }
        Some(())
    }

    fn has_date(&self) -> bool {
        self.count + usize::from(self.month.is_some()) == 3
    }

    /// Returns whether a sign starts an offset, rather than separating the parts of a date that follows the time.
    fn expects_offset(&self) -> bool {
        self.clock.is_some() && (self.has_date() || self.count == 0 || self.month.is_some())
    }

    /// Reads the number at the start of `text`, or the time of day that it begins. Returns the rest.
    fn number<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (digits, rest) = split_digits(text);
        if self.clock.is_none() && (self.has_date() || digits.len() <= 2 && rest.starts_with(':')) {
            return self.time_of_day(text);
        }
        if self.count == 0 && matches!(digits.len(), 8 | 14) {
            self.numbers = [(value(&digits[..4])?, 4), (value(&digits[4..6])?, 2), (value(&digits[6..8])?, 2)];
            self.count = 3;
            return Some(&text[8..]);
        }
        self.dotted |= self.count == 0 && rest.starts_with('.');
        *self.numbers.get_mut(self.count)? = (value(digits)?, digits.len());
        self.count += 1;
        Some(rest)
    }

    fn time_of_day<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (digits, mut rest) = split_digits(text);
        let mut clock = [0; 4];
        let mut found = 0;
        if matches!(digits.len(), 4 | 6) {
            for start in (0..digits.len()).step_by(2) {
                clock[found] = value(&digits[start..start + 2])?;
                found += 1;
            }
        } else {
            (clock[0], found) = (value(digits)?, 1);
            let separator = rest.chars().next().filter(|c| [':', '.'].contains(c))?;
            while let Some((digits, after)) = rest.strip_prefix(separator).map(split_digits).filter(|_| found < 3) {
                clock[found] = value(digits).filter(|_| digits.len() <= 2)?;
                (found, rest) = (found + 1, after);
            }
        }
        if let Some((fraction, after)) = rest.strip_prefix(['.', ',']).map(split_digits).filter(|_| found == 3) {
            let padded = fraction.bytes().chain(std::iter::repeat(b'0')).take(6);
            clock[3] = padded.fold(0, |micros, digit| micros * 10 + i32::from(digit - b'0'));
            rest = after;
        }
        self.clock = Some(clock);
        Some(rest)
    }

    /// Reads an offset such as `1`, `01`, `0130` or `01:30`. Returns the rest.
    fn numeric_offset<'a>(&mut self, sign: i32, text: &'a str) -> Option<&'a str> {
        let (digits, rest) = split_digits(text);
        let (hours, minutes, rest) = match (digits.len(), rest.strip_prefix(':').map(split_digits)) {
            (1..=2, Some((minutes, rest))) => (value(digits)?, value(minutes)?, rest),
            (1..=2, None) => (value(digits)?, 0, rest),
            (4, _) => (value(&digits[..2])?, value(&digits[2..])?, rest),
            _ => return None,
        };
        self.offset = Some(sign * (hours * 60 + minutes) * 60);
        (hours < 24 && minutes < 60).then_some(rest)
    }

    /// Reads the word at the start of `text`. Returns the rest.
    fn word<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        let (word, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
        let is = |other: &str| word.eq_ignore_ascii_case(other);
        let abbreviates = |name: &&str| abbreviates(word, name);
        let after_clock = self.clock.is_some();
        if FILLERS.into_iter().any(is) {
            return Some(rest);
        }
        if let Some((_, hours)) = ZONES.iter().find(|(name, _)| after_clock && is(name)) {
            self.offset = Some(hours * 3600);
        } else if let Some(month) = MONTHS.iter().position(abbreviates).filter(|_| self.month.is_none()) {
            self.month = Some(month as i32 + 1);
        } else if WEEKDAYS.iter().any(abbreviates) {
            return Some(rest);
        } else if !after_clock {
            return None;
        } else if is("am") || is("pm") {
            self.is_afternoon = Some(is("pm"));
        } else if let Some(rest) = rest.strip_prefix(".m").or(rest.strip_prefix(".M")).filter(|_| is("a") || is("p")) {
            self.is_afternoon = Some(is("p"));
            return Some(rest);
        } else if rest.starts_with('/') {
            let (name, rest) = text.split_at(text.find([' ', ']', ')']).unwrap_or(text.len()));
            if self.offset.is_none() {
                self.zone = Some(TimeZone::get(name).ok()?);
            }
            return Some(rest);
        } else if (2..=5).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase()) {
            self.has_unclear_zone = true;
        } else {
            return None;
        }
        Some(rest)
    }

    /// Returns the time on the given date, or `None` if there is no such date or time.
    fn instant(&self, year: i32, (month, day): (i32, i32)) -> Result<Option<u64>, TimeError> {
        let [hour, minute, second, micros] = self.clock.unwrap_or_default();
        let hour = match self.is_afternoon {
            Some(is_afternoon) if hour <= 12 => hour % 12 + 12 * i32::from(is_afternoon),
            _ => hour,
        };
        // A leap second counts as the second before it.
        let second = if second == 60 { 59 } else { second };
        let [month, day, hour, minute, second] = [month, day, hour, minute, second].map(|n| n.min(127) as i8);
        let Ok(local) = DateTime::new(year as i16, month, day, hour, minute, second, micros * 1_000) else {
            return Ok(None);
        };
        let at = match &self.zone {
            Some(zone) => {
                Some(zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| TimeError::UnclearLocalTime)?)
            }
            None => Offset::UTC.to_timestamp(local).ok(),
        };
        let offset_us = i64::from(self.offset.unwrap_or(0)) * 1_000_000;
        Ok(at.and_then(|at| u64::try_from(at.as_microsecond() - offset_us).ok()))
    }
}

/// Returns the value of one to four digits.
fn value(digits: &str) -> Option<i32> {
    let fits = (1..=4).contains(&digits.len());
    fits.then(|| digits.bytes().fold(0, |number, digit| number * 10 + i32::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-02 14:05:09 UTC.
    const AT: u64 = 1_772_460_309_000_000;

    #[test]
    fn usual_forms_give_the_same_time() {
        for text in [
            "2026-03-02T14:05:09Z",
            "2026-03-02t14:05:09.000000000z",
            "2026-03-02 14:05:09",
            "2026-03-02 14:05:09 UTC",
            "2026-03-02 15:05:09+01",
            "2026-03-02T19:35:09+05:30",
            "2026-03-02T15:05:09+01:00[Europe/Paris]",
            "2026-03-02 15:05:09 Europe/Paris",
            "2026-03-02 06:05:09 -0800 PST m=+0.000012",
            "2026-03-02 15:05:09 CET",
            "2026/3/2 2:05:09 PM",
            "2026年3月2日 14:05:09",
            "20260302T140509Z",
            "20260302140509",
            "02/Mar/2026:07:05:09 -0700",
            "[02/MAR/2026:14:05:09 +0000]",
            "2-Mar-26 14:05:09",
            "02.03.2026 14:05:09",
            "2.3.26, 14.05.09",
            "Mon, 02 Mar 2026 14:05:09 GMT",
            "Mon Mar  2 14:05:09 2026",
            "Mon Mar 02 09:05:09 -0500 2026",
            "Mon Mar 02 2026 15:05:09 GMT+0100 (Central European Standard Time)",
            "March 2nd, 2026 at 2:05:09\u{202f}p.m.",
            "Mar 2, 2026 @ 14:05:09.000",
            "14:05:09 2026-03-02",
        ] {
            let moment = parse(text).map(|it| (it.day_first, it.month_first, it.has_time_of_day));
            assert_eq!(moment, Ok((Some(AT), Some(AT), true)), "{text}");
        }
        assert_eq!(parse("2026-03-02 14:05:09,25").unwrap().day_first, Some(AT + 250_000));
        assert_eq!(parse("2026-03-02T14:05:09.1234569Z").unwrap().day_first, Some(AT + 123_456));
        assert_eq!(parse("2026-03-02 12:05:09 AM").unwrap().day_first, Some(AT - 14 * 3_600_000_000));
    }

    #[test]
    fn day_and_month_are_read_both_ways() {
        const DAY: u64 = 86_400_000_000;
        let both = |text| parse(text).map(|moment| (moment.day_first, moment.month_first));
        assert_eq!(both("02/03/2026 14:05:09"), Ok((Some(AT), Some(AT - 27 * DAY))));
        assert_eq!(both("13/03/26 14:05:09"), Ok((Some(AT + 11 * DAY), None)));
        assert_eq!(both("3-13-2026 14:05:09"), Ok((None, Some(AT + 11 * DAY))));
    }

    #[test]
    fn unclear_and_invalid_times_are_told_apart() {
        for (text, expected) in [
            ("14:05:09", TimeError::NoDate),
            ("Mar  2 14:05:09", TimeError::NoYear),
            ("2026-03-02 14:05:09 CST", TimeError::UnclearZone),
            ("2026-10-25 02:30:00 Europe/Paris", TimeError::UnclearLocalTime),
            ("2026-02-30 14:05:09", TimeError::Invalid),
            ("2026-03-02 25:05:09", TimeError::Invalid),
            ("2026-03-02 14:05:09 +2500", TimeError::Invalid),
            ("0001-01-01T00:00:00Z", TimeError::Invalid),
            ("10.1.2.30", TimeError::Invalid),
            ("2026-03-02T14", TimeError::Invalid),
            ("yesterday", TimeError::Invalid),
            ("", TimeError::Invalid),
        ] {
            assert_eq!(parse(text), Err(expected), "{text}");
        }
    }
}
