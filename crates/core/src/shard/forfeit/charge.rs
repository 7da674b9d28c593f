//! Applies a forfeit to the policies of the open escrow.

use super::default_state::DefaultState;
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::policy::{Mode, Portion};
use crate::shard::Shard;
use crate::shard::installed::InstalledPolicies;
use crate::shard::keys::states::Loaded;
use crate::table::Key;
use crate::units::{Cost, Stamp};
use crate::version::ShardVersion;

impl Shard {
    /// Closes the escrow and charges it to every key of its policies at the shard's time, which was `before` ahead of
    /// this entry. States are charged lazily, so the cost does not depend on the number of keys.
    pub(in crate::shard) fn forfeit(&mut self, before: Stamp) {
        let spares_slow_keys = self.escrow.spares_slow_keys;
        let policies = self.escrow.close();
        self.escrow.record_lost(before, self.stamp());
        if crate::planted!(NoForfeit) {
            return;
        }
        if self
            .policy_defs()
            .iter()
            .enumerate()
            .any(|(at, policy)| policy.escrow.is_some() && self.keys.installed.is_planned(at))
        {
            self.keys.store_due_changes();
        }
        if self.keys.installed.is_out_of_generations() {
            self.keys.sweep_all();
        }
        self.trim_plan_histories();
        if self.keys.installed.forfeit(self.stamp(), policies.as_deref(), spares_slow_keys, self.version()) {
            self.keys.sweep.note(Stamp(0));
        }
    }

    /// Makes room for one more event in each policy's plan history, by storing the states that the events lead to. This
    /// takes time for each assigned key and ignores the bounds, but needs many forfeits before the keys have recovered.
    pub(in crate::shard) fn trim_plan_histories(&mut self) {
        for at in 0..self.policy_defs().as_slice().len() {
            let history = &self.keys.installed.histories()[at];
            if !history.plans.is_full(self.stamp()) {
                continue;
            }
            let policy = history.id;
            self.keys.store_due_changes();
            let assignments = self.keys.assignments.clone();
            for (id, member) in assignments.from(Key::default()) {
                let table =
                    assignments.secret.map_or(0, |secret| secret.hash(policy, member.assignment.key.as_bytes()));
                let key = Key { fingerprint: Fingerprint { table, ring: id.ring }, policy };
                if self.keys.owns(id) && !self.keys.table().has(key) {
                    let resolved = self.keys.resolved(at, key, Cost::ZERO);
                    let Loaded { state, origin } = self.keys.load(&resolved);
                    self.keys.store(&resolved, state, origin);
                }
            }
            self.keys.installed.clear_plan_events(at);
        }
    }
}

impl InstalledPolicies {
    /// Charges the escrow of each of `policies` to all of its keys at `t`. With `None`, charges every policy, and the
    /// same units to all of its keys. Returns whether any existing key needs migrating.
    fn forfeit(
        &mut self,
        t: Stamp,
        policies: Option<&[PolicyId]>,
        spares_slow_keys: bool,
        version: ShardVersion,
    ) -> bool {
        if crate::planted!(ForfeitChargesAllPolicies)
            && policies.is_some_and(|some| some.len() < self.histories().len())
        {
            let all: Vec<PolicyId> = self.policies().iter().map(|policy| policy.id).collect();
            return self.forfeit(t, Some(&all), spares_slow_keys, version);
        }
        let mut affects_keys = false;
        for (policy, history) in self.histories_mut() {
            let escrow = match (policies, policy.escrow) {
                (Some(policies), Some(escrow)) if policies.binary_search(&policy.id).is_ok() => escrow,
                (Some(_), _) => continue,
                (None, _) => Portion::Units(policy.escrow_units()),
            };
            if escrow.is_zero() || policy.mode == Mode::Disabled {
                continue;
            }
            if crate::planted!(ForfeitSkipsCallerLimits) && policy.caller_limit {
                continue;
            }
            if let Some(ppm) = policy.caller_escrow_ppm() {
                affects_keys |= history.forfeit_fraction(policy, t, ppm, version);
                continue;
            }
            affects_keys |= history.has_keys();
            history.end_generation((policy, policy), t, (escrow, spares_slow_keys), version);
            if crate::planted!(ForfeitSkipsNewKeys) {
                continue;
            }
            let mut default = history.default.at(t).clone();
            default.forfeit(&policy.algorithm, t, escrow);
            history.default = DefaultState::new(default, &policy.algorithm);
        }
        affects_keys
    }
}
