//! The installed policies and their past generations.
//!
//! A policy change affects all of its keys at once, and there may be millions. States are therefore migrated lazily:
//! each key records the policy generation that its state was written under, and is migrated when it is next accessed or
//! swept. Until then, the generations that it missed are kept here, each with the time at which it was replaced. This
//! is indistinguishable from migrating eagerly, because an untouched state does not change.
//!
//! Invariants:
//! - A past generation is kept while any key of that or an older generation exists.
//! - The generation advances only if the algorithm or its parameters change. A new mode or description affects no
//!   state.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync;

use crate::caps;
use crate::digest::Hash;
use crate::ids::{PolicyId, Position};
use crate::limit::{State, migrate};
use crate::policy::{Algorithm, Policy, PolicySet};
use crate::units::Stamp;

/// The maximum number of generations of one policy that can have keys. A key stores only 8 bits of its generation.
pub(crate) const GENERATIONS: usize = 250;
/// The maximum number of past generations across all policies, not counting those that one install adds. The cap lets a
/// snapshot store them in one block.
pub(crate) const PAST: usize = 16 * caps::POLICIES;

/// A replaced generation of a policy, kept until its keys have been migrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Past {
    pub(crate) policy: Policy,
    /// The time at which this generation was replaced.
    pub(crate) until: Stamp,
    /// The number of keys whose state still belongs to this generation.
    pub(crate) keys: u64,
}

impl Past {
    fn is_valid(&self) -> bool {
        is_within_bounds(&self.policy) && (0..=caps::LONGEST_US).contains(&self.until.0)
    }
}

/// The generation history and key counts of one installed policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) id: PolicyId,
    /// The current generation: how many times the algorithm or its parameters have changed.
    pub(crate) generation: u64,
    /// The number of keys whose state belongs to the current generation.
    pub(crate) keys: u64,
    /// The past generations, oldest first. The last one was replaced by the current policy.
    pub(crate) past: VecDeque<Past>,
    /// Charges before this log position are void (not refundable), because the algorithm, window or rate changed here.
    pub(crate) gone_before: Position,
}

/// The installed policy set, with the generation history of each policy.
#[derive(Clone, Debug)]
pub(crate) struct Installed {
    set: sync::Arc<PolicySet>,
    /// One entry for each of `set.policies`, in the same order.
    rules: Vec<Rule>,
    /// The highest policy ID ever installed.
    highest: PolicyId,
}

impl Installed {
    pub(crate) fn new() -> Self {
        Installed { set: sync::Arc::new(PolicySet::default()), rules: Vec::new(), highest: PolicyId(0) }
    }

    /// Rebuilds the installed policies from a snapshot. Returns `None` if the parts are inconsistent.
    pub(crate) fn restored(set: PolicySet, rules: Vec<Rule>, highest: PolicyId) -> Option<Self> {
        let fits = is_valid(&set)
            && set.policies.len() == rules.len()
            && set.policies.iter().zip(&rules).all(|(policy, rule)| policy.id == rule.id && rule.id <= highest)
            && rules.iter().all(|rule| rule.past.len() < GENERATIONS && rule.past.len() as u64 <= rule.generation)
            && rules.iter().flat_map(|rule| &rule.past).all(Past::is_valid);
        fits.then(|| Installed { set: sync::Arc::new(set), rules, highest })
    }

    pub(crate) fn set(&self) -> &sync::Arc<PolicySet> {
        &self.set
    }

    pub(crate) fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns the index of the policy in the set.
    pub(crate) fn find(&self, id: PolicyId) -> Option<usize> {
        // IDs are assigned consecutively from 1, so unless a policy was deleted, its index is its ID minus 1.
        let guess = (id.0 as usize).wrapping_sub(1);
        match self.rules.get(guess) {
            Some(rule) if rule.id == id => Some(guess),
            _ => self.rules.binary_search_by_key(&id, |rule| rule.id).ok(),
        }
    }

    pub(crate) fn policy(&self, at: usize) -> &Policy {
        &self.set.policies[at]
    }

    /// Returns the low 8 bits of the policy's current generation, which is what a key stores.
    pub(crate) fn generation(&self, at: usize) -> u8 {
        self.rules[at].generation as u8
    }

