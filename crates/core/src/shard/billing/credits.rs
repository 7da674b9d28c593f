//! Adds and voids lots of credits, and lists balances.

use super::listing::{Cursor, Page};
use crate::answer::{Decision, LimitAnswer, Refusal};
use crate::command::{Credit, Expiry};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::billing::lots::{Lot, Moment, NEVER};
use crate::limit::billing::wallet::Wallet;
use crate::shard::Shard;
use crate::shard::billing::Billing;
use crate::shard::keys::states::Loaded;
use crate::units::Stamp;
use crate::{caps, reasons};

/// The credits of one key under one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyCredits {
    /// The key. Bytes that are not UTF-8 appear as U+FFFD.
    pub key: String,
    /// The units that its live lots have left, minus its debt.
    pub balance: i64,
    /// The lots whose IDs are still kept, in spending order. A listing has them only on request.
    pub lots: Vec<CreditLot>,
}

/// Units that were bought or given once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CreditLot {
    /// The ID with which it was added.
    pub id: String,
    /// The units that were added, or 0 if the ID was voided first.
    pub units: u64,
    /// The units that can still be spent.
    pub left: u64,
    /// The units that were lost to its expiry or voids.
    pub lost: u64,
    /// Its expiry, if it has one.
    pub expires: Option<Stamp>,
    /// The time at which it was voided.
    pub voided_at: Option<Stamp>,
    /// The time at which it was added. It is `None` if that was below cluster version 7, or has not happened.
    pub added_at: Option<Stamp>,
    /// The units of its largest partial void. Those that were spent before are not lost, unless they return.
    pub void_units: Option<u64>,
}

/// The rows of a page that one listed lot counts as, because its ID may be long.
pub(super) const ROWS_PER_LOT: usize = 4;

impl CreditLot {
    /// Returns the units that the key has used.
    pub fn spent(&self) -> u64 {
        self.units.saturating_sub(self.left).saturating_sub(self.lost)
    }

    pub(super) fn all(wallet: &Wallet, t: Stamp) -> Vec<CreditLot> {
        wallet.lots.iter().map(|lot| CreditLot::new(lot, t)).collect()
    }

    fn new(lot: &Lot, t: Stamp) -> CreditLot {
        let (left, lost) = if lot.is_live(t) { (lot.left, 0) } else { (0, lot.left) };
        let known = |at: Stamp| (at != NEVER).then_some(at);
        CreditLot {
            id: lot.id.to_string(),
            units: lot.units,
            left,
            lost: lost + lot.collected(),
            expires: known(lot.expires),
            voided_at: known(lot.voided_at),
            added_at: known(lot.added_at),
            void_units: lot.partial_void.as_ref().map(|void| void.units),
        }
    }
}

impl Shard {
    /// Executes the command. [`Answer::credited`](crate::Answer::credited) reads the result.
    pub(in crate::shard) fn credit(
        &mut self,
        Credit { policy, key, change }: &Credit,
        position: Position,
    ) -> Result<Decision, Refusal> {
        let (resolved, t) = (self.keys.resolve_key(*policy, *key)?, self.stamp());
        if !self.keys.installed.policy(resolved.policy_index).credits {
            return Err(Refusal::Invalid(reasons::NO_CREDITS));
        }
        if let Some(problem) = change.problem() {
            return Err(Refusal::Invalid(problem));
        }
        let state = self.keys.stored_state(&resolved, t);
        let before = state.balance(t);
        if self.keys.resets().has_erased_lot(resolved.key, &change.id, t) {
            return Ok(self.credited(*policy, false, before, before));
        }
        let known = state.wallet().and_then(|wallet| wallet.lot(&change.id));
        let (is_new_id, format) = (known.is_none(), self.keys.effective(&resolved).wallet_format());
        let adds_units = change.units.is_some() && known.is_none_or(Lot::is_awaited);
        let problem = match (known.map(|lot| lot.units), change.units) {
            (Some(added @ 1..), Some(units)) if added != units => Some(reasons::LOT_REUSED),
            _ => state.wallet().and_then(|wallet| wallet.refusal(is_new_id, adds_units, format, t)),
        };
        if let Some(problem) = problem {
            return Err(Refusal::Invalid(problem));
        }
        if is_new_id && !self.keys.secure_lot(&resolved, Wallet::growth(&change.id, format)) {
            return Err(Refusal::TableFull);
        }

        let Loaded { mut state, origin } = self.keys.load(&resolved);
        let limit = self.keys.effective(&resolved);
        // The end of the period is that of the recorded total, which may be set aside.
        limit.open_record(&mut state, t);
        let expires = match change.expiry {
            Expiry::Never => NEVER,
            Expiry::PeriodEnd => limit.window_at(&state, t).map_or(t, |window| window.end),
            Expiry::At { instant } => Stamp(instant.0.clamp(0, caps::LONGEST_US)),
        };
        let wallet = limit.open_wallet(&mut state, t);
        if crate::planted!(RepeatedAddExtendsLot)
            && change.units.is_some()
            && let Some(at) = wallet.lots.iter().position(|lot| *lot.id == *change.id && lot.is_live(t))
            && wallet.lots[at].expires < expires
        {
            wallet.lots.edit_all(|lots| {
                (lots[at].expires, lots[at].idle_from) = (expires, expires);
                lots.sort_by_key(|lot| lot.expires);
            });
        }
        let changed = match (change.units, change.void_units) {
            (Some(_), _) if !adds_units => false,
            (Some(units), _) => {
                wallet.add(&change.id, units, expires, Moment { time: t, position });
                true
            }
            (None, Some(units)) => wallet.void_part(&change.id, units, t),
            (None, None) => wallet.void(&change.id, t),
        };
        let balance = wallet.balance(t);
        if let Some(record) = &mut state.annotate().record {
            record.name = change.key.as_bytes().into();
        }
        self.keys.store(&resolved, state, origin);
        Ok(self.credited(*policy, changed, before, balance))
    }

