//! A bounded set of keys that are known to be denied, each until a time.
//!
//! The set stores hashes in two generations, and drops the older one when the newer one is full. So it keeps at least the
//! last [`caps::DENIED_KEYS`] keys, and at most twice as many.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::quality::FixedState;
use tokio::time::Instant;

use crate::caps;

/// The end of each denial, by the hash of its key.
type Generation = HashMap<u64, Instant, FixedState>;

/// Keys that are known to be denied.
#[derive(Debug)]
pub struct DeniedKeys {
    hash_state: FixedState,
    /// The newer generation, and the older one. No key is in both.
    generations: Mutex<[Generation; 2]>,
}

impl DeniedKeys {
    /// Creates an empty set. The seed keeps an attacker who chooses keys from choosing their hashes.
    pub fn new(seed: u64) -> DeniedKeys {
        DeniedKeys { hash_state: FixedState::with_seed(seed), generations: Mutex::default() }
    }

    /// Records that `key` is denied for `wait` from `now` on, or without an end.
    pub fn insert(&self, key: impl Hash, now: Instant, wait: Option<Duration>) {
        let hash = self.hash_state.hash_one(key);
        let [newer, older] = &mut *self.lock();
        if newer.len() == caps::DENIED_KEYS {
            *older = std::mem::take(newer);
        } else if newer.len() == newer.capacity() {
            // Only denials that still last make the table grow.
            newer.retain(|_, until| now < *until);
            newer.reserve(newer.len().min(caps::DENIED_KEYS - newer.len()));
        }
        older.remove(&hash);
        newer.insert(hash, now + wait.unwrap_or(Duration::MAX).min(caps::DENIED_KEY_TTL_MAX));
    }

    /// Forgets `keys`.
    pub fn remove(&self, keys: impl IntoIterator<Item = impl Hash>) {
        let [newer, older] = &mut *self.lock();
        for hash in keys.into_iter().map(|key| self.hash_state.hash_one(key)) {
            newer.remove(&hash);
            older.remove(&hash);
        }
    }

    /// Returns whether one of `keys` is denied at `now`.
    pub fn contains_any(&self, keys: impl IntoIterator<Item = impl Hash>, now: Instant) -> bool {
        let [newer, older] = &*self.lock();
        let mut hashes = keys.into_iter().map(|key| self.hash_state.hash_one(key));
        hashes.any(|hash| newer.get(&hash).or_else(|| older.get(&hash)).is_some_and(|until| now < *until))
    }

    fn lock(&self) -> MutexGuard<'_, [Generation; 2]> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_keys_and_drops_older_ones() {
        let (keys, now) = (DeniedKeys::new(1), Instant::now());
        let count = 2 * caps::DENIED_KEYS + 1;
        (0..count).for_each(|key| keys.insert(key, now, None));
        assert!((count - 65_536..count).all(|key| keys.contains_any([key], now)));
        assert!(!keys.contains_any(0..caps::DENIED_KEYS, now));
        keys.remove([count - 2, count - 1]);
        assert!(!keys.contains_any([count - 2, count - 1], now));
    }

    #[test]
    fn ended_denials_take_no_memory() {
        let (keys, start, second) = (DeniedKeys::new(1), Instant::now(), Duration::from_secs(1));
        for key in 0..1_000 {
            let now = start + second * key;
            keys.insert(key, now, Some(second));
            assert!(keys.contains_any([key], now) && !keys.contains_any([key], now + second));
        }
        assert!(keys.lock()[0].capacity() < 8);
    }
}
