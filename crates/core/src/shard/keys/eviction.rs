//! Eviction: frees capacity for a policy that has used its [share](super::shares) of keys or of log bytes.
//!
//! Keys of unenforced (shadow-mode or disabled) policies are evicted first to admit keys of enforced ones. That exceeds
//! no enforced limit; if such a policy is enforced later, its evicted keys start with their full allowance. The foreign
//! keys of a [split](crate::shard::split) count as unenforced, whatever their policy.
//!
//! If no such key is found, the new key's `on_full` setting decides. `refuse` answers [`Refusal::TableFull`]. `evict`
//! evicts a key whose own policy also says `evict` (since that key may then exceed its limit) and that has no open
//! reservation. The victim is the key closest to full recovery in a small sample, and the answer is marked degraded.
//! The sample starts at a hash of the log position and proceeds in key order over the keys whose eviction would help,
//! so all replicas evict the same key.
//!
//! Where there are shares, a policy evicts its own keys. Only if the sample has none does it evict those of another,
//! and only of one that has used its share too. Otherwise a policy that holds nothing could stay locked out by one
//! that filled the shard before its upgrade.
//!
//! A key with an override or a usage record is never evicted, because that would go with it.
//!
//! An unenforced policy never refuses a check and never evicts. It uses the capacity that enforced policies leave, and
//! its charge is skipped if there is none.
//!
//! Evictions are planned for all limits of a check before any is carried out, so a refused check evicts nothing.
//!
//! Unenforced keys also give way to other budgets and shards: a [`Resize`] that cuts their bound evicts them.

use super::Keys;
use super::resolved::ResolvedLimit;
use super::shares::{Budget, Owner};
use crate::answer::{Decision, Refusal};
use crate::command::Resize;
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::{AlgorithmDef, Mode, OnFull, PolicyDef};
use crate::table::{Entry, Key};
use crate::units::{Cost, Micros, Stamp};

/// The maximum number of keys scanned for eviction candidates.
const MAX_SCANNED_KEYS: usize = 64;
/// The number of evictable keys from which the victim is chosen.
const SAMPLE_SIZE: usize = 8;
/// The number of adjacent keys that a cut samples. Long runs would leave ranges in which a check finds no victim.
const CUT_RUN_KEYS: u64 = 16;
/// The distance between the hashes at which those runs start. The golden ratio spreads any number of them evenly.
const CUT_RUN_STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;
/// The number of keys swept before a check is refused or a key is evicted.
pub(in crate::shard) const KEYS_SWEPT_FIRST: u64 = 64;

/// A generous upper bound on the bytes that one charge adds to a sliding log.
pub(in crate::shard) const MAX_LOG_GROWTH_BYTES: u64 = 1 << 10;
/// The bytes that a charge is taken to add: to a key that has accounted bytes, to a new key with permits, and to any
/// other new key. They are part of how commands decide.
const ENTRY_BYTES: u64 = 128;
const FIRST_PERMIT_BYTES: u64 = 1024;
const FIRST_ENTRY_BYTES: u64 = 320;
/// The bytes that a charge is taken to add to a key that has no usage record yet, under a policy that records usage.
const FIRST_RECORD_BYTES: u64 = 512;

/// The outcome of securing capacity for a check's charges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Capacity {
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
    pub(in crate::shard) fn skips(&self, ordinal: usize) -> bool {
        matches!(self, Capacity::Degraded { skipped } if skipped & 1 << ordinal != 0)
    }

    pub(in crate::shard) fn is_degraded(&self) -> bool {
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
    /// The keys and log bytes that the planned charges add to each of their policies.
    growth: Vec<(PolicyId, Budget, u64)>,
    /// The budgets of which a policy has used its share.
    exhausted: Vec<(PolicyId, Budget)>,
}

/// Returns whether the policy is enforced and prefers evicting keys, which may exceed limits, to refusing new ones.
fn evicts(policy: &PolicyDef) -> bool {
    if crate::planted!(AnyKeyEvicted) {
        return policy.mode == Mode::Enforce;
    }
    policy.mode == Mode::Enforce && policy.on_full == OnFull::Evict
}

/// Returns whether the cut of a bound may evict keys of the policy.
fn yields_to_cuts(policy: &PolicyDef) -> bool {
    policy.mode != Mode::Enforce && !policy.record_usage
}

