//! Finds memory for the commands that never evict: annotations, resets, refunds and the ends of windows.

use super::Keys;
use super::eviction::KEYS_SWEPT_FIRST;
use super::resolved::ResolvedLimit;
use super::shares::{Budget, Owner};
use crate::command::Charge;
use crate::limit::{State, StateWithMetadata, UsageRecord};
use crate::table::Key;

/// The bytes that the first annotation adds to a key, besides an override.
const ANNOTATION_BYTES: u64 = 256;
/// The keys and bytes beyond a resized shard's bounds that only overrides, assignments and resets may use.
const RESERVED_KEYS: u64 = 256;
const RESERVED_BYTES: u64 = 128 << 10;

/// The memory that a command may use.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Space {
    /// The share of the key's policy.
    Share,
    /// All that is free and the reserve, so that an operator can ban a key during a flood.
    AllFree,
}

impl Keys {
    /// Returns whether [all that is free](Space::AllFree) has `more` keys or log bytes.
    pub(in crate::shard) fn operator_may_take(&self, budget: Budget, more: u64) -> bool {
        let (used, bound) = self.table_use(budget);
        let reserve = match budget {
            _ if self.resized.is_none() => 0,
            Budget::Keys => RESERVED_KEYS,
            _ => RESERVED_BYTES,
        };
        used + more <= bound.saturating_add(reserve)
    }

    /// Returns whether [all that is free](Space::AllFree) has any keys and any log bytes.
    pub(in crate::shard) fn has_free_space(&self) -> bool {
        self.operator_may_take(Budget::Keys, 1) && self.operator_may_take(Budget::LogBytes, 1)
    }

    /// Returns whether `space` has capacity to annotate a key, after a short sweep if necessary. Evicts nothing.
    pub(in crate::shard) fn secure_annotation(&mut self, resolved: &ResolvedLimit, space: Space) -> bool {
        let ResolvedLimit { policy_index: at, key, .. } = *resolved;
        let fits = |keys: &Keys, budget, more| match space {
            Space::Share if keys.has_shares() => keys.admits(budget, at, more),
            _ => keys.operator_may_take(budget, 1),
        };
        let lacking = |keys: &Keys| match keys.table.get(key) {
            Some(entry) if entry.state.annotations().is_some() => None,
            None if !fits(keys, Budget::Keys, 1) => Some(Budget::Keys),
            _ => (!fits(keys, Budget::LogBytes, ANNOTATION_BYTES)).then_some(Budget::LogBytes),
        };
        self.secure(key, lacking)
    }

    fn secure(&mut self, key: Key, lacking: impl Fn(&Keys) -> Option<Budget>) -> bool {
        if lacking(self).is_none() {
            return true;
        }
        self.sweep_some(KEYS_SWEPT_FIRST);
        let Some(budget) = lacking(self) else { return true };
        self.note_refusal(budget, Owner::Policy(key.policy));
        false
    }

    /// Returns whether [all that is free](Space::AllFree) has `bytes` more for a key and its record, after a short sweep if
    /// necessary. A payment must be credited during a flood too.
    pub(in crate::shard) fn secure_lot(&mut self, resolved: &ResolvedLimit, bytes: u64) -> bool {
        let lacking = |keys: &Keys| {
            if !keys.table.has(resolved.key) && !keys.operator_may_take(Budget::Keys, 1) {
                return Some(Budget::Keys);
            }
            (!keys.operator_may_take(Budget::LogBytes, bytes + keys.log_growth(resolved, false)))
                .then_some(Budget::LogBytes)
        };
        self.secure(resolved.key, lacking)
    }

    /// Drops the oldest total of a `record` that has just got another, if the policy at index `at` has no memory for both.
    #[cold]
    pub(super) fn make_space_for_total(&mut self, at: usize, record: &mut UsageRecord) {
        if self.version.rules().yielding_totals
            && record.has_spare_total()
            && !self.admits(Budget::LogBytes, at, crate::caps::ENDED_WINDOW_BYTES)
        {
            record.ended.remove(0);
            record.ended.shrink_to_fit();
            self.dropped_totals = (self.dropped_totals.0 + 1, self.stamp);
        }
    }

    /// Returns whether a reset fits in the table. Its record normally takes the place of the key. But the key must be
    /// stored too if it keeps an annotation, or until the policy's default has recovered from a forfeit.
    pub(in crate::shard) fn has_capacity_for_reset(&mut self, resolved: &ResolvedLimit) -> bool {
        let key = resolved.key;
        let stays = |it: &StateWithMetadata| {
            it.overridden.is_some()
                || it.void.is_some()
                || it.fraction.ppm > 0
                || it.period.is_some()
                || it.record.as_ref().is_some_and(|it| !it.ended.is_empty() || it.wallet().is_some())
                || (it.record.is_some() && self.tracks_totals() && it.refundable_until > self.stamp)
        };
        let keeps_annotation = self.table.get(key).is_some_and(|entry| entry.state.annotations().is_some_and(stays));
        if !keeps_annotation && self.droppable_at(resolved, &State::NEW, true) <= self.stamp {
            return true;
        }
        let fits = |keys: &Keys| {
            let added = u64::from(!keys.table.has(key)) + u64::from(!keys.resets.has(key));
            added == 0 || keys.operator_may_take(Budget::Keys, added)
        };
        fits(self) || {
            self.sweep_some(KEYS_SWEPT_FIRST);
            fits(self)
        }
    }

    /// Returns whether units can be returned to the key of `charge`. A key that is not in the table has units to get
    /// back only after a forfeit, and then needs capacity. From version 4 on, a key with
    /// a charge that can be refunded leaves the table only by eviction.
    pub(in crate::shard) fn can_return_units(&self, charge: &Charge) -> bool {
        let fits = |limit: ResolvedLimit| {
            let growth = self.log_growth(&limit, false);
            self.admits_key(limit.policy_index)
                && (growth == 0 || self.admits(Budget::LogBytes, limit.policy_index, growth))
        };
        self.charged_limit(charge).is_none_or(fits) || self.table.has(Key::of(charge))
    }

    /// Returns the limit that `charge` was made to, or `None` if its policy was deleted or a split has moved its key.
    pub(in crate::shard) fn charged_limit(&self, charge: &Charge) -> Option<ResolvedLimit> {
        Some(ResolvedLimit { cost: charge.cost, ..self.resolve_key(charge.policy, charge.key).ok()? })
    }
}
