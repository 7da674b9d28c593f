//! A leader's state for one Raft term: it turns frames into answers and entries, and outcomes into replies.
//!
//! Nothing here waits. The leader's task calls [`LeaderTerm::advance`] after each event, and passes the new entries to
//! Raft. Submitting tasks call the [`FastPath`] under the same lock.

use std::sync::Mutex;
use std::time::Duration;

use quorate_core::{Applied, NodeId, ShardCommand, ShardEntry, TimeLag};
use tokio::time::Instant;

use super::context::Context;
use super::early::denials::DeniedKeys;
use super::early::escrow::Escrow;
use super::early::grants::Steps;
use super::in_flight::{Contents, InFlight, Pipeline, Proposal};
use super::own_entries::OwnEntries;
use super::peeks;
use super::proposer::Proposer;
use super::queue::{FastPath, QueuedFrame, Size};
use super::reply::Failure;
use crate::caps;
use crate::log::{RoundMember, Seat};
use crate::mutex::locked;
use crate::raft::ProposeError;

/// The sequencer's state for one Raft term in which this node leads.
pub(super) struct LeaderTerm<S> {
    context: Context<S>,
    /// This node's ID.
    me: Option<NodeId>,
    pipeline: Pipeline,
    own: OwnEntries,
    escrow: Escrow,
    /// Recently denied keys, whose next checks are candidates for an early denial.
    denied: DeniedKeys,
    /// A buffer for the frames that are being processed.
    frames: Vec<QueuedFrame>,
    /// True if the last batch was full, so that the next one need not wait for a round.
    has_backlog: bool,
    /// The time at which to look for frames whose deadline has passed.
    overdue_at: Option<Instant>,
    tick: Tick,
    has_ended: bool,
}

/// The schedule of the ticks that advance an idle shard's logical time, so that its state can expire.
#[derive(Clone, Copy)]
enum Tick {
    /// The shard has changed since the last schedule was made.
    Unknown,
    At(Instant),
    Never,
}

/// The node's current round of proposals has refused a leader, which must wait for the next.
struct Refused;

fn join(rounds: Option<&mut RoundMember>) -> Result<Option<Seat>, Refused> {
    rounds.map(|member| member.try_join().ok_or(Refused)).transpose()
}

/// The events, besides an entry's outcome, for which a leader must be woken.
pub(super) struct Interest {
    pub(super) frames: bool,
    pub(super) next_round: bool,
    pub(super) time: Option<Instant>,
}

impl<S: Proposer> LeaderTerm<S> {
    pub(super) fn new(context: Context<S>, me: Option<NodeId>, own: OwnEntries) -> Self {
        LeaderTerm {
            escrow: Escrow::new(&*context.shard),
            context,
            me,
            pipeline: Pipeline::default(),
            own,
            denied: DeniedKeys::default(),
            frames: Vec::new(),
            has_backlog: false,
            overdue_at: None,
            tick: Tick::Unknown,
            has_ended: false,
        }
    }

    /// Does the work that is due, including at most one batch of queued frames. Returns what to wait for next.
    pub(super) fn advance(&mut self, rounds: Option<&mut RoundMember>) -> Interest {
        let now = Instant::now();
        if self.overdue_at.take_if(|at| *at <= now).is_some() {
            self.fail_overdue();
        }
        self.escrow.advance(&mut self.context, &mut self.pipeline, now);
        while self.may_propose_own()
            && let Some((entry, contents)) = self.own.next(&mut self.context, &self.pipeline)
        {
            self.escrow.close(&mut self.context, &mut self.pipeline);
            self.pipeline.push(&self.context, entry, contents, self.context.now());
        }
        let is_open = self.escrow.steps().is_some();
        let next_round = if is_open { self.advance_steps(rounds) } else { self.advance_batches(rounds) }.is_err();
        let tick_at = self.tick(now);
        let frames = self.takes_frames() && (is_open || !next_round);
        self.overdue_at = (!frames || self.waiting_commands() > 0)
            .then(|| self.overdue_at.unwrap_or(now + caps::OVERDUE_CHECK_INTERVAL));
        let retry_at = self.own.retry_at().filter(|_| self.may_propose_own());
        let times = [self.overdue_at, retry_at, tick_at, self.escrow.wake_at(&self.pipeline)];
        Interest { frames, next_round, time: times.into_iter().flatten().min() }
    }

    fn may_propose_own(&self) -> bool {
        !self.pipeline.is_full() && !self.escrow.is_forfeiting()
    }

    fn takes_frames(&self) -> bool {
        match self.escrow.steps() {
            Some(steps) => !steps.is_full(),
            None => self.escrow.allows_batches() && !self.pipeline.is_full(),
        }
    }

