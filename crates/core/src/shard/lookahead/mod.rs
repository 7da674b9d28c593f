//! The leader's view of the keys that uncommitted entries touch, from which it answers checks before their commit.
//!
//! ```text
//! group ─► table has room, frame is new? ─ no ─► its keys are unknown until it is applied ─► wait
//!                  │ yes
//!          evaluate each check on the overlay ─► all keys known and within their escrow? ─ no ─► wait
//!                                                              │ yes
//!                                                            early
//! ```
//!
//! `overlay` follows the keys, `evaluate` decides a check on them, and `pending` follows the capacity and the sessions.
//! None of this is replicated state.
//!
//! Invariants:
//! - An early answer equals the one that the shard gives if it applies all groups in the order in which they were seen.
//! - The uncommitted early grants of a key add up to at most its escrow.
//! - No early answer depends on an uncommitted command that returns allowance, or on an override with an end.

mod early_decision;
mod evaluate;
mod overlay;
mod pending;
#[cfg(test)]
mod tests;

pub use self::early_decision::{EarlyDecision, WaitReason};
use self::evaluate::{ResolvedCheck, escrow, numbers, resolve};
use self::overlay::Overlay;
use self::pending::{Growth, Pending};
use super::Shard;
use crate::answer::{Answer, Decision};
use crate::caps;
use crate::command::{CommandList, ShardCommand};
use crate::table::Key;
use crate::units::Stamp;

/// The leader's view of the keys that uncommitted entries touch. One value serves one opening of the escrow.
#[derive(Debug, Default)]
pub struct Lookahead {
    overlay: Overlay,
    pending: Pending,
    /// Whether the shard is known to have applied the entry that opened this escrow.
    is_open: bool,
    /// The sequence number of the last applied entry.
    applied: u64,
    /// Every key is unknown until the entry with this sequence number is applied.
    all_unknown_through: u64,
    /// The latest stamp of a logged group.
    stamp: Stamp,
}

/// The place of a group in the log.
#[derive(Clone, Copy)]
struct At<'a> {
    shard: &'a Shard,
    sequence: u64,
    t: Stamp,
    /// Whether the shard has the policies and bounds that the group will be applied under.
    is_current: bool,
}

impl Lookahead {
    /// Looks at the next group of the log, which will be a step with `stamp` in the entry `sequence`, and answers it if
    /// that is safe.
    ///
    /// The leader must pass every group from the proposal of `OpenEscrow` on, in log order. It may set `may_answer`
    /// only if `shard` has applied that entry, no close was proposed, `stamp` is within the horizon, the leader lease
    /// is valid, and the frame was never sent before. A group that [cannot be early](CommandList::can_be_early) always
    /// waits, and its keys are unknown until it is applied.
    pub fn decide(
        &mut self,
        shard: &Shard,
        sequence: u64,
        stamp: Stamp,
        group: &mut CommandList,
        may_answer: bool,
    ) -> EarlyDecision {
        let can_be_early = group.can_be_early(shard.version());
        self.is_open |= may_answer && can_be_early;
        let at @ At { t, is_current, .. } = self.locate(shard, sequence, stamp);
        let growth = Growth::of(shard, group, is_current);
        if !self.can_follow(growth) {
            self.all_unknown_through = sequence;
            self.pending.grow(sequence, growth);
            self.stamp = t;
            return EarlyDecision::Wait(WaitReason::Capacity);
        }
        let decision = if can_be_early {
            self.foresee(at, group, growth, may_answer)
        } else {
            group.commands.iter().for_each(|(_, command)| self.mark_unknown(at, command));
            EarlyDecision::Wait(WaitReason::NoEscrow)
        };
        if matches!(decision, EarlyDecision::Wait(_)) || !group.commands.is_empty() {
            self.pending.grow(sequence, growth);
            self.pending.use_sessions(sequence, group);
            self.stamp = t;
        }
        decision
    }

