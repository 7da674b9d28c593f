//! The denial cache: a repeat of a recently denied check is answered without a round trip.
//!
//! A limit recovers only with time, and other callers' charges only deplete it. So a denial stays valid until its
//! `retry_after`, unless units are returned. This client's own refunds, settlements, adjustments and resets
//! invalidate the entry. Those of other clients, a change of the key's override, and a newer policy set that this
//! client has not received can go unnoticed for up to the cache's TTL.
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
//! whole check, not just its hash; no lookup waits for a lock.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use foldhash::quality::{FixedState, FoldHasher};
use quorate_core::Floor;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::caps;
use crate::transport::wire::Wire;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{Decision, LimitDecision};
use crate::types::policies::CurrentPolicyVersion;

pub(crate) struct DenialCache {
    ttl: Duration,
    slots: Box<[Slot]>,
    /// Invalidation counters, indexed by a key's hash. Each refund, reset or settlement by this client increments the
    /// key's counter.
    invalidations: Box<[AtomicU64]>,
    /// The invalidations of all keys at once. It is added to each key's counter.
    clears: AtomicU64,
    hash_state: FixedState,
    wire: Arc<dyn Wire>,
}

/// One slot of the cache.
#[derive(Default)]
struct Slot {
    /// The hash of the denied check. It is only a filter that lets most other checks skip loading `denial`.
    hash: AtomicU64,
    /// Created at the first use, because dropping an `ArcSwap` visits the state of every thread.
    denial: OnceLock<ArcSwapOption<CachedDenial>>,
}

/// A denial as it was received. Lookups compare against the keys in its limits, and its wait times count from
/// `received`.
struct CachedDenial {
    decision: Decision,
    max_delay: Option<Duration>,
    /// The caller-supplied limit of each key, if any, and its floor.
    options: SmallVec<[(Option<u64>, Floor); 1]>,
    invalidations: Counters,
    received: Instant,
    until: Instant,
}

/// The invalidation counter of each limit's key.
type Counters = SmallVec<[u64; 3]>;

/// The state captured at a cache miss, before the check is sent. It is needed to cache the response.
#[derive(Clone, Debug)]
pub(crate) struct CacheMiss {
    hash: u64,
    invalidations: Counters,
    sent: Instant,
}

impl DenialCache {
    /// Returns `None` if `ttl` is zero, which disables the cache. The seed keeps an attacker who chooses keys from
    /// choosing slots.
    pub(crate) fn new(ttl: Duration, seed: u64, wire: Arc<dyn Wire>) -> Option<DenialCache> {
        let ttl = ttl.min(caps::DENIAL_CACHE_TTL_MAX);
        (ttl > Duration::ZERO).then(|| DenialCache {
            ttl,
            slots: std::iter::repeat_with(Slot::default).take(caps::DENIAL_CACHE_SLOTS).collect(),
            invalidations: std::iter::repeat_with(AtomicU64::default).take(caps::DENIAL_CACHE_SLOTS).collect(),
            clears: AtomicU64::default(),
            hash_state: FixedState::with_seed(seed),
            wire,
        })
    }

    /// Returns the cached denial for `spec`, or on a miss the token to pass to [`insert`](Self::insert).
    #[inline]
    pub(crate) fn get(
        &self,
        spec: &mut CheckSpec<'_>,
        policy_version: &CurrentPolicyVersion,
        now: Instant,
    ) -> Result<Decision, CacheMiss> {
        let now = self.wire.at(now);
        let miss = self.snapshot(spec, now);
        let slot = self.slot(miss.hash);
        if slot.hash.load(Ordering::Acquire) != miss.hash {
            return Err(miss);
        }
        let Some(denial) = slot.denial.get() else { return Err(miss) };
        let denial = denial.load();
        match denial.as_ref() {
            Some(denial) if denial.matches(spec, policy_version, &miss) => Ok(denial.to_decision(spec, now)),
            _ => Err(miss),
        }
    }

