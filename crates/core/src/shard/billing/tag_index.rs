//! Finds the member that a check names among the many that can share one hash tag.
//!
//! The table hash of a key differs under each policy, so the index of a tag is built when a check first needs it. It is a
//! cache: no decision depends on it, and a copy of the shard starts without it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::ids::PolicyId;
use crate::table::Key;

/// The maximum number of indexed keys in one shard, counted once per policy. They take 4 MiB.
const MAX_KEYS: usize = 1 << 18;
/// The number of lookups that a full cache turns away before it starts over. It bounds the time spent on rebuilding.
const MISSES_BEFORE_RESET: usize = 1 << 14;
/// The bookkeeping of one index, as a number of keys.
const INDEX_OVERHEAD: usize = 4;

/// The table hashes of one tag's keys under a policy, in ascending order, each with that of its member.
type Index = Box<[(u64, u64)]>;

#[derive(Debug, Default)]
pub(in crate::shard) struct TagIndexes(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    by_tag: BTreeMap<(u64, PolicyId), Index>,
    keys: usize,
    misses: usize,
}

/// The cache has no space for the tag.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::shard) struct Full;

impl Clone for TagIndexes {
    fn clone(&self) -> Self {
        TagIndexes::default()
    }
}

impl TagIndexes {
    fn lock(&self) -> MutexGuard<'_, Cache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the table hash of the member that `key` belongs to. `members` lists the tag's keys for its [`Index`].
    pub(in crate::shard) fn find(
        &self,
        key: Key,
        members: impl FnOnce() -> Vec<(u64, u64)>,
    ) -> Result<Option<u64>, Full> {
        let search = |index: &Index| {
            let at = index.partition_point(|(hash, _)| *hash < key.fingerprint.table);
            index.get(at).filter(|(hash, _)| *hash == key.fingerprint.table).map(|(_, member)| *member)
        };
        let (mut cache, tag) = (self.lock(), (key.fingerprint.ring, key.policy));
        if let Some(index) = cache.by_tag.get(&tag) {
            return Ok(search(index));
        }
        if cache.keys >= MAX_KEYS {
            cache.misses += 1;
            if cache.misses < MISSES_BEFORE_RESET {
                return Err(Full);
            }
            *cache = Cache::default();
        }
        let mut index = Index::from(members());
        index.sort_unstable();
        let found = search(&index);
        cache.keys += index.len() + INDEX_OVERHEAD;
        cache.by_tag.insert(tag, index);
        Ok(found)
    }

    /// Drops the indexes of the tag with this ring hash, which has gained or lost a member.
    pub(in crate::shard) fn forget(&mut self, ring: u64) {
        let cache = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        while let Some((&tag, index)) = cache.by_tag.range((ring, PolicyId(0))..=(ring, PolicyId(u32::MAX))).next() {
            cache.keys -= index.len() + INDEX_OVERHEAD;
            cache.by_tag.remove(&tag);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Fingerprint;

    #[test]
    fn full_cache_keeps_its_tags_for_a_while_and_then_makes_space() {
        let indexes = TagIndexes::default();
        let key = |ring| Key { fingerprint: Fingerprint { table: 7, ring }, policy: PolicyId(1) };
        let members = || (0..MAX_KEYS as u64).rev().map(|hash| (hash, hash + 100)).collect();
        assert_eq!(indexes.find(key(1), members), Ok(Some(107)));
        for _ in 1..MISSES_BEFORE_RESET {
            assert_eq!(indexes.find(key(2), || unreachable!("there is no space")), Err(Full));
            assert_eq!(indexes.find(key(1), || unreachable!("it is cached")), Ok(Some(107)));
        }
        assert_eq!(indexes.find(key(2), || vec![(6, 1), (8, 2)]), Ok(None));
        assert_eq!(indexes.lock().keys, 2 + INDEX_OVERHEAD);
    }
}
