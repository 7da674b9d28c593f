//! The result of a reconciliation for one key.

use std::cmp::Ordering;

use serde::Serialize;

use crate::human::signed;
use crate::listing::{Row, guarded};

/// The sums of one key's latest rows.
#[derive(Debug, Default, Serialize)]
pub(super) struct Sums {
    pub(super) policy: String,
    pub(super) key: String,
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
    /// Whether that export lacks the key's `open` row, which is its last.
    #[serde(skip)]
    pub(super) is_cut: bool,
}

impl Sums {
    /// Adds the latest row of one thing, which the latest export may lack.
    pub(super) fn add(&mut self, amounts: [u64; 7], is_unseen: bool) {
        let [units, spent, lost, left, used, from_credits, debt] = amounts.map(i128::from);
        self.units += units;
        self.spent += spent;
        self.lost += lost;
        self.left += left;
        self.used += used;
        self.from_credits += from_credits;
        self.debt += debt;
        self.difference += spent + debt - from_credits;
        // Every export has each lot with units left, and each debt.
        self.unseen += if is_unseen { left + debt } else { 0 };
    }

    /// Counts all units and debts so far as unseen.
    pub(super) fn miss_all(&mut self) {
        self.unseen = self.left + self.debt;
    }

    pub(super) fn adds_up(&self) -> bool {
        self.difference == 0 && self.unseen == 0 && !self.is_cut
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
