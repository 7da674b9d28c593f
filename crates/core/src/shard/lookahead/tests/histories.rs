//! Random histories: early answers equal applied answers, and a forfeit covers every lost grant.

use crate::CheckKind;
use std::collections::BTreeMap;

use super::leader::{Leader, check, group, limit, policies};
use crate::digest::{Hash, Part};
use crate::shard::lookahead::{EarlyDecision, WaitReason};
use crate::*;

const SEEDS: u64 = 1_000;
const EVENTS: usize = 400;
const WINDOW: Micros = Micros(2_000);
const TTL: Micros = Micros(1_500);
/// The policies up to this ID are enforced and have an escrow.
const ESCROWED: u64 = 4;

/// A grant that can still be refunded or settled.
struct Grant {
    receipt: Receipt,
    charges: Vec<Charge>,
    is_reserved: bool,
}

struct History {
    leader: Leader,
    policies: PolicyDefs,
    draws: (u64, u64),
    /// Each session that was ever opened, with its last frame.
    sessions: Vec<(SessionId, u64)>,
    /// Frames to send again, and whether that copy claims to be the first.
    copies: Vec<(CommandList, bool)>,
    grants: Vec<Grant>,
}

fn random(draws: &mut (u64, u64), below: u64) -> u64 {
    draws.1 += 1;
    (Hash::of(Part::Head).word(draws.0).word(draws.1).end() % u128::from(below)) as u64
}

/// Returns the charges of a check's answer.
fn charges(command: &ShardCommand, answer: &Answer) -> Vec<Charge> {
    let (
        ShardCommand::Check(check) | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. },
        Answer::Decision(decision),
    ) = (command, answer)
    else {
        return Vec::new();
    };
    let mut limits: Vec<Limit> = Vec::new();
    for limit in &check.limits {
        if !limits.iter().any(|other| other.key == limit.key) {
            limits.push(*limit);
        }
    }
    let charge = |answer: &LimitAnswer| {
        let key = limits[usize::from(answer.ordinal)].key;
        Charge { policy: answer.policy, key, cost: answer.cost, mark: answer.mark }
    };
    decision.limits.iter().filter(|answer| answer.charged).map(charge).collect()
}

impl History {
    fn new(seed: u64, bounds: Bounds) -> History {
        let mut draws = (seed, 0);
        let (size, window) = (4 + random(&mut draws, 20), WINDOW);
        let rate = Rate { units: size, period: Micros(WINDOW.0 + 7) };
        let mut escrow = || 1 + random(&mut draws, size + 2);
        let policies = policies(&[
            (AlgorithmDef::FixedWindow { limit: size, window }, Mode::Enforce, escrow()),
            (AlgorithmDef::SlidingLog { limit: size, window }, Mode::Enforce, escrow()),
            (AlgorithmDef::SlidingCounter { limit: size, window }, Mode::Enforce, escrow()),
            (AlgorithmDef::TokenBucket { capacity: size, refill: rate }, Mode::Enforce, escrow()),
            (AlgorithmDef::SlidingLog { limit: 3, window }, Mode::Shadow, escrow()),
            (AlgorithmDef::FixedWindow { limit: 1, window }, Mode::Disabled, 0),
            (AlgorithmDef::FixedWindow { limit: 3, window }, Mode::Enforce, 0),
            (AlgorithmDef::LeakyBucket { queue: 2, rate }, Mode::Enforce, 0),
        ]);
        let leader = Leader::new(&policies, bounds);
        History { leader, policies, draws, sessions: Vec::new(), copies: Vec::new(), grants: Vec::new() }
    }

    fn below(&mut self, below: u64) -> u64 {
        random(&mut self.draws, below)
    }

    /// Returns a limit of one of the first `policies` policies, most often one with escrow.
    fn limit(&mut self, policies: u64) -> Limit {
        let policies = if self.below(4) == 0 { policies } else { ESCROWED };
        limit(1 + self.below(policies) as u32, self.below(2), [1, 1, 1, 2, 3, 0][self.below(6) as usize])
    }

    fn check(&mut self, policies: u64) -> Check {
        let limits = [1, 1, 1, 2, 3][self.below(5) as usize];
        let limits = (0..limits).map(|_| self.limit(policies)).collect();
        Check { limits, peek: self.below(10) == 0, max_delay: (self.below(2) == 0).then_some(Micros(50)) }
    }

