//! Decides with a key's [wallet](super::wallet), and keeps it in step with the key's totals.
//!
//! A total counts all use, so the algorithm charges it as always. Credits only raise the limit that it is held to.
//!
//! Invariant: a total's credits are part of its usage.

use std::sync::Arc;

use super::lots::{Format, Moment};
use super::wallet::{Return, Wallet};
use crate::limit::verdict::{LimitStatus, Verdict};
use crate::limit::{EffectiveLimit, State, UsageRecord};
use crate::policy::Mode;
use crate::units::{Micros, Stamp};

impl State {
    pub(crate) fn wallet(&self) -> Option<&Wallet> {
        self.running()?.wallet.as_deref()
    }

    pub(crate) fn balance(&self, t: Stamp) -> i64 {
        self.wallet().map_or(0, |wallet| wallet.balance(t))
    }

    fn available_credits(&self, t: Stamp) -> u64 {
        self.wallet().map_or(0, |wallet| wallet.available(t))
    }

    /// Returns the part of the running total that has come from credits.
    pub(crate) fn spent_credits(&self) -> u64 {
        self.wallet().map_or(0, Wallet::spent)
    }
}

impl EffectiveLimit<'_> {
    /// Returns whether the key's balance affects its verdicts. An override of the window, which can only be older than the
    /// policy's `credits`, suspends that while it sets the total aside.
    #[inline]
    pub(crate) fn counts_credits(&self, state: &State) -> bool {
        self.policy.credits && !self.sets_aside(state)
    }

    /// Returns whether use beyond the key's allowance takes credits.
    #[inline]
    pub(in crate::limit) fn takes_credits(&self, state: &State) -> bool {
        self.counts_credits(state) && self.policy.mode == Mode::Enforce && !self.is_unlimited(state)
    }

    /// Gives the key a record if it has none. The command must fill in its name.
    pub(crate) fn open_record(&self, state: &mut State, t: Stamp) {
        state.annotate().record.get_or_insert_with(|| UsageRecord::new(Arc::default()));
        self.track(state, t);
    }

    /// Returns the key's wallet, which is part of its [record](Self::open_record).
    pub(crate) fn open_wallet<'s>(&self, state: &'s mut State, t: Stamp) -> &'s mut Wallet {
        self.open_record(state, t);
        let wallet = state.running_mut().expect("a tracked record has a running total").wallet.get_or_insert_default();
        self.upgraded(wallet)
    }

    /// Returns the format in which the shard writes the wallets that it changes.
    pub(crate) fn wallet_format(&self) -> Format {
        if self.version.rules().partial_voids { Format::Version7 } else { Format::Version6 }
    }

    /// Returns the key's wallet for a change, if it has one.
    pub(in crate::limit) fn wallet_mut<'s>(&self, state: &'s mut State) -> Option<&'s mut Wallet> {
        Some(self.upgraded(state.running_mut()?.wallet.as_mut()?))
    }

    fn upgraded<'w>(&self, wallet: &'w mut Wallet) -> &'w mut Wallet {
        if self.wallet_format() == Format::Version7 {
            wallet.lots.upgrade();
        }
        wallet
    }

    #[inline(never)]
    pub(in crate::limit) fn status_with_credits(&self, state: &State, usual: LimitStatus, t: Stamp) -> LimitStatus {
        let covered = usual.limit.saturating_add(state.spent_credits());
        let free = covered.saturating_sub(self.used_units(state, t));
        let available = state.available_credits(t);
        LimitStatus { limit: covered.saturating_add(available), remaining: free.saturating_add(available), ..usual }
    }

    #[inline(never)]
    pub(in crate::limit) fn verdict_with_credits(&self, state: &State, needed: u64, t: Stamp) -> Verdict {
        let algorithm = self.algorithm(state);
        if needed <= self.status_with_credits(state, state.usage().status(&algorithm, t), t).remaining {
            return Verdict::granted();
        }
        let end = algorithm.next_reset(t).filter(|end| needed <= algorithm.size() + state.available_credits(*end));
        Verdict::denied(end.map(|end| Micros(end.0 - t.0)))
    }

    /// Takes credits for those of the `units` just added to the usage that exceed the allowance.
    #[inline]
    pub(in crate::limit) fn spend_credits(&self, state: &mut State, now: Moment, units: u64) {
        if self.takes_credits(state) {
            let t = now.time;
            let covered = self.algorithm(state).size().saturating_add(state.spent_credits());
            let mut excess = self.used_units(state, t).saturating_sub(covered).min(units);
            if crate::planted!(DowngradeBillsPastUse) && units > 0 {
                excess = self.used_units(state, t).saturating_sub(covered);
            }
            if excess < units
                && let Some(wallet) = self.wallet_mut(state)
            {
                wallet.note_allowance(now);
            }
            if excess > 0 {
                self.open_wallet(state, t).spend(excess, now);
            }
        }
    }

    /// Follows a change of the running total by `units`. If they are given back, `paid` is the moment of their charge, or
    /// `None` if that took no credits.
    pub(in crate::limit) fn correct_credits(&self, state: &mut State, now: Moment, units: i64, paid: Option<Moment>) {
        if units >= 0 {
            return self.spend_credits(state, now, units.unsigned_abs());
        }
        let Some(running) = state.running().filter(|running| running.wallet.is_some()) else { return };
        let (t, units, is_aside) = (now.time, units.unsigned_abs(), running.aside.is_some());
        if let Some(mut charged) = paid {
            if crate::planted!(RefundEscapesVoid) {
                charged = now;
            }
            // The usage is lowered already. If it stopped at 0, this is too much by what had nowhere to return to.
            let used = if is_aside { 0 } else { state.usage().used_units(&self.algorithm(state), t) };
            let allowance = used.saturating_add(units).saturating_sub(state.spent_credits());
            if let Some(wallet) = self.wallet_mut(state) {
                wallet.give_back(None, Return { units, charged, allowance }, now);
            }
        } else if !is_aside {
            // A negative adjustment may have returned this use already.
            let lacking = state.spent_credits().saturating_sub(self.used_units(state, t));
            let algorithm = self.algorithm(state);
            state.usage_mut().adjust(&algorithm, t, lacking as i64);
        }
    }

    /// Keeps the credits of a running total that is about to be reset, so that corrections can return them.
    pub(crate) fn close_credits(&self, state: &mut State, t: Stamp) {
        if state.wallet().is_some()
            && let Some(window) = self.window_at(state, t)
            && let Some(running) = state.running_mut()
            && let Some(wallet) = &mut running.wallet
        {
            wallet.close(running.charges, window.end, true);
        }
    }
}
