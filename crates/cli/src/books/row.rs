//! The rows of an export.
//!
//! Invariant: the first five columns name a *thing*, and a later row may replace an earlier one of the same thing. So
//! whatever can move or vanish has no row of its own. A running total changes its window with the plan, and a refund can
//! empty it, and a debt outlives its total: all three are in the key's one `open` row, which every export has.

use std::cmp::Ordering;

use jiff::Timestamp;
use quorate_client::admin::{CreditLot, KeyCredits};
use quorate_core::Stamp;
use quorate_proto::v1;
use serde::{Deserialize, Serialize};

use crate::human::count;
use crate::listing::{Row, guarded};
use crate::views::or_dash;
use crate::views::plans::time;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// A purchase or a gift. Its `start` tells it from a later one that reuses a forgotten ID.
    Lot,
    /// The void of an ID that has no lot: not yet, or no longer.
    Void,
    /// A final total.
    Total,
    /// A total that a reset has cleared.
    Reset,
    /// The debt, and the sum of the closing and running totals.
    #[default]
    Open,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Lot => "lot",
            Kind::Void => "void",
            Kind::Total => "total",
            Kind::Reset => "reset",
            Kind::Open => "open",
        }
    }
}

/// Formats the column `at`, with a fixed number of digits so that it sorts as text.
pub(super) fn instant(at: Timestamp) -> String {
    format!("{at:.6}")
}

/// One row. Times are in RFC 3339, and an amount that its kind does not have is 0, so that columns can be summed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExportRow {
    pub(super) policy: String,
    pub(super) key: String,
    pub(super) kind: Kind,
    pub(super) id: String,
    pub(super) start: Option<String>,
    /// The instant at which the key was read.
    pub(super) at: String,
    pub(super) units: u64,
    pub(super) spent: u64,
    pub(super) lost: u64,
    pub(super) left: u64,
    pub(super) used: u64,
    pub(super) from_credits: u64,
    pub(super) debt: u64,
    /// A lot's expiry, or the end of a total's window.
    #[serde(skip_deserializing)]
    end: Option<String>,
    #[serde(skip_deserializing)]
    plan: Option<String>,
    #[serde(skip_deserializing)]
    voided_at: Option<String>,
    #[serde(skip_deserializing)]
    void_units: Option<u64>,
    #[serde(skip_deserializing)]
    incomplete: bool,
}

impl ExportRow {
    /// The columns that a reconciliation reads. It ignores the others, however a program has rewritten them.
    pub(super) const SUMMED: &[&str] = Self::FIELDS.split_at(Self::FIRST_AMOUNT + 7).0;
    /// The index of the first column of the [amounts](Self::amounts).
    pub(super) const FIRST_AMOUNT: usize = 6;

    /// Returns the rows of one key. The `open` one is last.
    pub(super) fn all(policy: &str, books: v1::KeyBooks) -> Vec<ExportRow> {
        let KeyCredits { key, lots, .. } = books.credits.unwrap_or_default().into();
        let at = instant(Timestamp::from_microsecond(books.at_us).unwrap_or(Timestamp::MAX));
        let blank = ExportRow { policy: policy.to_owned(), key, at, ..ExportRow::default() };
        let mut rows = Vec::from_iter(lots.into_iter().map(|lot| blank.clone().with_lot(lot)));
        let mut open = ExportRow { debt: books.debt, ..blank.clone() };
        for total in books.totals {
            if total.ended {
                rows.push(blank.clone().with_total(total));
            } else {
                open.used = open.used.saturating_add(total.used);
                open.from_credits = open.from_credits.saturating_add(total.from_credits());
                open.incomplete |= total.incomplete;
            }
        }
        for v1::ResetTotal { number, end_us, from_credits } in books.resets {
            let end = time(Stamp(end_us));
            let id = format!("{end}#{number}");
            rows.push(ExportRow { kind: Kind::Reset, id, from_credits, end: Some(end), ..blank.clone() });
        }
        rows.push(open);
        rows
    }

    fn with_lot(self, lot: CreditLot) -> ExportRow {
        let spent = lot.spent();
        let [added_at, end, voided_at] = [lot.added_at, lot.expires, lot.voided_at].map(|at| at.map(time));
        let CreditLot { id, units, left, lost, void_units, .. } = lot;
        let (kind, start) = if units > 0 { (Kind::Lot, added_at) } else { (Kind::Void, voided_at.clone()) };
        ExportRow { kind, id, start, units, spent, lost, left, end, voided_at, void_units, ..self }
    }

    fn with_total(self, total: v1::WindowUsage) -> ExportRow {
        let end = time(Stamp(total.end_us));
        ExportRow {
            kind: Kind::Total,
            id: end.clone(),
            start: Some(time(Stamp(total.start_us))),
            used: total.used,
            from_credits: total.from_credits(),
            end: Some(end),
            plan: Some(total.plan).filter(|plan| !plan.is_empty()),
            incomplete: total.incomplete,
            ..self
        }
    }

    pub(super) fn amounts(&self) -> [u64; 7] {
        [self.units, self.spent, self.lost, self.left, self.used, self.from_credits, self.debt]
    }
}

impl Row for ExportRow {
    const NAME: &str = "rows";
    #[rustfmt::skip]
    const FIELDS: &[&str] = &[
        "policy", "key", "kind", "id", "start", "at", "units", "spent", "lost", "left", "used", "from_credits", "debt",
        "end", "plan", "voided_at", "void_units", "incomplete",
    ];
    const COLUMNS: &[&str] = &["KEY", "KIND", "ID", "UNITS", "SPENT", "LOST", "LEFT", "USED", "FROM CREDITS", "DEBT"];
    const NUMBERS: &[&str] = &["UNITS", "SPENT", "LOST", "LEFT", "USED", "FROM CREDITS", "DEBT"];

    fn fields(&self) -> Vec<String> {
        let mut row = vec![guarded(&self.policy), guarded(&self.key), self.kind.name().to_owned(), guarded(&self.id)];
        row.extend([self.start.clone().unwrap_or_default(), self.at.clone()]);
        row.extend(self.amounts().map(|number| number.to_string()));
        let (plan, void_units) = (self.plan.as_deref().map(guarded), self.void_units.map(|units| units.to_string()));
        row.extend([self.end.clone(), plan, self.voided_at.clone(), void_units].map(Option::unwrap_or_default));
        row.push(self.incomplete.to_string());
        row
    }

    fn cells(&self) -> Vec<String> {
        let id = or_dash(Some(self.id.clone()).filter(|id| !id.is_empty()));
        let mut row = vec![self.key.clone(), self.kind.name().to_owned(), id];
        row.extend(self.amounts().map(count));
        row
    }

    /// Keeps the order of each key's rows.
    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}
