//! The sweep, which drops expired reset records and the fully recovered keys. After a forfeit, a key also waits for its
//! policy's default state to recover. The sweep also drops the overrides and blocks that have ended, and what a
//! [split](crate::shard::split) has given to another shard.
//!
//! The sweep cycles through the table in key order. It visits a few keys per applied command and more as logical time
//! passes (one round per [`ROUND_DURATION`], as long as entries arrive), up to a bound on the work of one entry. It pauses
//! while nothing can be due: each round computes the earliest recovery time, and later changes can only move that time
//! earlier. The cursor and the due time are replicated state, so a replica restored from a snapshot sweeps exactly like
//! one that replayed the log.

use smallvec::SmallVec;

use super::Keys;
use super::states::Loaded;
use crate::digest::Hash;
use crate::shard::billing::assignments::place;
use crate::table::{Entry, Key};
use crate::units::{Cost, Micros, Stamp};

/// The maximum duration of an ordinary round, provided that entries keep arriving. The one after a split can take longer.
const ROUND_DURATION: Micros = Micros(20_000_000);
/// The time for which the round after a split waits, unless a key is due. The child's first snapshot holds on to the
/// pages meanwhile, so dropping keys would only copy them.
const SPLIT_DELAY: Micros = Micros(5_000_000);
/// The least duration of that round. It is short, because every write until then copies a page that both halves share.
const SPLIT_ROUND_DURATION: Micros = Micros(5_000_000);
/// The least time that earns one visit in that round. It is about 20 times the work, which each half does between its
/// checks. At a pace that grew with the shard, entries would arrive faster than a replica can apply them.
const SPLIT_VISIT_INTERVAL: Micros = Micros(4);
/// The further time that a member, or a state outside its slot, adds to that round.
const SPLIT_SLOW_VISIT_INTERVAL: Micros = Micros(16);
/// The most time that earns visits for one entry in that round: 100 ms, at which an idle shard ticks.
const SPLIT_MAX_STEP: Micros = Micros(STEP_WORK as i64 * SPLIT_VISIT_INTERVAL.0);
/// The number of keys visited per applied command.
const KEYS_PER_COMMAND: u64 = 2;
/// The minimum number of keys visited at once, which amortizes the seek to the cursor.
const MIN_STEP_KEYS: u64 = 32;
/// The maximum number of keys visited for one log entry.
const MAX_STEP_KEYS: u64 = 65_536;
/// The maximum number of members visited for one log entry.
const MAX_STEP_MEMBERS: u64 = 1024;
/// The time that earns the storing of one due change. That rewrites all states of its key, and reads do not wait for it.
const STORE_INTERVAL: Micros = Micros(500);
/// The maximum number of due changes stored for one log entry.
const MAX_STEP_STORES: u64 = 128;
/// The least number that a lone tick stores. It is lower, because all shards of a node may get such ticks without a pause.
const TICK_STORES: u64 = 50;

/// The work that one entry spends on all rounds together, besides what its commands earn. It bounds them from version 7 on.
/// The unit is the visit of a key whose state fits its slot, and all of it takes about 5 ms.
const STEP_WORK: u64 = 25_000;
/// The work of visiting a member, a reset record or any other key.
const SLOW_VISIT_WORK: u64 = 8;
/// The work of storing a due change.
const STORE_WORK: u64 = 128;
/// The number of keys that are visited before the work is checked against its bound.
const VISITS_PER_CHECK: u64 = 256;
const _: () = assert!(MAX_STEP_MEMBERS * SLOW_VISIT_WORK + MAX_STEP_STORES * STORE_WORK < STEP_WORK);

/// Whether a step of the sweep stores or skips a scheduled change that is due.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DueChanges {
    Store,
    /// Leaves the key until the round of the members, which is paced, has stored its change.
    Skip,
}

/// The progress of one round of the sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    /// The next key to visit.
    pub(crate) cursor: Key,
    /// A lower bound on the time at which any key can be dropped.
    pub(crate) due: Stamp,
    /// A lower bound on the time at which any key that this round has visited can be dropped.
    pub(crate) visited_due: Stamp,
}

/// The state of a shard's sweep, with separate rounds for keys, reset records and members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sweep {
    pub(crate) keys: Round,
    pub(crate) resets: Round,
    /// Stores the scheduled changes that are due, and drops the times of old removals.
    pub(crate) members: Round,
    /// The number of key visits earned but not yet made.
    pub(crate) credit: u64,
    /// The peak number of keys and reset records during this round. It sets the pace, so that the sweep does not slow
    /// down as keys are dropped.
    pub(crate) peak_len: u64,
    /// Whether the sweep's first round over the keys since the last split is still running.
    pub(in crate::shard) has_foreign_keys: bool,
    /// The same for the reset records.
    pub(in crate::shard) has_foreign_resets: bool,
}

