//! Rate limiting for log messages that many requests can trigger.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, PoisonError, RwLock};
use std::time::Duration;

use foldhash::HashMap;
use quorate_core::PolicyId;
use tokio::time::Instant;

use crate::caps;
use crate::time::nanos;

/// Admits one event per [`caps::LOG_INTERVAL`], and counts the suppressed ones.
#[derive(Debug, Default)]
pub(crate) struct LogSampler {
    /// The time of the first event.
    first: OnceLock<Instant>,
    /// The time at which the next event is admitted, in nanoseconds since `first`.
    next: AtomicU64,
    suppressed: AtomicU64,
}

impl LogSampler {
    /// Records an event. If it should be logged, returns the number suppressed since the last logged one; otherwise
    /// returns `None`.
    pub(crate) fn sample(&self, now: Instant) -> Option<u64> {
        self.sample_every(caps::LOG_INTERVAL, now)
    }

    /// Like [`sample`](Self::sample), but admits one event per `interval`.
    pub(crate) fn sample_every(&self, interval: Duration, now: Instant) -> Option<u64> {
        let since = nanos(now.saturating_duration_since(*self.first.get_or_init(|| now)));
        let next = self.next.load(Ordering::Relaxed);
        let later = since.saturating_add(nanos(interval));
        // Of several concurrent events, only the one that wins the exchange is admitted.
        let admitted =
            since >= next && self.next.compare_exchange(next, later, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if !admitted {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(self.suppressed.swap(0, Ordering::Relaxed))
    }
}

/// One [`LogSampler`] per policy. Callers block each other only when a policy is seen for the first time.
#[derive(Debug, Default)]
pub(crate) struct PolicyLogSamplers(RwLock<HashMap<PolicyId, LogSampler>>);

impl PolicyLogSamplers {
    /// Records an event for `policy`. If it should be logged, returns the number of events since the last logged one,
    /// including this one; otherwise returns `None`.
    pub(crate) fn sample(&self, policy: PolicyId, now: Instant) -> Option<u64> {
        self.sample_every(caps::LOG_INTERVAL, policy, now)
    }

    /// Like [`sample`](Self::sample), but admits one event per `interval`.
    pub(crate) fn sample_every(&self, interval: Duration, policy: PolicyId, now: Instant) -> Option<u64> {
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let known = all.get(&policy).map(|sampler| sampler.sample_every(interval, now));
        drop(all);
        known.unwrap_or_else(|| self.insert_and_sample(interval, policy, now)).map(|suppressed| suppressed + 1)
    }

    /// Creates the sampler of a policy that is seen for the first time, and records the event in it.
    fn insert_and_sample(&self, interval: Duration, policy: PolicyId, now: Instant) -> Option<u64> {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= quorate_core::caps::POLICIES && !all.contains_key(&policy) {
            // At this size, most entries belong to deleted policies.
            all.clear();
        }
        all.entry(policy).or_default().sample_every(interval, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn admits_one_event_per_second() {
        let (sampler, start) = (LogSampler::default(), Instant::now());
        let at = |ms| sampler.sample(start + Duration::from_millis(ms));
        assert_eq!(
            [at(0), at(500), at(999), at(1_000), at(1_001), at(3_000)],
            [Some(0), None, None, Some(2), None, Some(1)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn admits_one_event_per_second_and_policy() {
        let (samplers, start) = (PolicyLogSamplers::default(), Instant::now());
        assert_eq!(samplers.sample(PolicyId(1), start), Some(1));
        assert_eq!(samplers.sample(PolicyId(2), start), Some(1), "policies are sampled independently");
        for ms in [0, 500, 999] {
            assert_eq!(samplers.sample(PolicyId(1), start + Duration::from_millis(ms)), None);
        }
        assert_eq!(samplers.sample(PolicyId(1), start + Duration::from_secs(1)), Some(4));
        for policy in 0..10_000 {
            samplers.sample(PolicyId(policy), start);
        }
        assert!(samplers.0.read().unwrap().len() <= quorate_core::caps::POLICIES);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_events_are_all_counted() {
        let (samplers, start) = (PolicyLogSamplers::default(), Instant::now());
        let logged = || (0..1_000).filter_map(|_| samplers.sample(PolicyId(1), start)).sum::<u64>();
        let logged: u64 = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(logged)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(samplers.sample(PolicyId(1), start + caps::LOG_INTERVAL), Some(4_000 - logged + 1));
    }
}
