//! Recounts the totals that a shard maintains incrementally. Bounds and shares rest on them, and all replicas would make
//! the same mistake, so comparing digests cannot find one.

use std::collections::BTreeMap;

use super::Shard;
use crate::invariant::{InvariantError, ensure_equal};
use crate::table::Key;

impl Shard {
    /// Recounts the shard's keys, bytes, assignments, records and sessions, in all and for each owner. This visits the
    /// whole state, so it is meant for tests and offline tools.
    ///
    /// ```
    /// use quorate_core::{HashRange, Shard, ShardId};
    /// assert_eq!(Shard::new(ShardId(1), HashRange::WHOLE).verify(), Ok(()));
    /// ```
    ///
    /// # Errors
    /// Fails with the first total that differs from its recount.
    pub fn verify(&self) -> Result<(), InvariantError> {
        self.table.verify()?;
        self.verify_generations()?;
        self.assignments.verify()?;
        self.records.verify()?;
        self.sessions.verify()?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::State;
    use crate::{AlgorithmDef, HashRange, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, ShardId, Stamp};

    #[test]
    fn key_that_its_policy_does_not_count_is_reported() {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000) });
        let set = PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(1))]);
        shard.installed.install(set, &BTreeMap::new(), Default::default(), Stamp(0));
        shard.table.put(Key { policy: PolicyId(1), ..Key::default() }, 0, State::FixedWindow { window: 0, used: 1 });
        assert_eq!(
            shard.verify().unwrap_err().to_string(),
            "the shard has {} as the keys of each policy and generation, but a recount gives {(PolicyId(1), 0): 1}"
        );
        shard.installed.count_key(0, 0);
        assert_eq!(shard.verify(), Ok(()));
    }
}