    /// Returns the policy's algorithm as of `generation`, or `None` if that generation is not kept.
    pub(crate) fn algorithm(&self, at: usize, generation: u8) -> Option<&Algorithm> {
        let past = &self.rules[at].past;
        match self.generation(at).wrapping_sub(generation) {
            0 => Some(&self.policy(at).algorithm),
            behind => Some(&past[past.len().checked_sub(behind.into())?].policy.algorithm),
        }
    }

    /// Returns whether the charge with this receipt is void, because the policy's algorithm, window or rate changed
    /// after it.
    pub(crate) fn is_gone(&self, at: usize, receipt: Position) -> bool {
        receipt < self.rules[at].gone_before
    }

    /// Returns a read-only view of `state` migrated to the current policy. Copies the state only if it needs migrating.
    pub(crate) fn bring_up<'a>(&self, at: usize, generation: u8, state: Cow<'a, State>) -> Cow<'a, State> {
        if generation == self.generation(at) {
            return state;
        }
        Cow::Owned(self.bring_up_owned(at, generation, state.into_owned()))
    }

    /// Migrates `state` from `generation` to the current policy, through every generation in between.
    pub(crate) fn bring_up_owned(&self, at: usize, generation: u8, mut state: State) -> State {
        let rule = &self.rules[at];
        let behind = (rule.generation as u8).wrapping_sub(generation) as usize;
        let missed = rule.past.len().saturating_sub(behind);
        for (older, past) in rule.past.iter().enumerate().skip(missed) {
            let newer = rule.past.get(older + 1).map_or(self.policy(at), |past| &past.policy);
            state = migrate(&past.policy, newer, state, past.until);
        }
        state
    }

    /// Counts one more key in `generation` of the policy. Returns `false` if that generation is not kept.
    pub(crate) fn enter(&mut self, at: usize, generation: u8) -> bool {
        let count = self.count(at, generation);
        count.map(|count| *count += 1).is_some()
    }

    /// Counts one key fewer in `generation`, and drops the oldest past generations that have no keys left. Does nothing
    /// if the policy was deleted.
    pub(crate) fn leave(&mut self, policy: PolicyId, generation: u8) {
        let Some(at) = self.find(policy) else { return };
        if let Some(count) = self.count(at, generation) {
            *count = count.saturating_sub(1);
        }
        let past = &mut self.rules[at].past;
        while past.front().is_some_and(|past| past.keys == 0) {
            past.pop_front();
        }
    }

    /// Subtracts `keys` from the key count of the policy's current generation.
    pub(crate) fn leave_current(&mut self, at: usize, keys: u64) {
        let rule = &mut self.rules[at];
        rule.keys = rule.keys.saturating_sub(keys);
    }

    fn count(&mut self, at: usize, generation: u8) -> Option<&mut u64> {
        let rule = &mut self.rules[at];
        let behind = (rule.generation as u8).wrapping_sub(generation) as usize;
        if behind == 0 {
            return Some(&mut rule.keys);
        }
        let at = rule.past.len().checked_sub(behind)?;
        Some(&mut rule.past[at].keys)
    }

    pub(crate) fn highest(&self) -> PolicyId {
        self.highest
    }

    /// Returns whether all keys must be swept before `set` can be installed. That is the case if one policy has run out
    /// of generations, if there are too many past generations in total, or if `set` reuses a deleted ID (which the
    /// control group never does).
    pub(crate) fn needs_sweep(&self, set: &PolicySet) -> bool {
        let comes_back = |policy: &Policy| policy.id <= self.highest && self.find(policy.id).is_none();
        self.rules.iter().any(|rule| rule.past.len() + 1 >= GENERATIONS)
            || self.past() > PAST
            || set.policies.iter().any(comes_back)
    }

    /// Returns the number of past generations across all policies.
    fn past(&self) -> usize {
        self.rules.iter().map(|rule| rule.past.len()).sum()
    }

    /// Installs `set` at log position `position` and time `t`. Returns whether any existing key needs migrating or
    /// dropping.
    pub(crate) fn install(&mut self, set: PolicySet, position: Position, t: Stamp) -> bool {
        let mut concerned = false;
        let mut rules = Vec::with_capacity(set.policies.len());
        let mut old = std::mem::take(&mut self.rules).into_iter().zip(&self.set.policies).peekable();
        for policy in &set.policies {
            while let Some((rule, _)) = old.next_if(|(rule, _)| rule.id < policy.id) {
                concerned |= keys(&rule) > 0;
            }
            let kept = old.next_if(|(rule, _)| rule.id == policy.id);
            rules.push(match kept {
                None => Rule { id: policy.id, generation: 0, keys: 0, past: VecDeque::new(), gone_before: position },
                Some((rule, before)) if before.algorithm == policy.algorithm => rule,
                Some((mut rule, before)) => {
                    concerned |= keys(&rule) > 0;
                    replace(&mut rule, before, policy, position, t);
                    rule
                }
            });
        }
        for (rule, _) in old {
            concerned |= keys(&rule) > 0;
        }
        self.rules = rules;
        self.highest = self.highest.max(set.policies.last().map_or(PolicyId(0), |policy| policy.id));
        self.set = sync::Arc::new(set);
        concerned
    }

    /// Mixes the generation histories into `hash`. The caller hashes the policy set itself from its encoding.
    pub(crate) fn hash(&self, hash: Hash) -> Hash {
        let mut hash = hash.word(self.highest.0.into());
        for rule in &self.rules {
            let gone = rule.gone_before;
            hash = hash.word(rule.id.0.into()).word(rule.generation).word(rule.keys);
            hash = hash.word(gone.index.0).word(gone.place.into()).word(rule.past.len() as u64);
            for past in &rule.past {
                hash = hash.word(past.until.0 as u64).word(past.keys);
            }
        }
        hash
    }
}