    /// Caches `decision` if it is a denial that the cluster decided in full, with every limit enforced and keys that
    /// are not too long. It is cached for at most `longest`.
    pub(crate) fn insert(&self, miss: &CacheMiss, spec: &CheckSpec<'_>, decision: &Decision, longest: Duration) {
        let bytes: usize = decision.limits.iter().map(|limit| limit.key.len()).sum();
        let is_cacheable = !decision.allowed
            && !spec.peek
            && !decision.degraded
            && decision.cause.is_none()
            && !decision.remembered
            && decision.limits.len() == spec.limits.len()
            && decision.limits.iter().all(|limit| !limit.shadow)
            && bytes <= caps::DENIAL_CACHE_KEY_BYTES;
        let wait = shortest_wait(decision).map_or(self.ttl, |wait| wait.min(self.ttl)).min(longest);
        let (received, until) = (self.wire.at(Instant::now()), miss.sent + wait);
        if !is_cacheable || until <= received {
            return;
        }
        let mut decision = decision.clone_without_charge();
        // In a denied multi-shard check, the charges of the shards that allowed it are being refunded.
        decision.limits.iter_mut().for_each(|limit| limit.charged = false);
        let denial = CachedDenial {
            decision,
            max_delay: spec.max_delay,
            options: spec.limits.iter().map(deciding_options).collect(),
            invalidations: miss.invalidations.clone(),
            received,
            until,
        };
        let slot = self.slot(miss.hash);
        slot.denial.get_or_init(ArcSwapOption::empty).store(Some(Arc::new(denial)));
        slot.hash.store(miss.hash, Ordering::Release);
    }

    /// Invalidates the denials of `key`, both cached ones and those of checks still in flight, because units may have
    /// been returned to it.
    pub(crate) fn invalidate(&self, key: &[u8]) {
        self.counter(self.hash(key)).fetch_add(1, Ordering::AcqRel);
    }

    /// Invalidates the denials of all keys.
    pub(crate) fn clear(&self) {
        self.clears.fetch_add(1, Ordering::AcqRel);
    }

    #[inline]
    fn snapshot(&self, spec: &CheckSpec<'_>, sent: Instant) -> CacheMiss {
        let (mut all, mut invalidations) = (0, Counters::new());
        let clears = self.clears.load(Ordering::Acquire);
        for limit in &spec.limits {
            // Hash the key once: the intermediate hash selects its invalidation counter, and the final one covers the
            // whole limit.
            let mut hasher = self.hasher();
            hasher.write(limit.key.as_bytes());
            invalidations.push(clears + self.counter(hasher.finish()).load(Ordering::Acquire));
            hasher.write_u64(all);
            hash_cost(&mut hasher, limit.cost);
            let options = deciding_options(limit);
            if options != (None, Floor::NONE) {
                options.hash(&mut hasher);
            }
            hasher.write(limit.policy.as_bytes());
            all = hasher.finish();
        }
        let all = all ^ spec.max_delay.map_or(0, |wait| !(wait.as_micros() as u64));
        CacheMiss { hash: all, invalidations, sent }
    }

    fn hasher(&self) -> FoldHasher<'static> {
        self.hash_state.build_hasher()
    }

    fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = self.hasher();
        hasher.write(key);
        hasher.finish()
    }

    fn slot(&self, hash: u64) -> &Slot {
        &self.slots[hash as usize % caps::DENIAL_CACHE_SLOTS]
    }

    fn counter(&self, key: u64) -> &AtomicU64 {
        &self.invalidations[key as usize % caps::DENIAL_CACHE_SLOTS]
    }
}

