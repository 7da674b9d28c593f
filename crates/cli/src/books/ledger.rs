//! Keeps the latest row of each thing, and adds them up for each key.

use std::cmp::Ordering;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::Serialize;

use super::row::{ExportRow, Kind, instant};
use crate::human::signed;
use crate::listing::{Row, guarded};

/// The accounted size of a thing or a key, without its text.
const ENTRY_BYTES: usize = 160;

const DAY_SECONDS: i64 = 86_400;
/// The longest time between two exports after which the second still has everything that has ended since the first.
pub(super) const GAP_DAYS: i64 = 39;

/// A row's kind, ID and start.
type Thing = (Kind, String, Option<Timestamp>);

#[derive(Debug, thiserror::Error)]
pub(super) enum LedgerError {
    #[error("`{0}` is no time such as 2027-01-31T23:00:00.000000Z; use the file as it was exported")]
    Time(&'static str),
    #[error("the lot's `units` are not `spent` + `lost` + `left`; use the file as it was exported")]
    Lot,
    #[error("the exports have too many rows for memory; split them by key, and reconcile each part")]
    Full,
}

struct Latest {
    at: Timestamp,
    amounts: [u64; 7],
}

/// The times at which one policy was exported.
#[derive(Default)]
struct Exports {
    /// The days since the epoch.
    days: BTreeSet<i64>,
    /// The earliest row of the file that is being read.
    start_of_file: Option<Timestamp>,
    /// The earliest row of the latest file. A key that has no later row is not in that export.
    start_of_latest: Option<Timestamp>,
}

pub(super) struct Ledger {
    /// By policy.
    exports: BTreeMap<String, Exports>,
    /// By policy and key.
    keys: BTreeMap<(String, String), Vec<(Thing, Latest)>>,
    free_bytes: usize,
    /// The number of rows that were added, including those that are not kept.
    pub(super) rows: u64,
}

impl Ledger {
    pub(super) fn new(max_bytes: usize) -> Ledger {
        Ledger { exports: BTreeMap::new(), keys: BTreeMap::new(), free_bytes: max_bytes, rows: 0 }
    }

    /// Keeps `row`, unless the ledger has a later one of its thing.
    pub(super) fn add(&mut self, row: ExportRow) -> Result<(), LedgerError> {
        let new = Latest { at: row.at.parse().map_err(|_| LedgerError::Time("at"))?, amounts: row.amounts() };
        let start = row.start.map(|start| start.parse()).transpose().map_err(|_| LedgerError::Time("start"))?;
        if u128::from(row.units) != [row.spent, row.lost, row.left].map(u128::from).iter().sum::<u128>() {
            return Err(LedgerError::Lot);
        }
        self.rows += 1;
        let exports = self.exports.entry(row.policy.clone()).or_default();
        exports.start_of_file = Some(exports.start_of_file.map_or(new.at, |start| start.min(new.at)));
        let is_new_day = exports.days.insert(new.at.as_second().div_euclid(DAY_SECONDS));
        let mut bytes = if is_new_day { ENTRY_BYTES + row.policy.len() } else { 0 };
        let things = match self.keys.entry((row.policy, row.key)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                bytes += ENTRY_BYTES + entry.key().0.len() + entry.key().1.len();
                entry.insert(Vec::new())
            }
        };
        let thing = (row.kind, row.id, start);
        match things.binary_search_by(|(known, _)| known.cmp(&thing)) {
            Ok(place) if things[place].1.at <= new.at => things[place].1 = new,
            Ok(_) => {}
            Err(place) => {
                bytes += ENTRY_BYTES + thing.1.len();
                things.insert(place, (thing, new));
            }
        }
        self.free_bytes = self.free_bytes.checked_sub(bytes).ok_or(LedgerError::Full)?;
        Ok(())
    }

    pub(super) fn end_file(&mut self) {
        for exports in self.exports.values_mut() {
            exports.start_of_latest = exports.start_of_latest.max(exports.start_of_file.take());
        }
    }

