//! The hot keys of a time span, in a form that can be merged across slices and nodes.
//!
//! Invariant: a key's count is never above the truth. Whatever a summary leaves out is added to an error estimate: the
//! key's own, or its policy's `unlisted`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Add, AddAssign};
use std::sync::Arc;

use quorate_core::{Micros, PolicyId};
use quorate_proto::v1;

/// The memory that a key takes besides its text, in bytes.
const KEY_OVERHEAD_BYTES: usize = 112;

/// A number of checks, and the number of denials among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) checks: u64,
    pub(crate) denials: u64,
}

/// The counts of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    pub(crate) key: Arc<[u8]>,
    pub(crate) counts: Counts,
    /// An estimate of what `counts` lacks.
    pub(crate) error: Counts,
}

/// The counts of one policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PolicyCounts {
    /// The exact counts of all its keys together.
    pub(crate) total: Counts,
    /// An estimate of the highest counts of a key that the summary does not list.
    pub(crate) unlisted: Counts,
}

/// The most active keys of each policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The time that the counts cover, if it is known.
    pub(crate) window: Micros,
    pub(crate) policies: BTreeMap<PolicyId, PolicyCounts>,
    /// The keys by policy and table hash.
    pub(crate) keys: BTreeMap<(PolicyId, u64), KeyCounts>,
}

impl Counts {
    fn combine(self, other: Counts, combine: impl Fn(u64, u64) -> u64) -> Counts {
        Counts { checks: combine(self.checks, other.checks), denials: combine(self.denials, other.denials) }
    }

    pub(super) fn min(self, other: Counts) -> Counts {
        self.combine(other, u64::min)
    }

    fn less(self, other: Counts) -> Counts {
        self.combine(other, u64::saturating_sub)
    }

    fn to_wire(self) -> Option<v1::Counts> {
        Some(v1::Counts { checks: self.checks, denials: self.denials })
    }

    fn from_wire(wire: Option<v1::Counts>) -> Counts {
        let v1::Counts { checks, denials } = wire.unwrap_or_default();
        Counts { checks, denials }
    }
}

impl Add for Counts {
    type Output = Counts;

    #[inline]
    fn add(self, other: Counts) -> Counts {
        self.combine(other, u64::saturating_add)
    }
}

impl AddAssign for Counts {
    #[inline]
    fn add_assign(&mut self, other: Counts) {
        *self = *self + other;
    }
}

impl Summary {
    /// Adds up summaries of different checks. If `only` is set, other policies are left out.
    pub(crate) fn merge<'a>(parts: impl IntoIterator<Item = &'a Summary>, only: Option<PolicyId>) -> Summary {
        let (first, last) = only.map_or((PolicyId(0), PolicyId(u32::MAX)), |policy| (policy, policy));
        let mut merged = Summary::default();
        // Each key with the sum of `unlisted` over the parts that do list it.
        let mut keys: BTreeMap<(PolicyId, u64), (KeyCounts, Counts)> = BTreeMap::new();
        for part in parts {
            merged.window = merged.window.max(part.window);
            for (policy, counts) in part.policies.range(first..=last) {
                let sum = merged.policies.entry(*policy).or_default();
                sum.total += counts.total;
                sum.unlisted += counts.unlisted;
            }
            for (id, key) in part.keys.range((first, 0)..=(last, u64::MAX)) {
                let zero = Counts::default();
                let new = || (KeyCounts { key: Arc::clone(&key.key), counts: zero, error: zero }, zero);
                let (sum, listed) = keys.entry(*id).or_insert_with(new);
                sum.counts += key.counts;
                sum.error += key.error;
                *listed += part.policy(id.0).unlisted;
            }
        }
        for (id, (mut key, listed)) in keys {
            let policy = merged.policy(id.0);
            key.error = (key.error + policy.unlisted.less(listed)).min(policy.total.less(key.counts));
            merged.keys.insert(id, key);
        }
        merged
    }

    fn policy(&self, id: PolicyId) -> PolicyCounts {
        self.policies.get(&id).copied().unwrap_or_default()
    }

    /// Drops the least active keys until the rest take at most `max_bytes`. The space is shared between the top keys
    /// overall and those of each policy, by checks and by denials, so that a busy policy cannot hide a quiet one.
    pub(crate) fn trim(&mut self, max_bytes: usize) {
        let bytes = |key: &KeyCounts| KEY_OVERHEAD_BYTES + key.key.len();
        if self.keys.values().map(bytes).sum::<usize>() <= max_bytes {
            return;
        }
        let mut keys: Vec<_> =
            std::mem::take(&mut self.keys).into_iter().map(|(id, key)| (usize::MAX, id, key)).collect();
        let measures: [fn(Counts) -> u64; 2] = [|counts| counts.checks, |counts| counts.denials];
        for measure in measures {
            keys.sort_unstable_by_key(|(_, id, key)| (Reverse(measure(key.counts)), *id));
            let mut ranks: BTreeMap<PolicyId, usize> = BTreeMap::new();
            let counted = keys.iter_mut().take_while(|(_, _, key)| measure(key.counts) > 0);
            for (overall, (priority, (policy, _), _)) in counted.enumerate() {
                let rank = ranks.entry(*policy).or_default();
                *rank += 1;
                *priority = (*priority).min(overall).min(*rank * self.policies.len());
            }
        }
        keys.sort_unstable_by_key(|(priority, id, _)| (*priority, *id));
        let mut used = 0;
        for (_, id, key) in keys {
            used += bytes(&key);
            if used <= max_bytes {
                self.keys.insert(id, key);
            } else if let Some(policy) = self.policies.get_mut(&id.0) {
                policy.unlisted = policy.unlisted.combine(key.counts + key.error, u64::max).min(policy.total);
            }
        }
    }

    /// Drops everything about the policies that `keep` rejects.
    pub(crate) fn retain(&mut self, keep: impl Fn(PolicyId) -> bool) {
        self.policies.retain(|policy, _| keep(*policy));
        self.keys.retain(|(policy, _), _| self.policies.contains_key(policy));
    }

    pub(crate) fn to_wire(&self) -> v1::HotKeyCounts {
        let policy = |(id, counts): (&PolicyId, &PolicyCounts)| v1::PolicyCounts {
            policy: id.0,
            total: counts.total.to_wire(),
            unlisted: counts.unlisted.to_wire(),
        };
        let key = |((policy, hash), key): (&(PolicyId, u64), &KeyCounts)| v1::KeyCounts {
            policy: policy.0,
            key: key.key.to_vec().into(),
            hash: *hash,
            counts: key.counts.to_wire(),
            error: key.error.to_wire(),
        };
        let (policies, keys) = (self.policies.iter().map(policy).collect(), self.keys.iter().map(key).collect());
        v1::HotKeyCounts { window_us: self.window.0, policies, keys }
    }

    pub(crate) fn from_wire(wire: &v1::HotKeyCounts) -> Summary {
        let policies = wire.policies.iter().map(|policy| {
            let (total, unlisted) = (Counts::from_wire(policy.total), Counts::from_wire(policy.unlisted));
            (PolicyId(policy.policy), PolicyCounts { total, unlisted })
        });
        let keys = wire.keys.iter().map(|key| {
            let (counts, error) = (Counts::from_wire(key.counts), Counts::from_wire(key.error));
            ((PolicyId(key.policy), key.hash), KeyCounts { key: Arc::from(&key.key[..]), counts, error })
        });
        Summary { window: Micros(wire.window_us), policies: policies.collect(), keys: keys.collect() }
    }
}
