//! The bounds of a shard's memory budgets, and the figures from which the cluster plans them.
//!
//! A shard starts with fixed [`Bounds`]. From its first [`Resize`] on, each budget has a bound of its own, which follows
//! its use.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::Shard;
use super::idempotency::Pool;
use super::keys::shares::Budget;
use crate::command::{Bounds, Resize};
use crate::digest::{Hash, Part};
use crate::ids::Position;
use crate::shard::inspect::Inspection;
use crate::table::Key;

/// The number of keys from which a shard estimates whether one `{tag}` fills it.
const SAMPLED_KEYS: usize = 4096;

/// A cut must leave a budget at least one free part for this many that it holds.
const HELD_PER_FREE_AFTER_CUT: u64 = 32;

/// The bounds for which [`Bounds`] has no field.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resized {
    /// Increases with each resize and split, so that a delayed command cannot undo a later one.
    pub(super) generation: u64,
    pub(super) key_bytes: u64,
    pub(super) handle_bytes: u64,
}

impl Resized {
    pub(super) fn hash(self) -> u128 {
        Hash::of(Part::Budgets).word(self.generation).word(self.key_bytes).word(self.handle_bytes).end()
    }
}

/// The use of one budget by all owners, in keys or bytes.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct BudgetStatus {
    pub held: u64,
    pub bound: u64,
    /// An estimate of the part of `held` that belongs to the other side of a split, and shares its memory.
    pub foreign: u64,
}

impl Shard {
    /// Returns the foreign part of `held`, assuming that it is half of what the sweep has yet to visit.
    fn foreign_part(&self, held: u64) -> u64 {
        if !self.keys.sweep.has_foreign_keys {
            return 0;
        }
        let unswept = u128::from(u64::MAX - self.keys.sweep.keys.cursor.fingerprint.table);
        (u128::from(held) * unswept / (u128::from(u64::MAX) + unswept)) as u64
    }

    pub(super) fn bound(&self, budget: Budget) -> u64 {
        match (budget, self.keys.resized) {
            (Budget::Keys, _) => self.keys.bounds.keys,
            (Budget::LogBytes, _) => self.keys.bounds.log_bytes,
            (Budget::IdempotencyKeys, Some(resized)) => resized.key_bytes,
            (Budget::Handles, Some(resized)) => resized.handle_bytes,
            (_, None) => self.keys.bounds.session_bytes,
        }
    }

    /// Returns `bounds` with those that only a [`Resize`] may change as they are.
    pub(super) fn keep_resized(&self, bounds: Bounds) -> Bounds {
        let Bounds { keys, log_bytes, .. } = if self.keys.resized.is_some() { self.keys.bounds } else { bounds };
        Bounds { keys, log_bytes, ..bounds }
    }

    /// Evicts unenforced keys so that `budget` fits the bound `target`. Returns whether that bound leaves enough free: a
    /// flood may have filled the budget since the cut was planned, which would leave nothing for the other owners.
    fn secure_cut(&mut self, budget: Budget, target: u64, position: Position) -> bool {
        let before = self.inspect().budget(budget);
        let cut = before.bound.saturating_sub(target);
        let surplus = before.held.saturating_sub(Budget::one_owner(target));
        self.keys.evict_for_cut(budget, cut.min(surplus), position);
        let held = self.inspect().budget(budget).held;
        before.held - held >= cut || target >= held + held / HELD_PER_FREE_AFTER_CUT
    }

    /// Applies `resize`, unless it is out of date. Returns whether it did. A refused cut may still have evicted keys.
    pub(super) fn resize(&mut self, resize: &Resize, position: Position) -> bool {
        if resize.generation != self.inspect().bounds_generation() {
            return false;
        }
        // Records come first, because their refusal needs no eviction.
        for (budget, target) in Budget::ALL.into_iter().zip(resize.bounds).rev() {
            if resize.generation > 0 && !self.secure_cut(budget, target, position) {
                return false;
            }
        }
        let [keys, log_bytes, key_bytes, handle_bytes] = Budget::ALL.map(|budget| {
            // After the first resize, any excess comes from the operators' reserve. Raising the bound would renew that.
            resize.bounds[budget as usize].max(if resize.generation == 0 {
                self.inspect().budget(budget).held
            } else {
                0
            })
        });
        self.keys.bounds = Bounds { keys, log_bytes, ..self.keys.bounds };
        self.keys.resized = Some(Resized { generation: resize.generation + 1, key_bytes, handle_bytes });
        self.config_hash = OnceLock::new();
        true
    }
}

impl Inspection<'_> {
    /// Returns the generation of the bounds, which is 0 before the first [`Resize`].
    pub fn bounds_generation(self) -> u64 {
        self.shard.keys.resized.map_or(0, |resized| resized.generation)
    }

    /// Returns how much of `budget` is in use, and its bound.
    pub fn budget(self, budget: Budget) -> BudgetStatus {
        let (held, foreign) = match budget {
            Budget::Keys | Budget::LogBytes => {
                let (held, _) = self.shard.keys.table_use(budget);
                (held, self.shard.foreign_part(held))
            }
            Budget::IdempotencyKeys => {
                (self.idempotency_usage().key_bytes, self.shard.records.shared_bytes(Pool::Keys) / 2)
            }
            Budget::Handles => {
                (self.idempotency_usage().handle_bytes, self.shard.records.shared_bytes(Pool::Handles) / 2)
            }
        };
        BudgetStatus { held, bound: self.shard.bound(budget), foreign: foreign.min(held) }
    }

    /// Returns an upper bound on the keys or bytes of `budget` that cuts of its bound can evict.
    pub fn evictable(self, budget: Budget) -> u64 {
        self.shard.keys.evictable(budget)
    }

    /// Returns whether a split would relieve `budget`: the last one has had its effect, and no `{tag}` holds three
    /// quarters of a sample.
    pub fn would_gain_from_split(self, budget: Budget) -> bool {
        let keys = self.shard.keys.table().from(Key::default()).take(SAMPLED_KEYS);
        let sample: Vec<(u64, u64)> = match budget {
            _ if self.has_foreign_keys() => return false,
            Budget::Keys => keys.map(|(key, _)| (key.fingerprint.ring, 1)).collect(),
            Budget::LogBytes => {
                keys.map(|(key, _)| (key.fingerprint.ring, 1 + self.shard.keys.table().log_bytes_of(key))).collect()
            }
            _ if self.shard.records.is_sweeping() || self.budget(budget).foreign > self.budget(budget).held / 8 => {
                return false;
            }
            Budget::IdempotencyKeys => self.shard.records.homes(Pool::Keys).map(|home| (home, 1)).collect(),
            Budget::Handles => self.shard.records.homes(Pool::Handles).map(|home| (home, 1)).collect(),
        };
        // Assignments are not in the table, and few of them can have one tag.
        if budget == Budget::LogBytes && 3 * self.shard.keys.assignments.bytes() > self.shard.keys.table().log_bytes() {
            return true;
        }
        let mut by_hash: BTreeMap<u64, u64> = BTreeMap::new();
        for (hash, amount) in sample {
            *by_hash.entry(hash).or_default() += amount;
        }
        by_hash.values().max().is_some_and(|largest| 4 * largest < 3 * by_hash.values().sum::<u64>())
    }
}