    /// Returns the number of commands that have left the queue, and whose callers wait for a commit.
    fn waiting_commands(&self) -> usize {
        let uncommitted = self.pipeline.contents().chain(self.escrow.steps().map(Steps::contents));
        uncommitted.map(|contents| contents.waiting_commands).sum()
    }

    /// Turns queued frames into steps, and proposes the pending entry if it is due.
    fn advance_steps(&mut self, rounds: Option<&mut RoundMember>) -> Result<(), Refused> {
        if let Some(steps) = self.escrow.steps_mut().filter(|steps| !steps.is_full()) {
            let has_more = self.context.queue.take_batch(self.context.now(), steps.size(), &mut self.frames);
            if !self.frames.is_empty() {
                // Peeks join an entry that is due anyway, and must not overtake the frames that wait for it.
                if !steps.is_due() && !self.pipeline.is_full() {
                    let reads =
                        self.frames.iter().take_while(|frame| peeks::is_read(&self.context, true, frame)).count();
                    self.push_frames(reads, true, None);
                }
                self.answer_early();
            } else if has_more {
                steps.mark_full();
            }
        }
        if let Some(steps) = self.escrow.steps_mut().filter(|steps| steps.is_due() && !self.pipeline.is_full()) {
            steps.contents_mut().seat = join(rounds.filter(|_| !steps.is_urgent()))?;
            steps.flush(&mut self.context, &mut self.pipeline);
        }
        Ok(())
    }

    /// Proposes queued frames as a plain batch.
    fn advance_batches(&mut self, rounds: Option<&mut RoundMember>) -> Result<(), Refused> {
        if !self.takes_frames() || self.context.queue.is_empty() {
            return Ok(());
        }
        let seat = join(rounds.filter(|_| !self.has_backlog))?;
        self.has_backlog = self.context.queue.take_batch(self.context.now(), Size::default(), &mut self.frames);
        self.answer_early();
        if !self.frames.is_empty() {
            self.propose_batch(seat);
        }
        Ok(())
    }

    /// Answers what needs no commit. If the escrow is open, moves the remaining frames to the pending entry.
    fn answer_early(&mut self) {
        let uncommitted = self.pipeline.contents().chain(self.escrow.steps().map(Steps::contents));
        self.denied.deny(&mut self.context, uncommitted, &mut self.frames);
        if let Some(steps) = self.escrow.steps_mut() {
            steps.decide(&mut self.context, self.pipeline.baseline_latency(), &mut self.frames);
        }
    }

    /// Proposes the frames as a plain batch, followed by the opening of the escrow if they call for it.
    fn propose_batch(&mut self, seat: Option<Seat>) {
        let wants_escrow = self.escrow.record_demand(&mut self.context, &self.frames);
        let is_read = self.frames.iter().all(|frame| peeks::is_read(&self.context, false, frame));
        self.push_frames(self.frames.len(), is_read, seat);
        if wants_escrow {
            self.escrow.open(&mut self.context, &mut self.pipeline);
        }
    }

    /// Makes an entry of the first `count` frames, if there are any.
    fn push_frames(&mut self, count: usize, is_read: bool, seat: Option<Seat>) {
        if count == 0 {
            return;
        }
        let (now, stamp) = self.context.stamp();
        let mut contents = Contents::default();
        (contents.seat, contents.is_read) = (seat, is_read);
        contents.timeout_usage.advance(now, self.pipeline.baseline_latency());
        let groups = self.frames.drain(..count).map(|frame| contents.add_waiting(frame, stamp).group);
        let entry = ShardEntry::batch(self.own.version(), stamp, groups);
        self.context.queue.add_in_flight(contents.waiting_commands);
        self.pipeline.push(&self.context, entry, contents, now);
    }

    /// Proposes a tick if one is due, and otherwise returns its time. An open escrow has ticks of its own.
    fn tick(&mut self, now: Instant) -> Option<Instant> {
        // Peeks do not advance the time, so a stream of them must not hold off the tick.
        let is_writing = self.pipeline.contents().any(|contents| !contents.is_read);
        if is_writing || self.pipeline.is_full() || !self.escrow.allows_batches() {
            return None;
        }
        if let Tick::Unknown = self.tick {
            self.tick = self.context.shard.expires_at().map_or(Tick::Never, |expires| {
                let left = Duration::from_micros(expires.0.saturating_sub(self.context.stamp().1.0).max(0) as u64);
                Tick::At(now + left.clamp(caps::TICK_MIN_INTERVAL, caps::TICK_MAX_INTERVAL))
            });
        }
        let Tick::At(at) = self.tick else { return None };
        if now < at {
            return Some(at);
        }
        let (entry, contents) = self.own.batch(&mut self.context, ShardCommand::Tick);
        self.pipeline.push(&self.context, entry, contents, self.context.now());
        None
    }

