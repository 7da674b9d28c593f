//! One shard of the fake cluster: the real state machine, a simulated log position, and per-key counters for tests to
//! inspect.

use std::collections::{BTreeMap, HashMap};

use quorate_core::{
    Answer, CommandList, CommandResult, Decision, Fingerprint, FrameId, Index, Limit, Micros, PolicyChange, PolicyDefs,
    PolicyId, Receipt, RecentCharges, Refusal, Sequence, SessionId, Shard, ShardCommand, ShardEntry, ShardId,
    ShardVersion, Stamp, Term,
};
use quorate_proto::convert::limits::longest_denial;

/// The counters for one key under one policy. The `FakeCluster` methods with the same names describe them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeyCounters {
    pub(super) asked: u64,
    pub(super) denied: u64,
    pub(super) granted: u64,
    pub(super) corrected: u64,
}

/// A result that overrides the state machine's decision for all checks of a policy.
#[derive(Clone, Copy, Debug)]
pub(super) enum Forced {
    /// Deny, with this `retry_after`.
    Denial(Option<Micros>),
    /// Fail as if the key table were full.
    TableFull,
}

/// A record of every frame and decision, with which this crate's own tests detect protocol violations.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The first answer for each log index and position in the entry.
    pub(super) decided: HashMap<(u64, u32), Answer>,
    /// The first command received for each session, sequence number and position in the frame.
    numbered: HashMap<(u64, u64, u32), ShardCommand>,
    /// Descriptions of the protocol violations found.
    pub(super) violations: Vec<String>,
}

pub(super) struct FakeShard {
    pub(super) shard: Shard,
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) leader: u64,
    recent: RecentCharges,
    sessions: Vec<SessionId>,
    key_counters: HashMap<Fingerprint, KeyCounters>,
    pub(super) audit: Option<Audit>,
}

/// The commands of a frame, each with its position in the frame, in that order.
pub(super) type Commands = Vec<(u32, ShardCommand)>;

impl FakeShard {
    pub(super) fn new(id: ShardId, range: quorate_core::HashRange, leader: u64, audited: bool) -> FakeShard {
        let mut shard = Shard::new(id, range);
        let upgraded = shard.apply_log_entry(Term(1), Index(0), &ShardEntry::Upgrade(ShardVersion::NEWEST), false);
        debug_assert!(upgraded.is_ok(), "every shard accepts an upgrade");
        FakeShard {
            shard,
            index: 0,
            term: 1,
            leader,
            recent: RecentCharges::default(),
            sessions: Vec::new(),
            key_counters: HashMap::new(),
            audit: audited.then(Audit::default),
        }
    }

    pub(super) fn counters(&self, key: &Fingerprint) -> KeyCounters {
        self.key_counters.get(key).copied().unwrap_or_default()
    }

    /// Closes every session without notifying its client.
    pub(super) fn expire_sessions(&mut self, stamp: Stamp) {
        for session in std::mem::take(&mut self.sessions) {
            self.apply(stamp, None, vec![(0, ShardCommand::CloseSession(session))]);
        }
    }

    /// Advances every session to a sequence number far beyond what its client has sent.
    pub(super) fn advance_sessions(&mut self, stamp: Stamp) {
        let ahead = Sequence(1 << 20);
        for session in self.sessions.clone() {
            let frame = FrameId { session, sequence: ahead, lowest_unanswered: ahead };
            self.apply(stamp, Some(frame), vec![(0, ShardCommand::Tick)]);
        }
    }

    /// Records a violation if a retried frame carries different commands than the first frame with the same ID.
    pub(super) fn audit_frame(&mut self, id: FrameId, commands: &Commands) {
        let Some(audit) = &mut self.audit else { return };
        for (place, command) in commands {
            let number = (id.session.0, id.sequence.0, *place);
            let before = audit.numbered.entry(number).or_insert_with(|| command.clone());
            if before != command {
                audit.violations.push(format!(
                    "(session, sequence, position) {number:?} first carried {before:?}, then {command:?}"
                ));
            }
        }
    }

    /// Executes the commands. Checks of a policy in `forced` get the forced result instead.
    pub(super) fn execute(
        &mut self,
        stamp: Stamp,
        frame: Option<FrameId>,
        commands: Commands,
        forced: &BTreeMap<PolicyId, Forced>,
    ) -> Vec<CommandResult> {
        if forced.is_empty() {
            return self.apply(stamp, frame, commands);
        }
        let force =
            |command: &ShardCommand| limits(command).iter().find_map(|limit| forced.get(&limit.policy)).copied();
        let (overridden, free): (Commands, Commands) = commands.into_iter().partition(|(_, one)| force(one).is_some());
        let mut answers = if free.is_empty() { Vec::new() } else { self.apply(stamp, frame, free) };
        for (place, command) in overridden {
            // Apply a no-op, so that the forced answer has a unique receipt.
            let Some(ticked) = self.apply(stamp, None, vec![(place, ShardCommand::Tick)]).pop() else {
                continue;
            };
            let answer = match force(&command) {
                Some(Forced::TableFull) | None => Answer::Refused(Refusal::TableFull),
                Some(Forced::Denial(_)) => self.deny(stamp, &command, forced),
            };
            self.count(&ticked.receipt, &command, &answer);
            answers.push(CommandResult { answer, ..ticked });
        }
        answers
    }

