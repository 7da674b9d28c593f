//! An external merge sort of small records, in bounded memory.
//!
//! Records are sorted in runs, which go to a [`Spool`]. A reader merges the runs, and can be created any number of times.

pub(crate) mod spool;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use self::spool::{Spool, SpoolError, damaged, put_varint, take_varint};
use crate::caps::MERGE_BUFFER_BYTES;

/// The maximum length of a record's bytes.
pub(crate) const RECORD_BYTES: usize = 4 << 10;
/// The most that two varints add to them.
const HEADER_BYTES: usize = 20;

/// The order of records that have the same number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Ties {
    #[default]
    ByArrival,
    ByBytes,
}

/// A record of the current run, whose bytes are in [`Sorter::bytes`].
#[derive(Debug)]
struct Entry {
    order: u64,
    start: u32,
    length: u32,
}

#[derive(Debug)]
pub(crate) struct Sorter {
    entries: Vec<Entry>,
    bytes: Vec<u8>,
    run_bytes: usize,
    sorted: Sorted,
}

impl Sorter {
    /// Creates a sorter that holds about `run_bytes` in memory.
    pub(crate) fn new(run_bytes: usize, ties: Ties) -> Sorter {
        Sorter { entries: Vec::new(), bytes: Vec::new(), run_bytes, sorted: Sorted { ties, ..Sorted::default() } }
    }

    /// Adds a record with the number `order`, and with 1 to [`RECORD_BYTES`] bytes.
    pub(crate) fn push(&mut self, order: u64, bytes: &[u8]) -> Result<(), SpoolError> {
        debug_assert!((1..=RECORD_BYTES).contains(&bytes.len()), "a record has {} bytes", bytes.len());
        self.entries.push(Entry { order, start: self.bytes.len() as u32, length: bytes.len() as u32 });
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() + self.entries.len() * size_of::<Entry>() >= self.run_bytes {
            self.end_run()?;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Sorted, SpoolError> {
        self.end_run()?;
        Ok(self.sorted)
    }

    fn end_run(&mut self) -> Result<(), SpoolError> {
        let Sorted { spool, runs, records, ties } = &mut self.sorted;
        let bytes = |entry: &Entry| &self.bytes[entry.start as usize..][..entry.length as usize];
        match ties {
            Ties::ByArrival => self.entries.sort_unstable_by_key(|entry| (entry.order, entry.start)),
            Ties::ByBytes => self.entries.sort_unstable_by_key(|entry| (entry.order, bytes(entry))),
        }
        let (start, mut previous, mut header) = (spool.len(), 0, Vec::new());
        *records += self.entries.len() as u64;
        for entry in self.entries.drain(..) {
            header.clear();
            put_varint(&mut header, entry.order - previous);
            put_varint(&mut header, entry.length.into());
            spool.append(&header)?;
            spool.append(bytes(&entry))?;
            previous = entry.order;
        }
        runs.push(start..spool.len());
        self.bytes.clear();
        Ok(())
    }
}

/// The sorted runs.
#[derive(Debug, Default)]
pub(crate) struct Sorted {
    spool: Spool,
    runs: Vec<Range<u64>>,
    records: u64,
    ties: Ties,
}

impl Sorted {
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Returns a reader of all records, in order.
    pub(crate) fn reader(&self) -> Result<Merge<'_>, SpoolError> {
        let mut merge = Merge { sorted: self, runs: Vec::new(), heap: BinaryHeap::new(), started: false };
        for unread in &self.runs {
            let mut run = Run { unread: unread.clone(), ..Run::default() };
            if run.advance(&self.spool)? {
                merge.heap.push(Reverse((run.order, run.tie(self.ties).to_vec(), merge.runs.len())));
                merge.runs.push(run);
            }
        }
        Ok(merge)
    }
}

pub(crate) struct Merge<'a> {
    sorted: &'a Sorted,
    runs: Vec<Run>,
    /// The number and the [tie](Run::tie) of the current record, and the index, of each run that has one.
    heap: BinaryHeap<Reverse<(u64, Vec<u8>, usize)>>,
    /// True if the record at the top of the heap has been returned.
    started: bool,
}

impl Merge<'_> {
    /// Returns the number and the bytes of the next record.
    pub(crate) fn next_record(&mut self) -> Result<Option<(u64, &[u8])>, SpoolError> {
        if std::mem::replace(&mut self.started, true)
            && let Some(mut top) = self.heap.peek_mut()
        {
            let Reverse((order, tie, index)) = &mut *top;
            let run = &mut self.runs[*index];
            if run.advance(&self.sorted.spool)? {
                *order = run.order;
                run.tie(self.sorted.ties).clone_into(tie);
            } else {
                PeekMut::pop(top);
            }
        }
        Ok(self.heap.peek().map(|Reverse((order, _, index))| (*order, self.runs[*index].bytes())))
    }
}

/// A position in one run, with the record at that position.
#[derive(Default)]
struct Run {
    unread: Range<u64>,
    buffer: Vec<u8>,
    order: u64,
    /// The place of the record's bytes in `buffer`. The next record follows them.
    record: Range<usize>,
}

impl Run {
    fn bytes(&self) -> &[u8] {
        &self.buffer[self.record.clone()]
    }

    /// Returns the bytes that order the record among those with its number.
    fn tie(&self, ties: Ties) -> &[u8] {
        if ties == Ties::ByBytes { self.bytes() } else { &[] }
    }

    /// Moves to the next record. Returns false at the end of the run.
    fn advance(&mut self, spool: &Spool) -> Result<bool, SpoolError> {
        let mut start = self.record.end;
        if self.buffer.len() - start < HEADER_BYTES + RECORD_BYTES && !self.unread.is_empty() {
            self.buffer.drain(..start);
            let kept = self.buffer.len();
            let more = (self.unread.end - self.unread.start).min((MERGE_BUFFER_BYTES - kept) as u64);
            self.buffer.resize(kept + more as usize, 0);
            spool.read_at(self.unread.start, &mut self.buffer[kept..])?;
            self.unread.start += more;
            start = 0;
        }
        let mut rest = &self.buffer[start..];
        if rest.is_empty() {
            return Ok(false);
        }
        self.order += take_varint(&mut rest)?;
        let length = take_varint(&mut rest)? as usize;
        let start = self.buffer.len() - rest.len();
        self.record = start..start + rest.get(..length).ok_or_else(damaged)?.len();
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_exceed_the_memory_come_back_in_order() {
        let record = |n: usize| ((n as u64 * 7919 % 101) << 40, format!("{}{n}", "é".repeat(n * 7 % 2_040)));
        for ties in [Ties::ByArrival, Ties::ByBytes] {
            let mut sorter = Sorter::new(300_000, ties);
            sorter.sorted.spool = Spool::with_memory(10_000);
            let mut expected = Vec::from_iter((0..2_000).map(record));
            expected.iter().for_each(|(order, text)| sorter.push(*order, text.as_bytes()).unwrap());
            expected.sort_by_key(|(order, text)| (*order, (ties == Ties::ByBytes).then(|| text.clone())));
            let sorted = sorter.finish().unwrap();
            assert!(sorted.runs.len() > 5 && sorted.records() == 2_000);
            for _ in 0..2 {
                let mut reader = sorted.reader().unwrap();
                for (order, text) in &expected {
                    assert_eq!(reader.next_record().unwrap(), Some((*order, text.as_bytes())));
                }
                assert_eq!(reader.next_record().unwrap(), None);
            }
        }
    }
}