impl CachedDenial {
    /// Returns whether this denial is for the same check as `spec` and is still valid.
    #[inline]
    fn matches(&self, spec: &CheckSpec<'_>, policy_version: &CurrentPolicyVersion, miss: &CacheMiss) -> bool {
        let limits = || self.decision.limits.iter().zip(&spec.limits);
        // Ignore invalidations of limits that allowed the check: the limits that denied it still do.
        let mut counts = self.decision.limits.iter().zip(self.invalidations.iter().zip(&miss.invalidations));
        miss.sent < self.until
            && counts.all(|(limit, (at_insert, now))| limit.allowed || at_insert == now)
            && self.decision.limits.iter().all(|limit| policy_version.is(limit.cluster, self.decision.policy_version))
            && self.max_delay == spec.max_delay
            && !spec.peek
            && self.decision.limits.len() == spec.limits.len()
            && limits().all(|(cached, wanted)| is_same_cost(cached.cost, wanted.cost) && cached.is_for(wanted))
            && self.options.iter().zip(&spec.limits).all(|(cached, wanted)| *cached == deciding_options(wanted))
    }

    /// Returns a copy of the denial, with its wait times reduced by the time since it was received.
    #[inline]
    fn to_decision(&self, spec: &mut CheckSpec<'_>, now: Instant) -> Decision {
        if quorate_core::planted!(CachedDenialKeepsWait) && now > self.received {
            return self.to_decision(spec, self.received);
        }
        let passed = now.saturating_duration_since(self.received);
        let age = |wait: Duration| wait.saturating_sub(passed);
        let limit = |(cached, wanted): (&LimitDecision, &mut Limit<'_>)| LimitDecision {
            policy: Arc::clone(&cached.policy),
            key: std::mem::take(&mut wanted.key),
            retry_after: cached.retry_after.map(age),
            reset_after: age(cached.reset_after),
            ..*cached
        };
        let limits = self.decision.limits.iter().zip(&mut spec.limits).map(limit).collect();
        Decision {
            retry_after: self.decision.retry_after.map(age),
            reset_after: age(self.decision.reset_after),
            remembered: true,
            aged_by: passed,
            limits,
            ended: None,
            stored: None,
            cause: None,
            ..self.decision
        }
    }
}

/// Invalidates the cached denials of `keys` when a refund, settlement or reset completes, fails or is canceled.
pub(crate) struct InvalidateOnDrop<'a> {
    pub(crate) denial_cache: Option<&'a DenialCache>,
    pub(crate) keys: SmallVec<[&'a [u8]; 1]>,
}

impl Drop for InvalidateOnDrop<'_> {
    fn drop(&mut self) {
        if quorate_core::planted!(OwnRefundMissed) {
            return;
        }
        if let Some(denial_cache) = self.denial_cache {
            self.keys.iter().for_each(|key| denial_cache.invalidate(key));
        }
    }
}

/// Returns the time until any denying limit could allow the check. Until then, every limit's result stays true.
fn shortest_wait(denial: &Decision) -> Option<Duration> {
    if quorate_core::planted!(ExpiredCachedDenialUsed) {
        return None;
    }
    denial.limits.iter().filter(|limit| !limit.allowed).filter_map(|limit| limit.retry_after).min()
}

/// Returns the options of `limit` that a denial depends on.
#[inline]
fn deciding_options(limit: &Limit<'_>) -> (Option<u64>, Floor) {
    if quorate_core::planted!(CachedDenialIgnoresFloor) {
        return (limit.options.limit, Floor::NONE);
    }
    (limit.options.limit, limit.options.floor)
}

/// Adds a limit's cost to the hash of its check: a denial says nothing about the same key at another cost.
#[inline]
fn hash_cost(hasher: &mut FoldHasher<'_>, cost: u64) {
    if quorate_core::planted!(CachedDenialIgnoresCost) {
        return;
    }
    hasher.write_u64(cost);
}

/// Returns whether a denial at the cost `cached` applies to a check at the cost `wanted`.
#[inline]
fn is_same_cost(cached: u64, wanted: u64) -> bool {
    if quorate_core::planted!(CachedDenialIgnoresCost) {
        return true;
    }
    cached == wanted
}
