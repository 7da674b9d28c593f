//! The output of `quorate credits`.

use std::cmp::Ordering;

use quorate_client::admin::{CreditChange, CreditLot, Credited, KeyCredits};
use quorate_core::text::escape;
use serde::Serialize;

use super::or_dash;
use super::plans::time;
use crate::human::{count, signed};
use crate::listing::{Row, guarded};
use crate::output::{View, table};

/// The result of an add or a void.
#[derive(Debug, Serialize)]
pub(crate) struct CreditedView {
    policy: String,
    key: String,
    id: String,
    changed: bool,
    /// The units by which the balance has changed.
    units: u64,
    balance: i64,
    #[serde(skip)]
    is_add: bool,
    /// The units of a partial void.
    #[serde(skip_serializing_if = "Option::is_none")]
    void_units: Option<u64>,
}

impl CreditedView {
    pub(crate) fn new(policy: String, change: CreditChange, credited: Credited) -> Self {
        let Credited { changed, units, balance, .. } = credited;
        let CreditChange { key, id, void_units, .. } = change;
        CreditedView { policy, is_add: change.units.is_some(), key, id, changed, units, balance, void_units }
    }

    /// Returns the warning for a change that was recorded, but has not moved the balance.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        (self.changed && self.units == 0).then_some(match self.is_add {
            true => {
                "the lot had already expired, or a partial void took all of it, so its units are lost; only in the first \
                 case, add them with a later --expires and a new --id"
            }
            false if self.void_units.is_some() => {
                "the lot has no units left, or has not been added yet; the void is remembered, and takes those that arrive"
            }
            false => "the lot was spent, or the key had none with this ID; `quorate credits get` lists its lots",
        })
    }
}

/// Returns the warning for a lot whose partial void has asked for more than it could take.
pub(crate) fn void_shortfall(lot: &CreditLot) -> Option<String> {
    let asked = lot.void_units.filter(|asked| lot.units > 0 && *asked > lot.lost)?;
    Some(if asked > lot.units {
        format!("the lot has only {} units in all, and {} of them were spent", count(lot.units), count(lot.spent()))
    } else {
        format!("{} of these units were already spent; a void causes no debt", count(asked - lot.lost))
    })
}

impl View for CreditedView {
    fn table(&self) -> String {
        let (id, units) = (&self.id, count(self.units));
        let in_all = self.void_units.map(count);
        let outcome = match (self.is_add, self.changed) {
            (_, true) if let Some(in_all) = in_all => format!("took {units} from lot {id}, of {in_all} to void in all"),
            (_, false) if let Some(in_all) = in_all => {
                format!("{in_all} or more of lot {id} were already voided, so nothing changed")
            }
            (true, true) => format!("added {units} as lot {id}"),
            (true, false) => format!("lot {id} was already added or voided, so nothing changed"),
            (false, true) => format!("voided lot {id}, which had {units} left"),
            (false, false) => format!("lot {id} had already ended, so nothing changed"),
        };
        let line = format!("{} {}: {outcome}; balance {}", self.policy, self.key, signed(self.balance));
        format!("{}\n", escape::line(&line))
    }
}

/// A key's balance, and its lots in spending order.
#[derive(Debug, Serialize)]
pub(crate) struct WalletView {
    policy: String,
    key: String,
    balance: i64,
    lots: Vec<LotView>,
}

impl WalletView {
    pub(crate) fn new(policy: String, KeyCredits { key, balance, lots, .. }: KeyCredits) -> Self {
        WalletView { policy, key, balance, lots: lots.into_iter().map(LotView::from).collect() }
    }
}

impl View for WalletView {
    fn table(&self) -> String {
        let (policy, key) = (escape::line(&self.policy), escape::line(&self.key));
        let mut text = format!("{policy} {key}: balance {}\n", signed(self.balance));
        if !self.lots.is_empty() {
            text += &table(LotView::COLUMNS, LotView::NUMBERS, self.lots.iter().map(LotView::cells));
        }
        text
    }
}

/// One lot. Times are in RFC 3339.
#[derive(Debug, Serialize)]
pub(crate) struct LotView {
    id: String,
    units: u64,
    left: u64,
    lost: u64,
    expires: Option<String>,
    voided_at: Option<String>,
    added_at: Option<String>,
    spent: u64,
    void_units: Option<u64>,
}

impl From<CreditLot> for LotView {
    fn from(lot: CreditLot) -> Self {
        let spent = lot.spent();
        let [expires, voided_at, added_at] = [lot.expires, lot.voided_at, lot.added_at].map(|at| at.map(time));
        let CreditLot { id, units, left, lost, void_units, .. } = lot;
        LotView { id, units, left, lost, expires, voided_at, added_at, spent, void_units }
    }
}

impl Row for LotView {
    const NAME: &str = "lots";
    const FIELDS: &[&str] = &["id", "units", "left", "lost", "expires", "voided_at"];
    const COLUMNS: &[&str] = &["ID", "UNITS", "LEFT", "LOST", "EXPIRES", "VOIDED"];
    const NUMBERS: &[&str] = &["UNITS", "LEFT", "LOST"];

