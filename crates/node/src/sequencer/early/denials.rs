//! Early denials: checks that the leader denies from its applied state, without writing to the log. This module picks
//! the candidates and removes the denied ones from their frames.
//!
//! Only frames on their first transmission qualify. An early denial is not stored in any session, so if another copy of
//! the frame were in flight, that copy could be granted and charged after the caller had seen the denial.
//!
//! A check is a candidate only if one of its keys was denied recently, so checks that will be granted cost almost
//! nothing here.

use quorate_core::{
    Answer, Check, CheckCommand, CommandList, CommandResult, Decision, Fingerprint, FrameId, Shard, ShardVersion, Stamp,
};

use super::uses_escrow;
use crate::sequencer::context::Context;
use crate::sequencer::in_flight::Contents;
use crate::sequencer::proposer::Proposer;
use crate::sequencer::queue::QueuedFrame;

/// The number of slots in [`DeniedKeys`]. A power of two.
const SLOTS: usize = 1 << 10;

/// A direct-mapped cache of recently denied keys. It is only a hint: it can miss a denied key, or contain a key that
/// was not denied.
#[derive(Debug)]
pub(in crate::sequencer) struct DeniedKeys(Box<[u64; SLOTS]>);

impl Default for DeniedKeys {
    fn default() -> Self {
        DeniedKeys(Box::new([0; SLOTS]))
    }
}

impl DeniedKeys {
    fn slot(key: Fingerprint) -> usize {
        key.table as usize % SLOTS
    }

    /// Records the keys of the denied checks in an applied frame.
    pub(in crate::sequencer) fn record_denials(&mut self, group: &CommandList, answers: &[CommandResult]) {
        for ((_, command), answer) in group.commands.iter().zip(answers) {
            if let Answer::Decision(decision) = &answer.answer
                && !decision.allowed
                && let Some(command) = command.early_check()
            {
                command.check().limits.iter().for_each(|limit| self.0[Self::slot(limit.key)] = limit.key.table);
            }
        }
    }

    fn contains_key_of(&self, check: &Check) -> bool {
        check.limits.iter().any(|limit| self.0[Self::slot(limit.key)] == limit.key.table)
    }

    /// Answers the checks in `batch` that are certain to be denied, and leaves the rest. `uncommitted` describes all
    /// commands that precede the batch and may not have been applied.
    pub(in crate::sequencer) fn deny<'c, S: Proposer>(
        &self,
        context: &mut Context<S>,
        uncommitted: impl Iterator<Item = &'c Contents> + Clone,
        batch: &mut Vec<QueuedFrame>,
    ) {
        if uncommitted.clone().any(|contents| contents.may_restore_allowance) {
            return;
        }
        let mut candidates = self.candidates(batch);
        if uncommitted.clone().any(|contents| contents.has_early_grants) {
            // The applied state lacks grants that callers have seen, so its `remaining` and `retry_after` may be stale.
            candidates.retain(|candidate| !uses_escrow(&context.policies, candidate.check));
        }
        if candidates.is_empty() {
            return;
        }
        let limits_in_flight = uncommitted.map(|contents| contents.limits).sum();
        let stamp = denial_stamp(context);
        let answers = context.shard.deny(context.term, stamp, limits_in_flight, &candidates);
        let mut denied = Vec::new();
        for (candidate, answer) in candidates.iter().zip(answers) {
            let Some(mut answer) = answer else { continue };
            answer.receipt.place = context.next_unlogged_place();
            denied.push((candidate.at, answer));
        }
        remove_denied(batch, denied);
    }

    /// Returns the checks in `batch` that may qualify for an early denial.
    fn candidates<'b>(&self, batch: &'b [QueuedFrame]) -> Vec<DenialCandidate<'b>> {
        let mut candidates = Vec::new();
        for (at, submission) in batch.iter().enumerate() {
            let may_deny = is_eligible(submission);
            for (nth, (place, command)) in submission.group.commands.iter().enumerate() {
                let Some(command) = command.early_check() else {
                    if command.may_restore_allowance() {
                        // The log might grant the checks that follow it.
                        return candidates;
                    }
                    continue;
                };
                let check = command.check();
                if may_deny && self.contains_key_of(check) {
                    let frame = submission.group.frame;
                    candidates.push(DenialCandidate { at: (at, nth), frame, place: *place, check, command });
                }
            }
        }
        candidates
    }
}

/// Returns the logical time at which early denials are evaluated.
fn denial_stamp<S: Proposer>(context: &mut Context<S>) -> Stamp {
    if quorate_core::planted!(DeniesAtLastStamp) {
        return context.shard.stamp();
    }
    context.stamp().1
}

/// Returns whether the checks of a submission may be denied early: only on its first transmission, and only if each
/// of its commands is basic or a check that can be answered early. The shard compares each check with its own version.
fn is_eligible(submission: &QueuedFrame) -> bool {
    if !submission.group.can_be_early(ShardVersion::NEWEST) {
        return false;
    }
    if quorate_core::planted!(RetryDeniedWithoutLog) {
        return true;
    }
    submission.first
}

/// A check that the leader may be able to deny from its applied state, without the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DenialCandidate<'b> {
    /// The index of the submission in the batch, and of the command in that submission.
    pub(in crate::sequencer) at: (usize, usize),
    /// The session and sequence number of the check's frame, if it has a session.
    pub frame: Option<FrameId>,
    /// The check's position in its frame.
    pub place: u32,
    /// The check, without its caller's limits and floors.
    pub check: &'b Check,
    command: CheckCommand<'b>,
}

impl DenialCandidate<'_> {
    /// Like [`Shard::deny_from_state`] for this check, with its caller's limits and floors.
    pub(crate) fn denial(&self, state: &Shard, stamp: Stamp, limits_in_flight: u64) -> Option<Decision> {
        state.deny_from_state(stamp, self.frame, self.command, limits_in_flight)
    }
}

/// Removes the denied checks from `batch`, and stores their answers in their submissions' reply slots. Submissions with
/// no commands left are answered and removed.
fn remove_denied(batch: &mut Vec<QueuedFrame>, denied: Vec<((usize, usize), CommandResult)>) {
    let (mut denied, mut at) = (denied.into_iter().peekable(), 0);
    let is_answered = |submission: &mut QueuedFrame| {
        let mut nth = 0;
        submission.group.commands.retain(|_| {
            let answer = denied.next_if(|(index, _)| *index == (at, nth));
            nth += 1;
            answer.map(|(_, answer)| submission.reply.add_early_answer(answer)).is_none()
        });
        at += 1;
        submission.group.commands.is_empty() && nth > 0
    };
    batch.extract_if(.., is_answered).for_each(|submission| submission.reply.reply(Ok(Vec::new())));
}
