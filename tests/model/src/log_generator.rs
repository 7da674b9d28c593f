//! Generates random shard logs from a seed, with every kind of command.
//!
//! The logs use few keys, short windows and low bounds, so that features interact as often as possible.

#![allow(clippy::unwrap_used, reason = "test support code fails by panicking")]

use std::collections::HashSet;

use quorate_core::*;

/// The term of every generated entry.
const TERM: Term = Term(1);

/// A small pseudo-random number generator (SplitMix64) that gives the same sequence on every platform.
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Rng(seed ^ 0x5851_f42d_4c95_7f2d)
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// Returns a random number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// Returns `true` with probability `1 / of`.
    pub fn one_in(&mut self, of: u64) -> bool {
        self.below(of) == 0
    }
}

/// Returns the fingerprint that generated logs use for key number `key` (from 1) of `policy`.
pub fn fingerprint(policy: PolicyId, key: u64) -> Fingerprint {
    Fingerprint { table: key.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(policy.0), ring: key }
}

/// Returns the change that replaces all policies with `policies`, whichever version is installed.
pub fn replacement(policies: &PolicyDefs) -> PolicyChange {
    // An amendment of an empty set is never the smaller form.
    PolicyChange::new(&PolicyDefs::default(), policies)
}

/// Returns the command that installs all of `policies`, which must have no options.
pub fn install(policies: &PolicyDefs) -> ShardCommand {
    ShardCommand::ChangePolicies(replacement(policies))
}

/// Generates log entries one at a time. Like a client, it tracks receipts and sessions, so that later entries can refer
/// to them.
pub struct LogGenerator {
    /// The source of randomness. Tests may draw their own choices from it.
    pub rng: Rng,
    keys: u64,
    stamp: i64,
    version: u64,
    index: u64,
    receipts: Vec<(Position, Stamp, Micros, Vec<Charge>)>,
    sessions: Vec<(SessionId, u64, u64)>,
    opened: HashSet<SessionId>,
    sent: Vec<CommandList>,
}

impl LogGenerator {
    /// Creates a generator that uses `keys` distinct keys per policy.
    pub fn new(seed: u64, keys: u64) -> Self {
        LogGenerator {
            rng: Rng::new(seed),
            keys,
            stamp: 1_700_000_000_000_000,
            version: 0,
            index: 0,
            receipts: vec![],
            sessions: vec![],
            opened: HashSet::new(),
            sent: vec![],
        }
    }

    fn policy(&mut self, id: u32) -> PolicyDef {
        let d = &mut self.rng;
        let window = Micros([1_000, 50_000, 1_000_000, 7_000_000][d.below(4) as usize]);
        let rate = Rate { units: 1 + d.below(9), period: window };
        let max = d.below(20);
        let algorithm = match (u64::from(id) + u64::from(d.one_in(12))) % 5 {
            0 => AlgorithmDef::FixedWindow { limit: max, window },
            1 => AlgorithmDef::SlidingLog { limit: max, window },
            2 => AlgorithmDef::SlidingCounter { limit: max, window },
            3 => AlgorithmDef::TokenBucket { capacity: max, refill: rate },
            _ => AlgorithmDef::LeakyBucket { queue: max, rate },
        };
        let mut policy = PolicyDef::new(format!("policy-{id}"), algorithm);
        policy.id = PolicyId(id);
        policy.mode = [Mode::Enforce, Mode::Enforce, Mode::Enforce, Mode::Shadow, Mode::Disabled][d.below(5) as usize];
        policy.on_full = if d.one_in(2) { OnFull::Evict } else { OnFull::Refuse };
        policy.max_cost = if d.one_in(5) { Cost::new(1 + d.below(5)) } else { None };
        policy
    }

    fn set(&mut self) -> PolicyDefs {
        self.version += self.rng.below(3);
        let mut policies = Vec::new();
        for id in 1..=10 {
            if !self.rng.one_in(9) {
                policies.push(self.policy(id));
            }
        }
        PolicyDefs::new(PolicyVersion(self.version), policies)
    }

    fn limit(&mut self) -> Limit {
        let policy = PolicyId(1 + self.rng.below(10) as u32);
        let key = fingerprint(policy, 1 + self.rng.below(self.keys));
        Limit { policy, key, cost: Cost::new(self.rng.below(4)).unwrap() }
    }

    fn check(&mut self) -> Check {
        let count = if self.rng.one_in(4) { 1 + self.rng.below(4) } else { 1 };
        let limits = (0..count).map(|_| self.limit()).collect();
        let max_delay = self.rng.one_in(8).then(|| Micros(self.rng.below(100_000) as i64));
        Check { limits, peek: self.rng.one_in(10), max_delay }
    }