    fn credited(&self, policy: PolicyId, changed: bool, before: i64, balance: i64) -> Decision {
        let answer = LimitAnswer { policy, allowed: true, charged: changed, ..LimitAnswer::default() };
        let mut answer = answer.with_used(balance.abs_diff(before));
        answer.set_credits(balance);
        Decision::single(answer, self.policy_version())
    }

    fn list_wallets(
        &self,
        t: Stamp,
        policy: PolicyId,
        from: Cursor,
        max_keys: usize,
        lots: fn(&Wallet, Stamp) -> Vec<CreditLot>,
    ) -> Page<KeyCredits> {
        self.list_records(t, policy, from, max_keys, |items, _, _, record| {
            let Some(wallet) = record.wallet() else { return 0 };
            let (key, lots) = (String::from_utf8_lossy(&record.name).into_owned(), lots(wallet, t));
            let rows = 1 + ROWS_PER_LOT * lots.len();
            items.push(KeyCredits { key, balance: wallet.balance(t), lots });
            rows
        })
    }
}

impl Billing<'_> {
    /// Returns a key's balance and lots at `stamp` (or at the shard's time, if later). `text` is the key's. Returns `None` if
    /// the policy is not installed, or a split has moved the key.
    pub fn key_credits(self, stamp: Stamp, policy: PolicyId, key: Fingerprint, text: &str) -> Option<KeyCredits> {
        let t = self.shard.time_at(stamp);
        let state = self.shard.keys.stored_state(&self.shard.keys.resolve_key_at(policy, key, t).ok()?, t);
        let lots = state.wallet().map(|wallet| CreditLot::all(wallet, t)).unwrap_or_default();
        Some(KeyCredits { key: text.to_owned(), balance: state.balance(t), lots })
    }

    /// Returns the expiry of a key's lot, if it has both.
    pub fn lot_expiry(self, policy: PolicyId, key: Fingerprint, id: &str) -> Option<Stamp> {
        let state = self.shard.keys.stored_state(&self.shard.keys.resolve_key(policy, key).ok()?, self.shard.stamp());
        Some(state.wallet()?.lot(id)?.expires).filter(|expires| *expires != NEVER)
    }

    /// Lists the balances of at most `max_keys` keys that have a debt, or a lot whose ID is still kept.
    pub fn balances(self, stamp: Stamp, policy: PolicyId, from: Cursor, max_keys: usize) -> Page<KeyCredits> {
        self.shard.list_wallets(self.shard.time_at(stamp), policy, from, max_keys, |_, _| Vec::new())
    }

    /// Like [`balances`](Self::balances), with each key's lots.
    pub fn lots(self, stamp: Stamp, policy: PolicyId, from: Cursor, max_keys: usize) -> Page<KeyCredits> {
        self.shard.list_wallets(self.shard.time_at(stamp), policy, from, max_keys, CreditLot::all)
    }
}
