//! The denial cache: a repeat of a recently denied check is answered without a round trip.
//!
//! A limit recovers only with time, and other callers' charges only deplete it. So a denial stays valid until its
//! `retry_after`, unless units are returned. This client's own refunds, settlements and resets invalidate the entry.
//! Those of other clients, and a newer policy set that this client has not received, can go unnoticed for up to the
//! cache's TTL.
//!
//! ```text
//!              sent           received                         denied until
//!   ────────────┼───────────────┼──────────────────────────────────┼─────►
//!               └── decided in here; expires at sent + wait ──┘    │
//!                               └── reported waits end at received + wait
//! ```
//!
//! Both ends are conservative: the cache never denies for longer than the cluster would, and a caller that waits for
//! the reported time has waited long enough.
//!
//! Invariants: the cache is direct-mapped, so memory is bounded and nothing is searched or swept; a hit compares the
//! whole check, not just its hash; no caller waits for a lock.

use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use foldhash::quality::{FixedState, FoldHasher};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::caps;
use crate::decision::{Decision, LimitDecision};
use crate::question::Question;
use crate::routes::InForce;
use crate::wire::Wire;

pub(crate) struct Denials {
    most: Duration,
    slots: Box<[Slot]>,
    /// Invalidation counters, indexed by a key's hash. Each refund, reset or settlement by this client increments the
    /// key's counter.
    given_back: Box<[AtomicU64]>,
    secret: FixedState,
    wire: Arc<dyn Wire>,
}

/// One slot of the cache.
#[derive(Default)]
struct Slot {
    /// The hash of the denied check. It is only a filter that lets most other checks skip loading `denial`.
    hash: AtomicU64,
    denial: ArcSwapOption<Denial>,
}

/// A denial as it was received. Lookups compare against the keys in its limits, and its wait times count from
/// `received`.
struct Denial {
    decision: Decision,
    max_delay: Option<Duration>,
    given_back: Counts,
    received: Instant,
    until: Instant,
}

/// The invalidation counter of each limit's key.
type Counts = SmallVec<[u64; 1]>;

/// The state captured at a cache miss, before the check is sent. It is needed to cache the response.
#[derive(Clone, Debug)]
pub(crate) struct Before {
    hash: u64,
    given_back: Counts,
    asked: Instant,
}

impl Denials {
    /// Returns `None` if `ttl` is zero, which disables the cache. The seed keeps an attacker who chooses keys from
    /// choosing slots.
    pub(crate) fn new(most: Duration, seed: u64, wire: Arc<dyn Wire>) -> Option<Denials> {
        let most = most.min(caps::DENIAL_MAX);
        (most > Duration::ZERO).then(|| Denials {
            most,
            slots: std::iter::repeat_with(Slot::default).take(caps::DENIALS).collect(),
            given_back: std::iter::repeat_with(AtomicU64::default).take(caps::DENIALS).collect(),
            secret: FixedState::with_seed(seed),
            wire,
        })
    }

    /// Returns the cached denial for `spec`, or on a miss the token to pass to [`insert`](Self::insert).
    #[inline]
    pub(crate) fn recall(
        &self,
        question: &mut Question<'_>,
        in_force: &InForce,
        now: Instant,
    ) -> Result<Decision, Before> {
        let now = self.wire.at(now);
        let before = self.before(question, now);
        let slot = self.slot(before.hash);
        if slot.hash.load(Ordering::Acquire) != before.hash {
            return Err(before);
        }
        let denial = slot.denial.load();
        match denial.as_ref() {
            Some(denial) if denial.holds(question, in_force, &before) => Ok(denial.answer(question, now)),
            _ => Err(before),
        }
    }

    /// Caches `decision` if it is a denial that the cluster decided in full, with every limit enforced and keys that
    /// are not too long.
    pub(crate) fn remember(&self, before: &Before, question: &Question<'_>, decision: &Decision) {
        let bytes: usize = decision.limits.iter().map(|limit| limit.key.len()).sum();
        let can_be = !decision.allowed
            && !question.peek
            && !decision.degraded
            && decision.cause.is_none()
            && !decision.remembered
            && decision.limits.len() == question.limits.len()
            && decision.limits.iter().all(|limit| !limit.shadow)
            && bytes <= caps::DENIAL_BYTES;
        // The entry expires as soon as any denying limit could allow the check, so that every limit's result stays
        // true.
        let waits = decision.limits.iter().filter(|limit| !limit.allowed).filter_map(|limit| limit.retry_after);
        let wait = waits.min().filter(|_| !quorate_core::planted!(DenialOutlived));
        let wait = wait.map_or(self.most, |wait| wait.min(self.most));
        let (received, until) = (self.wire.at(Instant::now()), before.asked + wait);
        if !can_be || until <= received {
            return;
        }
        let mut decision = decision.copy();
        // In a denied multi-shard check, the charges of the shards that allowed it are being refunded.
        decision.limits.iter_mut().for_each(|limit| limit.charged = false);
        let denial =
            Denial { decision, max_delay: question.max_delay, given_back: before.given_back.clone(), received, until };
        let slot = self.slot(before.hash);
        slot.denial.store(Some(Arc::new(denial)));
        slot.hash.store(before.hash, Ordering::Release);
    }