    /// Fails the frames whose deadline has passed: those in an entry with [`Failure::Unknown`], and queued ones with
    /// [`Failure::Deadline`].
    fn fail_overdue(&mut self) {
        let now = self.context.now();
        self.context.queue.fail_expired(now);
        self.pipeline.fail_overdue(now);
        if let Some(steps) = self.escrow.steps_mut() {
            steps.contents_mut().fail_overdue(now);
        }
    }

    /// Returns the next entry to pass to Raft. If Raft rejects it at once, call [`reject`](Self::reject).
    pub(super) fn next_proposal(&mut self) -> Option<Proposal> {
        self.pipeline.next_unsent()
    }

    /// Fails the last proposal and those that were to follow it. The term must end.
    pub(super) fn reject(&mut self, error: &ProposeError) {
        self.has_ended = true;
        self.pipeline.reject_unsent(error);
    }

    /// Records that the policies or the allowed version may have changed.
    pub(super) fn recheck(&mut self) {
        self.own.recheck();
    }

    /// Completes the oldest entry in flight: updates the escrow, admission control and the denied keys, and sends the
    /// replies.
    pub(super) fn complete(&mut self, outcome: Result<Applied, ProposeError>) {
        let Some(completed) = self.pipeline.pop() else { return };
        if completed.contents.is_read {
            return self.complete_read(completed, outcome);
        }
        (self.overdue_at, self.tick) = (None, Tick::Unknown);
        self.own.recheck();
        if completed.contents.changes_policies {
            self.context.policies = self.context.shard.policy_defs();
        }
        let (now, mut sample) = (self.context.now(), None);
        match &outcome {
            Ok(applied) if !completed.was_ignored(applied) => {
                sample = self.pipeline.measure(&completed, now);
                self.escrow.applied(&self.context, &completed.entry, applied);
                for (at, group) in completed.awaited_groups() {
                    self.denied.record_denials(group, applied.groups.get(at).map_or(&[], Vec::as_slice));
                }
            }
            _ => {
                self.own.schedule_retry();
                self.escrow.failed(&self.context, &completed.entry, outcome.is_ok());
            }
        }
        self.context.queue.batch_completed(self.waiting_commands(), sample, now);
        if let ShardEntry::Forfeit { .. } = completed.entry {
            // A leader that cannot commit the forfeit has probably been replaced, so send its clients elsewhere.
            if outcome.is_ok() { self.context.queue.open(self.me) } else { self.context.queue.close(None) }
        }
        completed.send_replies(outcome);
    }

    fn complete_read(&mut self, completed: InFlight, confirmed: Result<Applied, ProposeError>) {
        let outcome = confirmed.and_then(|_| peeks::answer(&mut self.context, &completed.entry));
        let now = self.context.now();
        let sample = if outcome.is_ok() { self.pipeline.measure(&completed, now) } else { None };
        self.context.queue.batch_completed(self.waiting_commands(), sample, now);
        completed.send_replies(outcome);
    }

    /// Ends the term, given the outcome of each entry in flight. Frames that were not proposed are sent to `leader`.
    pub(super) fn step_down(
        &mut self,
        leader: Option<NodeId>,
        outcomes: impl Iterator<Item = Result<Applied, ProposeError>>,
    ) {
        self.has_ended = true;
        self.context.queue.close(leader);
        for (outcome, entry) in outcomes.zip(std::iter::from_fn(|| self.pipeline.pop())) {
            entry.send_replies(outcome);
        }
        self.escrow.step_down(&self.context, Failure::NotLeader { leader });
    }

    fn serve(&mut self, submission: QueuedFrame) -> Option<QueuedFrame> {
        let steps = self.escrow.steps();
        let may_take = match steps {
            Some(_) if peeks::is_read(&self.context, true, &submission) => false,
            Some(steps) => !steps.is_full() && steps.size().fits(submission.size()),
            None => self.escrow.allows_batches(),
        };
        if self.has_ended || !may_take || submission.deadline < self.context.now() {
            return Some(submission);
        }
        let was_due = steps.is_some_and(Steps::is_due);
        self.frames.push(submission);
        self.answer_early();
        if !was_due && self.escrow.steps().is_some_and(Steps::is_due) {
            self.context.queue.wake();
        }
        self.frames.pop()
    }
}

impl<S: Proposer> FastPath for Mutex<LeaderTerm<S>> {
    fn serve(&self, submission: QueuedFrame) -> Option<QueuedFrame> {
        match self.try_lock() {
            Ok(mut term) => term.serve(submission),
            Err(_) => Some(submission),
        }
    }

    fn time(&self) -> TimeLag {
        locked(self).context.lag()
    }

    fn end_lag(&self) {
        let mut term = locked(self);
        term.context.end_lag();
        term.recheck();
        term.context.queue.wake();
    }
}
