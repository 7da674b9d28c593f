//! Counts the hot keys of one time slice, by *sample and hold* (Estan and Varghese, 2002).
//!
//! Each policy has two HeavyKeeper sketches, of checks and of denials, which see a sample. They only choose the keys to
//! *hold*. A held key has its text stored, and every one of its checks is counted, sampled or not. So a count lacks
//! only what came before the key was held, and is never too high.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use heavykeeper::BucketedTopK;
use quorate_core::PolicyId;

use super::Sighting;
use super::sampler::Sampler;
use super::summary::{Counts, KeyCounts, PolicyCounts, Summary};
use crate::caps;
use crate::clock::Monotonic;

/// The shape of a sketch: 256 buckets of 8 counters take 32 KiB.
const BUCKETS: usize = 256;
const COUNTERS_PER_BUCKET: usize = 8;
/// A colliding key decrements a counter of n with probability `DECAY`^n.
const DECAY: f64 = 0.9;

/// The counts of one time slice.
pub(super) struct Slice {
    start: Monotonic,
    /// The policies that have been seen, in order of appearance.
    policies: Vec<Policy>,
    by_id: BTreeMap<PolicyId, usize>,
    /// The index of the last policy that was seen. The next is usually the same.
    last: usize,
    groups: Vec<Group>,
    /// The keys that some sketch ranks, by table hash.
    held: HashMap<u64, (PolicyId, KeyCounts), BuildHasherDefault<Unhashed>>,
}

struct Policy {
    id: PolicyId,
    /// The index of the policy's sketches, or `None` if it is not tracked.
    group: Option<usize>,
    total: Counts,
    /// The checks whose keys had no text, and so could not be held.
    textless: Counts,
}

/// The sketches of one policy, or the shared ones of all policies beyond [`caps::HOT_KEY_POLICIES`].
#[derive(Default)]
struct Group {
    checks: Ranking,
    denials: Ranking,
}

/// A sketch, with the sampler that feeds it.
#[derive(Default)]
struct Ranking {
    sketch: Option<BucketedTopK<u64>>,
    sampler: Sampler,
    /// True if a key has occurred that is not held. Until then, all counts are exact.
    is_lossy: bool,
}

/// Uses a table hash as it is. It is keyed with a secret, so callers cannot choose keys that collide.
#[derive(Default)]
struct Unhashed(u64);