impl Keys {
    /// Returns the maximum number of keys, including reset records.
    #[inline]
    pub(in crate::shard) fn max_keys(&self) -> u64 {
        if crate::planted!(FullTooSoon) {
            return self.bounds.keys / 2;
        }
        self.bounds.keys
    }

    /// Returns whether a check's charges might exceed a share. The test is cheap and may give false positives.
    #[inline(always)]
    pub(in crate::shard) fn may_exceed_bounds(&self, resolved: &[ResolvedLimit], reserve: bool) -> bool {
        let keys = resolved.len() as u64;
        let bytes = if self.has_shares() { keys * MAX_LOG_GROWTH_BYTES } else { 1 };
        if self.admits_all(Budget::Keys, keys) && self.admits_all(Budget::LogBytes, bytes) {
            return false;
        }
        resolved.iter().any(|resolved| {
            !self.admits(Budget::Keys, resolved.policy_index, keys)
                || (self.log_growth(resolved, reserve) > 0
                    && !self.admits(Budget::LogBytes, resolved.policy_index, bytes))
        })
    }

    /// Returns whether `pending` more charges might evict a key of an enforced policy. May give false positives.
    pub(in crate::shard) fn may_evict(&self, pending: u64) -> bool {
        let fits =
            self.admits_all(Budget::Keys, pending) && self.admits_all(Budget::LogBytes, pending * MAX_LOG_GROWTH_BYTES);
        !fits && self.installed.policies().iter().any(evicts)
    }

    /// Returns the log bytes that a charge must find space for, or 0 if it adds none. Without shares, any free byte
    /// will do.
    pub(in crate::shard) fn log_growth(&self, resolved: &ResolvedLimit, reserve: bool) -> u64 {
        let PolicyDef { algorithm, record_usage, .. } = self.installed.policy(resolved.policy_index);
        if *record_usage {
            let entry = self.table.get(resolved.key);
            let growth = entry.and_then(|entry| entry.state.record().map(|record| record.growth(self.version)));
            return growth.unwrap_or(FIRST_RECORD_BYTES);
        }
        let grows = match algorithm {
            AlgorithmDef::SlidingLog { .. } | AlgorithmDef::Concurrency { .. } => true,
            AlgorithmDef::TokenBucket { .. } => reserve && !resolved.options.is_fixed,
            _ => false,
        };
        if !grows || !self.has_shares() {
            grows.into()
        } else if self.table.log_bytes_of(resolved.key) > 0 {
            ENTRY_BYTES
        } else if algorithm.is_concurrency() {
            FIRST_PERMIT_BYTES
        } else {
            FIRST_ENTRY_BYTES
        }
    }

    pub(in crate::shard) fn is_enforced(&self, policy: PolicyId) -> bool {
        self.installed.find(policy).is_some_and(|at| self.installed.policy(at).mode == Mode::Enforce)
    }

    /// Returns whether evicting `key` may let a caller exceed an enforced limit.
    fn is_enforced_here(&self, key: Key) -> bool {
        self.owns(key.fingerprint) && self.is_enforced(key.policy)
    }