const NEVER: Stamp = Stamp(i64::MAX);

impl Default for Round {
    fn default() -> Self {
        Round { cursor: Key::default(), due: NEVER, visited_due: NEVER }
    }
}

impl Round {
    pub(super) fn note(&mut self, due: Stamp) {
        self.due = self.due.min(due);
        self.visited_due = self.visited_due.min(due);
    }

    /// Starts a new round. The finished round visited every key, so its minimum becomes the due time.
    fn wrap(&mut self) {
        *self = Round { cursor: Key::default(), due: self.visited_due, visited_due: NEVER };
    }

    pub(in crate::shard) fn hash(&self, hash: Hash) -> Hash {
        let key = self.cursor;
        let hash = hash.word(key.fingerprint.table).word(key.fingerprint.ring).word(key.policy.0.into());
        hash.word(self.due.0 as u64).word(self.visited_due.0 as u64)
    }
}

impl Sweep {
    /// Records that a key can be dropped at `due`.
    pub(in crate::shard) fn note(&mut self, due: Stamp) {
        self.keys.note(due);
    }

    /// Records that a reset record can be dropped at `due`.
    pub(in crate::shard) fn note_reset(&mut self, due: Stamp) {
        self.resets.note(due);
    }

    /// Starts the rounds after a split at `now`, which visit everything.
    pub(in crate::shard) fn restart(&mut self, now: Stamp) {
        let due = now.saturating_add(SPLIT_DELAY).min(self.due().unwrap_or(NEVER));
        let round = Round { due, ..Round::default() };
        (self.keys, self.resets) = (round, round);
        self.has_foreign_keys = true;
        self.has_foreign_resets = true;
    }

    /// Returns the earliest time at which a key or reset record may be dropped.
    pub(in crate::shard) fn due(&self) -> Option<Stamp> {
        let due = self.keys.due.min(self.resets.due).min(self.members.due);
        (due != NEVER).then_some(due)
    }

    pub(in crate::shard) fn hash(&self, hash: Hash) -> Hash {
        self.resets.hash(self.keys.hash(hash)).word(self.credit).word(self.peak_len)
    }
}

impl Keys {
    /// Does the sweep work earned by an entry with `commands` commands that advanced the shard's time from `before`.
    pub(in crate::shard) fn sweep(&mut self, commands: u64, before: Stamp) {
        self.sweep_with(commands, before, false);
    }

    /// Like [`sweep`](Self::sweep), for an entry that holds only a tick. No caller waits for it, so it stores many due
    /// changes. A leader sends such entries ahead of a change that needs all of them stored.
    pub(in crate::shard) fn sweep_at_tick(&mut self, before: Stamp) {
        self.sweep_with(1, before, self.version.rules().bounded_steps);
    }

    #[inline]
    fn sweep_with(&mut self, commands: u64, before: Stamp, hurries: bool) {
        let mut work = 0;
        if self.sweep.members.due <= self.stamp {
            let elapsed = self.elapsed(before);
            let visits = KEYS_PER_COMMAND * commands + self.assignments.len() * elapsed / ROUND_DURATION.0 as u64;
            let stores = elapsed / STORE_INTERVAL.0 as u64;
            let (least_visits, least_stores) =
                if hurries { (MAX_STEP_MEMBERS, TICK_STORES) } else { (MIN_STEP_KEYS, 1) };
            let visits = visits.clamp(least_visits, MAX_STEP_MEMBERS);
            work = self.sweep_members(visits, stores.clamp(least_stores, MAX_STEP_STORES));
        }
        if self.stamp < self.sweep.keys.due.min(self.sweep.resets.due) {
            return;
        }
        let elapsed = self.elapsed(before);
        let foreign_assignments = self.assignments.sweep_cursor.map_or(0, |_| self.assignments.len());
        self.sweep.peak_len = self.sweep.peak_len.max(self.table.len() + self.resets.len()).max(foreign_assignments);
        let follows_split = self.sweep.has_foreign_keys || foreign_assignments > 0;
        let round = if follows_split { SPLIT_ROUND_DURATION } else { ROUND_DURATION };
        let mut by_time = self.sweep.peak_len.saturating_mul(elapsed) / round.0 as u64;
        if follows_split && self.version.rules().paced_splits {
            by_time = by_time.min(self.max_visits_after_split(elapsed));
        }
        let earned = KEYS_PER_COMMAND * commands + by_time + 1;
        self.sweep.credit = self.sweep.credit.saturating_add(earned);
        if self.sweep.credit >= MIN_STEP_KEYS {
            let credit = std::mem::take(&mut self.sweep.credit).min(MAX_STEP_KEYS);
            // The pace after a split keeps within the same bound.
            if self.version.rules().bounded_steps && !follows_split && self.assignments.sweep_cursor.is_none() {
                self.sweep_within(credit, STEP_WORK + KEYS_PER_COMMAND * SLOW_VISIT_WORK * commands - work);
            } else {
                self.sweep_step(credit, DueChanges::Skip);
            }
        }
    }