impl Hasher for Unhashed {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| hash.rotate_left(8) ^ u64::from(*byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

impl Ranking {
    /// Offers one occurrence of a key. Returns the key that lost its rank, and whether this one gained a rank.
    #[inline]
    fn offer(&mut self, hash: u64, now: Monotonic) -> (Option<u64>, bool) {
        if !self.sampler.pick(now) {
            return (None, false);
        }
        let new = || BucketedTopK::new(caps::HOT_KEYS_PER_SKETCH, BUCKETS, COUNTERS_PER_BUCKET, DECAY);
        self.sketch.get_or_insert_with(new).add_with_evicted(&hash, 1)
    }

    fn ranks(&self, hash: u64) -> bool {
        self.sketch.as_ref().is_some_and(|sketch| sketch.contains_top_k(&hash))
    }

    /// Returns the count and the error with which a key starts to be held. It has occurred `at_least` times.
    fn history(&self, hash: u64, at_least: u64) -> (u64, u64) {
        if !self.is_lossy {
            return (at_least, 0);
        }
        let count = self.sketch.as_ref().map_or(0, |sketch| sketch.count(&hash)).max(at_least);
        (count, self.sampler.upper_estimate(count) - count)
    }

    /// Estimates the highest count of a key that is not held.
    fn unheld(&self) -> u64 {
        let Some(sketch) = self.sketch.as_ref().filter(|_| self.is_lossy) else { return 0 };
        let lowest = sketch.list().get(caps::HOT_KEYS_PER_SKETCH - 1).map_or(0, |node| node.count);
        self.sampler.upper_estimate(lowest)
    }
}

impl Slice {
    pub(super) fn new(start: Monotonic) -> Slice {
        let (policies, groups) = (Vec::new(), Vec::new());
        Slice { start, policies, by_id: BTreeMap::new(), last: 0, groups, held: HashMap::default() }
    }

    pub(super) fn start(&self) -> Monotonic {
        self.start
    }

    pub(super) fn holds(&self, hash: u64) -> bool {
        self.held.contains_key(&hash)
    }

    /// Counts one limit of a check, unless its policy is not tracked. Returns whether it was counted.
    #[inline]
    pub(super) fn add(&mut self, sighting: &Sighting<'_>, now: Monotonic, is_tracked: impl FnOnce() -> bool) -> bool {
        let (id, hash, is_denied) = (sighting.answer.policy, sighting.hash, !sighting.answer.allowed);
        if self.policies.get(self.last).is_none_or(|policy| policy.id != id) {
            self.select(id, is_tracked);
        }
        let policy = &mut self.policies[self.last];
        let Some(group) = policy.group.map(|at| &mut self.groups[at]) else { return false };
        let one = Counts { checks: 1, denials: is_denied.into() };
        policy.total += one;
        let is_held = self.held.get_mut(&hash).map(|(_, key)| key.counts += one).is_some();
        let Some(key) = sighting.key else {
            if !is_held {
                policy.textless += one;
                (group.checks.is_lossy, group.denials.is_lossy) = (true, true);
            }
            return true;
        };
        let by_checks = group.checks.offer(hash, now);
        let by_denials = if is_denied { group.denials.offer(hash, now) } else { (None, false) };
        if !is_held && (by_checks.1 || by_denials.1) {
            let (denials, denials_error) = group.denials.history(hash, one.denials);
            let (checks, checks_error) = group.checks.history(hash, denials.max(1));
            let (counts, error) = (Counts { checks, denials }, Counts { checks: checks_error, denials: denials_error });
            self.held.insert(hash, (id, KeyCounts { key: Arc::from(key), counts, error }));
        } else if !is_held {
            group.checks.is_lossy = true;
            group.denials.is_lossy |= is_denied;
        }
        for evicted in by_checks.0.into_iter().chain(by_denials.0) {
            if !group.checks.ranks(evicted)
                && !group.denials.ranks(evicted)
                && let Some((_, key)) = self.held.remove(&evicted)
            {
                group.checks.is_lossy = true;
                group.denials.is_lossy |= key.counts.denials > 0;
            }
        }
        true
    }

    /// Makes `id` the last policy, and adds it if it is new.
    fn select(&mut self, id: PolicyId, is_tracked: impl FnOnce() -> bool) {
        self.last = *self.by_id.entry(id).or_insert_with(|| {
            let group = is_tracked().then(|| {
                if self.groups.len() <= caps::HOT_KEY_POLICIES {
                    self.groups.push(Group::default());
                }
                self.groups.len() - 1
            });
            self.policies.push(Policy { id, group, total: Counts::default(), textless: Counts::default() });
            self.policies.len() - 1
        });
    }

    /// Returns the counts so far.
    pub(super) fn summary(&self) -> Summary {
        let unheld = |group: &Group| Counts { checks: group.checks.unheld(), denials: group.denials.unheld() };
        let unheld: Vec<Counts> = self.groups.iter().map(unheld).collect();
        let policies = self.policies.iter().filter_map(|policy| {
            let unlisted = (unheld[policy.group?] + policy.textless).min(policy.total);
            Some((policy.id, PolicyCounts { total: policy.total, unlisted }))
        });
        let keys = self.held.iter().map(|(hash, (policy, key))| ((*policy, *hash), key.clone()));
        Summary { policies: policies.collect(), keys: keys.collect(), ..Summary::default() }
    }
}