    /// Catches up with `shard`, and returns the place of a group with `stamp` in the entry `sequence`.
    fn locate<'a>(&mut self, shard: &'a Shard, sequence: u64, stamp: Stamp) -> At<'a> {
        let is_current = self.catch_up(shard) && (self.all_unknown_through..sequence).contains(&self.applied);
        At { shard, sequence, t: shard.time_at(stamp).max(self.stamp), is_current }
    }

    /// Returns whether the lookahead has capacity for the keys of a group with this growth.
    fn can_follow(&self, growth: Growth) -> bool {
        self.overlay.len() + self.pending.sessions() + 2 * growth.keys as usize <= caps::LOOKAHEAD_CHANGES
    }

    /// Forgets the entries up to `sequence`, which the shard has applied.
    pub fn applied(&mut self, sequence: u64) {
        if sequence > self.applied {
            (self.applied, self.is_open) = (sequence, true);
            self.overlay.applied(sequence);
            self.pending.applied(sequence);
        }
    }

    /// Returns whether the group may charge a key, and could be answered early if the escrow of its policies were open.
    pub fn could_answer(shard: &Shard, group: &CommandList) -> bool {
        let mut may_charge = false;
        let is_covered = |(_, command): &(u32, ShardCommand)| {
            let Some(early) = command.early_check() else { return false };
            let Some(limits) = resolve(shard, early, shard.stamp()) else { return false };
            let check = early.check();
            let mut enabled = limits.iter().filter(|limit| !shard.keys.is_disabled(limit));
            may_charge |= !check.peek && enabled.clone().any(|limit| limit.cost.get() > 0);
            let has_end = |key| shard.keys.override_at(key, shard.stamp()).is_some_and(|value| value.until.is_some());
            enabled.all(|limit| {
                let policy = shard.keys.installed.policy(limit.policy_index);
                let may_differ = limit.assigned.is_some() || shard.inspect().override_count() > 0;
                policy.has_escrow()
                    && !shard.keys.has_scheduled(limit)
                    && !(may_differ && numbers(shard, limit).recovers_slower_than(&policy.algorithm))
                    && (check.peek || limit.cost.get() <= escrow(shard, limit, shard.keys.has_shares()))
            }) && (shard.inspect().override_count() == 0 || !limits.iter().any(|limit| has_end(limit.key)))
        };
        shard.policy_defs().has_options()
            && group.can_be_early(shard.version())
            && group.commands.iter().all(is_covered)
            && may_charge
    }

    /// Forgets the entries that `shard` has applied. Returns whether it is known to have this escrow open.
    fn catch_up(&mut self, shard: &Shard) -> bool {
        let Some(open) = shard.escrow().filter(|_| self.is_open) else { return false };
        self.applied(open.next_sequence.saturating_sub(1));
        self.overlay.replay(shard);
        true
    }

    fn foresee(&mut self, at: At<'_>, group: &mut CommandList, growth: Growth, may_answer: bool) -> EarlyDecision {
        let growth = self.pending.with(growth);
        let uncertain = if !at.is_current {
            Some(if may_answer { WaitReason::UnknownKey } else { WaitReason::NotAllowed })
        } else if !growth.fits_table(at.shard, group) {
            Some(WaitReason::Capacity)
        } else if !self.pending.is_fresh(at.shard, group, at.t) {
            Some(WaitReason::Session)
        } else {
            None
        };
        let decision = uncertain.map_or_else(|| self.follow(at, group, may_answer), EarlyDecision::Wait);
        // An early step is charged even if its session has expired by then, but a normal step is not.
        let may_lose_session = || group.frame.is_some() && !growth.fits_sessions(at.shard);
        if uncertain.is_some() || (matches!(decision, EarlyDecision::Wait(_)) && may_lose_session()) {
            group.commands.iter().for_each(|(_, command)| self.mark_unknown(at, command));
        }
        decision
    }

    /// Follows a group whose commands will all be executed with enough capacity.
    fn follow(&mut self, at: At<'_>, group: &mut CommandList, may_answer: bool) -> EarlyDecision {
        let first_touch = self.overlay.len();
        let mut wait = (!may_answer).then_some(WaitReason::NotAllowed);
        let mut answers = Vec::with_capacity(if may_answer { group.commands.len() } else { 0 });
        let mut running_low = false;
        for (place, command) in &group.commands {
            match self.follow_command(at, command, &mut running_low) {
                Ok(decision) if wait.is_none() => answers.push((*place, Answer::Decision(decision))),
                Ok(_) => {}
                // The most lasting obstacle is the most useful one to report.
                Err(WaitReason::NoEscrow) => wait = Some(WaitReason::NoEscrow),
                Err(reason) => wait = wait.or(Some(reason)),
            }
        }
        if let Some(reason) = wait {
            self.overlay.cancel_early_grants(first_touch);
            return EarlyDecision::Wait(reason);
        }
        let mut allowed = answers.iter().map(|(_, answer)| matches!(answer, Answer::Decision(check) if check.allowed));
        group.commands.retain(|(_, command)| {
            allowed.next() == Some(true) && command.early_check().is_some_and(|early| !early.check().peek)
        });
        EarlyDecision::Early { answers, running_low }
    }

    /// Records a command's effect, with its charges as early grants. Returns its decision if that may be given early.
    fn follow_command(
        &mut self,
        at: At<'_>,
        command: &ShardCommand,
        running_low: &mut bool,
    ) -> Result<Decision, WaitReason> {
        let Some(early) = command.early_check() else {
            self.mark_unknown(at, command);
            return Err(WaitReason::NoEscrow);
        };
        let Some(check) = ResolvedCheck::new(at.shard, early, at.t) else {
            // An uncommitted override may make a key unlimited, and so exempt it from `max_cost`.
            let mut keys =
                early.check().limits.iter().map(|limit| Key { fingerprint: limit.key, policy: limit.policy });
            if keys.any(|key| self.overlay.is_unknown(key)) {
                self.mark_unknown(at, command);
            }
            return Err(WaitReason::NoEscrow);
        };
        let decision = match self.overlay.check(at.shard, &check) {
            Err(reason) if !check.is_peek => {
                self.overlay.defer(at.sequence, check);
                return Err(reason);
            }
            decided => decided?,
        };
        let mut is_within_escrow = true;
        for answer in decision.limits.iter().filter(|answer| answer.charged) {
            let limit = &check.limits[usize::from(answer.ordinal)];
            let escrow = escrow(at.shard, limit, at.shard.escrow.policies.is_some());
            let (uncommitted, in_entry) = self.overlay.touch(at.sequence, limit.key, limit.cost.get());
            // One grant may use half of a small escrow, but only a key that repeats gains from an early flush.
            *running_low |= in_entry >= escrow.div_ceil(2) && uncommitted > limit.cost.get();
            if crate::planted!(EscrowExceeded) {
                continue;
            }
            is_within_escrow &= uncommitted <= escrow;
        }
        if is_within_escrow { Ok(decision) } else { Err(WaitReason::EscrowUsed) }
    }

    /// Makes the keys that `command` may change unknown until its entry is applied.
    fn mark_unknown(&mut self, at: At<'_>, command: &ShardCommand) {
        if crate::planted!(EarlyGrantPastOverride) && command.min_version() > crate::ShardVersion::FIRST {
            return;
        }
        if crate::planted!(EarlyGrantPastRefund)
            && let ShardCommand::Refund { receipt, at: charged_at, charges } = command
        {
            for charge in charges {
                self.overlay.trust_refund(at.shard, at.sequence, at.t, (*receipt, *charged_at), charge);
            }
            return;
        }
        match command.unwrapped() {
            _ if command.as_check().is_some_and(|command| command.check().peek) => {}
            ShardCommand::ChangePolicies(_)
            | ShardCommand::Bounds(_)
            | ShardCommand::Resize(_)
            | ShardCommand::Erase(_)
            | ShardCommand::Assign(_) => {
                self.all_unknown_through = at.sequence;
            }
            _ => command
                .keys()
                .for_each(|(policy, fingerprint)| self.overlay.mark_unknown(at.sequence, Key { fingerprint, policy })),
        }
    }
}
