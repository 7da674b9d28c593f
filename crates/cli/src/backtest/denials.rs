//! Exact counts of denials per policy and key, in bounded memory.
//!
//! If the counts outgrow [`DENIED_KEY_BYTES`], they move to a [`Sorter`], ordered by a hash of the policy and the key.
//! The parts of one key's count are then adjacent, and are added up at the end.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use super::caps::{DENIED_KEY_BYTES, TOP_KEYS};
use super::sort::{Record, Sorter};
use crate::sort::spool::SpoolError;

/// The approximate memory of one count, without the text of its key.
const ENTRY_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Denials {
    /// The counts since the last spill, by policy index.
    counts: Vec<HashMap<Box<str>, u64>>,
    bytes: usize,
    max_bytes: usize,
    spilled: Sorter,
    hasher: RandomState,
}

/// The keys that one policy denied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DeniedKeys {
    pub(super) distinct: u64,
    /// The most-denied keys with their denials, in descending order, and by key among equals.
    pub(super) top: Vec<(String, u64)>,
}

impl Default for Denials {
    fn default() -> Self {
        let (spilled, hasher) = (Sorter::default(), RandomState::new());
        Denials { counts: Vec::new(), bytes: 0, max_bytes: DENIED_KEY_BYTES, spilled, hasher }
    }
}

impl Denials {
    pub(super) fn add(&mut self, policy: usize, key: &str) -> Result<(), SpoolError> {
        if self.counts.len() <= policy {
            self.counts.resize_with(policy + 1, HashMap::new);
        }
        if let Some(count) = self.counts[policy].get_mut(key) {
            *count += 1;
            return Ok(());
        }
        self.counts[policy].insert(key.into(), 1);
        self.bytes += ENTRY_BYTES + key.len();
        if self.bytes > self.max_bytes { self.spill() } else { Ok(()) }
    }

    fn spill(&mut self) -> Result<(), SpoolError> {
        self.bytes = 0;
        for (policy, counts) in self.counts.iter_mut().enumerate() {
            for (key, value) in std::mem::take(counts) {
                let order = self.hasher.hash_one((policy, &key));
                self.spilled.push(Record { order, value, limit: None, plan: None, policy: Some(policy), key: &key })?;
            }
        }
        Ok(())
    }

    /// Returns the denied keys of each of the first `policies` policies.
    pub(super) fn finish(mut self, policies: usize) -> Result<Vec<DeniedKeys>, SpoolError> {
        self.spill()?;
        let sorted = self.spilled.finish()?;
        let (mut reader, mut all) = (sorted.reader()?, vec![DeniedKeys::default(); policies]);
        // The counts that share the current hash: one, unless hashes collide.
        let (mut hash, mut group) = (None, Vec::<(usize, String, u64)>::new());
        loop {
            let record = reader.next_record()?;
            if record.map(|record| record.order) != hash {
                group.drain(..).for_each(|(policy, key, denials)| all[policy].add(key, denials));
            }
            let Some(Record { order, value, policy: Some(policy), key, .. }) = record else { return Ok(all) };
            hash = Some(order);
            match group.iter_mut().find(|other| other.0 == policy && other.1 == key) {
                Some(same) => same.2 += value,
                None => group.push((policy, key.to_owned(), value)),
            }
        }
    }
}

impl DeniedKeys {
    fn add(&mut self, key: String, denials: u64) {
        self.distinct += 1;
        let place = self.top.partition_point(|(other, more)| (Reverse(*more), other) < (Reverse(denials), &key));
        if place < TOP_KEYS {
            self.top.insert(place, (key, denials));
            self.top.truncate(TOP_KEYS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_stay_exact_when_they_exceed_the_memory() {
        let mut denials = Denials { max_bytes: 10 * ENTRY_BYTES, ..Denials::default() };
        for round in 0..100 {
            (round..100).for_each(|key| denials.add(2, &format!("k{key}")).unwrap());
            denials.add(0, "k99").unwrap();
        }
        let all = denials.finish(4).unwrap();
        let top = (0..TOP_KEYS as u64).map(|rank| (format!("k{}", 99 - rank), 100 - rank)).collect();
        assert_eq!(all[2], DeniedKeys { distinct: 100, top });
        assert_eq!(all[0], DeniedKeys { distinct: 1, top: vec![("k99".into(), 100)] });
        assert_eq!([&all[1], &all[3]], [&DeniedKeys::default(); 2]);
    }
}
