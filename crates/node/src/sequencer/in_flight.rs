//! The entries that a leader has proposed: what they may do to the shard, and the frames that await their outcome.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_core::{Applied, CommandList, Micros, RecentCharges, ShardCommand, ShardEntry, ShardStep, Stamp};

use super::admission::{Sample, TimeoutUsage};
use super::context::Context;
use super::proposer::Proposer;
use super::queue::QueuedFrame;
use super::reply::{Failure, ReplySlot};
use crate::caps;
use crate::clock::Monotonic;
use crate::log::Seat;
use crate::raft::ProposeError;

/// A summary of one entry's commands, and the frames that wait for it.
#[derive(Default)]
pub(super) struct Contents {
    waiters: Vec<Waiter>,
    /// The number of groups in the entry.
    groups: usize,
    /// The number of commands in the entry.
    commands: usize,
    /// The number of commands whose callers wait for the commit.
    pub(super) waiting_commands: usize,
    /// The number of limits that the entry may charge.
    pub(super) limits: u64,
    /// True if the entry changes the policies.
    pub(super) changes_policies: bool,
    /// True if the entry may restore allowance, which rules out early denials until it is applied.
    pub(super) may_restore_allowance: bool,
    /// True if callers have already been granted some of the entry's charges.
    pub(super) has_early_grants: bool,
    /// True if the entry holds only [peeks](super::peeks), and stays out of the log.
    pub(super) is_read: bool,
    pub(super) timeout_usage: TimeoutUsage,
    /// Keeps the node's round of proposals running until the entry completes.
    pub(super) seat: Option<Seat>,
}

/// A frame that waits for the answers of one group of an entry.
struct Waiter {
    group: usize,
    deadline: Monotonic,
    reply: ReplySlot,
}

impl Contents {
    /// Adds the entry's next group.
    pub(super) fn add(&mut self, group: &CommandList) {
        self.groups += 1;
        self.commands += group.commands.len();
        for (_, command) in &group.commands {
            self.limits += command.check().map_or(1, |check| check.limits.len() as u64);
            self.may_restore_allowance |= may_restore_allowance(command);
            self.changes_policies |= matches!(command, ShardCommand::ChangePolicies(_));
        }
    }

    /// Adds a frame that waits for the entry as its next group. Returns the step for it.
    pub(super) fn add_waiting(&mut self, frame: QueuedFrame, stamp: Stamp) -> ShardStep {
        let commands = frame.commands();
        let QueuedFrame { group, arrived, deadline, mut reply, .. } = frame;
        reply.mark_proposed();
        self.waiters.push(Waiter { group: self.groups, deadline, reply });
        self.waiting_commands += commands;
        self.timeout_usage.add(commands, arrived, deadline);
        self.add(&group);
        ShardStep::new(stamp, group, false)
    }

    /// Fails the waiting frames whose deadline has passed. Their commands stay in the entry.
    pub(super) fn fail_overdue(&mut self, now: Monotonic) {
        for waiter in self.waiters.extract_if(.., |waiter| waiter.deadline < now) {
            waiter.reply.reply(Err(Failure::Unknown));
        }
    }

    /// Fails all waiting frames.
    pub(super) fn fail(self, failure: Failure) {
        for waiter in self.waiters {
            waiter.reply.reply(Err(failure));
        }
    }
}

/// An entry that has been proposed but not yet applied.
pub(super) struct InFlight {
    pub(super) entry: ShardEntry,
    pub(super) contents: Contents,
    /// Few commands were in flight, so this entry's latency is a sample of the log's baseline latency.
    is_baseline_sample: bool,
}

impl InFlight {
    /// Returns the index and the commands of each group that a frame waits for.
    pub(super) fn awaited_groups(&self) -> impl Iterator<Item = (usize, &CommandList)> {
        self.contents
            .waiters
            .iter()
            .filter_map(|waiter| Some((waiter.group, &self.entry.steps().get(waiter.group)?.group)))
    }

    /// Returns whether the shard ignored the entry, because the escrow was not in the state that the entry
    /// assumed.
    pub(super) fn was_ignored(&self, applied: &Applied) -> bool {
        applied.groups.is_empty() && !matches!(self.entry, ShardEntry::Upgrade(_) | ShardEntry::Forfeit { .. })
    }

    /// Sends each waiting frame its part of the outcome.
    pub(super) fn send_replies(self, outcome: Result<Applied, ProposeError>) {
        match outcome {
            Ok(mut applied) => {
                for Waiter { group, reply, .. } in self.contents.waiters {
                    reply.reply(applied.groups.get_mut(group).map(std::mem::take).ok_or(Failure::Unknown));
                }
            }
            Err(error) => self.contents.fail(failure(&error)),
        }
    }
}

