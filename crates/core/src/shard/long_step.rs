//! The few entries whose work grows with the shard, and that a node therefore applies off its serving thread.
//!
//! A change of the policies, or a forfeit, is lazy. But it must first store the plan changes that are due, and now and then
//! bring every key up to date. The result is the same on whichever thread that happens, so it needs no shard version.
//!
//! ```text
//!  shard ──┬── unchanged, and open to reads ──┬──► shard after the entry
//!          └─► copy of the keys ─► apply ─────┘
//! ```
//!
//! Invariant: these entries change the sessions and the idempotency records only by the passing of time.

use super::Shard;
use super::idempotency::Records;
use super::session::Sessions;
use crate::answer::Applied;
use crate::codec::entry::EntryError;
use crate::entry::ShardEntry;
use crate::ids::{Index, Term};
use crate::policy::PolicyDefs;
use crate::units::Stamp;

/// The number of policies from which installing a set is long, whatever it changes.
const MANY_POLICIES: usize = 512;

/// The application of one long entry to a copy of a shard.
#[doc(hidden)]
#[derive(Debug)]
pub struct LongStep {
    copy: Shard,
    term: Term,
    index: Index,
}

impl LongStep {
    /// Returns the time by which the first of the plan changes may be due that `shard` must store before it installs `set`.
    pub fn changes_due(shard: &Shard, set: &PolicyDefs) -> Option<Stamp> {
        let due = shard.keys.sweep.members.due;
        (due < Stamp(i64::MAX) && shard.keys.installed.changes_planned(set)).then_some(due)
    }

    /// Copies `shard` for the `entry` at `index`, if that may be long. The shard must not change until [`finish`](Self::finish).
    pub fn start(shard: &Shard, term: Term, index: Index, entry: &ShardEntry) -> Option<LongStep> {
        let installed = &shard.keys.installed;
        let (stamp, is_large) = match entry {
            ShardEntry::Policies { stamp, .. } if !shard.escrow.is_open() => {
                (*stamp, installed.histories().len() >= MANY_POLICIES)
            }
            ShardEntry::Forfeit { stamp } if shard.escrow.is_open() => (*stamp, false),
            _ => return None,
        };
        let t = shard.time_at(stamp);
        let is_long = is_large
            || shard.keys.sweep.members.due <= t
            || installed.is_out_of_generations()
            || installed.histories().iter().any(|history| history.plans.is_full(t));
        if !is_long {
            return None;
        }
        let copy = Shard {
            keys: shard.keys.clone(),
            sessions: Sessions::new(shard.shard),
            records: Records::default(),
            escrow: shard.escrow.clone(),
            run: Vec::new(),
            config_hash: shard.config_hash.clone(),
            lineage: shard.lineage.clone(),
            child: None,
            ..*shard
        };
        Some(LongStep { copy, term, index })
    }

    /// Applies the entry to the copy.
    ///
    /// # Errors
    /// Same as [`Shard::apply_log_entry`].
    pub fn apply(&mut self, entry: &ShardEntry, want_answers: bool) -> Result<Applied, EntryError> {
        let applied = self.copy.apply_log_entry(self.term, self.index, entry, want_answers)?;
        // The next digest would compute this on the serving thread.
        self.copy.contents_digest();
        Ok(applied)
    }

    /// Gives `shard` the result. The step then holds the former keys, and dropping it takes time too.
    pub fn finish(&mut self, shard: &mut Shard) {
        shard.begin(self.term, self.index, self.copy.stamp());
        std::mem::swap(&mut shard.keys, &mut self.copy.keys);
        std::mem::swap(&mut shard.escrow, &mut self.copy.escrow);
        std::mem::swap(&mut shard.config_hash, &mut self.copy.config_hash);
    }
}
