//! A shard's keys, and the accounts of their memory.
//!
//! A command [resolves](resolved) a key, secures capacity ([`eviction`], [`space`]) within its policy's
//! [share](shares), and then loads and stores its [state](states). The [`sweep`] drops what has recovered.
//!
//! Invariant: only this module changes the table and the reset records. Each change updates the count of keys in the
//! policy's generation, and the time at which the sweep is due.

pub(super) mod eviction;
mod expiries;
mod fast_path;
mod reassign;
pub(super) mod resets;
pub(super) mod resolved;
pub(crate) mod shares;
pub(super) mod space;
pub(super) mod states;
pub(super) mod sweep;

use std::collections::BTreeMap;

use self::expiries::Expiries;
use self::resets::{Reset, Resets};
use self::shares::Refusals;
use self::sweep::Sweep;
use super::billing::assignments::Assignments;
use super::budgets::Resized;
use super::installed::InstalledPolicies;
use crate::command::Bounds;
use crate::ids::Position;
use crate::invariant::{InvariantError, ensure_equal};
use crate::ring::HashRange;
use crate::table::{Key, Table};
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The key table, with the time, policies and plans that give its states their meaning.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    table: Table,
    resets: Resets,
    pub(super) installed: InstalledPolicies,
    pub(super) assignments: Assignments,
    /// The hashes that commands may name: the shard's range once it has taken part in a split. Before that, only the
    /// node checks them.
    pub(super) owned: HashRange,
    pub(super) version: ShardVersion,
    pub(super) stamp: Stamp,
    /// A log position that divides the charges from before a change of a plan that is due from those after it. Each step of an
    /// entry sets it, so it is not replicated state.
    pub(super) position: Position,
    pub(super) bounds: Bounds,
    /// The rest of the bounds, once they follow use.
    pub(super) resized: Option<Resized>,
    pub(super) sweep: Sweep,
    pub(super) evicted: u64,
    /// For operators only. Not replicated state.
    pub(super) refusals: Refusals,
    /// The number of totals that were dropped for lack of memory, and the time of the last. Not replicated state.
    pub(super) dropped_totals: (u64, Stamp),
    /// For the leader's rollbacks only. Not replicated state.
    expiries: Expiries,
    /// Whether the sweep also advances with logical time. Not replicated state: only an offline replay turns it off.
    pub(super) sweeps_by_time: bool,
}

impl Keys {
    pub(super) fn new() -> Keys {
        Keys {
            table: Table::default(),
            resets: Resets::default(),
            installed: InstalledPolicies::new(),
            assignments: Assignments::default(),
            owned: HashRange::WHOLE,
            version: ShardVersion::FIRST,
            stamp: Stamp(0),
            position: Position::default(),
            bounds: Bounds::default(),
            resized: None,
            sweep: Sweep::default(),
            evicted: 0,
            dropped_totals: (0, Stamp(0)),
            refusals: Refusals::default(),
            expiries: Expiries::default(),
            sweeps_by_time: true,
        }
    }

    /// Returns a copy of the replicated state, which shares its memory until one of the two changes.
    pub(super) fn fork(&self) -> Keys {
        Keys {
            table: self.table.clone(),
            resets: self.resets.clone(),
            installed: self.installed.clone(),
            assignments: self.assignments.clone(),
            refusals: Refusals::default(),
            expiries: Expiries::default(),
            ..*self
        }
    }

    #[inline]
    /// Returns whether the shard's version has totals that follow their charges.
    pub(super) fn tracks_totals(&self) -> bool {
        self.version.rules().subscriptions
    }

    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    pub(super) fn resets(&self) -> &Resets {
        &self.resets
    }

    pub(super) fn record_reset(&mut self, key: Key, reset: Reset) {
        self.resets.put(key, reset);
        self.sweep.note_reset(reset.until);
    }

    /// Adds a reset record from a snapshot, which also has the state of the sweep.
    pub(super) fn restore_reset(&mut self, key: Key, reset: Reset) {
        self.resets.put(key, reset);
    }

    /// Returns the table for a change that bypasses the accounts. Only tests and planted faults call this.
    pub(super) fn corrupt_table(&mut self) -> &mut Table {
        &mut self.table
    }

    /// Recounts the keys, their bytes, the assignments and the reset records.
    pub(super) fn verify(&self) -> Result<(), InvariantError> {
        self.table.verify()?;
        self.verify_generations()?;
        self.assignments.verify()?;
        ensure_equal("the number of reset records", self.resets.len(), self.resets.from(Key::default()).count() as u64)
    }

    fn verify_generations(&self) -> Result<(), InvariantError> {
        let mut kept = BTreeMap::new();
        for history in self.installed.histories() {
            let newest_first = [history.keys].into_iter().chain(history.past.iter().rev().map(|past| past.keys));
            for (behind, keys) in (0..).zip(newest_first).filter(|(_, keys)| *keys > 0) {
                kept.insert((history.id, history.generation.wrapping_sub(behind) as u8), keys);
            }
        }
        let mut recounted = BTreeMap::new();
        // The keys of a removed policy belong to no share while they wait for the sweep.
        for (key, entry) in self.table.from(Key::default()).filter(|(key, _)| self.installed.find(key.policy).is_some())
        {
            *recounted.entry((key.policy, entry.generation)).or_default() += 1;
        }
        ensure_equal("the keys of each policy and generation", kept, recounted)
    }
}
