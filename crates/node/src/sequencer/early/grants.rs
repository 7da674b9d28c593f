//! Early grants: while the escrow is open, every frame becomes a step of the pending entry, and is answered at once if
//! the core's [`Lookahead`] can tell its answers.
//!
//! The lookahead checks the keys. This module checks the rest: the frame is on its first transmission, its stamp is
//! within the committed horizon, and the leader lease holds after the state was read.
//!
//! Invariants: every step is logged in the order, in the entry and with the stamp that the lookahead saw. Each entry's
//! stamps are later than those of all earlier entries, by which a shard recognizes the receipt of a lost grant.

use std::collections::BTreeSet;

use quorate_core::{
    Answer, CommandList, CommandResult, EarlyDecision, Lookahead, Micros, PolicyId, Receipt, ShardCommand, ShardEntry,
    ShardStep, Stamp, WaitReason,
};

use super::demand::{Demand, checked_policies};
use super::escrow_checks;
use crate::clock::Monotonic;
use crate::metrics::Wait;
use crate::sequencer::context::Context;
use crate::sequencer::in_flight::{Contents, Pipeline};
use crate::sequencer::proposer::Proposer;
use crate::sequencer::queue::{QueuedFrame, Size};
use crate::sequencer::reply::Failure;

/// The steps of one opening of the escrow.
pub(in crate::sequencer) struct Steps {
    lookahead: Lookahead,
    /// The sequence number of the pending entry.
    sequence: u64,
    pending: Pending,
    /// The stamp of the latest step, or of the opening.
    last_stamp: Stamp,
    /// The policies of the early grants since the last call of [`take_active`](Self::take_active).
    granted: BTreeSet<PolicyId>,
    /// The demand for the escrow of policies that this opening does not cover.
    demand: Demand,
    /// A buffer for [`decide`](Self::decide).
    foreseen: Vec<Foreseen>,
}

/// The steps that have not been proposed yet.
#[derive(Default)]
struct Pending {
    steps: Vec<ShardStep>,
    contents: Contents,
    size: Size,
    /// True if the entry is old or full.
    is_urgent: bool,
    /// True if a key has used much of its escrow in this entry.
    is_running_low: bool,
    /// True if the next frame does not fit.
    is_full: bool,
}

/// The lookahead's result for one frame.
struct Foreseen {
    decision: EarlyDecision,
    /// The reason why the frame could not be answered early whatever its keys, if any.
    obstacle: Option<Wait>,
    /// The places of the frame's peeks.
    peeks: Vec<u32>,
}

impl Steps {
    /// Starts the steps that follow an opening at `stamp`.
    pub(super) fn new(stamp: Stamp) -> Self {
        Steps {
            lookahead: Lookahead::default(),
            sequence: 1,
            pending: Pending::default(),
            last_stamp: stamp,
            granted: BTreeSet::new(),
            demand: Demand::default(),
            foreseen: Vec::new(),
        }
    }