    fn command(&mut self) -> ShardCommand {
        match self.rng.below(100) {
            0..60 => ShardCommand::Check(self.check()),
            60..70 => {
                let ttl = Micros(self.rng.below(2_000_000) as i64);
                ShardCommand::reserve(self.check(), ttl)
            }
            70..88 if !self.receipts.is_empty() => {
                let at = self.rng.below(self.receipts.len() as u64) as usize;
                let (receipt, at, ttl, charges) = self.receipts.swap_remove(at);
                if self.rng.one_in(2) {
                    return ShardCommand::Refund { receipt, at, charges: charges.into() };
                }
                let actual = charges.iter().map(|_| Cost::new(self.rng.below(6)).unwrap()).collect();
                ShardCommand::Settle { receipt, at, ttl, charges: charges.into(), actual }
            }
            88..93 => {
                let Limit { policy, key, .. } = self.limit();
                ShardCommand::Reset { policy, key }
            }
            93..95 => install(&self.set()),
            95..98 => ShardCommand::OpenSession,
            98 => ShardCommand::Bounds(Bounds {
                keys: self.keys / 2 + self.rng.below(2 * self.keys),
                log_bytes: 1_000 + self.rng.below(50_000),
                sessions: 1 + self.rng.below(6),
                session_bytes: 2_000 + self.rng.below(60_000),
            }),
            _ => match self.sessions.last() {
                Some((session, ..)) if self.rng.one_in(6) => ShardCommand::CloseSession(*session),
                _ => ShardCommand::Tick,
            },
        }
    }

    fn group(&mut self) -> CommandList {
        let commands = (0..self.rng.below(6)).map(|place| (place as u32, self.command())).collect();
        let frame = match self.sessions.is_empty() {
            false if self.rng.one_in(2) => {
                let at = self.rng.below(self.sessions.len() as u64) as usize;
                let (session, next, lowest) = &mut self.sessions[at];
                *next += 1;
                *lowest = (*lowest).max(next.saturating_sub(self.rng.below(5)));
                let (sequence, lowest_unanswered) = (Sequence(*next), Sequence(*lowest));
                Some(FrameId { session: *session, sequence, lowest_unanswered })
            }
            _ => None,
        };
        CommandList::new(frame, commands)
    }

    /// Generates the next log entry: a batch of the first version, with at least one step.
    pub fn next_entry(&mut self) -> (Term, Index, ShardEntry) {
        self.next_batch(ShardVersion::FIRST)
    }

    /// Like [`next_entry`](Self::next_entry), in the encoding of `version`.
    pub fn next_batch(&mut self, version: ShardVersion) -> (Term, Index, ShardEntry) {
        let (index, stamp, groups) = self.next_groups();
        (TERM, index, ShardEntry::batch(version, stamp, groups))
    }

    fn next_groups(&mut self) -> (Index, Stamp, Vec<CommandList>) {
        self.index += 1 + self.rng.below(2);
        self.stamp += match self.rng.below(12) {
            0 => -(self.rng.below(10_000) as i64),
            1 => self.rng.below(5_000_000) as i64,
            2 if self.rng.one_in(40) => self.rng.below(4_000_000_000) as i64,
            _ => self.rng.below(20_000) as i64,
        };
        let mut groups: Vec<CommandList> = (0..1 + self.rng.below(4)).map(|_| self.group()).collect();
        if self.version == 0 {
            self.version = 1;
            let set = self.set();
            groups.insert(0, CommandList::of([install(&set), ShardCommand::OpenSession]));
        }
        // Sometimes retry an earlier frame, in whole or in part.
        if self.rng.one_in(3) && !self.sent.is_empty() {
            let at = self.rng.below(self.sent.len() as u64) as usize;
            let mut again = self.sent[at].clone();
            again.commands.retain(|_| !self.rng.one_in(3));
            groups.push(again);
        }
        for group in groups.iter().filter(|group| group.frame.is_some()) {
            self.sent.push(group.clone());
        }
        self.sent.drain(..self.sent.len().saturating_sub(8));
        (Index(self.index), Stamp(self.stamp), groups)
    }

    /// Generates the next entry for `shard` in a log with policy options, escrow and forfeits. Some of the entries are
    /// out of order, and have no effect.
    pub fn next_escrow_entry(&mut self, shard: &Shard) -> (Term, Index, ShardEntry) {
        let (index, stamp, mut groups) = self.next_groups();
        // A plain policy set would remove the options.
        for group in &mut groups {
            group.commands.retain(|(_, command)| !matches!(command, ShardCommand::ChangePolicies(_)));
        }
        let open = shard.escrow();
        let sequence = open.map_or(1, |open| open.next_sequence) + u64::from(self.rng.one_in(20));
        let acts_as_open = open.is_some() != self.rng.one_in(20);
        let entry = match (acts_as_open, self.rng.below(10)) {
            _ if shard.version() < ShardVersion::V3 => ShardEntry::Upgrade(ShardVersion::V3),
            (_, choice) if !shard.policy_defs().has_options() || (!acts_as_open && choice < 2) => {
                ShardEntry::Policies { stamp, change: self.policy_change(shard.policy_defs()) }
            }
            (false, 2..6) => ShardEntry::batch(shard.version(), stamp, groups),
            (false, _) => ShardEntry::OpenEscrow { stamp },
            (true, 0..2) => ShardEntry::Forfeit { stamp },
            (true, 2) => ShardEntry::CloseEscrow { sequence },
            (true, _) => {
                let step = |(at, group)| ShardStep::new(Stamp(stamp.0 + at), group, self.rng.one_in(2));
                ShardEntry::escrowed(sequence, (0..).step_by(700).zip(groups).map(step).collect())
            }
        };
        (TERM, index, entry)
    }

