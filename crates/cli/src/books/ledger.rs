//! Sorts the rows of all exports, and adds up the latest row of each thing for each key.
//!
//! A row is sorted as bytes, so that the rows of a key follow each other, and those of a thing are in the order of time:
//!
//! ```text
//! policy, key │ ID, kind │ at │ start │ amounts
//! ```

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;

use super::exports::Exports;
use super::read::without_zero_fraction;
use super::row::{ExportRow, Kind, instant};
use super::sums::Sums;
use crate::caps;
use crate::input::epoch::Number;
use crate::sort::spool::{SpoolError, damaged, put_varint, take_varint};
use crate::sort::{Merge, RECORD_BYTES, Sorted, Sorter, Ties};

/// The byte after a text, whose own bytes are raised by 1 so that it sorts before them.
const END_OF_TEXT: u8 = 0;
/// The length of a time in a record.
const TIME_BYTES: usize = 8;
/// Times that differ by less are the same, because a database or a spreadsheet may have rounded one to seconds.
const ROUNDING_US: u64 = 1_000_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum LedgerError {
    #[error("`{0}` is no time such as 2027-01-31T23:00:00.000000Z; use the file as it was exported")]
    Time(&'static str),
    #[error("the lot's `units` are not `spent` + `lost` + `left`; use the file as it was exported")]
    Lot,
    #[error(
        "the lot has no key or no ID, as when a program takes NA for a missing value; use the file as it was exported"
    )]
    Unnamed,
    #[error("the policy, the key or the ID is longer than any in an export; use the file as it was exported")]
    TooLong,
    #[error("the rows have too many different policies and times to be exports; reconcile each policy by itself")]
    TooManyTimes,
    #[error(transparent)]
    Spool(#[from] SpoolError),
}

pub(super) struct Ledger {
    /// By policy.
    exports: BTreeMap<String, Exports>,
    times: usize,
    sorter: Sorter,
    record: Vec<u8>,
    pub(super) rows: u64,
}

impl Ledger {
    /// Creates a ledger that sorts `run_bytes` at once.
    pub(super) fn new(run_bytes: usize) -> Ledger {
        let sorter = Sorter::new(run_bytes, Ties::ByBytes);
        Ledger { exports: BTreeMap::new(), times: 0, sorter, record: Vec::new(), rows: 0 }
    }

    pub(super) fn add(&mut self, row: ExportRow) -> Result<(), LedgerError> {
        // The empty key can have usage, but nobody buys credits for it.
        if row.kind == Kind::Lot && (row.key.is_empty() || row.id.is_empty()) {
            return Err(LedgerError::Unnamed);
        }
        let micros = |text: &str, name| micros(text).ok_or(LedgerError::Time(name));
        let at_us = micros(&row.at, "at")?;
        let start_us = row.start.as_deref().map_or(Ok(i64::MIN), |start| micros(start, "start"))?;
        if u128::from(row.units) != [row.spent, row.lost, row.left].map(u128::from).iter().sum::<u128>() {
            return Err(LedgerError::Lot);
        }
        self.record.clear();
        // No sum shows the ID, so it can lose what a copy of its file may have gained.
        for text in [&*row.policy, &row.key, without_zero_fraction(row.id.trim_start_matches('\''))] {
            // UTF-8 has no byte 0xff.
            self.record.extend(text.bytes().map(|byte| byte + 1).chain([END_OF_TEXT]));
        }
        self.record.push(row.kind as u8);
        self.record.extend([at_us, start_us].into_iter().flat_map(|us| (us ^ i64::MIN).to_be_bytes()));
        row.amounts().into_iter().for_each(|amount| put_varint(&mut self.record, amount));
        if self.record.len() > RECORD_BYTES || row.policy.len() > quorate_core::caps::POLICY_NAME_BYTES {
            return Err(LedgerError::TooLong);
        }
        self.times += usize::from(self.exports.entry(row.policy).or_default().add(at_us));
        if self.times > caps::LEDGER_TIMES || self.exports.len() > quorate_core::caps::POLICIES {
            return Err(LedgerError::TooManyTimes);
        }
        self.rows += 1;
        Ok(self.sorter.push(0, &self.record)?)
    }

    /// Says that the next row is of another export.
    pub(super) fn end_export(&mut self) {
        self.exports.values_mut().for_each(Exports::end_export);
    }

    /// Returns each policy that went without an export for too long, with the last day before that.
    pub(super) fn gaps(&self) -> impl Iterator<Item = (&str, Date)> {
        self.exports.iter().flat_map(|(policy, exports)| exports.gaps().map(move |day| (&**policy, day)))
    }