    /// Like [`sweep_step`](Self::sweep_step), but stops once it has done `most_work`.
    fn sweep_within(&mut self, mut visits: u64, most_work: u64) {
        let mut work = 0;
        let (mut has_keys, mut has_resets) = (true, true);
        while visits > 0 && work < most_work && (has_keys || has_resets) {
            let count = visits.min(VISITS_PER_CHECK);
            visits -= count;
            if has_keys {
                work += self.sweep_keys(count.min(self.table.len() + 1), DueChanges::Skip);
                has_keys = self.sweep.keys.cursor != Key::default();
            }
            if has_resets {
                work += SLOW_VISIT_WORK * count.min(self.resets.len());
                self.sweep_resets(count.min(self.resets.len() + 1));
                has_resets = self.sweep.resets.cursor != Key::default();
            }
        }
    }

    /// Returns the most visits that `elapsed` microseconds earn in the round after a split.
    #[cold]
    fn max_visits_after_split(&self, elapsed: u64) -> u64 {
        // One visit covers a key and a member.
        let all = self.table.len().max(self.assignments.len()).max(1);
        let slow = self.table.overflow_len() + self.assignments.len();
        let interval = SPLIT_VISIT_INTERVAL.0 as u64 + SPLIT_SLOW_VISIT_INTERVAL.0 as u64 * slow / all;
        elapsed.min(SPLIT_MAX_STEP.0 as u64) / interval
    }

    /// Returns the microseconds since `before` that earn visits.
    fn elapsed(&self, before: Stamp) -> u64 {
        if self.sweeps_by_time { (self.stamp.0 - before.0).clamp(0, ROUND_DURATION.0) as u64 } else { 0 }
    }

    /// Stores every scheduled change that is due. This must precede a new generation of a policy with plans.
    pub(in crate::shard) fn store_due_changes(&mut self) {
        if self.sweep.members.due <= self.stamp {
            self.sweep.members = Round::default();
            self.sweep_members(self.assignments.len(), u64::MAX);
        }
    }

    /// Visits up to `visits` members, and stops early once it has stored `stores` due changes. Returns a bound on its work.
    #[inline(never)]
    fn sweep_members(&mut self, visits: u64, stores: u64) -> u64 {
        let mut members = self.assignments.from(self.sweep.members.cursor);
        let mut due_ids = Vec::new();
        for (id, member) in members.by_ref().take(visits as usize).filter(|(id, _)| self.owned.contains(id.ring)) {
            match member.due() {
                Some(due) if due <= self.stamp => due_ids.push(id),
                Some(due) => self.sweep.members.note(due),
                None => {}
            }
            if due_ids.len() as u64 == stores {
                break;
            }
        }
        let next = members.next().map(|(id, _)| place(id));
        drop(members);
        let work = SLOW_VISIT_WORK * visits.min(self.assignments.len()) + STORE_WORK * due_ids.len() as u64;
        due_ids.into_iter().for_each(|id| self.advance_member(id));
        match next {
            Some(cursor) => self.sweep.members.cursor = cursor,
            None => self.sweep.members.wrap(),
        }
        work
    }

    /// Sweeps up to `count` keys, reset records and foreign assignments each.
    pub(in crate::shard) fn sweep_some(&mut self, count: u64) {
        self.sweep_step(count, DueChanges::Store);
    }

    fn sweep_step(&mut self, count: u64, changes: DueChanges) {
        self.sweep_keys(count.min(self.table.len() + 1), changes);
        self.sweep_resets(count.min(self.resets.len() + 1));
        self.assignments.sweep(count as usize, self.owned);
        if self.assignments.sweep_cursor.is_some() {
            self.sweep.note_reset(self.stamp);
        }
    }

    /// Sweeps every key, migrating each to its policy's current generation: finishes the current round, then does a
    /// full one.
    pub(in crate::shard) fn sweep_all(&mut self) {
        self.sweep_keys(self.table.len() + 1, DueChanges::Store);
        self.sweep_keys(self.table.len() + 1, DueChanges::Store);
    }