    /// Builds the forced denial for a check. A limit in shadow mode reports the denial without denying the check.
    fn deny(&self, stamp: Stamp, command: &ShardCommand, forced: &BTreeMap<PolicyId, Forced>) -> Answer {
        let Some(check) = command.check() else { return Answer::Done };
        let mut answer = self.shard.evaluate(stamp, check);
        let Answer::Decision(decision) = &mut answer else { return answer };
        for limit in &mut decision.limits {
            if let Some(Forced::Denial(wait)) = forced.get(&limit.policy) {
                (limit.allowed, limit.remaining, limit.retry_after) = (false, 0, *wait);
            }
            (limit.charged, limit.delay, limit.mark) = (false, None, None);
        }
        recompute_verdict(decision);
        answer
    }

    /// Denies the checks without writing a log entry.
    pub(super) fn deny_unlogged(&self, stamp: Stamp, commands: &Commands) -> Vec<CommandResult> {
        let (shard, term, index) = (self.shard.id(), Term(self.term), Index(self.index));
        let deny = |(place, command): &(u32, ShardCommand)| {
            let denial = Forced::Denial(Some(Micros(1_000)));
            let forced = limits(command).iter().map(|limit| (limit.policy, denial)).collect();
            let receipt = Receipt { shard, term, index, place: Receipt::UNLOGGED, stamp };
            CommandResult { place: *place, receipt, answer: self.deny(stamp, command, &forced) }
        };
        commands.iter().map(deny).collect()
    }

    pub(super) fn apply(&mut self, stamp: Stamp, frame: Option<FrameId>, commands: Commands) -> Vec<CommandResult> {
        let answers = self.apply_entry(ShardEntry::batch(
            self.shard.version(),
            stamp,
            [CommandList::new(frame, commands.clone())],
        ));
        for (answer, (_, command)) in answers.iter().zip(&commands) {
            if let Answer::SessionOpened(session) = answer.answer {
                self.sessions.push(session);
            }
            // Do not count a duplicate, which is answered with the receipt of its original entry.
            if answer.receipt.index.0 == self.index {
                self.count(&answer.receipt, command, &answer.answer);
            }
        }
        self.audit_answers(&answers);
        answers
    }

    /// Replaces the shard's policies.
    pub(super) fn install(&mut self, stamp: Stamp, policies: &PolicyDefs) {
        self.apply_entry(ShardEntry::Policies { stamp, change: PolicyChange::new(self.shard.policy_defs(), policies) });
    }

    fn apply_entry(&mut self, mut entry: ShardEntry) -> Vec<CommandResult> {
        self.recent.complete_rollbacks(&mut entry, Term(self.term), &self.shard);
        self.recent.record(&entry);
        self.index += 1;
        let applied = self.shard.apply_log_entry(Term(self.term), Index(self.index), &entry, true);
        applied.ok().and_then(|mut applied| applied.groups.pop()).unwrap_or_default()
    }

    fn audit_answers(&mut self, answers: &[CommandResult]) {
        let Some(audit) = &mut self.audit else { return };
        for answer in answers {
            let place = (answer.receipt.index.0, answer.receipt.place);
            let first = audit.decided.entry(place).or_insert_with(|| answer.answer.clone());
            if *first != answer.answer {
                audit
                    .violations
                    .push(format!("log position {place:?} was first answered {first:?}, then {:?}", answer.answer));
            }
        }
    }

    fn count(&mut self, receipt: &Receipt, command: &ShardCommand, answer: &Answer) {
        if let (Some(audit), Answer::Decision(_)) = (&mut self.audit, answer) {
            audit.decided.insert((receipt.index.0, receipt.place), answer.clone());
        }
        match (command, command.check(), answer) {
            (_, Some(check), Answer::Decision(decision)) if !(check.peek && decision.allowed) => {
                for result in &decision.limits {
                    let Some(limit) = check.limits.get(usize::from(result.ordinal)) else { continue };
                    let counters = self.key_counters.entry(limit.key).or_default();
                    counters.asked += 1;
                    counters.denied += u64::from(!result.allowed);
                    counters.granted += if result.charged { result.cost.get() } else { 0 };
                }
            }
            (
                ShardCommand::Refund { .. } | ShardCommand::Rollback { .. } | ShardCommand::Settle { .. },
                _,
                Answer::Undone(_),
            ) => {
                for (_, key) in command.keys() {
                    self.key_counters.entry(key).or_default().corrected += 1;
                }
            }
            _ => {}
        }
    }
}

fn limits(command: &ShardCommand) -> &[Limit] {
    command.check().map_or(&[], |check| &check.limits)
}

/// Recomputes the overall verdict of a decision from its individual limits.
fn recompute_verdict(decision: &mut Decision) {
    let denied = decision.limits.iter().filter(|limit| !limit.allowed && !limit.shadow);
    let longest = longest_denial(denied, |limit| limit.retry_after);
    (decision.allowed, decision.retry_after) = (longest.is_none(), longest.and_then(|limit| limit.retry_after));
    decision.shadow_denied = matches!(&decision.limits[..], [only] if only.shadow && !only.allowed);
    decision.delay = None;
}
