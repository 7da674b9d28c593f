//! The entries that a leader proposes by itself: upgrades, the lag of its time, its capacity bounds, policy changes and splits.

use quorate_core::{
    Bounds, CommandList, LongStep, PolicyChange, PolicyDefs, PolicyVersion, ShardCommand, ShardEntry, ShardVersion,
    Stamp, TimeLag,
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::context::Context;
use super::directives::Directives;
use super::in_flight::{Contents, Pipeline};
use super::proposer::Proposer;
use super::version::VersionGate;
use crate::caps;
use crate::clock::lag;
use crate::control::Split;

/// A channel with the cluster's newest policies.
pub(super) type PolicyFeed = watch::Receiver<PolicyDefs>;

/// Tracks which of its own entries a leader still has to propose in its term.
pub(super) struct OwnEntries {
    policies: PolicyFeed,
    /// The capacity bounds that apply while this node leads the shard, unless the directives have others.
    bounds: Bounds,
    directives: watch::Receiver<Directives>,
    version: VersionGate,
    /// The old and new versions of the last policy change that was proposed.
    proposed_policies: Option<(PolicyVersion, PolicyVersion)>,
    /// The time up to which due plan changes are stored ahead of the next policy change, once that has begun.
    storing_until: Option<Stamp>,
    /// The bounds that this term has last proposed, or found already applied.
    proposed_bounds: Option<Bounds>,
    proposed_split: Option<Split>,
    /// The lag that this term has last proposed, or found already applied.
    proposed_lag: Option<TimeLag>,
    /// The time at which to propose all of these again after a failed entry. Raft can reject a
    /// proposal in the middle of a term, while the leader cannot reach a quorum.
    retry_at: Option<Instant>,
    /// False if nothing has changed since [`next`](Self::next) last found no entry.
    may_be_due: bool,
}

impl OwnEntries {
    pub(super) fn new(shard: &impl Proposer, policies: PolicyFeed, bounds: Bounds) -> Self {
        OwnEntries {
            policies,
            bounds,
            directives: shard.directives(),
            version: VersionGate::new(shard),
            proposed_policies: None,
            storing_until: None,
            proposed_bounds: None,
            proposed_split: None,
            proposed_lag: None,
            retry_at: None,
            may_be_due: true,
        }
    }

    /// Returns the version in which to encode a batch.
    pub(super) fn version(&self) -> ShardVersion {
        self.version.current()
    }

    /// Returns the time of the next retry, if an entry has failed.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Records that the policies, the allowed version or the shard may have changed.
    pub(super) fn recheck(&mut self) {
        self.may_be_due = true;
    }

    /// Arranges for the entries that are due to be proposed again after a delay, in case they failed.
    pub(super) fn schedule_retry(&mut self) {
        if quorate_core::planted!(RejectedPoliciesNotRetried) {
            return;
        }
        (self.proposed_policies, self.proposed_bounds, self.proposed_split, self.may_be_due) = (None, None, None, true);
        self.proposed_lag = None;
        self.version.retry();
        self.retry_at = Some(Instant::now() + caps::TICK_MIN_INTERVAL);
    }

    /// Returns the next entry that is due, which the caller must propose.
    pub(super) fn next<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        pipeline: &Pipeline,
    ) -> Option<(ShardEntry, Contents)> {
        if !self.may_be_due || self.retry_at.is_some_and(|retry_at| Instant::now() < retry_at) {
            return None;
        }
        self.retry_at = None;
        let mut contents = Contents::default();
        if let Some(version) = self.version.next_upgrade(&*context.shard) {
            tracing::info!(shard = %context.shard.id(), %version, "upgrading the shard to the cluster version");
            // A new version may decide differently.
            contents.may_restore_allowance = true;
            return Some((ShardEntry::Upgrade(version), contents));
        }
        if let Some(lag) = self.due_lag(context) {
            tracing::info!(shard = %context.shard.id(), behind = %lag.behind, "the lag of the shard's time has changed");
            return Some((ShardEntry::Lag(lag), contents));
        }
        let directives @ Directives { split, .. } = *self.directives.borrow();
        if let Some(Split { parent, child, at }) = split.filter(|split| self.is_due(context, *split)) {
            tracing::info!(shard = %parent, %child, "splitting the shard");
            self.proposed_split = split;
            // The child may give allowance back before this leader has applied the split.
            contents.may_restore_allowance = true;
            return Some((ShardEntry::Split { stamp: context.stamp().1, child, at }, contents));
        }
        let bounds = directives.bounds_for(self.proposed_bounds.unwrap_or_else(|| context.shard.bounds()));
        if let Some(command) = self.due_bounds(context, bounds.unwrap_or(self.bounds)) {
            // It gets a batch of its own: added to a full batch, it would make the entry too long to decode.
            return Some(self.batch(context, command));
        }
        let Some(newest) = self.due_policies(context, pipeline) else {
            self.may_be_due = false;
            return None;
        };
        if self.must_store_changes(context, &newest) {
            let (tick, mut contents) = self.batch(context, ShardCommand::Tick);
            // Only one is in flight at a time, so that checks pass between them.
            contents.changes_policies = true;
            return Some((tick, contents));
        }
        self.proposed_policies = Some((context.policies.version(), newest.version()));
        self.storing_until = None;
        (contents.changes_policies, contents.may_restore_allowance) = (true, true);
        let change = PolicyChange::new(&context.policies, &newest);
        Some((ShardEntry::Policies { stamp: context.stamp().1, change }, contents))
    }

    /// Returns whether ticks must store the plan changes that are due before the shard gets the `newest` policies. It would
    /// otherwise store them all at once. Those that fall due meanwhile are left to it, or the policies might never arrive.
    fn must_store_changes<S: Proposer>(&mut self, context: &mut Context<S>, newest: &PolicyDefs) -> bool {
        let due = context.shard.read(|shard, _| LongStep::changes_due(shard, newest)).flatten();
        due.is_some_and(|due| due <= *self.storing_until.get_or_insert_with(|| context.stamp().1))
    }

    /// Returns the shard's lag, if a new leader would derive another one from the log.
    fn due_lag<S: Proposer>(&mut self, context: &mut Context<S>) -> Option<TimeLag> {
        let logged = self.proposed_lag.or_else(|| context.shard.read(|shard, _| shard.time_lag()))?;
        let actual = context.lag();
        let predicted = lag::remaining(logged, actual.stamp.saturating_add(actual.behind));
        if quorate_core::planted!(SecondStepNotLogged) && predicted.0 > 0 && actual.behind.0 > predicted.0 {
            return None;
        }
        let is_due = (actual.behind.0 - predicted.0).abs() > caps::CLOCK_STEP_THRESHOLD.0;
        self.proposed_lag = Some(if is_due { actual } else { logged });
        is_due.then_some(actual)
    }

    fn is_due<S: Proposer>(&self, context: &Context<S>, split: Split) -> bool {
        if quorate_core::planted!(SecondSplitNotProposed) && self.proposed_split.is_some() {
            return false;
        }
        self.proposed_split != Some(split)
            && context.shard.read(|shard, _| shard.arc().contains(split.at)) == Some(true)
    }

    /// Returns the command that brings the shard's bounds closer to `wanted`, if one is due.
    fn due_bounds<S: Proposer>(&mut self, context: &Context<S>, wanted: Bounds) -> Option<ShardCommand> {
        if self.proposed_bounds == Some(wanted) {
            return None;
        }
        let bounds = context.shard.read(|shard, _| shard.inspect().bounds_after_split(wanted)).unwrap_or(wanted);
        // An earlier proposal may still be in flight, and would replace the applied bounds.
        let coming = self.proposed_bounds.replace(bounds).unwrap_or_else(|| context.shard.bounds());
        // The bounds of a resized shard's keys change without its leader, which sets only those of the sessions.
        let is_resized = context.shard.read(|shard, _| shard.inspect().bounds_generation() > 0) == Some(true);
        let coming =
            if is_resized { Bounds { keys: bounds.keys, log_bytes: bounds.log_bytes, ..coming } } else { coming };
        (coming != bounds).then(|| {
            let (shard, keys) = (context.shard.id(), bounds.keys);
            tracing::info!(%shard, keys, "setting the shard's capacity from this node's memory budget");
            ShardCommand::Bounds(bounds)
        })
    }

    /// Returns a batch of one of the leader's own commands.
    pub(super) fn batch<S: Proposer>(&self, context: &mut Context<S>, command: ShardCommand) -> (ShardEntry, Contents) {
        let group = CommandList::of([command]);
        let mut contents = Contents::default();
        contents.add(&group);
        (ShardEntry::batch(self.version(), context.stamp().1, [group]), contents)
    }

    /// Returns the newest policies, if a change from the context's policies to them is due.
    ///
    /// Only one policy change is in flight at a time, because each is computed from the result of the previous one. If
    /// an entry from an earlier term installs a different set first, an amendment has no effect, and a new one is
    /// computed from that set. A change that the shard rejected is not proposed again.
    fn due_policies<S: Proposer>(&self, context: &mut Context<S>, pipeline: &Pipeline) -> Option<PolicyDefs> {
        let newest = self.policies.borrow().clone();
        if newest.version() <= context.policies.version() || pipeline.changes_policies() {
            return None;
        }
        context.policies = context.shard.policy_defs();
        let step = (context.policies.version(), newest.version());
        (step.0 < step.1 && self.proposed_policies != Some(step)).then_some(newest)
    }
}