    pub(super) fn close(self) -> Result<Books, SpoolError> {
        let latest = self.exports.into_iter().map(|(policy, exports)| (policy, exports.start_of_latest()));
        Ok(Books { latest_starts: latest.collect(), sorted: self.sorter.finish()? })
    }
}

/// Reads a time of an export, or the Unix time that pandas makes of it in JSON.
fn micros(text: &str) -> Option<i64> {
    let unix = || Number::parse(text).filter(|number| !number.is_abbreviated)?.as_unix_time()?.try_into().ok();
    text.parse().map(Timestamp::as_microsecond).ok().or_else(unix)
}

/// The sorted rows.
pub(super) struct Books {
    sorted: Sorted,
    /// The start of each policy's latest export.
    latest_starts: BTreeMap<String, i64>,
}

impl Books {
    /// Returns the sums of each key, ordered by policy and key.
    pub(super) fn sums(&self) -> Result<impl Iterator<Item = Result<Sums, SpoolError>>, SpoolError> {
        let (mut merge, mut ahead) = (self.sorted.reader()?, Row::default());
        ahead.read(&mut merge)?;
        let next = move || (!ahead.name.is_empty()).then(|| self.add_up(&mut merge, &mut ahead));
        Ok(std::iter::from_fn(next))
    }

    /// Adds up the key whose first row is `ahead`, and leaves the first row of the next key there.
    fn add_up(&self, merge: &mut Merge<'_>, ahead: &mut Row) -> Result<Sums, SpoolError> {
        let (mut sums, mut row, mut last_us) = (Sums::default(), Row::default(), i64::MIN);
        let mut open_us = None;
        loop {
            std::mem::swap(&mut row, ahead);
            ahead.read(merge)?;
            if ahead.name != row.name || ahead.start_us.abs_diff(row.start_us) >= ROUNDING_US {
                if row.at_us > last_us {
                    sums.miss_all();
                    last_us = row.at_us;
                }
                sums.add(row.amounts, row.at_us < last_us);
                if row.name.last() == Some(&(Kind::Open as u8)) {
                    open_us = Some(row.at_us);
                }
            }
            if ahead.key() != row.key() {
                break;
            }
        }
        let text = |bytes: &[u8]| String::from_utf8(bytes.iter().map(|byte| byte - 1).collect()).map_err(|_| damaged());
        let mut texts = row.key().split(|byte| *byte == END_OF_TEXT).map(text);
        (sums.policy, sums.key) = (texts.next().ok_or_else(damaged)??, texts.next().ok_or_else(damaged)??);
        if self.latest_starts.get(&sums.policy).is_some_and(|start| last_us < *start) {
            sums.miss_all();
        }
        sums.is_cut = open_us.is_none_or(|at_us| at_us.abs_diff(last_us) >= ROUNDING_US);
        sums.at = instant(Timestamp::from_microsecond(last_us).map_err(|_| damaged())?);
        Ok(sums)
    }
}

/// A decoded record. After the last one, its `name` is empty.
#[derive(Default)]
struct Row {
    /// The bytes that name the thing, together with its start.
    name: Vec<u8>,
    /// The number of those that name the policy and the key.
    key_length: usize,
    at_us: i64,
    start_us: i64,
    amounts: [u64; 7],
}

impl Row {
    fn key(&self) -> &[u8] {
        &self.name[..self.key_length]
    }

    fn read(&mut self, merge: &mut Merge<'_>) -> Result<(), SpoolError> {
        self.name.clear();
        self.key_length = 0;
        let Some((_, bytes)) = merge.next_record()? else { return Ok(()) };
        let mut ends = bytes.iter().enumerate().filter(|(_, byte)| **byte == END_OF_TEXT).map(|(at, _)| at + 1);
        let (key_length, texts_length) = ends.nth(1).zip(ends.next()).ok_or_else(damaged)?;
        let (name, rest) = bytes.split_at_checked(texts_length + 1).ok_or_else(damaged)?;
        let (at, rest) = rest.split_first_chunk::<TIME_BYTES>().ok_or_else(damaged)?;
        let (start, mut rest) = rest.split_first_chunk::<TIME_BYTES>().ok_or_else(damaged)?;
        self.name.extend_from_slice(name);
        self.key_length = key_length;
        [self.at_us, self.start_us] = [at, start].map(|bytes| i64::from_be_bytes(*bytes) ^ i64::MIN);
        self.amounts.iter_mut().try_for_each(|amount| take_varint(&mut rest).map(|read| *amount = read))
    }
}