/// The work that an entry needs from Raft.
pub(super) enum Proposal {
    Append(Bytes),
    ConfirmRead,
}

/// The entries in flight, oldest first.
#[derive(Default)]
pub(super) struct Pipeline {
    entries: VecDeque<InFlight>,
    /// The newest entries, which the leader's task has yet to pass to Raft.
    unsent: VecDeque<Proposal>,
    /// The estimated latency of the log without load, or 0 before the first sample.
    baseline_latency: Micros,
    recent: RecentCharges,
}

impl Pipeline {
    /// Adds an entry. Only the entries that open and close the escrow may ignore [`is_full`](Self::is_full).
    pub(super) fn push<S: Proposer>(
        &mut self,
        context: &Context<S>,
        mut entry: ShardEntry,
        mut contents: Contents,
        now: Monotonic,
    ) {
        let Contents { groups, commands, .. } = contents;
        debug_assert!(
            commands <= quorate_core::caps::COMMANDS_PER_BATCH,
            "an entry of {commands} commands exceeds the maximum"
        );
        if contents.is_read {
            self.unsent.push_back(Proposal::ConfirmRead);
        } else {
            if contents.may_restore_allowance {
                context.shard.read(|shard, _| self.recent.complete_rollbacks(&mut entry, context.term, shard));
            }
            self.recent.record(&entry);
            // A typical command takes 22 bytes, and a frame's header about 12.
            let mut bytes = Vec::with_capacity(16 + 16 * groups + 22 * commands);
            entry.encode(&mut bytes);
            self.unsent.push_back(Proposal::Append(bytes.into()));
        }
        contents.timeout_usage.advance(now, self.baseline_latency);
        let in_flight: usize = self.contents().map(|contents| contents.commands).sum();
        let is_baseline_sample = in_flight + commands <= caps::ADMISSION_MIN_COMMANDS;
        self.entries.push_back(InFlight { entry, contents, is_baseline_sample });
    }

    /// Returns the next entry to pass to Raft.
    pub(super) fn next_unsent(&mut self) -> Option<Proposal> {
        self.unsent.pop_front()
    }

    /// Fails the entry that [`next_unsent`](Self::next_unsent) returned last, and all later ones.
    pub(super) fn reject_unsent(&mut self, error: &ProposeError) {
        let sent = self.entries.len().saturating_sub(std::mem::take(&mut self.unsent).len() + 1);
        self.entries.drain(sent..).for_each(|rejected| rejected.contents.fail(failure(error)));
    }

    /// Removes the oldest entry.
    pub(super) fn pop(&mut self) -> Option<InFlight> {
        self.entries.pop_front()
    }

    /// Updates the baseline latency from an entry that was applied at `now`. Returns its sample for admission
    /// control, if it had callers.
    pub(super) fn measure(&mut self, applied: &InFlight, now: Monotonic) -> Option<Sample> {
        let timeout_used = applied.contents.timeout_usage.fraction_at(now)?;
        let latency = applied.contents.timeout_usage.age(now);
        if !applied.contents.is_read && (applied.is_baseline_sample || latency < self.baseline_latency) {
            self.baseline_latency = latency;
        }
        Some(Sample { commands: applied.contents.waiting_commands, timeout_used })
    }

    /// Fails the waiting frames whose deadline has passed.
    pub(super) fn fail_overdue(&mut self, now: Monotonic) {
        self.entries.iter_mut().for_each(|entry| entry.contents.fail_overdue(now));
    }

    pub(super) fn contents(&self) -> impl Iterator<Item = &Contents> + Clone {
        self.entries.iter().map(|entry| &entry.contents)
    }

    pub(super) fn baseline_latency(&self) -> Micros {
        self.baseline_latency
    }

    pub(super) fn changes_policies(&self) -> bool {
        self.contents().any(|contents| contents.changes_policies)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= caps::PROPOSALS_IN_FLIGHT
    }
}

/// Returns whether a command may restore allowance, or otherwise turn a denial into a grant.
fn may_restore_allowance(command: &ShardCommand) -> bool {
    if quorate_core::planted!(DeniesPastRefund)
        && matches!(
            command,
            ShardCommand::Refund { .. }
                | ShardCommand::Rollback { .. }
                | ShardCommand::Settle { .. }
                | ShardCommand::Reset { .. }
        )
    {
        return false;
    }
    command.may_restore_allowance()
}

/// Returns the failure that a frame gets if its proposal fails with `error`.
fn failure(error: &ProposeError) -> Failure {
    match error {
        ProposeError::NotLeader { leader } => Failure::NotLeader { leader: *leader },
        ProposeError::Unknown => Failure::Unknown,
        ProposeError::Stopped(_) => Failure::Stopped,
    }
}
