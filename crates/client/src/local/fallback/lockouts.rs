//! The keys that this client has seen locked out, by a block or by a limit of 0. The `local` fallback keeps denying
//! them, although it knows neither the cluster's blocks nor its overrides.
//!
//! The table is direct-mapped and stores hashes, so its memory is bounded and a new entry may displace another.

use std::hash::BuildHasher as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use foldhash::quality::FixedState;
use tokio::time::Instant;

use crate::caps;

/// The hash of a policy and a key, and the end of their lockout.
type Slot = Option<(u64, Instant)>;

#[derive(Debug)]
pub(crate) struct Lockouts {
    hash_state: FixedState,
    /// Empty until the first lockout.
    slots: Mutex<Vec<Slot>>,
}

impl Lockouts {
    pub(super) fn new(seed: u64) -> Lockouts {
        Lockouts { hash_state: FixedState::with_seed(seed), slots: Mutex::default() }
    }

    /// Records that `key` is locked out of `policy` until `until`.
    pub(crate) fn insert(&self, policy: &str, key: &str, until: Instant) {
        let (hash, at) = self.locate(policy, key);
        let mut slots = self.lock();
        slots.resize(caps::LOCAL_LOCKOUTS, None);
        slots[at] = Some((hash, until));
    }

    /// Forgets the lockout of `key`.
    pub(crate) fn remove(&self, policy: &str, key: &str) {
        let (hash, at) = self.locate(policy, key);
        if let Some(slot) = self.lock().get_mut(at) {
            slot.take_if(|(stored, _)| *stored == hash);
        }
    }

    pub(super) fn contains(&self, policy: &str, key: &str, now: Instant) -> bool {
        let (hash, at) = self.locate(policy, key);
        self.lock().get(at).copied().flatten().is_some_and(|(stored, until)| stored == hash && now < until)
    }

    fn locate(&self, policy: &str, key: &str) -> (u64, usize) {
        let hash = self.hash_state.hash_one((policy, key));
        (hash, hash as usize % caps::LOCAL_LOCKOUTS)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
