//! Splits: a shard gives the upper part of its range to a new shard, its *child*.
//!
//! ```text
//!            entries up to the split           later entries
//!  parent    ├────────── 1 ──────────┤   ─►    ├──── 1 ────┤
//!  child                                                   ├──── 4 ────┤
//! ```
//!
//! Both start from the whole state and share its memory, so a split takes the same time for any number of keys. The
//! sweep then drops the *foreign* keys on each side. Until it has, they are part of the digest, of snapshots and of the
//! memory accounts, but no command can reach them.
//!
//! Sessions stay with the parent. Foreign idempotency records are swept too. Both sides keep those from before version
//! 5 until they expire.
//!
//! Invariants:
//! - A command is executed only by the shard that owns its *anchor*: its [home](crate::RecordOptions::home) if it has
//!   one, and otherwise its first key. So only one copy of a record is ever used for a given anchor.
//! - A check needs all of its keys. A refund, settlement or renewal skips the keys that the shard does not own, and its
//!   sender finds those with [`Shard::range_at`].
//! - The child's log continues after the index of the split, so the positions of a key's receipts stay ordered.

use std::sync;

use super::Shard;
use super::keys::sweep::Sweep;
use super::session::Sessions;
use crate::answer::Answer;
use crate::command::{Bounds, ShardCommand};
use crate::digest::Hash;
use crate::ids::{Index, ShardId};
use crate::ring::HashRange;
use crate::shard::inspect::Inspection;
use crate::units::Stamp;
use crate::version::ShardVersion;

/// The shard that applied the entries before a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ancestor {
    pub(super) shard: ShardId,
    pub(super) range: HashRange,
    /// The index of the split.
    pub(super) until: Index,
}

/// The splits that led to a shard, and what they have left in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lineage {
    /// One entry per split, oldest first.
    pub(super) ancestors: Vec<Ancestor>,
    /// The time by which all idempotency records from before the last split have expired.
    pub(super) shares_records_until: Stamp,
}

impl Lineage {
    pub(super) fn hash(&self, hash: Hash, sweep: &Sweep) -> Hash {
        let hash = hash.word(sweep.has_foreign_keys.into()).word(sweep.has_foreign_resets.into());
        self.ancestors.iter().fold(hash.word(self.shares_records_until.0 as u64), |hash, ancestor| {
            let Ancestor { shard, range, until } = *ancestor;
            hash.word(shard.0.into()).word(range.start).word(range.end_inclusive).word(until.0)
        })
    }
}

impl Shard {
    /// Gives the hashes from `at` on to a new shard with the ID `child`, and returns that shard. `index` is the last
    /// entry that both have applied. Returns `None`, changing nothing, unless both would own some hashes.
    ///
    /// A replica splits only through [`ShardEntry::Split`](crate::ShardEntry::Split). This is for offline tools.
    ///
    /// ```
    /// use quorate_core::{HashRange, Index, Shard, ShardId};
    /// let mut parent = Shard::new(ShardId(1), HashRange::WHOLE);
    /// let child = parent.split_off(ShardId(2), 100, Index(7)).unwrap();
    /// assert_eq!((parent.arc().end_inclusive, child.arc().start, child.inspect().parent()), (99, 100, Some(ShardId(1))));
    /// assert!(parent.split_off(ShardId(2), 100, Index(8)).is_none());
    /// ```
    pub fn split_off(&mut self, child: ShardId, at: u64, index: Index) -> Option<Shard> {
        if at == self.arc.start || !self.arc.contains(at) {
            return None;
        }
        self.lineage.ancestors.push(Ancestor { shard: self.shard, range: self.arc, until: index });
        self.lineage.shares_records_until = self.records.last_expiry().unwrap_or_default();
        self.keys.sweep.restart(self.stamp());
        self.keys.assignments.start_sweep();
        if self.version().rules().request_ids {
            self.records.start_sweep();
        }
        // Bounds that were planned for the whole range suit neither half.
        if let Some(resized) = &mut self.keys.resized {
            resized.generation += 1;
        }
        let mut upper =
            Shard { shard: child, sessions: Sessions::new(child), records: self.records.split(), ..self.fork() };
        upper.keys.evicted = 0;
        if crate::planted!(ChildLacksTime) {
            upper.keys.stamp = Stamp(0);
        }
        if crate::planted!(ChildLacksRecords) {
            upper.records = Default::default();
        }
        if crate::planted!(ChildLacksKeys) {
            *upper.keys.corrupt_table() = Default::default();
        }
        if crate::planted!(ChildLacksVersion) {
            upper.keys.version = ShardVersion::FIRST;
        }
        if crate::planted!(ChildLacksLag) {
            upper.lag = Default::default();
        }
        let whole = self.arc;
        upper.narrow(HashRange { start: at, ..whole });
        self.narrow(HashRange { end_inclusive: at - 1, ..whole });
        // Both halves must name the same owner for a receipt from before the split, and each hash has one owner after it.
        assert!([&*self, &upper].iter().all(|half| half.lineage.ancestors.last().is_some_and(|it| it.range == whole)));
        assert!(self.arc.contains(whole.start) && !self.arc.contains(at) && upper.arc.contains(whole.end_inclusive));
        Some(upper)
    }

