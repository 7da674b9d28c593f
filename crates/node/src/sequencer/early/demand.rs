//! Follows which policies need their escrow open: those whose checks are frequent, until they are idle.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{CommandList, Lookahead, Mode, PolicyId, Shard, Stamp};
use tokio::time::Instant;

use crate::caps;
use crate::clock::Monotonic;

/// The recent frames that an open escrow could have answered, and their policies.
#[derive(Default)]
pub(super) struct Demand {
    window_start: Monotonic,
    frames: usize,
    policies: BTreeSet<PolicyId>,
}

impl Demand {
    /// Counts a frame that has to wait for its commit, if opening the escrow of its policies would change that.
    pub(super) fn record(&mut self, shard: &Shard, (now, stamp): (Monotonic, Stamp), group: &CommandList) {
        let is_enabled =
            |id: &PolicyId| shard.policy_defs().get(*id).is_some_and(|policy| policy.mode != Mode::Disabled);
        let policies = || checked_policies(group).filter(is_enabled);
        if !policies().all(|policy| shard.may_open_escrow(stamp, policy)) || !Lookahead::could_answer(shard, group) {
            return;
        }
        if self.frames == 0 || now.since(self.window_start) > caps::ESCROW_DEMAND_WINDOW {
            *self = Demand { window_start: now, ..Demand::default() };
        }
        self.frames += 1;
        self.policies.extend(policies());
    }

    /// Returns whether enough frames have arrived to be worth an opening.
    pub(super) fn is_high(&self, now: Monotonic) -> bool {
        self.frames >= caps::ESCROW_DEMAND_FRAMES && now.since(self.window_start) <= caps::ESCROW_DEMAND_WINDOW
    }

    /// Returns the policies if the demand is high, and starts over.
    pub(super) fn take(&mut self, now: Monotonic) -> BTreeSet<PolicyId> {
        if self.is_high(now) { std::mem::take(self).policies } else { BTreeSet::new() }
    }
}

/// The policies whose escrow is open or about to be, each with the time at which it is idle unless it has an early
/// grant before. A policy has no such time until its opening is applied.
#[derive(Default)]
pub(super) struct ActivePolicies(BTreeMap<PolicyId, Option<Instant>>);

impl ActivePolicies {
    pub(super) fn ids(&self) -> impl Iterator<Item = PolicyId> {
        self.0.keys().copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, policies: impl IntoIterator<Item = PolicyId>) {
        self.0.extend(policies.into_iter().map(|policy| (policy, None)));
    }

    pub(super) fn retain(&mut self, keep: impl Fn(PolicyId) -> bool) {
        self.0.retain(|policy, _| keep(*policy));
    }

    /// Starts the idle timeout of the policies that were added, and drops those whose timeout has passed.
    pub(super) fn advance(&mut self, now: Instant) {
        self.0.retain(|_, idle_at| now < *idle_at.get_or_insert(now + caps::ESCROW_IDLE_TIMEOUT));
    }
}

/// Returns the policy of each limit that the group's checks name.
pub(super) fn checked_policies(group: &CommandList) -> impl Iterator<Item = PolicyId> {
    let limits = group
        .commands
        .iter()
        .filter_map(|(_, command)| command.early_check())
        .flat_map(|command| &command.check().limits);
    limits.map(|limit| limit.policy)
}
