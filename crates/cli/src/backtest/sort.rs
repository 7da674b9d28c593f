//! Sorts requests and their like by a number, in bounded memory. The sort is stable.

use super::caps::SORT_RUN_BYTES;
use crate::sort::spool::{SpoolError, damaged, put_varint, take_varint};
use crate::sort::{self, Ties};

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
    /// At most [`KEY_BYTES`](quorate_core::caps::KEY_BYTES) long.
    pub(super) key: &'a str,
}

#[derive(Debug)]
pub(super) struct Sorter {
    inner: sort::Sorter,
    bytes: Vec<u8>,
}

impl Default for Sorter {
    fn default() -> Self {
        Sorter { inner: sort::Sorter::new(SORT_RUN_BYTES, Ties::ByArrival), bytes: Vec::new() }
    }
}

impl Sorter {
    pub(super) fn push(
        &mut self,
        Record { order, value, limit, policy, plan, key }: Record<'_>,
    ) -> Result<(), SpoolError> {
        let [policy, plan] = [policy, plan].map(|index| index.map_or(0, |index| index as u64 + 1));
        self.bytes.clear();
        for number in [value, limit.map_or(0, |limit| limit + 1), policy, plan] {
            put_varint(&mut self.bytes, number);
        }
        self.bytes.extend_from_slice(key.as_bytes());
        self.inner.push(order, &self.bytes)
    }

    pub(super) fn finish(self) -> Result<Sorted, SpoolError> {
        self.inner.finish().map(Sorted)
    }
}

#[derive(Debug, Default)]
pub(super) struct Sorted(sort::Sorted);

impl Sorted {
    pub(super) fn records(&self) -> u64 {
        self.0.records()
    }

    /// Returns a reader of all records, in order.
    pub(super) fn reader(&self) -> Result<Merge<'_>, SpoolError> {
        self.0.reader().map(Merge)
    }
}

pub(super) struct Merge<'a>(sort::Merge<'a>);

impl Merge<'_> {
    pub(super) fn next_record(&mut self) -> Result<Option<Record<'_>>, SpoolError> {
        let Some((order, mut bytes)) = self.0.next_record()? else { return Ok(None) };
        let value = take_varint(&mut bytes)?;
        let limit = take_varint(&mut bytes)?.checked_sub(1);
        let policy = (take_varint(&mut bytes)? as usize).checked_sub(1);
        let plan = (take_varint(&mut bytes)? as usize).checked_sub(1);
        let key = str::from_utf8(bytes).map_err(|_| damaged())?;
        Ok(Some(Record { order, value, limit, policy, plan, key }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back_whole_in_stable_order() {
        let keys: Vec<String> = (0..200).map(|n| "é".repeat(n * 7 % 513)).collect();
        let record = |n: usize| Record {
            plan: (n % 5).checked_sub(1),
            order: (n as u64 * 7919 % 11) << 40,
            value: n as u64,
            limit: (n as u64 % 5).checked_sub(1),
            policy: (n % 3).checked_sub(1),
            key: &keys[n],
        };
        let (mut sorter, mut expected) = (Sorter::default(), Vec::from_iter((0..keys.len()).map(record)));
        expected.iter().for_each(|record| sorter.push(*record).unwrap());
        expected.sort_by_key(|record| record.order);
        let sorted = sorter.finish().unwrap();
        let mut reader = sorted.reader().unwrap();
        for record in expected {
            assert_eq!(reader.next_record().unwrap(), Some(record));
        }
        assert_eq!(reader.next_record().unwrap(), None);
    }
}