    /// Visits up to `count` keys, and returns the work done.
    fn sweep_keys(&mut self, count: u64, changes: DueChanges) -> u64 {
        if self.sweep.has_foreign_keys && self.sweep.keys.cursor == Key::default() {
            self.table.start_halving();
        }
        let (now, installed, drops_equal) = (self.stamp, &self.installed, !self.has_shares());
        let (owned, has_assignments) = (self.owned, self.assignments.len() > 0);
        // Keys for the slow path: those of past generations or deleted policies, those whose state does not fit its
        // slot, and those that may have a plan.
        let mut slow_path_keys = Vec::new();
        let mut visited_due = NEVER;
        // The number of dropped keys per policy. Nearly all keys belong to a few policies.
        let mut dropped: SmallVec<[(usize, u64); 4]> = SmallVec::new();
        let (seen, last) = self.table.remove_where(self.sweep.keys.cursor, count as usize, |key, slot| {
            let at = installed.find(key.policy).filter(|at| installed.generation(*at) == slot.generation());
            let is_owned = owned.contains(key.fingerprint.ring);
            let (Some(at), Some(state)) = (at, slot.state()) else {
                if at.is_some() && slot.due() > now && is_owned {
                    visited_due = visited_due.min(slot.due());
                } else {
                    slow_path_keys.push(key);
                }
                return false;
            };
            if has_assignments && installed.is_planned(at) {
                slow_path_keys.push(key);
                return false;
            }
            let due = if is_owned { installed.droppable_at(at, &state, drops_equal) } else { now };
            if due > now {
                visited_due = visited_due.min(due);
                return false;
            }
            match dropped.iter_mut().find(|(policy, _)| *policy == at) {
                Some((_, keys)) => *keys += 1,
                None => dropped.push((at, 1)),
            }
            true
        });
        for (at, keys) in dropped {
            self.installed.uncount_current_keys(at, keys);
        }
        let work = seen as u64 + SLOW_VISIT_WORK * slow_path_keys.len() as u64;
        for key in slow_path_keys {
            match self.table.get(key).and_then(|entry| self.due_of(key, &entry)) {
                Some(due) if due > now || (changes == DueChanges::Skip && self.has_due_change(key)) => {
                    visited_due = visited_due.min(due);
                }
                _ => self.migrate_or_drop(key),
            }
        }
        self.sweep.keys.visited_due = self.sweep.keys.visited_due.min(visited_due);
        self.table.halve_before((seen as u64 >= count).then(|| last.next()));
        if (seen as u64) < count {
            self.sweep.keys.wrap();
            self.sweep.has_foreign_keys = false;
            self.sweep.peak_len = self.table.len() + self.resets.len();
        } else {
            self.sweep.keys.cursor = last.next();
        }
        work
    }

    fn has_due_change(&self, key: Key) -> bool {
        self.resolve_key(key.policy, key.fingerprint).is_ok_and(|resolved| resolved.has_due_change())
    }

    /// Returns the time from which a key can be dropped, or `None` if it belongs to a past generation, a deleted
    /// policy or another shard.
    fn due_of(&self, key: Key, entry: &Entry<'_>) -> Option<Stamp> {
        let at = self.installed.find(key.policy).filter(|_| self.owns(key.fingerprint))?;
        if entry.generation != self.installed.generation(at) {
            return None;
        }
        Some(self.droppable_at(&self.resolved(at, key, Cost::ZERO), &entry.state, !self.has_shares()))
    }

    /// Migrates a key to its policy's current generation. Drops the key if it is due or foreign, or its policy was
    /// deleted.
    fn migrate_or_drop(&mut self, key: Key) {
        if let Ok(resolved) = self.resolve_key(key.policy, key.fingerprint) {
            if let Loaded { state, origin: origin @ Some(_) } = self.load(&resolved) {
                self.store(&resolved, state, origin);
            }
        } else {
            self.remove(key);
        }
    }

    fn sweep_resets(&mut self, count: u64) {
        let (mut seen, mut last) = (0, Key::default());
        let mut expired = Vec::new();
        let mut visited_due = NEVER;
        for (key, reset) in self.resets.from(self.sweep.resets.cursor).take(count as usize) {
            (seen, last) = (seen + 1, key);
            if crate::planted!(ResetSweptEarly) {
                expired.push(key);
                continue;
            }
            if reset.until <= self.stamp || !self.owns(key.fingerprint) {
                expired.push(key);
            } else {
                visited_due = visited_due.min(reset.until);
            }
        }
        self.sweep.resets.visited_due = self.sweep.resets.visited_due.min(visited_due);
        for key in expired {
            self.resets.remove(key);
        }
        if seen < count {
            self.sweep.resets.wrap();
            self.sweep.has_foreign_resets = false;
        } else {
            self.sweep.resets.cursor = last.next();
        }
    }
}