    /// Frees capacity for the charges of a check, if it would be granted. Limits in the `skip_mask` bitmask need none.
    pub(in crate::shard) fn secure_capacity(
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
        let records_usage = |at: u16| self.installed.policy(resolved[usize::from(at)].policy_index).record_usage;
        let is_held = |at: u16| reserve && !resolved[usize::from(at)].options.is_fixed;
        let charged = decision
            .limits
            .iter()
            .filter(|answer| match records_usage(answer.ordinal) {
                // A settlement has no text, so even an empty reservation needs its key's record.
                true => answer.cost > Cost::ZERO || (is_held(answer.ordinal) && self.tracks_totals()),
                false => answer.cost > Cost::ZERO && answer.allowed,
            })
            .map(|answer| usize::from(answer.ordinal))
            .filter(|&at| skip_mask & 1 << at == 0)
            .collect();
        self.sweep_some(KEYS_SWEPT_FIRST);
        let plan = self.plan_capacity(resolved, charged, reserve, Some(position));
        self.note_exhausted(&plan);
        let EvictionPlan { victims, skipped, .. } = plan;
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
    pub(in crate::shard) fn overruns_without_capacity(&mut self, overruns: &[ResolvedLimit]) -> Vec<Key> {
        if !self.may_exceed_bounds(overruns, false) {
            return Vec::new();
        }
        self.sweep_some(KEYS_SWEPT_FIRST);
        let plan = self.plan_capacity(overruns, (0..overruns.len()).collect(), false, None);
        self.note_exhausted(&plan);
        plan.skipped.into_iter().map(|at| overruns[at].key).collect()
    }

    fn note_exhausted(&mut self, plan: &EvictionPlan) {
        plan.exhausted.iter().for_each(|&(policy, budget)| self.note_refusal(budget, Owner::Policy(policy)));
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
        let mut plan = EvictionPlan::default();
        for at in charged {
            let position = position.filter(|_| policy(at).mode == Mode::Enforce);
            let is_new = !self.table.has(resolved[at].key);
            let needs = [(Budget::Keys, is_new.into()), (Budget::LogBytes, self.log_growth(&resolved[at], reserve))];
            let needs = needs.into_iter().filter(|(_, more)| *more > 0);
            let before = plan.victims.len();
            if needs.clone().all(|need| self.plan_evictions(&mut plan, resolved, at, need, position)) {
                if crate::planted!(LastSlotCountedTwice) {
                    continue;
                }
                // Without shares, one check's charges may overshoot the budget of log bytes.
                let counted = needs.filter(|(budget, _)| *budget == Budget::Keys || self.has_shares());
                plan.growth.extend(counted.map(|(budget, more)| (resolved[at].key.policy, budget, more)));
            } else {
                plan.victims.truncate(before);
                plan.skipped.push(at);
            }
        }
        plan
    }

    /// Adds victims to `plan` until the limit at index `at` may take `more` of `budget`, or until they free that much.
    /// Returns `false` if there are too few.
    fn plan_evictions(
        &self,
        plan: &mut EvictionPlan,
        resolved: &[ResolvedLimit],
        at: usize,
        (budget, more): (Budget, u64),
        position: Option<Position>,
    ) -> bool {
        let (policy, mut freed) = (resolved[at].key.policy, 0);
        while freed < more && !self.has_capacity(plan, &resolved[at], budget, more) {
            let victim =
                position.and_then(|position| self.choose_victim(budget, resolved, position, at, &plan.victims));
            // A policy that only displaces unenforced keys has lost nothing.
            if victim.is_none_or(|victim| self.is_enforced_here(victim)) {
                plan.exhausted.push((policy, budget));
            }
            let Some(victim) = victim else { return false };
            freed += self.size_of(budget, victim);
            plan.victims.push(victim);
        }
        true
    }

    /// Returns the part of `budget` that `key` takes.
    fn size_of(&self, budget: Budget, key: Key) -> u64 {
        if budget == Budget::Keys { 1 } else { self.table.log_bytes_of(key) }
    }

    /// Returns whether a limit's policy may take `more` of `budget` once `plan` is carried out.
    fn has_capacity(&self, plan: &EvictionPlan, resolved: &ResolvedLimit, budget: Budget, more: u64) -> bool {
        let mut share = self.policy_share(budget, resolved.policy_index);
        let own = |policy, size| if policy == resolved.key.policy { size } else { 0 };
        for &(policy, _, size) in plan.growth.iter().filter(|(_, grown, _)| *grown == budget) {
            share.used += size;
            share.held += own(policy, size);
        }
        for victim in &plan.victims {
            let size = self.size_of(budget, *victim);
            share.used -= size;
            share.held = share.held.saturating_sub(own(victim.policy, size));
        }
        if self.has_shares() { share.admits(more) } else { share.has_free_space() }
    }

    /// Samples a few keys, excluding `victims`, and returns the best one to evict for the limit at index `at`. Returns
    /// `None` if no sampled key may be evicted.
    fn choose_victim(
        &self,
        budget: Budget,
        resolved: &[ResolvedLimit],
        position: Position,
        at: usize,
        victims: &[Key],
    ) -> Option<Key> {
        let seed = Hash::of(Part::Head).word(position.index.0).word(position.place.into()).word(at as u64).end();
        let incoming = self.installed.policy(resolved[at].policy_index);
        let best_of = |is_candidate: &dyn Fn(Key) -> bool| {
            let nearest = self
                .sample(budget, seed as u64)
                .filter(|(key, _)| !victims.contains(key))
                .take(MAX_SCANNED_KEYS)
                .filter(|(key, _)| is_candidate(*key) && resolved.iter().all(|resolved| resolved.key != *key))
                .filter_map(|(key, entry)| Some((self.eviction_rank(key, entry, incoming)?, key)))
                .take(SAMPLE_SIZE)
                .min();
            nearest.map(|(_, key)| key)
        };
        if !self.has_shares() {
            return best_of(&|_| true);
        }
        let more = if budget == Budget::Keys { 1 } else { FIRST_ENTRY_BYTES };
        let has_used_share =
            |key: Key| self.installed.find(key.policy).is_some_and(|at| !self.admits(budget, at, more));
        best_of(&|key: Key| key.policy == incoming.id || !self.is_enforced_here(key))
            .or_else(|| evicts(incoming).then(|| best_of(&has_used_share)).flatten())
    }

    /// Iterates over the keys that take part of `budget`, from the table hash `start` on and then from the first key.
    fn sample(&self, budget: Budget, start: u64) -> Box<dyn Iterator<Item = (Key, Entry<'_>)> + '_> {
        let from = Key { fingerprint: Fingerprint { table: start, ring: 0 }, ..Key::default() };
        match budget {
            Budget::Keys => Box::new(self.table.from(from).chain(self.table.from(Key::default()))),
            _ => Box::new(self.table.logs_from(from).chain(self.table.logs_from(Key::default()))),
        }
    }

    /// Returns the part of `budget` that cuts may evict. It includes keys with overrides, although those stay.
    pub(in crate::shard) fn evictable(&self, budget: Budget) -> u64 {
        let is_in_table = matches!(budget, Budget::Keys | Budget::LogBytes);
        // After a split, a policy's share includes foreign keys, whose eviction would free nothing of the pool.
        if !is_in_table || !self.version.rules().evicting_cuts || self.sweep.has_foreign_keys {
            return 0;
        }
        let yielding = self.installed.policies().iter().enumerate().filter(|(_, policy)| yields_to_cuts(policy));
        yielding.map(|(at, _)| self.policy_share(budget, at).held).sum()
    }

    /// Evicts unenforced keys until `amount` of `budget` is freed, or [`Resize::SAMPLED_KEYS`] have been sampled.
    pub(in crate::shard) fn evict_for_cut(&mut self, budget: Budget, amount: u64, position: Position) {
        let amount = amount.min(self.evictable(budget));
        let seed = Hash::of(Part::Budgets).word(position.index.0).word(position.place.into()).end() as u64;
        let mut freed = 0;
        for run in 0..self.table.len().min(Resize::SAMPLED_KEYS / CUT_RUN_KEYS) {
            if freed >= amount {
                break;
            }
            let victims: Vec<Key> = self
                .sample(budget, seed.wrapping_add(run.wrapping_mul(CUT_RUN_STRIDE)))
                .take(CUT_RUN_KEYS as usize)
                .filter_map(|(key, entry)| self.may_cut(key, entry).then_some(key))
                .collect();
            for victim in victims {
                let size = self.size_of(budget, victim);
                // The sample of a small table repeats keys.
                if freed < amount && self.remove(victim) {
                    freed += size;
                }
            }
        }
    }

    /// Returns whether the cut of a bound may evict `key`.
    fn may_cut(&self, key: Key, entry: Entry<'_>) -> bool {
        let policy = self.installed.find(key.policy).map(|at| self.installed.policy(at));
        policy.is_some_and(|policy| yields_to_cuts(policy) && self.eviction_rank(key, entry, policy).is_some())
    }

    fn evict(&mut self, key: Key) {
        if self.remove(key) {
            self.evicted += u64::from(self.is_enforced_here(key));
        }
    }

    /// Ranks `key` as a victim for a new key of the policy `incoming`, or returns `None` if it may not be evicted. The
    /// rank is whether its policy is enforced, then its time of full recovery; the lowest rank is evicted.
    fn eviction_rank(&self, key: Key, entry: Entry<'_>, incoming: &PolicyDef) -> Option<(bool, Stamp)> {
        let Some(at) = self.installed.find(key.policy).filter(|_| self.owns(key.fingerprint)) else {
            return Some((false, Stamp(0)));
        };
        let policy = self.installed.policy(at);
        let is_enforced = policy.mode == Mode::Enforce;
        if is_enforced && !(evicts(incoming) && evicts(policy)) {
            return None;
        }
        let resolved = self.resolved(at, key, Cost::ZERO);
        let state = self.migrated(&resolved, entry, self.stamp);
        if state.overridden().is_some() || state.record().is_some() || state.own_period().is_some() {
            return None;
        }
        (!is_enforced || state.holds(self.stamp) == 0).then(|| (is_enforced, state.recovered_at(&self.base(&resolved))))
    }
}