    fn fields(&self) -> Vec<String> {
        let [units, left, lost] = [self.units, self.left, self.lost].map(|number| number.to_string());
        let [expires, voided_at] = [self.expires.clone(), self.voided_at.clone()].map(Option::unwrap_or_default);
        vec![guarded(&self.id), units, left, lost, expires, voided_at]
    }

    fn cells(&self) -> Vec<String> {
        let [units, left, lost] = [self.units, self.left, self.lost].map(count);
        vec![self.id.clone(), units, left, lost, or_dash(self.expires.clone()), or_dash(self.voided_at.clone())]
    }

    /// Keeps the spending order.
    fn order(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

/// One lot of `credits ls --lots`.
#[derive(Debug, Serialize)]
pub(crate) struct KeyLotView {
    key: String,
    #[serde(flatten)]
    lot: LotView,
}

impl KeyLotView {
    pub(crate) fn all(KeyCredits { key, lots, .. }: KeyCredits) -> Vec<KeyLotView> {
        lots.into_iter().map(|lot| KeyLotView { key: key.clone(), lot: lot.into() }).collect()
    }

    fn row(
        &self,
        text: fn(&str) -> String,
        number: fn(u64) -> String,
        optional: fn(Option<String>) -> String,
    ) -> Vec<String> {
        let lot = &self.lot;
        let mut row = vec![text(&self.key), text(&lot.id), optional(lot.added_at.clone())];
        row.extend([lot.units, lot.spent, lot.lost, lot.left].map(number));
        row.extend([lot.expires.clone(), lot.voided_at.clone(), lot.void_units.map(number)].map(optional));
        row
    }
}

impl Row for KeyLotView {
    const NAME: &str = "lots";
    const FIELDS: &[&str] =
        &["key", "id", "added_at", "units", "spent", "lost", "left", "expires", "voided_at", "void_units"];
    const COLUMNS: &[&str] =
        &["KEY", "ID", "ADDED", "UNITS", "SPENT", "LOST", "LEFT", "EXPIRES", "VOIDED", "VOID UNITS"];
    const NUMBERS: &[&str] = &["UNITS", "SPENT", "LOST", "LEFT", "VOID UNITS"];

    fn fields(&self) -> Vec<String> {
        self.row(guarded, |number| number.to_string(), Option::unwrap_or_default)
    }

    fn cells(&self) -> Vec<String> {
        self.row(str::to_owned, count, or_dash)
    }

    /// Keeps each key's spending order.
    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

/// One key of `credits ls`.
#[derive(Debug, Serialize)]
pub(crate) struct BalanceView {
    key: String,
    balance: i64,
}

impl From<KeyCredits> for BalanceView {
    fn from(KeyCredits { key, balance, .. }: KeyCredits) -> Self {
        BalanceView { key, balance }
    }
}

impl Row for BalanceView {
    const NAME: &str = "balances";
    const FIELDS: &[&str] = &["key", "balance"];
    const COLUMNS: &[&str] = &["KEY", "BALANCE"];
    const NUMBERS: &[&str] = &["BALANCE"];

    fn fields(&self) -> Vec<String> {
        vec![guarded(&self.key), self.balance.to_string()]
    }

    fn cells(&self) -> Vec<String> {
        vec![self.key.clone(), signed(self.balance)]
    }

    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(changed: bool, units: u64) -> CreditedView {
        let (policy, key, id) = ("api".into(), "acme".into(), "a\nb".into());
        CreditedView { policy, key, id, changed, units, balance: -1_500, is_add: true, void_units: None }
    }

    #[test]
    fn add_tells_a_repeat_from_an_expired_lot() {
        let (new, repeat, expired) = (added(true, 5_000), added(false, 0), added(true, 0));
        assert_eq!(new.table(), "api acme: added 5,000 as lot a\\nb; balance -1,500\n");
        assert_eq!(
            repeat.table(),
            "api acme: lot a\\nb was already added or voided, so nothing changed; balance -1,500\n"
        );
        assert_eq!((new.warning(), repeat.warning()), (None, None));
        assert!(expired.warning().unwrap().starts_with("the lot had already expired"));
    }

    #[test]
    fn csv_guards_text_and_keeps_a_debt_a_number() {
        assert_eq!(BalanceView { key: "=1".into(), balance: -1_500 }.fields(), ["'=1", "-1500"]);
        let mut lot = CreditLot::default();
        (lot.id, lot.units, lot.left, lot.lost, lot.void_units) = ("007".into(), 9, 4, 2, Some(2));
        let lot = LotView::from(lot);
        assert_eq!(lot.fields(), ["'007", "9", "4", "2", "", ""]);
        assert_eq!(KeyLotView { key: "=1".into(), lot }.fields(), ["'=1", "'007", "", "9", "3", "2", "4", "", "", "2"]);
    }

    #[test]
    fn partial_void_that_falls_short_says_by_how_much() {
        let warning = |units, lost, asked| {
            let mut lot = CreditLot::default();
            (lot.units, lot.lost, lot.void_units) = (units, lost, Some(asked));
            void_shortfall(&lot)
        };
        assert_eq!(warning(500, 100, 300).unwrap(), "200 of these units were already spent; a void causes no debt");
        assert_eq!(warning(500, 100, 900).unwrap(), "the lot has only 500 units in all, and 400 of them were spent");
        assert_eq!((warning(500, 300, 300), warning(0, 0, 300)), (None, None));
    }
}