    /// Answers each of `frames` early or makes it wait for the pending entry, which must have space for all of them.
    pub(in crate::sequencer) fn decide<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        baseline_latency: Micros,
        frames: &mut Vec<QueuedFrame>,
    ) {
        if frames.is_empty() {
            return;
        }
        let (term, (now, stamp)) = (context.term, context.stamp());
        // Without the lease, frames must wait. If it ends during the evaluation, they can only be failed.
        let had_lease = context.shard.has_lease(term);
        let mut foreseen = std::mem::take(&mut self.foreseen);
        let index = context.shard.read(|shard, index| {
            let mut is_covered = shard.escrow().is_some_and(|open| open.term == term && stamp <= open.horizon);
            if quorate_core::planted!(EarlyGrantBeyondHorizon) {
                is_covered = true;
            }
            foreseen.extend(frames.iter_mut().map(|QueuedFrame { group, first, .. }| {
                let conditions = [(*first, Wait::Retry), (had_lease, Wait::LeaderLease), (is_covered, Wait::Horizon)];
                let obstacle = conditions.into_iter().find(|(holds, _)| !holds).map(|(_, wait)| wait);
                let peeks = peeks(group);
                let decision = self.lookahead.decide(shard, self.sequence, stamp, group, obstacle.is_none());
                if *first
                    && decision == EarlyDecision::Wait(WaitReason::NoEscrow)
                    && group.can_be_early(shard.version())
                {
                    self.demand.record(shard, (now, stamp), group);
                }
                Foreseen { decision, obstacle, peeks }
            }));
            index
        });
        // Check the leader lease after reading the state: a newer leader could have made decisions that it lacks.
        let has_lease = had_lease && context.shard.has_lease(term);
        let receipt = Receipt { shard: context.shard.id(), term, index: index.unwrap_or_default(), place: 0, stamp };
        self.pending.contents.timeout_usage.advance(now, baseline_latency);
        for (frame, Foreseen { decision, obstacle, peeks }) in frames.drain(..).zip(foreseen.drain(..)) {
            match decision {
                EarlyDecision::Early { answers, running_low } => {
                    self.pending.is_running_low |= running_low && !frame.group.commands.is_empty();
                    self.answer(context, frame, receipt, answers, &peeks, has_lease);
                }
                EarlyDecision::Wait(reason) => self.wait(context, frame, stamp, obstacle.unwrap_or(Wait::Key(reason))),
                _ => self.wait(context, frame, stamp, Wait::Closed),
            }
        }
        self.foreseen = foreseen;
    }

    /// Sends a frame's early answers, and adds its grants to the pending entry.
    fn answer<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        QueuedFrame { group, arrived, deadline, reply, .. }: QueuedFrame,
        receipt: Receipt,
        answers: Vec<(u32, Answer)>,
        peeks: &[u32],
        has_lease: bool,
    ) {
        let result = |(place, answer)| CommandResult {
            place,
            receipt: Receipt { place: context.next_unlogged_place(), ..receipt },
            answer,
        };
        let answers: Vec<CommandResult> = answers.into_iter().map(result).collect();
        if let Some(metrics) = context.shard.metrics() {
            // The retry of a failed frame finds its grants in the session, but its denials are decided again.
            let counts = |result: &&CommandResult| match &result.answer {
                Answer::Decision(decision) if decision.allowed => !peeks.contains(&result.place),
                _ => has_lease,
            };
            metrics.count_verdicts(answers.iter().filter(counts), &context.policies);
            metrics.escrow.count_early_grants(if has_lease { group.commands.len() } else { 0 });
        }
        self.pending.contents.timeout_usage.add_answered(answers.len(), arrived, deadline);
        reply.reply(if has_lease { Ok(answers) } else { Err(Failure::Unknown) });
        if !group.commands.is_empty() {
            self.granted.extend(checked_policies(&group));
            self.pending.contents.has_early_grants = true;
            self.pending.contents.add(&group);
            self.push(ShardStep::new(receipt.stamp, group, true));
        }
    }

    /// Adds a frame to the pending entry, to be answered when that is applied.
    fn wait<S: Proposer>(&mut self, context: &Context<S>, frame: QueuedFrame, stamp: Stamp, reason: Wait) {
        if let Some(metrics) = context.shard.metrics() {
            metrics.escrow.count_waits(reason, escrow_checks(&context.policies, &frame.group));
        }
        context.queue.stage(frame.from, frame.commands());
        let step = self.pending.contents.add_waiting(frame, stamp);
        self.push(step);
    }

    fn push(&mut self, step: ShardStep) {
        self.last_stamp = step.stamp;
        self.pending.size.add(Size::of(&step.group));
        self.pending.steps.push(step);
    }

    /// Makes the pending entry due. If it is empty and the horizon has not moved for `max_age`, adds a tick.
    pub(super) fn schedule_flush<S: Proposer>(&mut self, context: &mut Context<S>, max_age: Micros) {
        if self.pending.steps.is_empty() {
            let (_, stamp) = context.stamp();
            if stamp.0 - self.last_stamp.0 < max_age.0 {
                return;
            }
            let mut group = CommandList::of([ShardCommand::Tick]);
            context.shard.read(|shard, _| self.lookahead.decide(shard, self.sequence, stamp, &mut group, false));
            self.pending.contents.add(&group);
            self.push(ShardStep::new(stamp, group, false));
        }
        self.pending.is_urgent = true;
    }

    /// Proposes the pending entry, unless it is empty. Returns the sequence number of the next entry.
    pub(in crate::sequencer) fn flush<S: Proposer>(
        &mut self,
        context: &mut Context<S>,
        pipeline: &mut Pipeline,
    ) -> u64 {
        if !self.pending.steps.is_empty() {
            let Pending { steps, contents, .. } = std::mem::take(&mut self.pending);
            self.pending.steps.reserve(steps.len());
            pipeline.push(context, ShardEntry::escrowed(self.sequence, steps), contents, context.now());
            self.sequence += 1;
            context.separate_stamps();
            context.queue.clear_staged();
        }
        self.sequence
    }

    /// Drops the pending entry, and with it its early grants. Its waiting frames fail with `failure`.
    pub(super) fn abandon<S: Proposer>(self, context: &Context<S>, failure: Failure) {
        context.queue.clear_staged();
        self.pending.contents.fail(failure);
    }

    /// Records that the entry `sequence` has been applied.
    pub(super) fn applied(&mut self, sequence: u64) {
        self.lookahead.applied(sequence);
    }

    /// Returns the policies that have had an early grant since the last call, and those that are in demand.
    pub(super) fn take_active(&mut self, now: Monotonic) -> impl Iterator<Item = PolicyId> + use<> {
        std::mem::take(&mut self.granted).into_iter().chain(self.demand.take(now))
    }

    /// Takes no more frames until the pending entry has been proposed.
    pub(in crate::sequencer) fn mark_full(&mut self) {
        (self.pending.is_full, self.pending.is_urgent) = (true, true);
    }

    pub(in crate::sequencer) fn is_full(&self) -> bool {
        self.pending.is_full
    }

    /// Returns whether the pending entry is to be proposed without waiting for the node's next round.
    pub(in crate::sequencer) fn is_urgent(&self) -> bool {
        self.pending.is_urgent
    }

    /// Returns whether the pending entry is to be proposed as soon as the pipeline has a free slot.
    pub(in crate::sequencer) fn is_due(&self) -> bool {
        self.pending.is_urgent || self.pending.is_running_low || self.pending.contents.waiting_commands > 0
    }

    pub(in crate::sequencer) fn size(&self) -> Size {
        self.pending.size
    }

    pub(in crate::sequencer) fn contents(&self) -> &Contents {
        &self.pending.contents
    }

    pub(in crate::sequencer) fn contents_mut(&mut self) -> &mut Contents {
        &mut self.pending.contents
    }
}

fn peeks(group: &CommandList) -> Vec<u32> {
    let is_peek = |command: &ShardCommand| command.early_check().is_some_and(|command| command.check().peek);
    group.commands.iter().filter(|(_, command)| is_peek(command)).map(|(place, _)| *place).collect()
}
