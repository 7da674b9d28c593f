//! Lists each key's lots, debt and totals together, so that they add up however busy the key is.
//!
//! Invariant: over a key's whole life, what its lots have spent, plus its debt, equals the credits of its totals. One
//! listing has only the lots and totals that are still kept, so that sum takes the earlier listings too.

use super::credits::{CreditLot, KeyCredits, ROWS_PER_LOT};
use super::listing::{Cursor, Page, WindowUsage};
use crate::ids::PolicyId;
use crate::limit::billing::wallet::Wallet;
use crate::shard::billing::Billing;
use crate::units::Stamp;

/// One key's lots, debt and totals under one policy, at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyBooks {
    /// The key, its balance and its lots.
    pub credits: KeyCredits,
    /// The instant.
    pub at: Stamp,
    /// The units that no lot has paid yet, including those of totals that are no longer kept.
    pub debt: u64,
    /// The final, closing and running totals that have usage, oldest first.
    pub totals: Vec<WindowUsage>,
    /// The totals with credits that a reset has cleared, until they would have been final.
    pub resets: Vec<ResetTotal>,
}

/// The credits of a total that a reset has cleared. They stay spent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResetTotal {
    /// Tells apart the resets of one window.
    pub number: u64,
    /// The end of its window.
    pub end: Stamp,
    /// The units that it has taken from lots, or owes.
    pub from_credits: u64,
}

impl ResetTotal {
    fn all(wallet: &Wallet) -> Vec<ResetTotal> {
        let resets = wallet.closed.iter().filter(|closed| closed.was_reset);
        resets
            .map(|it| ResetTotal { number: it.account.number, end: it.end, from_credits: wallet.spent_by(&it.account) })
            .collect()
    }
}

impl Billing<'_> {
    /// Lists the books of at most `max_keys` keys that `policy` has recorded, at `stamp` (or at the shard's time, if later).
    pub fn books(self, stamp: Stamp, policy: PolicyId, from: Cursor, max_keys: usize) -> Page<KeyBooks> {
        let t = self.shard.time_at(stamp);
        self.shard.list_records(t, policy, from, max_keys, |items, resolved, state, record| {
            let wallet = record.wallet();
            let key = String::from_utf8_lossy(&record.name).into_owned();
            let lots = wallet.map(|wallet| CreditLot::all(wallet, t)).unwrap_or_default();
            let resets = wallet.map(ResetTotal::all).unwrap_or_default();
            let totals = Vec::from_iter(self.shard.windows(resolved, state, &record.name, t).filter(|it| it.used > 0));
            let rows = 1 + ROWS_PER_LOT * lots.len() + totals.len() + resets.len();
            let credits = KeyCredits { key, balance: state.balance(t), lots };
            items.push(KeyBooks { credits, at: t, debt: wallet.map_or(0, Wallet::debt), totals, resets });
            rows
        })
    }
}
