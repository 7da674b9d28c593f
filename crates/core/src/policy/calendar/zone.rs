//! The UTC offsets of a time zone for all of logical time, in a form that needs no time zone database.
//!
//! A zone has irregular transitions up to some year, and yearly rules from then on. Such a rule ("the last Sunday of
//! March") gives the same transitions in all years of the same *kind*: those that start on the same weekday and have
//! the same length. There are 14 kinds, so a table of them replaces the rules.
//!
//! ```text
//! zone = (first regular year, offset in 1970)  (number of irregular transitions, 0)  irregular*  regular*
//! irregular = (second since the epoch, offset from then on)
//! regular   = (kind of year << 25 | second of the year, offset from then on)
//! ```
//!
//! Each pair is a little-endian 64-bit word: 44 bits for the first number, and 20 for the offset in seconds.

use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::date::{DAY_SECONDS, first_of_year, is_leap, year_of};

/// Years that include every kind, and lie beyond the last irregular transition that any database predicts.
const SAMPLE_YEARS: RangeInclusive<i64> = 2101..=2128;
const MAX_OFFSET_SECONDS: i64 = 26 * 3_600;
const OFFSET_BITS: u32 = 20;
const SECOND_OF_YEAR_BITS: u32 = 25;

/// A time, and the UTC offset in seconds from then on.
type Transition = (i64, i64);

/// The UTC offsets of one time zone.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Zone {
    first_offset: i64,
    irregular: Vec<Transition>,
    first_regular_year: i64,
    regular: Vec<Transition>,
}

fn start_of_year(year: i64) -> i64 {
    first_of_year(year) * DAY_SECONDS
}

/// Returns the time under which the regular transitions of `year` start in their table.
fn start_of_kind(year: i64) -> i64 {
    (2 * first_of_year(year).rem_euclid(7) + i64::from(is_leap(year))) << SECOND_OF_YEAR_BITS
}

/// Returns the transitions in `from..to`.
fn between(transitions: &[Transition], from: i64, to: i64) -> &[Transition] {
    let index = |time| transitions.partition_point(|(at, _)| *at < time);
    &transitions[index(from)..index(to)]
}

impl Zone {
    pub(super) fn resolve(zone: &TimeZone) -> Zone {
        let first_offset = zone.to_offset(Timestamp::UNIX_EPOCH).seconds().into();
        let (end, mut offset) = (start_of_year(SAMPLE_YEARS.end() + 1), first_offset);
        let all: Vec<Transition> = zone
            .following(Timestamp::UNIX_EPOCH)
            .map(|transition| (transition.timestamp().as_second(), transition.offset().seconds().into()))
            .take_while(|(at, _)| *at < end)
            .filter(|(_, next)| std::mem::replace(&mut offset, *next) != *next)
            .collect();
        let of_year = |year| {
            let shift = start_of_kind(year) - start_of_year(year);
            between(&all, start_of_year(year), start_of_year(year + 1)).iter().map(move |(at, to)| (at + shift, *to))
        };
        let mut regular: Vec<Transition> = SAMPLE_YEARS.flat_map(of_year).collect();
        regular.sort_unstable();
        regular.dedup_by_key(|(at, _)| *at);
        let mut zone = Zone { first_offset, irregular: Vec::new(), first_regular_year: 0, regular };
        let is_irregular = |year: &i64| !of_year(*year).eq(zone.regular_in(*year).iter().copied());
        // The year after the last irregular one may still start with an irregular offset.
        zone.first_regular_year = (1970..=*SAMPLE_YEARS.end()).rfind(is_irregular).unwrap_or(1969) + 2;
        zone.irregular = between(&all, 0, start_of_year(zone.first_regular_year)).to_vec();
        zone
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let header = [(self.first_regular_year, self.first_offset), (self.irregular.len() as i64, 0)];
        let word = |(number, offset): &Transition| number << OFFSET_BITS | offset & ((1 << OFFSET_BITS) - 1);
        header.iter().chain(&self.irregular).chain(&self.regular).flat_map(|pair| word(pair).to_le_bytes()).collect()
    }

    /// Decodes the output of [`encode`](Self::encode). Returns `None` if it is malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<Zone> {
        let (words, []) = bytes.as_chunks::<8>() else { return None };
        let pair = |word: i64| (word >> OFFSET_BITS, word << (64 - OFFSET_BITS) >> (64 - OFFSET_BITS));
        let pairs: Vec<Transition> = words.iter().map(|word| pair(i64::from_le_bytes(*word))).collect();
        let [(first_regular_year, first_offset), (count, 0), ref transitions @ ..] = pairs[..] else { return None };
        let (irregular, regular) = transitions.split_at_checked(usize::try_from(count).ok()?)?;
        let is_valid = (1970..=SAMPLE_YEARS.end() + 2).contains(&first_regular_year)
            && pairs.iter().all(|(number, offset)| *number >= 0 && offset.abs() <= MAX_OFFSET_SECONDS)
            && [irregular, regular].iter().all(|list| list.is_sorted_by(|a, b| a.0 < b.0));
        is_valid.then(|| Zone {
            first_offset,
            irregular: irregular.to_vec(),
            first_regular_year,
            regular: regular.to_vec(),
        })
    }

    fn regular_in(&self, year: i64) -> &[Transition] {
        between(&self.regular, start_of_kind(year), start_of_kind(year) + (1 << SECOND_OF_YEAR_BITS))
    }

    /// Returns the offset at `second`, and a later second before which it does not change.
    pub(super) fn offset_at(&self, second: i64) -> (i64, i64) {
        let regular_from = start_of_year(self.first_regular_year);
        let (transitions, shift, initial, end) = if second < regular_from {
            (&self.irregular[..], 0, self.first_offset, regular_from)
        } else {
            let year = year_of(second / DAY_SECONDS);
            let transitions = self.regular_in(year);
            // A regular year starts with the offset that it ends with.
            let initial = transitions.last().or(self.irregular.last()).map_or(self.first_offset, |last| last.1);
            (transitions, start_of_year(year) - start_of_kind(year), initial, start_of_year(year + 1))
        };
        let (past, coming) = transitions.split_at(transitions.partition_point(|(at, _)| at + shift <= second));
        (past.last().map_or(initial, |last| last.1), coming.first().map_or(end, |next| next.0 + shift))
    }

    /// Returns the first second at which the clocks show `local` or a later time.
    pub(super) fn first_showing(&self, local: i64) -> i64 {
        let mut from = local - MAX_OFFSET_SECONDS;
        loop {
            let (offset, until) = self.offset_at(from);
            let start = from.max(local - offset);
            if start < until {
                return start;
            }
            from = until;
        }
    }
}
