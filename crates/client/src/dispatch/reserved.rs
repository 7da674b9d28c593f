//! The units that this client's open reservations hold. A waiter can count on their settlement.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::types::decision::LimitDecision;

/// The units by a hash of their policy and key. Each belongs to a value that a caller holds, which bounds the memory.
#[derive(Default)]
pub(crate) struct ReservedUnits {
    hasher: RandomState,
    units: Mutex<HashMap<u64, u128>>,
}

impl ReservedUnits {
    pub(crate) fn add(&self, limit: &LimitDecision) {
        *self.lock().entry(self.hash(limit)).or_default() += u128::from(limit.cost);
    }

    /// Reverses [`add`](Self::add).
    pub(crate) fn remove(&self, limit: &LimitDecision) {
        let hash = self.hash(limit);
        let mut units = self.lock();
        let left = units.remove(&hash).unwrap_or_default() - u128::from(limit.cost);
        if left > 0 {
            units.insert(hash, left);
        }
    }

    /// Returns whether settlements could free enough for the cost of `denied`.
    pub(crate) fn could_cover(&self, denied: &LimitDecision) -> bool {
        let missing = denied.cost.saturating_sub(denied.remaining).max(1);
        self.lock().get(&self.hash(denied)).is_some_and(|units| *units >= u128::from(missing))
    }

    fn hash(&self, limit: &LimitDecision) -> u64 {
        self.hasher.hash_one((&limit.policy, &limit.key))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, u128>> {
        self.units.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