    /// Invalidates the denials of `key`, both cached ones and those of checks still in flight, because units may have
    /// been returned to it.
    pub(crate) fn forget(&self, key: &[u8]) {
        self.count(self.hash(key)).fetch_add(1, Ordering::AcqRel);
    }

    #[inline]
    fn before(&self, question: &Question<'_>, asked: Instant) -> Before {
        let (mut all, mut given_back) = (0, Counts::new());
        for limit in &question.limits {
            // Hash the key once: the intermediate hash selects its invalidation counter, and the final one covers the
            // whole limit.
            let mut hasher = self.hasher();
            hasher.write(limit.key.as_bytes());
            given_back.push(self.count(hasher.finish()).load(Ordering::Acquire));
            hasher.write_u64(all);
            if !quorate_core::planted!(RememberedForAnyCost) {
                hasher.write_u64(limit.cost);
            }
            hasher.write(limit.policy.as_bytes());
            all = hasher.finish();
        }
        let all = all ^ question.max_delay.map_or(0, |wait| !(wait.as_micros() as u64));
        Before { hash: all, given_back, asked }
    }

    fn hasher(&self) -> FoldHasher<'static> {
        self.secret.build_hasher()
    }

    fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = self.hasher();
        hasher.write(key);
        hasher.finish()
    }

    fn slot(&self, hash: u64) -> &Slot {
        &self.slots[hash as usize % caps::DENIALS]
    }

    fn count(&self, key: u64) -> &AtomicU64 {
        &self.given_back[key as usize % caps::DENIALS]
    }
}

impl Denial {
    /// Returns whether this denial is for the same check as `spec` and is still valid.
    #[inline]
    fn holds(&self, question: &Question<'_>, in_force: &InForce, before: &Before) -> bool {
        let limits = || self.decision.limits.iter().zip(&question.limits);
        // Ignore invalidations of limits that allowed the check: the limits that denied it still do.
        let mut counts = self.decision.limits.iter().zip(self.given_back.iter().zip(&before.given_back));
        before.asked < self.until
            && counts.all(|(limit, (then, now))| limit.allowed || then == now)
            && self.decision.limits.iter().all(|limit| in_force.is(limit.cluster, self.decision.policy_version))
            && self.max_delay == question.max_delay
            && !question.peek
            && self.decision.limits.len() == question.limits.len()
            && limits().all(|(is, asked)| {
                (is.cost == asked.cost || quorate_core::planted!(RememberedForAnyCost))
                    && is.key == asked.key
                    && *is.policy == *asked.policy
            })
    }

    /// Returns a copy of the denial, with its wait times reduced by the time since it was received.
    #[inline]
    fn answer(&self, question: &mut Question<'_>, now: Instant) -> Decision {
        let now = if quorate_core::planted!(RememberedWaitStands) { self.received } else { now };
        let passed = now.saturating_duration_since(self.received);
        let lessen = |wait: Duration| wait.saturating_sub(passed);
        let limit = |(is, asked): (&LimitDecision, &mut crate::question::Limit<'_>)| LimitDecision {
            policy: Arc::clone(&is.policy),
            key: std::mem::take(&mut asked.key),
            retry_after: is.retry_after.map(lessen),
            reset_after: lessen(is.reset_after),
            ..*is
        };
        let limits = self.decision.limits.iter().zip(&mut question.limits).map(limit).collect();
        Decision {
            retry_after: self.decision.retry_after.map(lessen),
            reset_after: lessen(self.decision.reset_after),
            remembered: true,
            limits,
            cause: None,
            ..self.decision
        }
    }
}

/// Invalidates the cached denials of `keys` when a refund, settlement or reset completes, fails or is canceled.
pub(crate) struct Forgetting<'a> {
    pub(crate) denials: Option<&'a Denials>,
    pub(crate) keys: SmallVec<[&'a [u8]; 1]>,
}

impl Drop for Forgetting<'_> {
    fn drop(&mut self) {
        if let Some(denials) = self.denials.filter(|_| !quorate_core::planted!(OwnRefundMissed)) {
            self.keys.iter().for_each(|key| denials.forget(key));
        }
    }
}