    /// Returns the refund or settlement of a recent grant, or a reset.
    fn give_back(&mut self) -> ShardCommand {
        let back = 1 + self.below(6) as usize;
        let Some(at) = self.grants.len().checked_sub(back).filter(|_| back < 6) else {
            let Limit { policy, key, .. } = self.limit(ESCROWED);
            return ShardCommand::Reset { policy, key };
        };
        let Grant { receipt, charges, is_reserved } = self.grants.remove(at);
        let actual = charges.iter().map(|_| Cost::new(self.below(4)).unwrap()).collect();
        let (receipt, at, charges) = (receipt.position(), receipt.stamp, charges.into());
        match is_reserved {
            true => ShardCommand::Settle { receipt, at, ttl: TTL, charges, actual },
            false => ShardCommand::Refund { receipt, at, charges },
        }
    }

    fn any_command(&mut self) -> ShardCommand {
        match self.below(60) {
            0..=2 => self.give_back(),
            3 => ShardCommand::reserve(self.check(ESCROWED), TTL),
            // Policy 9 does not exist.
            _ => ShardCommand::Check(self.check(9)),
        }
    }

    /// Returns one of the newest sessions, with its next frame.
    fn next_frame(&mut self) -> Option<FrameId> {
        let at = self.sessions.len().checked_sub(1 + random(&mut self.draws, 4) as usize)?;
        let unanswered = self.below(5);
        let (session, last) = &mut self.sessions[at];
        *last += 1;
        let lowest_unanswered = Sequence(last.saturating_sub(unanswered).max(1));
        Some(FrameId { session: *session, sequence: Sequence(*last), lowest_unanswered })
    }

    fn note(&mut self, command: &ShardCommand, answer: &Answer, receipt: Receipt) {
        let charges = charges(command, answer);
        if let Answer::SessionOpened(session) = answer {
            self.sessions.push((*session, 0));
        } else if !charges.is_empty() {
            self.grants.push(Grant {
                receipt,
                charges,
                is_reserved: matches!(command, ShardCommand::GeneralCheck { kind: CheckKind::Reserve(_), .. }),
            });
        }
    }

    fn submit(&mut self, group: CommandList, may_answer: bool) -> EarlyDecision {
        let decision = self.leader.submit(group.clone(), may_answer);
        if let EarlyDecision::Early { answers, .. } = &decision {
            for ((_, command), (_, answer)) in group.commands.iter().zip(answers) {
                self.note(command, answer, self.leader.early_receipt());
            }
            self.assert_within_escrow();
        }
        decision
    }

    fn assert_within_escrow(&self) {
        let mut early = BTreeMap::new();
        for charge in self.leader.uncommitted().flat_map(|(_, command, answer)| charges(command, answer)) {
            *early.entry((charge.policy, charge.key)).or_insert(0) += charge.cost.get();
        }
        for ((policy, _), units) in early {
            let escrow = self.policies.get(policy).unwrap().escrow_units();
            assert!(units <= escrow, "{units} units of {policy} are granted early, and the escrow is {escrow}");
        }
    }

    /// Applies the oldest entry, and returns its commands with their results.
    fn apply(&mut self) -> Vec<(ShardCommand, CommandResult)> {
        let (tell, mut applied) = (self.below(2) == 0, Vec::new());
        for (step, results) in self.leader.apply(tell) {
            for ((_, command), result) in step.group.commands.into_iter().zip(results) {
                if !step.early {
                    self.note(&command, &result.answer, result.receipt);
                }
                applied.push((command, result));
            }
        }
        applied
    }

    /// Sends a new frame, of which a copy may follow: as its retry, or as the first transmission that was overtaken.
    fn send_frame(&mut self) -> EarlyDecision {
        let commands: Vec<_> = (0..=self.below(3)).map(|_| self.any_command()).collect();
        let mut frame = group(self.next_frame(), commands);
        if self.below(30) == 0 {
            frame.commands.push(frame.commands[0].clone());
        }
        let is_first = self.below(12) > 0;
        if frame.frame.is_some() && (!is_first || self.below(12) == 0) {
            self.copies.push((frame.clone(), !is_first));
        }
        self.submit(frame, is_first)
    }
}

/// Prints the seed of a history that fails.
struct Seed(u64);

impl Drop for Seed {
    #[expect(clippy::print_stderr, reason = "a failing test must name its seed")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the history with seed {} failed", self.0);
        }
    }
}

