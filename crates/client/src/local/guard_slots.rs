//! [`GuardSlots`]: what one client knows about the callers of its limiters before authentication.
//!
//! A caller's limits select a slot by their hash, and so do a later limiter's policies. Nothing is evicted, and no caller can clear another's state, so memory is
//! bounded and a collision only makes a request wait, or ask the cluster first.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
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
    /// The requests that have passed without a check, and have neither reached a later limiter nor been charged.
    deferred: AtomicU32,
    /// How many of those have ended. It wraps around.
    ended: AtomicU32,
    /// How often the slot has been marked as low. It wraps around.
    marks: AtomicU32,
    /// The time until which every request must ask the cluster first, in milliseconds since the table was created.
    low_until_ms: AtomicU64,
    /// Until this time, the caller counts as one whose request a later limiter has granted, and a further one denied.
    denied_until_ms: AtomicU64,
    /// For the slot of a later limiter: whether a request that it had granted has met a further one.
    is_followed: AtomicBool,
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
        self.is_ahead(&self.slots[index].low_until_ms)
    }

    /// Makes the slot's requests ask the cluster first until its limit has recovered, which takes `recovery`.
    pub(crate) fn mark_low(&self, index: usize, recovery: Duration) {
        let until = self.millis_after(recovery.max(caps::GUARD_LOW_TIMEOUT));
        self.slots[index].low_until_ms.fetch_max(until, Ordering::SeqCst);
        self.slots[index].marks.fetch_add(1, Ordering::SeqCst);
        self.slots[index].changed.notify_waiters();
    }

    /// Returns whether a further limiter could deny many of the slot's requests: they come in a burst, or it has just denied one.
    pub(crate) fn is_at_risk(&self, index: usize) -> bool {
        self.slots[index].deferred.load(Ordering::SeqCst) > 1 || self.is_ahead(&self.slots[index].denied_until_ms)
    }

    /// Records that a limiter has denied a request which another had granted.
    pub(crate) fn mark_denied(&self, index: usize) {
        self.slots[index].denied_until_ms.store(self.millis_after(caps::GUARD_DENIAL_TIMEOUT), Ordering::SeqCst);
    }

    fn is_ahead(&self, time_ms: &AtomicU64) -> bool {
        let time_ms = time_ms.load(Ordering::SeqCst);
        time_ms > 0 && self.millis_after(Duration::ZERO) < time_ms
    }

    fn millis_after(&self, wait: Duration) -> u64 {
        u64::try_from(self.created_at.elapsed().saturating_add(wait).as_millis()).unwrap_or(u64::MAX)
    }
}

/// The end of a wait for a place among a slot's deferred requests.
pub(crate) enum Turn {
    Deferred,
    /// The caller may have fewer units than the wait has assumed.
    Marked,
    TimedOut,
}

impl Slot {
    /// Counts one more deferred request, unless there are `most` already.
    pub(crate) fn try_defer(&self, most: u32) -> bool {
        let one_more = |count| (count < most).then(|| count + 1);
        self.deferred.fetch_update(Ordering::SeqCst, Ordering::SeqCst, one_more).is_ok()
    }

    pub(crate) fn end_deferred(&self) {
        let before = self.deferred.fetch_sub(1, Ordering::SeqCst);
        debug_assert!(before > 0, "each deferred request ends once");
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_one();
    }

    pub(crate) fn is_followed(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_followed(&self) {
        self.is_followed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn ended(&self) -> u32 {
        self.ended.load(Ordering::Relaxed)
    }

    pub(crate) fn marks(&self) -> u32 {
        self.marks.load(Ordering::SeqCst)
    }

    /// Like [`try_defer`](Self::try_defer), but waits until `deadline`, as long as [`marks`](Self::marks) is `seen`.
    pub(crate) async fn wait_to_defer(&self, most: u32, seen: u32, deadline: Instant) -> Turn {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.marks() != seen {
                return Turn::Marked;
            }
            if self.try_defer(most) {
                return Turn::Deferred;
            }
            if timeout_at(deadline, changed).await.is_err() {
                return Turn::TimedOut;
            }
        }
    }
}
