//! Compact, searchable storage for a sliding log: (time, units) entries, oldest first.
//!
//! The oldest entry is stored unencoded. Each later entry is a varint of the time since the previous entry, shifted
//! left by one bit. The low bit is set if the entry has 1 unit; otherwise a varint of the units follows. A steady
//! stream takes two or three bytes per entry.
//!
//! Every [`CHECKPOINT_INTERVAL_BYTES`], a checkpoint records the sum of all earlier entries. Searching a log of 100,000
//! entries is then a binary search of the checkpoints plus a scan of a few hundred bytes, so a flood of expensive
//! checks on a long log cannot stall the shard's other keys.
//!
//! Invariants:
//! - Times never decrease, and no entry has 0 units. Several entries may have the same time.
//! - `sum` covers the retained entries, and `dropped` the entries dropped since the log was last empty. Both are 128
//!   bits wide, so that no debt can overflow them.
//! - The contents, [`SlidingLog::coded_len`] and [`SlidingLog::digest`] depend on the entries alone. Checkpoints are
//!   only an index, and differ between a log that grew and the same log restored from a snapshot.
//! - An empty log has no window of its own.

use std::collections::VecDeque;

use crate::digest::{Hash, Part, Sum};
use crate::units::{Micros, Stamp};
use crate::varint::put_uint;

/// The distance between checkpoints in the encoded entries.
const CHECKPOINT_INTERVAL_BYTES: usize = 512;

/// The grants of one key under a sliding log policy, with their times.
#[derive(Debug, Default)]
pub(crate) struct SlidingLog {
    /// The oldest entry. Its units are 0 if the log is empty.
    first: (Stamp, u64),
    newest: Stamp,
    /// The window that the caller of the first entry has supplied, if any.
    window: Option<Micros>,
    sum: u128,
    dropped: u128,
    /// The sum of the hashes of all entries.
    digest: Sum,
    /// The offset of the second entry in `bytes`.
    head: usize,
    bytes: Vec<u8>,
    checkpoints: VecDeque<Checkpoint>,
}

/// An index record that lets decoding start at an entry in the middle of the log.
#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    offset: usize,
    /// The time of the entry preceding `offset`.
    before: Stamp,
    /// The total units of all entries before `offset`, including dropped ones.
    units_before: u128,
}

/// An iterator over the entries of a [`SlidingLog`], oldest first.
#[derive(Clone, Debug)]
pub(crate) struct Entries<'a> {
    next: Option<(Stamp, u64)>,
    rest: &'a [u8],
}

impl Iterator for Entries<'_> {
    type Item = (Stamp, u64);

    #[inline]
    fn next(&mut self) -> Option<(Stamp, u64)> {
        let entry = self.next?;
        self.next = take_entry(&mut self.rest, entry.0);
        Some(entry)
    }
}