    /// Returns each policy that went without an export for more than [`GAP_DAYS`], with the last day before that.
    pub(super) fn gaps(&self) -> impl Iterator<Item = (&str, Date)> {
        self.exports.iter().flat_map(|(policy, Exports { days, .. })| {
            let gaps = days.iter().zip(days.iter().skip(1)).filter(|(day, next)| *next - *day > GAP_DAYS);
            let starts = gaps.filter_map(|(day, _)| Timestamp::from_second(day * DAY_SECONDS).ok());
            starts.map(|start| (&**policy, Offset::UTC.to_datetime(start).date()))
        })
    }

    /// Returns the sums of each key, ordered by policy and key.
    pub(super) fn into_sums(self) -> impl Iterator<Item = Sums> {
        self.keys.into_iter().map(move |((policy, key), things)| {
            let sum = |column: usize| things.iter().map(|(_, row)| i128::from(row.amounts[column])).sum::<i128>();
            let [units, spent, lost, left, used, from_credits, debt] = std::array::from_fn(sum);
            let difference = spent + debt - from_credits;
            let at = things.iter().map(|(_, row)| row.at).max();
            // Every export has each lot with units left, and each debt.
            let latest = at.max(self.exports[&policy].start_of_latest);
            let unseen = things.iter().filter(|(_, row)| Some(row.at) < latest).map(|(_, row)| row.amounts);
            let unseen = unseen.map(|[_, _, _, left, _, _, debt]| i128::from(left) + i128::from(debt)).sum();
            let at = at.map(instant).unwrap_or_default();
            Sums { policy, key, units, spent, lost, left, used, from_credits, debt, difference, unseen, at }
        })
    }
}

/// The sums of one key's latest rows.
#[derive(Debug, Serialize)]
pub(super) struct Sums {
    policy: String,
    key: String,
    units: i128,
    spent: i128,
    lost: i128,
    left: i128,
    used: i128,
    from_credits: i128,
    debt: i128,
    /// `spent` + `debt` − `from_credits`.
    difference: i128,
    /// The part of `left` and `debt` whose rows the latest export lacks.
    unseen: i128,
    /// The instant of the last export that has the key.
    pub(super) at: String,
}

impl Sums {
    pub(super) fn adds_up(&self) -> bool {
        self.difference == 0 && self.unseen == 0
    }

    fn amounts(&self) -> [i128; 9] {
        [
            self.units,
            self.spent,
            self.lost,
            self.left,
            self.used,
            self.from_credits,
            self.debt,
            self.difference,
            self.unseen,
        ]
    }
}

impl Row for Sums {
    const NAME: &str = "keys";
    const FIELDS: &[&str] = &[
        "policy",
        "key",
        "units",
        "spent",
        "lost",
        "left",
        "used",
        "from_credits",
        "debt",
        "difference",
        "unseen",
        "at",
    ];
    const COLUMNS: &[&str] = &[
        "POLICY",
        "KEY",
        "UNITS",
        "SPENT",
        "LOST",
        "LEFT",
        "USED",
        "FROM CREDITS",
        "DEBT",
        "DIFFERENCE",
        "UNSEEN",
        "AT",
    ];
    const NUMBERS: &[&str] =
        &["UNITS", "SPENT", "LOST", "LEFT", "USED", "FROM CREDITS", "DEBT", "DIFFERENCE", "UNSEEN"];

    fn fields(&self) -> Vec<String> {
        let amounts = self.amounts().map(|number| number.to_string());
        [guarded(&self.policy), guarded(&self.key)].into_iter().chain(amounts).chain([self.at.clone()]).collect()
    }

    fn cells(&self) -> Vec<String> {
        let amounts = self.amounts().map(|number| i64::try_from(number).map_or_else(|_| number.to_string(), signed));
        [self.policy.clone(), self.key.clone()].into_iter().chain(amounts).chain([self.at.clone()]).collect()
    }

    /// Keeps the ledger's order.
    fn order(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}
