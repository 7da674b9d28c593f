//! Eviction: frees capacity for new keys if the table is full, and for logs if their memory budget is exhausted.
//!
//! Keys of unenforced (shadow-mode or disabled) policies are evicted first to admit keys of enforced ones. That exceeds
//! no enforced limit; if such a policy is enforced later, its evicted keys start with their full allowance.
//!
//! If no such key is found, the new key's `on_full` setting decides. `refuse` answers [`Refusal::TableFull`]. `evict`
//! evicts a key whose own policy also says `evict` (since that key may then exceed its limit) and that has no open
//! reservation. The victim is the key closest to full recovery in a small sample, and the answer is marked degraded.
//! The sample starts at a hash of the log position and proceeds in key order over the keys whose eviction would help,
//! so all replicas evict the same key.
//!
//! A key with an override is never evicted, because the override would go with it.
//!
//! An unenforced policy never refuses a check and never evicts. It uses the capacity that enforced policies leave, and
//! its charge is skipped if there is none.
//!
//! Evictions are planned for all limits of a check before any is carried out, so a refused check evicts nothing.

use super::Shard;
use super::resolved::ResolvedLimit;
use crate::answer::{Decision, Refusal};
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::{Algorithm, Mode, OnFull, Policy};
use crate::table::{Entry, Key};
use crate::units::{Cost, Micros, Stamp};

/// The maximum number of keys scanned for eviction candidates.
const MAX_SCANNED_KEYS: usize = 64;
/// The number of evictable keys from which the victim is chosen.
const SAMPLE_SIZE: usize = 8;
/// The number of keys swept before a check is refused or a key is evicted.
pub(super) const KEYS_SWEPT_FIRST: u64 = 64;

/// A generous upper bound on the bytes that one charge adds to a sliding log.
pub(super) const MAX_LOG_GROWTH_BYTES: u64 = 1 << 10;

/// The outcome of securing capacity for a check's charges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Capacity {
    /// All charges fit without evictions.
    Enough,
    /// The charges fit because keys were evicted or limits are skipped.
    Degraded {
        /// A bitmask of the indexes of the limits that must not be charged.
        skipped: u32,
    },
    /// The check is denied, so it needs no capacity.
    NotNeeded(Decision),
}

impl Capacity {
    /// Returns whether the limit at index `ordinal` must not be charged.
    pub(super) fn skips(&self, ordinal: usize) -> bool {
        matches!(self, Capacity::Degraded { skipped } if skipped & 1 << ordinal != 0)
    }

    pub(super) fn is_degraded(&self) -> bool {
        matches!(self, Capacity::Degraded { .. })
    }
}

/// The evictions and skipped limits needed for a set of charges to fit.
#[derive(Default)]
struct EvictionPlan {
    /// The keys to evict.
    victims: Vec<Key>,
    /// The indexes of the limits for which no capacity was found.
    skipped: Vec<usize>,
}

/// A bounded resource of the shard: the number of keys, or the memory for logs and reservations.
#[derive(Clone, Copy)]
enum Resource {
    Keys,
    Logs,
}

/// Returns whether the policy is enforced and prefers evicting keys, which may exceed limits, to refusing new ones.
fn evicts(policy: &Policy) -> bool {
    if crate::planted!(AnyKeyEvicted) {
        return policy.mode == Mode::Enforce;
    }
    policy.mode == Mode::Enforce && policy.on_full == OnFull::Evict
}

impl Shard {
    /// Returns the maximum number of keys, including reset records.
    #[inline]
    pub(super) fn max_keys(&self) -> u64 {
        if crate::planted!(FullTooSoon) {
            return self.bounds.keys / 2;
        }
        self.bounds.keys
    }

    /// Returns whether a check's charges might exceed a bound. The test is cheap and may give false positives.
    pub(super) fn may_exceed_bounds(&self, resolved: &[ResolvedLimit], reserve: bool) -> bool {
        self.table.len() + self.resets.len() + resolved.len() as u64 > self.max_keys()
            || (self.table.log_bytes() >= self.bounds.log_bytes
                && resolved.iter().any(|resolved| self.grows_log(resolved, reserve)))
    }

