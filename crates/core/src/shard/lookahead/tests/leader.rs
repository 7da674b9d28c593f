//! A leader in miniature: it looks ahead at groups, keeps entries in flight, and applies or loses them.

use std::collections::VecDeque;

use crate::shard::lookahead::{EarlyDecision, Lookahead, WaitReason};
use crate::*;

/// A step that is not applied yet, with its early answers if it has any.
type Proposed = (ShardStep, Option<Vec<(u32, Answer)>>);

/// Returns policies with the IDs 1, 2, and so on, each with its escrow unless that is 0.
pub(super) fn policies(policies: &[(AlgorithmDef, Mode, u64)]) -> PolicyDefs {
    let policy = |(id, (algorithm, mode, escrow)): (PolicyId, &(AlgorithmDef, Mode, u64))| PolicyDef {
        id,
        mode: *mode,
        on_full: if id.0 % 2 == 0 { OnFull::Evict } else { OnFull::Refuse },
        escrow: (*escrow > 0).then_some(Portion::Units(*escrow)),
        ..PolicyDef::new(format!("p{}", id.0), algorithm.clone())
    };
    PolicyDefs::new(PolicyVersion(1), (1..).map(PolicyId).zip(policies).map(policy))
}

pub(super) fn limit(policy: u32, key: u64, cost: u64) -> Limit {
    let key = Fingerprint { table: (key * 16 + u64::from(policy)).wrapping_mul(0x9e37_79b9_7f4a_7c15), ring: key };
    Limit { policy: PolicyId(policy), key, cost: Cost::new(cost).unwrap() }
}

pub(super) fn check(limits: impl IntoIterator<Item = Limit>) -> ShardCommand {
    ShardCommand::Check(Check { limits: limits.into_iter().collect(), ..Check::default() })
}

pub(super) fn group(frame: Option<FrameId>, commands: impl IntoIterator<Item = ShardCommand>) -> CommandList {
    CommandList::new(frame, (0..).zip(commands).collect())
}

pub(super) struct Leader {
    pub(super) shard: Shard,
    pub(super) lookahead: Lookahead,
    pub(super) now: Stamp,
    term: Term,
    index: Index,
    /// The sequence number of the entry that `steps` will become.
    sequence: u64,
    steps: Vec<Proposed>,
    in_flight: VecDeque<(u64, Vec<Proposed>)>,
}

impl Leader {
    /// Returns the leader of a shard whose escrow is open.
    pub(super) fn new(policies: &PolicyDefs, bounds: Bounds) -> Leader {
        let stamp = Stamp(1_000_000);
        let mut leader = Leader {
            shard: Shard::new(ShardId(1), HashRange::WHOLE),
            lookahead: Lookahead::default(),
            now: stamp,
            term: Term(1),
            index: Index(0),
            sequence: 1,
            steps: Vec::new(),
            in_flight: VecDeque::new(),
        };

        leader.commit(&ShardEntry::Upgrade(ShardVersion::NEWEST));
        leader.commit(&ShardEntry::batch(ShardVersion::NEWEST, stamp, [group(None, [ShardCommand::Bounds(bounds)])]));
        leader.commit(&ShardEntry::Policies { stamp, change: PolicyChange::new(&PolicyDefs::default(), policies) });
        leader.commit(&ShardEntry::OpenEscrow { stamp });
        leader
    }

    fn commit(&mut self, entry: &ShardEntry) -> Applied {
        self.index.0 += 1;
        self.shard.apply_log_entry(self.term, self.index, entry, true).unwrap()
    }

    /// Returns the receipt that an early answer gets now.
    pub(super) fn early_receipt(&self) -> Receipt {
        Receipt { shard: ShardId(1), term: self.term, index: self.index, place: Receipt::UNLOGGED, stamp: self.now }
    }

