//! Removes all that a shard holds under a key's text.
//!
//! Only [tombstones](crate::shard::keys::resets::tombstone) stay. They keep a late correction, or a repeated add of credits, from storing the key
//! again.

use wildmatch::WildMatch;

use super::member::Transition;
use crate::answer::Refusal;
use crate::command::Erase;
use crate::ids::{PolicyId, Position};
use crate::policy::PolicyDef;
use crate::shard::Shard;
use crate::shard::billing::Billing;
use crate::shard::keys::resets::{Reset, tombstone};
use crate::shard::keys::resolved::{MOVED, ResolvedLimit};
use crate::shard::keys::states::Loaded;
use crate::table::Key;
use crate::units::{Cost, Stamp};
use crate::{caps, reasons};

/// The data that an [`Erase`] removes from its shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erased {
    /// The key's plan.
    pub plan: Option<String>,
    /// Whether the key has a scheduled change.
    pub scheduled: bool,
    /// The policies under which it has anything, in the order of their names.
    pub policies: Vec<ErasedPolicy>,
}

/// The data that an [`Erase`] removes under one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErasedPolicy {
    /// The policy's name.
    pub policy: String,
    /// Whether the key has usage that still counts, or a block.
    pub state: bool,
    /// Whether it has an override.
    pub overridden: bool,
    /// The number of its recorded totals, including the running one.
    pub totals: u64,
    /// The sum of those totals.
    pub used: u64,
    /// The number of its lots of credits.
    pub lots: u64,
    /// Its balance.
    pub balance: i64,
}

impl Erased {
    /// Returns whether the key has recorded totals or a balance.
    pub fn needs_force(&self) -> bool {
        self.policies.iter().any(|policy| policy.totals > 0 || policy.balance != 0)
    }
}

impl Shard {
    /// Executes the command at `position`. Returns whether there was anything to report.
    pub(in crate::shard) fn erase(&mut self, command: &Erase, position: Position) -> Result<bool, Refusal> {
        let (removal, t) = (&command.removal, self.stamp());
        let erased = self.billing().erasure(t, command)?;
        if erased.needs_force() && !command.force {
            return Err(Refusal::Invalid(reasons::ERASE_NEEDS_FORCE));
        }
        let id = removal.fingerprint();
        self.keys.position = position;
        self.keys.advance_member(id);
        if let Some(member) = self.keys.assignments.get(id)
            && member.is_in_scope(&removal.patterns, self.policy_defs())
        {
            let rest = member.erased(&removal.patterns, t);
            self.keys.reassign(id, rest, &Transition::new(&removal.change, t, false));
        }
        for resolved in self.stored_limits(command, t) {
            self.replace_by_tombstones(&resolved, position);
        }
        // The keys of a deleted policy would stay until the sweep reaches them.
        for policy in (1..=self.keys.installed.highest().0).rev().take(caps::ERASED_POLICY_IDS).map(PolicyId) {
            if self.keys.installed.find(policy).is_none() {
                self.keys.remove(Key { fingerprint: command.fingerprint_under(policy), policy });
            }
        }
        debug_assert_eq!(self.billing().erasure(t, command), Ok(Erased::default()), "an erasure has left something");
        Ok(erased != Erased::default())
    }

    /// Returns the key's limits that the command's patterns cover, and that have a state or a reset record.
    fn stored_limits(&self, command: &Erase, t: Stamp) -> Vec<ResolvedLimit> {
        let patterns = Vec::from_iter(command.removal.patterns.iter().map(|pattern| WildMatch::new(pattern)));
        let is_covered = |policy: &PolicyDef| patterns.is_empty() || patterns.iter().any(|it| it.matches(&policy.name));
        let mut limits = Vec::new();
        for (at, policy) in self.policy_defs().iter().enumerate() {
            let key = Key { fingerprint: command.fingerprint_under(policy.id), policy: policy.id };
            if (self.keys.table().has(key) || self.keys.resets().has(key)) && is_covered(policy) {
                limits.push(self.keys.resolved_at(at, key, Cost::ZERO, t));
            }
        }
        limits
    }

    fn held(&self, resolved: &ResolvedLimit, t: Stamp) -> Option<ErasedPolicy> {
        let state = self.keys.migrated(resolved, self.keys.table().get(resolved.key)?, t);
        let mut held = ErasedPolicy {
            state: !state.is_recovered(&self.keys.base(resolved), t),
            overridden: state.overridden().is_some(),
            lots: state.wallet().map_or(0, |wallet| wallet.lots.len() as u64),
            balance: state.balance(t),
            ..ErasedPolicy::default()
        };
        let policy = self.keys.installed.policy(resolved.policy_index);
        if policy.record_usage {
            for window in self.windows(resolved, &state, &Default::default(), t).filter(|window| window.used > 0) {
                held.totals += 1;
                held.used = held.used.saturating_add(window.used);
            }
        }
        (held != ErasedPolicy::default()).then(|| ErasedPolicy { policy: policy.name.clone(), ..held })
    }

    /// Drops a limit's state. That never fails for memory: the tombstones of lots may take the count of keys past its
    /// bound, but they are smaller than those lots.
    fn replace_by_tombstones(&mut self, resolved: &ResolvedLimit, at: Position) {
        let (key, t) = (resolved.key, self.stamp());
        let Loaded { state, origin } = self.keys.load(resolved);
        for lot in state.wallet().into_iter().flat_map(|wallet| wallet.lots.iter()) {
            self.keys.record_reset(tombstone(key, &lot.id), Reset { at, until: t.saturating_add(caps::LOT_ID_TTL) });
        }
        let until = state.correctable_until(&self.keys.base(resolved), t);
        self.keys.record_reset(tombstone(key, ""), Reset { at, until });
        if origin.is_some() {
            self.keys.remove(key);
        }
    }
}

impl Billing<'_> {
    /// Returns what `command` would remove with `force` at `stamp` (or at the shard's time, if later).
    ///
    /// # Errors
    /// Fails if the key is too long, or a split has moved it.
    pub fn erasure(self, stamp: Stamp, command: &Erase) -> Result<Erased, Refusal> {
        self.shard.check_named_key(&command.removal)?;
        if !self.shard.keys.owns(command.removal.fingerprint()) {
            return Err(MOVED);
        }
        let t = self.shard.time_at(stamp);
        let policies =
            self.shard.stored_limits(command, t).into_iter().filter_map(|resolved| self.shard.held(&resolved, t));
        let mut erased = Erased { policies: policies.collect(), ..Erased::default() };
        erased.policies.sort_by(|one, other| one.policy.cmp(&other.policy));
        let member = self.shard.member_at(&command.removal, t);
        if member.is_in_scope(&command.removal.patterns, self.shard.policy_defs()) {
            erased.plan = member.current().map(|assignment| assignment.plan.to_string());
            erased.scheduled = member.subscription().scheduled.is_some();
        }
        Ok(erased)
    }
}
