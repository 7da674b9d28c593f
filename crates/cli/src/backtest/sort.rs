//! An external merge sort of small records, in bounded memory.
//!
//! Records are sorted in runs of at most [`SORT_RUN_BYTES`], which go to a [`Spool`]. A reader merges the runs, and can
//! be created any number of times. The sort is stable.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use quorate_core::caps::KEY_BYTES;

use super::caps::{MERGE_BUFFER_BYTES, SORT_RUN_BYTES};
use super::spool::{Spool, SpoolError, damaged, put_varint, take_varint};

/// The longest encoded record: six varints and a key.
const RECORD_BYTES: usize = 60 + KEY_BYTES;

/// One record. For a request, `order` is its time in microseconds and `value` is its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) order: u64,
    pub(super) value: u64,
    /// The caller's limit of a request, below `u64::MAX`.
    pub(super) limit: Option<u64>,
    /// The index of the policy that the record belongs to, or `None` if it belongs to all.
    pub(super) policy: Option<usize>,
    /// The index of the plan that a request names.
    pub(super) plan: Option<usize>,
    /// At most [`KEY_BYTES`] long.
    pub(super) key: &'a str,
}

/// A record of the current run, whose key is in [`Sorter::keys`].
#[derive(Debug)]
struct Entry {
    order: u64,
    value: u64,
    /// The limit plus 1, or 0.
    limit: u64,
    key_start: u32,
    key_length: u16,
    /// The policy's index plus 1, or 0.
    policy: u16,
    /// The plan's index plus 1, or 0.
    plan: u16,
}

#[derive(Debug)]
pub(super) struct Sorter {
    entries: Vec<Entry>,
    keys: Vec<u8>,
    run_bytes: usize,
    sorted: Sorted,
}

impl Default for Sorter {
    fn default() -> Self {
        Sorter { entries: Vec::new(), keys: Vec::new(), run_bytes: SORT_RUN_BYTES, sorted: Sorted::default() }
    }
}

impl Sorter {
    pub(super) fn push(
        &mut self,
        Record { order, value, limit, policy, plan, key }: Record<'_>,
    ) -> Result<(), SpoolError> {
        let (key_start, key_length) = (self.keys.len() as u32, key.len() as u16);
        let [policy, plan] = [policy, plan].map(|index| index.map_or(0, |index| index as u16 + 1));
        let limit = limit.map_or(0, |limit| limit + 1);
        self.entries.push(Entry { order, value, limit, key_start, key_length, policy, plan });
        self.keys.extend_from_slice(key.as_bytes());
        // The extra byte keeps the starts distinct, so they give the order of arrival even if keys are empty.
        self.keys.push(0);
        if self.keys.len() + self.entries.len() * size_of::<Entry>() >= self.run_bytes {
            self.end_run()?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Sorted, SpoolError> {
        self.end_run()?;
        Ok(self.sorted)
    }

    fn end_run(&mut self) -> Result<(), SpoolError> {
        self.entries.sort_unstable_by_key(|entry| (entry.order, entry.key_start));
        let Sorted { spool, runs, records } = &mut self.sorted;
        let (start, mut previous, mut bytes) = (spool.len(), 0, Vec::new());
        *records += self.entries.len() as u64;
        for entry in self.entries.drain(..) {
            bytes.clear();
            for number in [
                entry.order - previous,
                entry.value,
                entry.limit,
                entry.policy.into(),
                entry.plan.into(),
                entry.key_length.into(),
            ] {
                put_varint(&mut bytes, number);
            }
            bytes.extend_from_slice(&self.keys[entry.key_start as usize..][..entry.key_length.into()]);
            spool.append(&bytes)?;
            previous = entry.order;
        }
        runs.push(start..spool.len());
        self.keys.clear();
        Ok(())
    }
}

/// The sorted runs.
#[derive(Debug, Default)]
pub(super) struct Sorted {
    spool: Spool,
    runs: Vec<Range<u64>>,
    records: u64,
}

impl Sorted {
    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Returns a reader of all records, in order.
    pub(super) fn reader(&self) -> Result<Merge<'_>, SpoolError> {
        let mut merge = Merge { spool: &self.spool, runs: Vec::new(), heap: BinaryHeap::new(), started: false };
        for unread in &self.runs {
            let mut run = Run { unread: unread.clone(), ..Run::default() };
            if run.advance(&self.spool)? {
                merge.heap.push(Reverse((run.order, merge.runs.len())));
                merge.runs.push(run);
            }
        }
        Ok(merge)
    }
}

pub(super) struct Merge<'a> {
    spool: &'a Spool,
    runs: Vec<Run>,
    /// The order of the current record and the index of each run that has one.
    heap: BinaryHeap<Reverse<(u64, usize)>>,
    /// True if the record at the top of the heap has been returned.
    started: bool,
}