    /// Looks ahead at a group one microsecond later, and adds it to the next entry.
    ///
    /// Unlike a real leader this one logs early denials and peeks too, so that [`apply`](Self::apply) verifies them.
    pub(super) fn submit(&mut self, mut original: CommandList, may_answer: bool) -> EarlyDecision {
        self.now.0 += 1;
        let mut left = original.clone();
        let decision = self.lookahead.decide(&self.shard, self.sequence, self.now, &mut left, may_answer);
        let early = match &decision {
            EarlyDecision::Wait(_) => {
                assert_eq!(left, original);
                None
            }
            EarlyDecision::Early { answers, .. } => {
                assert!(may_answer);
                let granted = original.commands.iter().zip(answers).filter(|((_, command), (_, answer))| {
                    matches!((command, answer), (ShardCommand::Check(check), Answer::Decision(decision))
                        if decision.allowed && !check.peek)
                });
                assert!(left.commands.iter().eq(granted.map(|(command, _)| command)), "{left:?} of {original:?}");
                original.frame = original.frame.filter(|_| !left.commands.is_empty());
                Some(answers.clone())
            }
        };
        self.steps.push((ShardStep::new(self.now, original, early.is_some()), early));
        decision
    }

    /// Submits one command outside any session. Returns whether it is granted early, or why it waits.
    pub(super) fn ask(&mut self, command: ShardCommand) -> Result<bool, WaitReason> {
        self.ask_in(None, command)
    }

    pub(super) fn ask_in(&mut self, frame: Option<FrameId>, command: ShardCommand) -> Result<bool, WaitReason> {
        match self.submit(group(frame, [command]), true) {
            EarlyDecision::Early { answers, .. } => {
                Ok(matches!(&answers[0].1, Answer::Decision(check) if check.allowed))
            }
            EarlyDecision::Wait(reason) => Err(reason),
        }
    }

    /// Ends the next entry.
    pub(super) fn propose(&mut self) {
        if !self.steps.is_empty() {
            self.in_flight.push_back((self.sequence, std::mem::take(&mut self.steps)));
            self.sequence += 1;
        }
    }

    /// Applies the oldest entry in flight and asserts that it confirms the early answers. Returns its steps with their
    /// results. The lookahead is told only if `tell` is set.
    pub(super) fn apply(&mut self, tell: bool) -> Vec<(ShardStep, Vec<CommandResult>)> {
        let Some((sequence, proposed)) = self.in_flight.pop_front() else { return Vec::new() };
        let (steps, early): (Vec<_>, Vec<_>) = proposed.into_iter().unzip();
        let applied = self.commit(&ShardEntry::escrowed(sequence, steps.clone()));
        assert_eq!(applied.groups.len(), steps.len());
        for ((step, early), results) in steps.iter().zip(early).zip(&applied.groups) {
            let answers: Vec<_> = results.iter().map(|result| (result.place, result.answer.clone())).collect();
            assert!(early.as_ref().is_none_or(|early| *early == answers), "{step:?}\n{early:?}\n{answers:?}");
        }
        if tell {
            self.lookahead.applied(sequence);
        }
        steps.into_iter().zip(applied.groups).collect()
    }

    /// Proposes and applies everything.
    pub(super) fn flush(&mut self) -> Vec<(ShardStep, Vec<CommandResult>)> {
        self.propose();
        (0..self.in_flight.len()).flat_map(|_| self.apply(true)).collect()
    }

    /// Returns the early answers that are not applied yet, each with its command and time.
    pub(super) fn uncommitted(&self) -> impl Iterator<Item = (Stamp, &ShardCommand, &Answer)> {
        let steps = self.in_flight.iter().flat_map(|(_, steps)| steps).chain(&self.steps);
        steps.flat_map(|(step, early)| {
            let answered = step.group.commands.iter().zip(early.iter().flatten());
            answered.map(|((_, command), (_, answer))| (step.stamp, command, answer))
        })
    }

    /// Loses everything that is not applied. A new leader forfeits and opens the escrow again.
    pub(super) fn fail_over(&mut self) {
        (self.lookahead, self.sequence, self.steps, self.in_flight) = (Lookahead::default(), 1, vec![], [].into());
        self.term.0 += 1;
        self.now.0 += 1;
        self.commit(&ShardEntry::Forfeit { stamp: self.now });
        self.commit(&ShardEntry::OpenEscrow { stamp: self.now });
    }
}