    /// Returns whether `pending` more charges might evict a key of an enforced policy. May give false positives.
    pub(super) fn may_evict(&self, pending: u64) -> bool {
        let keys = self.table.len() + self.resets.len() + pending > self.max_keys();
        let logs = self.table.log_bytes() + pending * MAX_LOG_GROWTH_BYTES > self.bounds.log_bytes;
        (keys || logs) && self.policies().policies.iter().any(evicts)
    }

    pub(super) fn grows_log(&self, resolved: &ResolvedLimit, reserve: bool) -> bool {
        match self.installed.policy(resolved.policy_index).algorithm {
            Algorithm::SlidingLog { .. } => true,
            Algorithm::TokenBucket { .. } => reserve,
            _ => false,
        }
    }

    pub(super) fn is_enforced(&self, policy: PolicyId) -> bool {
        self.installed.find(policy).is_some_and(|at| self.installed.policy(at).mode == Mode::Enforce)
    }

    /// Frees capacity for the charges of a check, if it would be granted. Limits in the `skip_mask` bitmask need none.
    pub(super) fn secure_capacity(
        &mut self,
        resolved: &[ResolvedLimit],
        max_delay: Option<Micros>,
        reserve: bool,
        skip_mask: u32,
        position: Position,
    ) -> Result<Capacity, Refusal> {
        let decision = self.peek(resolved, self.stamp, max_delay);
        if !decision.allowed {
            return Ok(Capacity::NotNeeded(decision));
        }
        let charged = decision
            .limits
            .iter()
            .filter(|answer| answer.allowed && answer.cost > Cost::ZERO)
            .map(|answer| usize::from(answer.ordinal))
            .filter(|&at| skip_mask & 1 << at == 0)
            .collect();
        self.sweep_some(KEYS_SWEPT_FIRST);
        let EvictionPlan { victims, skipped } = self.plan_capacity(resolved, charged, reserve, Some(position));
        if skipped.iter().any(|&at| self.is_enforced(resolved[at].key.policy)) {
            return Err(Refusal::TableFull);
        }
        if victims.is_empty() && skipped.is_empty() {
            return Ok(Capacity::Enough);
        }
        for victim in victims {
            self.evict(victim);
        }
        Ok(Capacity::Degraded { skipped: skipped.into_iter().fold(0, |bits, at| bits | 1 << at) })
    }

    /// Finds capacity for the overruns of a settlement and returns the keys that have none. Evicts nothing, because a
    /// settlement's answer cannot be marked degraded.
    pub(super) fn overruns_without_capacity(&mut self, overruns: &[ResolvedLimit]) -> Vec<Key> {
        if !self.may_exceed_bounds(overruns, false) {
            return Vec::new();
        }
        self.sweep_some(KEYS_SWEPT_FIRST);
        let plan = self.plan_capacity(overruns, (0..overruns.len()).collect(), false, None);
        plan.skipped.into_iter().map(|at| overruns[at].key).collect()
    }

