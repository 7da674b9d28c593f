//! Adds and voids lots of credits, and lists balances.

use super::Shard;
use super::keys::states::Loaded;
use super::listing::{Cursor, Page};
use crate::answer::{Decision, LimitAnswer, Refusal};
use crate::command::{Credit, Expiry};
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::limit::wallet::{Lot, NEVER, Wallet};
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
    /// The lots whose IDs are still kept, in spending order. A listing of many keys leaves them out.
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
    /// The units that were lost to its expiry or void.
    pub lost: u64,
    /// Its expiry, if it has one.
    pub expires: Option<Stamp>,
    /// The time at which it was voided.
    pub voided_at: Option<Stamp>,
}

impl CreditLot {
    fn new(lot: &Lot, t: Stamp) -> CreditLot {
        let (left, lost) = if lot.is_live(t) { (lot.left, 0) } else { (0, lot.left) };
        let [expires, voided_at] = [lot.expires, lot.voided_at].map(|at| (at != NEVER).then_some(at));
        CreditLot { id: lot.id.to_string(), units: lot.units, left, lost, expires, voided_at }
    }
}

impl Shard {
    /// Executes the command. [`Answer::credited`](crate::Answer::credited) reads the result.
    pub(super) fn credit(&mut self, Credit { policy, key, change }: &Credit) -> Result<Decision, Refusal> {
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
        let known = state.wallet().and_then(|wallet| wallet.lot(&change.id)).map(|lot| lot.units);
        let problem = match (known, change.units) {
            (Some(added @ 1..), Some(units)) if added != units => Some(reasons::LOT_REUSED),
            (Some(_), _) => None,
            (None, units) => state.wallet().and_then(|wallet| wallet.refusal(units.is_some(), t)),
        };
        if let Some(problem) = problem {
            return Err(Refusal::Invalid(problem));
        }
        if known.is_none() && !self.keys.secure_lot(&resolved, Wallet::growth(&change.id)) {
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
            && let Some(lot) = wallet.lots.iter_mut().find(|lot| *lot.id == *change.id && lot.is_live(t))
            && lot.expires < expires
        {
            (lot.expires, lot.idle_from) = (expires, expires);
            wallet.lots.sort_by_key(|lot| lot.expires);
        }
        let changed = match change.units {
            Some(_) if known.is_some() => false,
            Some(units) => {
                wallet.add(&change.id, units, expires, t);
                true
            }
            None => wallet.void(&change.id, t),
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

    /// Returns a key's balance and lots at `stamp` (or at the shard's time, if later). `text` is the key's. Returns `None` if
    /// the policy is not installed, or a split has moved the key.
    pub fn key_credits(&self, stamp: Stamp, policy: PolicyId, key: Fingerprint, text: &str) -> Option<KeyCredits> {
        let t = self.time_at(stamp);
        let state = self.keys.stored_state(&self.keys.resolve_key_at(policy, key, t).ok()?, t);
        let lots =
            state.wallet().into_iter().flat_map(|wallet| &wallet.lots).map(|lot| CreditLot::new(lot, t)).collect();
        Some(KeyCredits { key: text.to_owned(), balance: state.balance(t), lots })
    }

    /// Lists the balances of at most `max_keys` keys that have a debt, or a lot whose ID is still kept.
    pub fn balances(&self, stamp: Stamp, policy: PolicyId, from: Cursor, max_keys: usize) -> Page<KeyCredits> {
        let t = self.time_at(stamp);
        self.list_records(t, policy, from, max_keys, |items, _, _, record| {
            if let Some(wallet) = record.wallet() {
                let key = String::from_utf8_lossy(&record.name).into_owned();
                items.push(KeyCredits { key, balance: wallet.balance(t), lots: Vec::new() });
            }
        })
    }
}
