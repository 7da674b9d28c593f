//! Recounts the totals that a shard maintains incrementally. Bounds and shares rest on them, and all replicas would make
//! the same mistake, so comparing digests cannot find one.

use super::Shard;
use crate::invariant::InvariantError;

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
        self.keys.verify()?;
        self.records.verify()?;
        self.sessions.verify()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::limit::State;
    use crate::table::Key;
    use crate::{AlgorithmDef, HashRange, Micros, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, ShardId, Stamp};

    #[test]
    fn key_that_its_policy_does_not_count_is_reported() {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000) });
        let set = PolicyDefs::new(PolicyVersion(1), [policy.with_id(PolicyId(1))]);
        shard.keys.installed.install(set, &BTreeMap::new(), Default::default(), Stamp(0));
        shard.keys.corrupt_table().put(
            Key { policy: PolicyId(1), ..Key::default() },
            0,
            State::FixedWindow { window: 0, used: 1 },
        );
        assert_eq!(
            shard.verify().unwrap_err().to_string(),
            "the shard has {} as the keys of each policy and generation, but a recount gives {(PolicyId(1), 0): 1}"
        );
        shard.keys.installed.count_key(0, 0);
        assert_eq!(shard.verify(), Ok(()));
    }
}