    /// Plans capacity for the limits at the indexes in `charged`. `position` seeds the choice of keys to evict for
    /// enforced policies; with `None`, nothing is evicted.
    fn plan_capacity(
        &self,
        resolved: &[ResolvedLimit],
        mut charged: Vec<usize>,
        reserve: bool,
        position: Option<Position>,
    ) -> EvictionPlan {
        let policy = |at: usize| self.installed.policy(resolved[at].policy_index);
        // Give free capacity to enforced policies first, and among those to the ones that refuse rather than evict.
        charged.sort_by_key(|&at| (policy(at).mode != Mode::Enforce, policy(at).on_full == OnFull::Evict));
        let (mut plan, mut pending) = (EvictionPlan::default(), 0);
        for at in charged {
            let is_new = !self.table.has(resolved[at].key);
            let position = position.filter(|_| policy(at).mode == Mode::Enforce);
            let (before, mut fits) = (plan.victims.len(), true);
            for (resource, adds) in [(Resource::Keys, is_new), (Resource::Logs, self.grows_log(&resolved[at], reserve))]
            {
                if !adds || self.has_capacity(resource, pending, &plan.victims) {
                    continue;
                }
                let victim =
                    position.and_then(|position| self.choose_victim(resource, resolved, position, at, &plan.victims));
                fits &= victim.is_some();
                plan.victims.extend(victim);
            }
            if fits {
                if crate::planted!(LastRoomGivenTwice) {
                    continue;
                }
                pending += u64::from(is_new);
            } else {
                plan.victims.truncate(before);
                plan.skipped.push(at);
            }
        }
        plan
    }

    /// Returns whether one more key or log entry fits after `victims` are evicted and `pending` other keys are added.
    fn has_capacity(&self, resource: Resource, pending: u64, victims: &[Key]) -> bool {
        match resource {
            Resource::Keys => {
                let stay = self.table.len() - victims.len() as u64;
                stay + self.resets.len() + pending < self.max_keys()
            }
            Resource::Logs => {
                let freed: u64 = victims.iter().map(|key| self.table.log_bytes_of(*key)).sum();
                self.table.log_bytes() - freed < self.bounds.log_bytes
            }
        }
    }

    /// Samples a few keys, excluding `victims`, and returns the best one to evict for the limit at index `at`. Returns
    /// `None` if no sampled key may be evicted.
    fn choose_victim(
        &self,
        resource: Resource,
        resolved: &[ResolvedLimit],
        position: Position,
        at: usize,
        victims: &[Key],
    ) -> Option<Key> {
        let seed = Hash::of(Part::Head).word(position.index.0).word(position.place.into()).word(at as u64).end();
        let from = Key { fingerprint: Fingerprint { table: seed as u64, ring: 0 }, ..Key::default() };
        let sample: Box<dyn Iterator<Item = (Key, Entry<'_>)>> = match resource {
            Resource::Keys => Box::new(self.table.from(from).chain(self.table.from(Key::default()))),
            Resource::Logs => Box::new(self.table.logs_from(from).chain(self.table.logs_from(Key::default()))),
        };
        let nearest = sample
            .filter(|(key, _)| !victims.contains(key))
            .take(MAX_SCANNED_KEYS)
            .filter(|(key, _)| resolved.iter().all(|resolved| resolved.key != *key))
            .filter_map(|(key, entry)| {
                Some((self.eviction_rank(key, entry, self.installed.policy(resolved[at].policy_index))?, key))
            })
            .take(SAMPLE_SIZE)
            .min();
        nearest.map(|(_, key)| key)
    }

    fn evict(&mut self, key: Key) {
        if let Some(generation) = self.table.remove(key) {
            self.evicted += u64::from(self.is_enforced(key.policy));
            self.installed.uncount_key(key.policy, generation);
        }
    }

    /// Ranks `key` as a victim for a new key of the policy `incoming`, or returns `None` if it may not be evicted. The
    /// rank is whether its policy is enforced, then its time of full recovery; the lowest rank is evicted.
    fn eviction_rank(&self, key: Key, entry: Entry<'_>, incoming: &Policy) -> Option<(bool, Stamp)> {
        let Some(at) = self.installed.find(key.policy) else { return Some((false, Stamp(0))) };
        let policy = self.installed.policy(at);
        let is_enforced = policy.mode == Mode::Enforce;
        if is_enforced && !(evicts(incoming) && evicts(policy)) {
            return None;
        }
        let state = self.installed.migrated(at, entry.generation, entry.state, self.stamp);
        if state.overridden().is_some() {
            return None;
        }
        (!is_enforced || state.holds(self.stamp) == 0).then(|| (is_enforced, state.recovered_at(&policy.algorithm)))
    }
}