    /// Like [`next_escrow_entry`](Self::next_escrow_entry), but upgrades the shard to version 4 at a
    /// random point. From then on, most openings name their policies, in any order and also unknown ones.
    pub fn next_shares_entry(&mut self, shard: &Shard) -> (Term, Index, ShardEntry) {
        let (term, index, entry) = self.next_escrow_entry(shard);
        let has_shares = shard.version().rules().shares;
        let entry = match entry {
            _ if !has_shares && self.rng.one_in(25) => ShardEntry::Upgrade(ShardVersion::V4),
            ShardEntry::OpenEscrow { stamp } if has_shares && !self.rng.one_in(5) => {
                let policies = (0..self.rng.below(12)).map(|_| PolicyId(1 + self.rng.below(11) as u32)).collect();
                ShardEntry::OpenEscrowFor { stamp, policies }
            }
            entry => entry,
        };
        (term, index, entry)
    }

    fn policy_change(&mut self, old: &PolicyDefs) -> PolicyChange {
        let set = self.set();
        let policies = set.iter().map(|drawn| {
            let mut policy = old.get(drawn.id).filter(|_| self.rng.one_in(2)).unwrap_or(drawn).clone();
            policy.escrow = match self.rng.below(4) {
                0 => None,
                1 => Some(Portion::Ppm(200_000)),
                _ => Some(Portion::Units(1 + self.rng.below(4))),
            };
            policy.lease = self.rng.one_in(4).then_some(Portion::Units(1));
            if policy.validate().is_err() {
                (policy.escrow, policy.lease) = (None, None);
            }
            policy
        });
        PolicyChange::new(old, &PolicyDefs::new(set.version(), policies))
    }

    /// Records the receipts and session IDs in an entry's answers, for use in later refunds, settlements and frames.
    pub fn learn(&mut self, entry: &ShardEntry, applied: &Applied) {
        for (step, answers) in entry.steps().iter().zip(&applied.groups) {
            for ((_, command), answer) in step.group.commands.iter().zip(answers) {
                self.learn_one(command, answer);
            }
        }
        self.receipts.drain(..self.receipts.len().saturating_sub(64));
        self.sessions.drain(..self.sessions.len().saturating_sub(5));
    }

    fn learn_one(&mut self, command: &ShardCommand, answer: &CommandResult) {
        if let Answer::SessionOpened(session) = answer.answer
            && !self.opened.contains(&session)
        {
            self.opened.insert(session);
            self.sessions.push((session, 0, 1));
        }
        let (check, ttl) = match command {
            ShardCommand::Check(check) => (check, Micros(1_000_000)),
            ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(ttl), .. } => (check, *ttl),
            _ => return,
        };
        let Answer::Decision(decision) = &answer.answer else { return };
        let mut joined: Vec<&Limit> = vec![];
        for limit in &check.limits {
            if !joined.iter().any(|known| (known.policy, known.key) == (limit.policy, limit.key)) {
                joined.push(limit);
            }
        }
        let charges: Vec<Charge> = decision
            .limits
            .iter()
            .filter(|limit| limit.charged)
            .map(|limit| Charge {
                policy: limit.policy,
                key: joined[usize::from(limit.ordinal)].key,
                cost: limit.cost,
                mark: limit.mark,
            })
            .collect();
        if !charges.is_empty() {
            self.receipts.push((answer.receipt.position(), answer.receipt.stamp, ttl, charges));
        }
    }
}

/// Returns a random log with options, escrow and forfeits, and the shard that has applied it. All entries have term 1,
/// and their indexes count from 1.
pub fn escrow_log(seed: u64, entries: u64) -> (Vec<ShardEntry>, Shard) {
    let (mut generator, mut shard) = (LogGenerator::new(seed, 4), Shard::new(ShardId(1), HashRange::WHOLE));
    let apply = |index| {
        let (_, _, entry) = generator.next_escrow_entry(&shard);
        let applied = shard.apply_log_entry(TERM, Index(index), &entry, true).unwrap();
        generator.learn(&entry, &applied);
        entry
    };
    ((1..=entries).map(apply).collect(), shard)
}

/// Returns the encoded snapshot of `shard`.
pub fn snapshot(shard: &Shard) -> Vec<u8> {
    let mut bytes = vec![];
    shard.capture().write(&mut bytes).expect("writing a snapshot to a Vec succeeds");
    bytes
}
