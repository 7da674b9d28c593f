//! [`GuardSlots`]: what one client knows about the callers of its limiters before authentication.
//!
//! A caller's limits select a slot by their hash. Nothing is evicted, and no caller can clear another's state, so memory is
//! bounded and a collision only makes a request be checked first.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::caps;

pub(crate) struct GuardSlots {
    slots: Box<[Slot]>,
    hash_state: RandomState,
    created_at: Instant,
}

#[derive(Default)]
pub(crate) struct Slot {
    /// The requests that have passed without a check, and are not charged yet.
    deferred: AtomicU32,
    /// The requests that have been charged, and may still be refunded.
    prepaid: AtomicU32,
    /// The number of those refunds so far, and of deferred requests that have ended. It wraps around.
    changes: AtomicU32,
    /// The time until which every request is checked first, in milliseconds since the table was created.
    low_until_ms: AtomicU64,
    changed: Notify,
}

impl Default for GuardSlots {
    fn default() -> Self {
        let slots = std::iter::repeat_with(Slot::default).take(caps::GUARD_SLOTS).collect();
        GuardSlots { slots, hash_state: RandomState::new(), created_at: Instant::now() }
    }
}

impl GuardSlots {
    /// Returns the index of the slot for these policies and keys.
    pub(crate) fn index_of<'a>(&self, names: impl Iterator<Item = (&'a str, &'a str)>) -> usize {
        let mut hasher = self.hash_state.build_hasher();
        for name in names {
            name.hash(&mut hasher);
        }
        hasher.finish() as usize % caps::GUARD_SLOTS
    }

    pub(crate) fn get(&self, index: usize) -> &Slot {
        &self.slots[index]
    }

    pub(crate) fn is_low(&self, index: usize) -> bool {
        let until = self.slots[index].low_until_ms.load(Ordering::Relaxed);
        until > 0 && self.millis_after(Duration::ZERO) < until
    }

    /// Makes the slot's requests be checked first until its limit has recovered, which takes `recovery`.
    pub(crate) fn mark_low(&self, index: usize, recovery: Duration) {
        let until = self.millis_after(recovery.max(caps::GUARD_LOW_TIMEOUT));
        self.slots[index].low_until_ms.fetch_max(until, Ordering::Relaxed);
    }

    fn millis_after(&self, wait: Duration) -> u64 {
        u64::try_from(self.created_at.elapsed().saturating_add(wait).as_millis()).unwrap_or(u64::MAX)
    }
}

impl Slot {
    /// Counts one more deferred request, unless there are `most` already.
    pub(crate) fn try_defer(&self, most: u32) -> bool {
        let one_more = |count| (count < most).then(|| count + 1);
        self.deferred.fetch_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_ok()
    }

    pub(crate) fn end_deferred(&self) {
        self.end(&self.deferred, true);
    }

    pub(crate) fn start_prepaid(&self) {
        self.prepaid.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn end_prepaid(&self, is_refunded: bool) {
        self.end(&self.prepaid, is_refunded);
    }

    fn end(&self, count: &AtomicU32, is_change: bool) {
        if is_change {
            self.changes.fetch_add(1, Ordering::SeqCst);
        }
        let before = count.fetch_sub(1, Ordering::SeqCst);
        debug_assert!(before > 0, "each request ends once");
        if self.is_idle() {
            self.changed.notify_waiters();
        } else if is_change {
            self.changed.notify_one();
        }
    }

    fn is_idle(&self) -> bool {
        self.prepaid.load(Ordering::SeqCst) == 0 && self.deferred.load(Ordering::SeqCst) == 0
    }

    pub(crate) fn changes(&self) -> u32 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Returns whether [`changes`](Self::changes) is no longer `seen`. Waits for that until `deadline`, unless the slot has no
    /// requests.
    pub(crate) async fn has_change_after(&self, seen: u32, deadline: Instant) -> bool {
        while Instant::now() < deadline {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let is_idle = self.is_idle();
            if self.changes() != seen {
                return true;
            }
            if is_idle || timeout_at(deadline, changed).await.is_err() {
                break;
            }
        }
        false
    }
}