impl Merge<'_> {
    pub(super) fn next_record(&mut self) -> Result<Option<Record<'_>>, SpoolError> {
        if std::mem::replace(&mut self.started, true)
            && let Some(mut top) = self.heap.peek_mut()
        {
            let Reverse((_, index)) = *top;
            if self.runs[index].advance(self.spool)? {
                *top = Reverse((self.runs[index].order, index));
            } else {
                PeekMut::pop(top);
            }
        }
        let Some(&Reverse((order, index))) = self.heap.peek() else { return Ok(None) };
        let run = &self.runs[index];
        let key = run.buffer.get(run.key.clone()).and_then(|key| str::from_utf8(key).ok()).ok_or_else(damaged)?;
        Ok(Some(Record { order, value: run.value, limit: run.limit, policy: run.policy, plan: run.plan, key }))
    }
}

/// A position in one run, with the record at that position.
#[derive(Default)]
struct Run {
    unread: Range<u64>,
    buffer: Vec<u8>,
    order: u64,
    value: u64,
    limit: Option<u64>,
    policy: Option<usize>,
    plan: Option<usize>,
    /// The place of the key in `buffer`. The next record follows it.
    key: Range<usize>,
}

impl Run {
    /// Moves to the next record. Returns false at the end of the run.
    fn advance(&mut self, spool: &Spool) -> Result<bool, SpoolError> {
        let mut start = self.key.end.min(self.buffer.len());
        if self.buffer.len() - start < RECORD_BYTES && !self.unread.is_empty() {
            self.buffer.drain(..start);
            let kept = self.buffer.len();
            let more = (self.unread.end - self.unread.start).min((MERGE_BUFFER_BYTES - kept) as u64);
            self.buffer.resize(kept + more as usize, 0);
            spool.read_at(self.unread.start, &mut self.buffer[kept..])?;
            self.unread.start += more;
            start = 0;
        }
        let mut bytes = &self.buffer[start..];
        if bytes.is_empty() {
            return Ok(false);
        }
        self.order += take_varint(&mut bytes)?;
        self.value = take_varint(&mut bytes)?;
        self.limit = take_varint(&mut bytes)?.checked_sub(1);
        self.policy = (take_varint(&mut bytes)? as usize).checked_sub(1);
        self.plan = (take_varint(&mut bytes)? as usize).checked_sub(1);
        let length = take_varint(&mut bytes)? as usize;
        let key_start = self.buffer.len() - bytes.len();
        self.key = key_start..key_start + length;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_exceed_the_memory_come_back_in_stable_order() {
        let keys: Vec<String> = (0..2_000).map(|n| "é".repeat(n * 7 % 513)).collect();
        let record = |n: usize| Record {
            plan: (n % 5).checked_sub(1),
            order: (n as u64 * 7919 % 101) << 40,
            value: n as u64,
            limit: (n as u64 % 5).checked_sub(1),
            policy: (n % 3).checked_sub(1),
            key: &keys[n],
        };
        let sorted = Sorted { spool: Spool::with_memory(10_000), ..Sorted::default() };
        let mut sorter = Sorter { run_bytes: 150_000, sorted, ..Sorter::default() };
        let mut expected: Vec<Record<'_>> = (0..keys.len()).map(record).collect();
        expected.iter().for_each(|record| sorter.push(*record).unwrap());
        expected.sort_by_key(|record| record.order);
        let sorted = sorter.finish().unwrap();
        assert!(sorted.runs.len() > 5 && sorted.records() == 2_000);
        for _ in 0..2 {
            let mut reader = sorted.reader().unwrap();
            for record in &expected {
                assert_eq!(reader.next_record().unwrap(), Some(*record));
            }
            assert_eq!(reader.next_record().unwrap(), None);
        }
    }
}