#[test]
fn early_answers_equal_applied_answers() {
    let mut outcomes = BTreeMap::new();
    for seed in (0..SEEDS).map(Seed) {
        let bounds = match seed.0 % 8 {
            0 => Bounds { keys: 9, ..Bounds::default() },
            1 => Bounds { keys: 20, log_bytes: 1_100 + seed.0 * 2, ..Bounds::default() },
            2 => Bounds { sessions: 2, ..Bounds::default() },
            3 => Bounds { session_bytes: 1_000 + seed.0 * 4, ..Bounds::default() },
            _ => Bounds::default(),
        };
        let mut history = History::new(seed.0, bounds);
        for _ in 0..EVENTS {
            match history.below(100) {
                0..=14 => history.leader.propose(),
                15..=34 => drop(history.apply()),
                35..=39 => history.leader.now.0 += history.below(WINDOW.0 as u64 / 2) as i64,
                40..=42 => drop(history.submit(group(None, [ShardCommand::OpenSession]), false)),
                43 => {
                    let close = history.sessions.last().map(|(session, _)| ShardCommand::CloseSession(*session));
                    history.submit(group(None, close), false);
                }
                44 if history.below(3) == 0 => history.leader.fail_over(),
                45..=50 => {
                    if let Some((copy, is_first)) = history.copies.pop() {
                        history.submit(copy, is_first);
                    }
                }
                _ => {
                    let outcome = match history.send_frame() {
                        EarlyDecision::Early { .. } => "early",
                        EarlyDecision::Wait(reason) => reason.as_str(),
                    };
                    *outcomes.entry(outcome).or_insert(0) += 1;
                }
            }
        }
        history.submit(group(None, [ShardCommand::Tick]), false);
        history.leader.flush();
        assert!(history.leader.lookahead.overlay.is_empty() && history.leader.lookahead.pending.sessions() == 0);
    }
    let is_common = |outcome: &str| outcomes.get(outcome).is_some_and(|count| *count > SEEDS);
    assert!(is_common("early") && WaitReason::ALL.iter().all(|reason| is_common(reason.as_str())), "{outcomes:?}");
}

/// A shard that never loses anything. It must grant everything that a caller was granted.
struct Judge(Shard);

impl Judge {
    fn new(policies: &PolicyDefs) -> Judge {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        // The command removes the escrows.
        let install = ShardCommand::ChangePolicies(PolicyChange::new(shard.policy_defs(), policies));
        shard.apply_command(Term(1), Index(1), Stamp(0), &install);
        Judge(shard)
    }

    fn see(&mut self, stamp: Stamp, command: &ShardCommand, answer: &Answer) {
        let granted = charges(command, answer);
        let command = match command {
            ShardCommand::Check(_) if granted.is_empty() => return,
            ShardCommand::Check(_) => {
                check(granted.iter().map(|charge| Limit { policy: charge.policy, key: charge.key, cost: charge.cost }))
            }
            command => command.clone(),
        };
        // Refunds name later positions than this one, so the judge honors each of them.
        let judged = self.0.apply_command(Term(1), Index(1), stamp, &command).answer;
        assert!(!matches!(&judged, Answer::Decision(check) if !check.allowed), "over the limit: {command:?} {stamp:?}");
    }
}

#[test]
fn no_key_exceeds_its_limit_if_the_uncommitted_tail_is_lost() {
    let mut lost_grants = 0;
    for seed in (0..SEEDS).map(Seed) {
        let mut history = History::new(seed.0, Bounds::default());
        let mut judge = Judge::new(&history.policies);
        for _ in 0..EVENTS {
            match history.below(100) {
                0..=7 => history.leader.propose(),
                8..=17 => {
                    let applied = history.apply();
                    applied.iter().for_each(|(command, it)| judge.see(it.receipt.stamp, command, &it.answer));
                }
                18..=21 => history.leader.now.0 += history.below(WINDOW.0 as u64) as i64,
                22..=23 => {
                    for (stamp, command, answer) in history.leader.uncommitted() {
                        judge.see(stamp, command, answer);
                        lost_grants += charges(command, answer).len();
                    }
                    history.leader.fail_over();
                }
                24..=28 => {
                    let command = history.give_back();
                    history.submit(group(None, [command]), true);
                }
                _ => {
                    let command = ShardCommand::Check(history.check(ESCROWED));
                    history.submit(group(None, [command]), true);
                }
            }
        }
    }
    assert!(lost_grants > 10_000, "{lost_grants}");
}