fn keys(rule: &Rule) -> u64 {
    rule.keys + rule.past.iter().map(|past| past.keys).sum::<u64>()
}

fn replace(rule: &mut Rule, before: &Policy, after: &Policy, position: Position, t: Stamp) {
    if keys(rule) > 0 {
        let past = Policy { description: String::new(), ..before.clone() };
        rule.past.push_back(Past { policy: past, until: t, keys: rule.keys });
    }
    // If the policy has no keys, nothing needs migrating, so the generation advances without a past record.
    rule.generation += 1;
    rule.keys = 0;
    if !same_pace(&before.algorithm, &after.algorithm) && !crate::planted!(OldPaceRefunded) {
        rule.gone_before = position;
    }
}

/// Returns whether the algorithm and its window or rate are unchanged, so that earlier charges remain refundable.
fn same_pace(before: &Algorithm, after: &Algorithm) -> bool {
    match (*before, *after) {
        (Algorithm::FixedWindow { window: a, .. }, Algorithm::FixedWindow { window: b, .. })
        | (Algorithm::SlidingLog { window: a, .. }, Algorithm::SlidingLog { window: b, .. })
        | (Algorithm::SlidingCounter { window: a, .. }, Algorithm::SlidingCounter { window: b, .. }) => a == b,
        (Algorithm::TokenBucket { refill: a, .. }, Algorithm::TokenBucket { refill: b, .. })
        | (Algorithm::LeakyBucket { rate: a, .. }, Algorithm::LeakyBucket { rate: b, .. }) => a == b,
        _ => false,
    }
}

/// Returns whether `set` can be installed: it is within the policy cap, its IDs ascend, and every policy is within the
/// bounds of exact arithmetic.
pub(crate) fn is_valid(set: &PolicySet) -> bool {
    set.policies.len() <= caps::POLICIES
        && set.policies.is_sorted_by(|a, b| a.id < b.id)
        && set.policies.iter().all(is_within_bounds)
}

fn is_within_bounds(policy: &Policy) -> bool {
    policy.validate_up_to(caps::EXACT_UNITS).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PolicyVersion;
    use crate::units::Span;

    #[test]
    fn past_generations_never_exceed_what_a_snapshot_can_hold() {
        let set = |version: u64| {
            let algorithm = Algorithm::FixedWindow { limit: version, window: Span(1_000) };
            let policy = |id| Policy { id: PolicyId(id), ..Policy::new("p", algorithm) };
            PolicySet { version: PolicyVersion(version), policies: (1..=caps::POLICIES as u32).map(policy).collect() }
        };
        let (mut installed, mut version) = (Installed::new(), 1);
        while !installed.needs_sweep(&set(version)) {
            installed.install(set(version), Position::default(), Stamp(1));
            for at in 0..caps::POLICIES {
                installed.enter(at, installed.generation(at));
            }
            version += 1;
        }
        assert!((PAST..=PAST + caps::POLICIES).contains(&installed.past()), "{}", installed.past());
    }
}