/// Decodes and consumes the first entry of `bytes`, given the previous entry's time `before`. Returns `None` at the
/// end.
#[inline]
fn take_entry(bytes: &mut &[u8], before: Stamp) -> Option<(Stamp, u64)> {
    let word = take_varint(bytes)?;
    let units = if word & 1 == 1 { 1 } else { take_varint(bytes)? };
    Some((Stamp(before.0 + (word >> 1) as i64), units))
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

fn put_entry(bytes: &mut Vec<u8>, since: i64, units: u64) {
    put_uint(bytes, (since as u64) << 1 | u64::from(units == 1));
    if units != 1 {
        put_uint(bytes, units);
    }
}

fn entry_hash(entry: (Stamp, u64)) -> u128 {
    Hash::of(Part::LogEntry).word(entry.0.0 as u64).word(entry.1).end()
}

impl SlidingLog {
    /// Returns all retained entries, oldest first, including those that have left the window.
    pub(crate) fn entries(&self) -> Entries<'_> {
        Entries { next: (self.first.1 > 0).then_some(self.first), rest: &self.bytes[self.head..] }
    }

    /// Returns the time of the newest entry. The value is meaningless if the log is empty.
    pub(crate) fn newest(&self) -> Stamp {
        self.newest
    }

    /// Returns whether the log has no entries.
    pub(crate) fn is_empty(&self) -> bool {
        self.first.1 == 0
    }

    /// Returns the encoded size in bytes. It depends only on the entries, not on the operations that produced them.
    pub(crate) fn coded_len(&self) -> usize {
        self.bytes.len() - self.head
    }

    /// Returns the digest of the entries and the window, which is maintained incrementally.
    pub(crate) fn digest(&self) -> u128 {
        match self.window {
            None => self.digest.0,
            Some(window) => self.digest.0.wrapping_add(entry_hash((Stamp(window.0), 0))),
        }
    }

    /// Returns the log's own window. The key's window is at most that long.
    pub(crate) fn window(&self) -> Option<Micros> {
        self.window
    }

    /// Gives the log a window of its own until it is empty. Does nothing if it is empty now.
    pub(crate) fn set_window(&mut self, window: Micros) {
        self.window = (!self.is_empty()).then_some(window);
    }

    /// Appends an entry, no earlier than the newest one. Does nothing if `units` is 0.
    pub(crate) fn push(&mut self, at: Stamp, units: u64) {
        if units == 0 {
            return;
        }
        let at = at.max(self.newest);
        if self.is_empty() {
            self.first = (at, units);
        } else {
            let last = self.checkpoints.back().map_or(self.head, |checkpoint| checkpoint.offset);
            if self.bytes.len() >= last + CHECKPOINT_INTERVAL_BYTES {
                let units_before = self.dropped + self.sum;
                self.checkpoints.push_back(Checkpoint { offset: self.bytes.len(), before: self.newest, units_before });
            }
            put_entry(&mut self.bytes, at.0 - self.newest.0, units);
        }
        self.newest = at;
        self.sum += u128::from(units);
        self.digest.add(entry_hash((at, units)));
    }

    /// Drops all entries at or before `cutoff`.
    pub(super) fn prune(&mut self, cutoff: Stamp) {
        if self.is_empty() || self.first.0 > cutoff {
            return;
        }
        if self.newest <= cutoff {
            *self = SlidingLog::default();
            return;
        }
        while self.first.0 <= cutoff && self.drop_first() {}
        self.release_spare_memory();
    }

    /// Drops the oldest entries as long as the remaining ones total at least `enough` units. `enough` must not be 0.
    pub(super) fn keep_newest(&mut self, enough: u64) {
        while self.sum - u128::from(self.first.1) >= u128::from(enough) && self.drop_first() {}
        self.release_spare_memory();
    }

    /// Releases the memory of dropped and refunded entries once it is a large part of the allocation.
    fn release_spare_memory(&mut self) {
        if self.head > self.bytes.len() / 2 {
            self.bytes.drain(..self.head);
            for checkpoint in &mut self.checkpoints {
                checkpoint.offset -= self.head;
            }
            self.head = 0;
        }
        if self.bytes.capacity() > 4 * self.bytes.len() + 64 {
            self.bytes.shrink_to(2 * self.bytes.len());
        }
        if self.checkpoints.capacity() > 4 * (self.bytes.len() / CHECKPOINT_INTERVAL_BYTES) + 4 {
            // Refunds can leave checkpoints close together, so thin them out.
            let mut next = self.head + CHECKPOINT_INTERVAL_BYTES;
            self.checkpoints.retain(|checkpoint| {
                let is_far = checkpoint.offset >= next;
                if is_far {
                    next = checkpoint.offset + CHECKPOINT_INTERVAL_BYTES;
                }
                is_far
            });
            self.checkpoints.shrink_to(2 * self.checkpoints.len());
        }
    }

    /// Drops the oldest entry. Returns whether any entry remains.
    fn drop_first(&mut self) -> bool {
        let mut rest = &self.bytes[self.head..];
        let Some(next) = take_entry(&mut rest, self.first.0) else {
            *self = SlidingLog::default();
            return false;
        };
        self.head = self.bytes.len() - rest.len();
        self.sum -= u128::from(self.first.1);
        self.dropped += u128::from(self.first.1);
        self.digest.remove(entry_hash(self.first));
        self.first = next;
        while self.checkpoints.front().is_some_and(|checkpoint| checkpoint.offset < self.head) {
            self.checkpoints.pop_front();
        }
        true
    }

    /// Seeks to the last checkpoint for which `is_before` holds. Returns the entries from there on, the total units of
    /// the retained entries before it, and the time of the preceding entry.
    fn seek(&self, is_before: impl Fn(&Checkpoint) -> bool) -> (Entries<'_>, u128, Stamp) {
        match self.checkpoints.partition_point(is_before).checked_sub(1).and_then(|place| self.checkpoints.get(place)) {
            None => (self.entries(), 0, self.first.0),
            Some(checkpoint) => {
                let mut rest = &self.bytes[checkpoint.offset..];
                let next = take_entry(&mut rest, checkpoint.before);
                (Entries { next, rest }, checkpoint.units_before - self.dropped, checkpoint.before)
            }
        }
    }

    /// Returns the total units of the entries after `cutoff`.
    pub(super) fn sum_after(&self, cutoff: Stamp) -> u128 {
        if self.is_empty() || self.newest <= cutoff {
            return 0;
        }
        if self.first.0 > cutoff {
            return self.sum;
        }
        let (entries, before, _) = self.seek(|checkpoint| checkpoint.before <= cutoff);
        let past: u128 = entries.take_while(|entry| entry.0 <= cutoff).map(|entry| u128::from(entry.1)).sum();
        self.sum - before - past
    }

    /// Returns the time of the oldest entry that is followed by at most `budget` units. Once that entry expires, the
    /// log's total is within `budget`.
    pub(super) fn last_to_expire(&self, budget: u64) -> Stamp {
        let enough = self.sum.saturating_sub(budget.into());
        let (entries, mut sum, _) = self.seek(|checkpoint| checkpoint.units_before - self.dropped < enough);
        for (at, units) in entries {
            sum += u128::from(units);
            if sum >= enough {
                return at;
            }
        }
        self.newest
    }

    /// Removes up to `units` from the entries with time `at`. Returns whether anything was removed.
    pub(super) fn take(&mut self, at: Stamp, mut units: u64) -> bool {
        let mut taken = false;
        while units > 0 && !self.is_empty() && (self.first.0..=self.newest).contains(&at) {
            let part = if self.first.0 == at { self.take_from_first(units) } else { self.take_from_coded(at, units) };
            if part == 0 {
                break;
            }
            units -= part;
            taken = true;
        }
        self.release_spare_memory();
        taken
    }

    fn take_from_first(&mut self, units: u64) -> u64 {
        let part = units.min(self.first.1);
        if part == self.first.1 {
            self.drop_first();
            return part;
        }
        self.digest.remove(entry_hash(self.first));
        self.first.1 -= part;
        self.digest.add(entry_hash(self.first));
        self.sum -= u128::from(part);
        for checkpoint in &mut self.checkpoints {
            checkpoint.units_before -= u128::from(part);
        }
        part
    }

    /// Removes up to `units` from the first encoded entry with time `at`. Returns the units removed.
    fn take_from_coded(&mut self, at: Stamp, units: u64) -> u64 {
        let (mut entries, _, mut before) = self.seek(|checkpoint| checkpoint.before < at);
        let (start, entry) = loop {
            let Some(entry) = entries.next.filter(|entry| entry.0 <= at) else { return 0 };
            if entry.0 == at {
                let since = at.0 - before.0;
                let mut coded = Vec::with_capacity(20);
                put_entry(&mut coded, since, entry.1);
                break (self.bytes.len() - entries.rest.len() - coded.len(), entry);
            }
            before = entry.0;
            entries.next();
        };
        self.edit(start, before, entry, entry.1 - units.min(entry.1))
    }

    /// Reduces the encoded entry at offset `start` to `left` units, deleting it if `left` is 0. `before` is the
    /// previous entry's time. Returns the units removed.
    fn edit(&mut self, start: usize, before: Stamp, entry: (Stamp, u64), left: u64) -> u64 {
        let mut rest = &self.bytes[start..];
        take_entry(&mut rest, before);
        let mut end = self.bytes.len() - rest.len();
        let (gap, mut coded) = (end, Vec::with_capacity(20));
        if left > 0 {
            put_entry(&mut coded, entry.0.0 - before.0, left);
            self.digest.add(entry_hash((entry.0, left)));
        } else if let Some(next) = take_entry(&mut rest, entry.0) {
            // Re-encode the next entry, because its time delta must now refer to the entry before the deleted one.
            end = self.bytes.len() - rest.len();
            put_entry(&mut coded, next.0.0 - before.0, next.1);
        } else {
            self.newest = before;
        }
        let (old_len, taken) = (end - start, entry.1 - left);
        self.digest.remove(entry_hash(entry));
        self.sum -= u128::from(taken);
        for checkpoint in self.checkpoints.iter_mut().filter(|checkpoint| checkpoint.offset > start) {
            checkpoint.units_before -= u128::from(taken);
            if left == 0 && checkpoint.offset == gap {
                (checkpoint.offset, checkpoint.before) = (start, before);
            } else {
                checkpoint.offset = checkpoint.offset - old_len + coded.len();
            }
        }
        self.bytes.splice(start..end, coded);
        taken
    }
}

impl Clone for SlidingLog {
    fn clone(&self) -> Self {
        let checkpoint = |checkpoint: &Checkpoint| Checkpoint { offset: checkpoint.offset - self.head, ..*checkpoint };
        let (bytes, checkpoints) =
            (self.bytes[self.head..].to_vec(), self.checkpoints.iter().map(checkpoint).collect());
        SlidingLog { head: 0, bytes, checkpoints, ..*self }
    }
}

impl PartialEq for SlidingLog {
    fn eq(&self, other: &Self) -> bool {
        self.window == other.window && self.entries().eq(other.entries())
    }
}

impl Eq for SlidingLog {}

#[cfg(test)]
mod tests;