    pub(super) fn narrow(&mut self, range: HashRange) {
        (self.arc, self.keys.owned, self.config_hash) = (range, range, sync::OnceLock::new());
    }

    /// Applies a split entry. A repeated one finds the hashes gone, and does nothing.
    pub(super) fn split(&mut self, child: ShardId, at: u64, index: Index) -> Answer {
        debug_assert!(!self.escrow.is_open(), "an early grant could reach a key that has moved");
        self.child = self.split_off(child, at, index).map(Box::new);
        Answer::Done
    }

    /// Returns the child that the last [`ShardEntry::Split`](crate::ShardEntry::Split) created, once.
    pub fn take_child(&mut self) -> Option<Shard> {
        self.child.take().map(|child| *child)
    }

    /// Returns the range that the shard, or its ancestor, owned when it applied the entry at `index`.
    pub fn range_at(&self, index: Index) -> HashRange {
        self.ancestor_at(index).map_or(self.arc, |ancestor| ancestor.range)
    }

    /// Returns the shard that applied the entry at `index`.
    pub(super) fn shard_at(&self, index: Index) -> ShardId {
        if crate::planted!(InheritedRecordNamesChild) {
            return self.shard;
        }
        self.ancestor_at(index).map_or(self.shard, |ancestor| ancestor.shard)
    }

    fn ancestor_at(&self, index: Index) -> Option<&Ancestor> {
        self.lineage.ancestors.iter().find(|ancestor| index <= ancestor.until)
    }

    /// Returns whether this shard is the one to execute `command`.
    #[inline]
    pub(super) fn owns_anchor(&self, command: &ShardCommand) -> bool {
        if crate::planted!(ParentAcceptsMovedRefund)
            && matches!(command, ShardCommand::Refund { .. } | ShardCommand::Settle { .. })
        {
            return true;
        }
        if self.lineage.ancestors.is_empty() {
            return true;
        }
        let anchor = match command {
            ShardCommand::Idempotent(command) => command.anchor(),
            _ => command.keys().next().map(|(_, key)| key.ring),
        };
        anchor.is_none_or(|hash| self.keys.owned.contains(hash))
    }
}

impl Inspection<'_> {
    /// Returns the shard that this one was split from, or `None` if it is as old as its cluster.
    pub fn parent(self) -> Option<ShardId> {
        self.shard
            .lineage
            .ancestors
            .iter()
            .rev()
            .map(|ancestor| ancestor.shard)
            .find(|shard| *shard != self.shard.shard)
    }

    /// Returns whether the sweep has yet to drop keys that a split has given to another shard. They count in
    /// [`usage`](Shard::usage).
    pub fn has_foreign_keys(self) -> bool {
        self.shard.keys.sweep.has_foreign_keys
            || self.shard.keys.sweep.has_foreign_resets
            || self.shard.keys.assignments.sweep_cursor.is_some()
    }

    /// Returns `wanted`, but with the current bound for each budget that would shrink while it still counts state of the
    /// other side of a split. A shard would otherwise seem full.
    pub fn bounds_after_split(self, mut wanted: Bounds) -> Bounds {
        if self.shard.keys.resized.is_some() {
            return self.shard.keep_resized(wanted);
        }
        if self.has_foreign_keys() {
            wanted.keys = wanted.keys.max(self.shard.keys.bounds.keys);
            wanted.log_bytes = wanted.log_bytes.max(self.shard.keys.bounds.log_bytes);
        }
        if self.shard.stamp() < self.shard.lineage.shares_records_until {
            wanted.session_bytes = wanted.session_bytes.max(self.shard.keys.bounds.session_bytes);
        }
        wanted
    }
}
