//! Drives a shard as a node does, from policy name and key text to the decision.
//!
//! Each check includes the work of both client and node: looking up the policy by name, hashing the key with both
//! secrets, and testing the ring position against the shard's hash range. Applying the batch then includes deciding,
//! updating the digest and sweeping expired keys.

use std::collections::HashMap;

use quorate_core::{
    AlgorithmDef, Bounds, Check, CommandList, Cost, CreditChange, Fingerprint, FrameId, HashRange, Index, Limit,
    Micros, PolicyChange, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Rate, RingSecret, Sequence, SessionId, Shard,
    ShardCommand, ShardEntry, ShardId, ShardVersion, Stamp, TableSecret, Term,
};

use crate::keys::text;

/// Checks per batch, typical for one log entry of a busy node.
pub const BATCH: usize = 128;

/// Logical time between consecutive batches, in microseconds.
const BATCH_INTERVAL_US: i64 = 100;

/// The only policy of [`Load::with_credits`].
const CREDITED: PolicyId = PolicyId(6);

/// Returns one policy per algorithm, named after it. None denies a check in these benchmarks, and their keys outlive
/// the measurement. The exception is the sliding log, whose entries expire after a second to keep its memory small.
pub fn policies() -> PolicyDefs {
    let (limit, window) = (100_000_000, Micros(3_600_000_000));
    let rate = Rate { units: 100, period: window };
    let algorithms = [
        AlgorithmDef::TokenBucket { capacity: limit, refill: rate },
        AlgorithmDef::FixedWindow { limit, window },
        AlgorithmDef::SlidingCounter { limit, window },
        AlgorithmDef::LeakyBucket { queue: limit, rate },
        AlgorithmDef::SlidingLog { limit: 100_000, window: Micros(1_000_000) },
    ];
    let policy =
        |(id, algorithm): (u32, AlgorithmDef)| PolicyDef::new(algorithm.name(), algorithm).with_id(PolicyId(id));
    PolicyDefs::new(PolicyVersion(1), (1..).zip(algorithms).map(policy))
}

/// Returns the names of the [`policies`].
pub fn algorithms() -> Vec<String> {
    policies().iter().map(|policy| policy.name.clone()).collect()
}

/// A shard, with the state needed to send batches to it.
pub struct Load {
    shard: Shard,
    ids: HashMap<String, PolicyId>,
    ring: RingSecret,
    table: TableSecret,
    range: HashRange,
    index: u64,
    stamp: i64,
    /// The session that checks are sent through, if any, and the number of frames sent in it.
    session: Option<(SessionId, u64)>,
}

impl std::fmt::Debug for Load {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Load").field("keys", &self.shard.keys()).finish_non_exhaustive()
    }
}

impl Load {
    /// Creates a shard with `keys` keys under `policy`. It has no session, so responses are not stored.
    ///
    /// # Panics
    /// Panics if `policy` is not one of the [`policies`].
    pub fn new(policy: &str, keys: u64) -> Load {
        Load::with_policies(&[policy], keys)
    }

    /// Creates a shard with `keys` keys in total, divided evenly among `policies`.
    ///
    /// # Panics
    /// Panics if a policy name is unknown.
    pub fn with_policies(policies: &[&str], keys: u64) -> Load {
        let set = self::policies();
        let ids = set.iter().map(|policy| (policy.name.clone(), policy.id)).collect();
        let mut load = Load {
            shard: Shard::new(ShardId(1), HashRange::WHOLE),
            ids,
            ring: RingSecret([1; 16]),
            table: TableSecret([2; 16]),
            range: HashRange::WHOLE,
            index: 0,
            stamp: 1_700_000_000_000_000,
            session: None,
        };
        let upgrade = ShardEntry::Upgrade(ShardVersion::NEWEST);
        load.shard.apply_log_entry(Term(1), Index(0), &upgrade, false).expect("every shard accepts an upgrade");
        load.apply(vec![(0, ShardCommand::ChangePolicies(PolicyChange::new(&PolicyDefs::default(), &set)))]);
        load.apply(vec![(0, ShardCommand::Bounds(Bounds { log_bytes: 64 << 30, ..Bounds::default() }))]);
        for (first, policy) in (0..keys).step_by(1024).zip(policies.iter().cycle()) {
            let texts: Vec<String> = (first..keys.min(first + 1024)).map(text).collect();
            load.check(policy, &texts);
        }
        assert_eq!(load.shard.keys(), keys, "the shard must hold every key, or the benchmark's stated size is wrong");
        load
    }

    /// Creates an empty shard whose only policy has credits, and a limit of 1 a day.
    ///
    /// # Panics
    /// Panics if the shard refuses the policy.
    pub fn with_credits() -> Load {
        let mut load = Load::with_policies(&[], 0);
        let mut policy = PolicyDef::new("paid", AlgorithmDef::FixedWindow { limit: 1, window: Micros(86_400_000_000) });
        policy.record_usage = true;
        policy.credits = true;
        let set = PolicyDefs::new(PolicyVersion(2), [policy.with_id(CREDITED)]);
        let entry =
            ShardEntry::Policies { stamp: load.after(0), change: PolicyChange::new(load.shard.policy_defs(), &set) };
        load.index += 1;
        load.shard.apply_log_entry(Term(1), Index(load.index), &entry, false).expect("the shard is upgraded");
        load
    }

    /// Gives each key a lot of 1,000 units, with an ID of 16 bytes.
    pub fn add_lots(&mut self, texts: &[String], expiry: Stamp) {
        let add = |text: &String| {
            let change = CreditChange::add(text, "payment-12345678", 1_000).expires(expiry);
            ShardCommand::credit(CREDITED, self.credited_key(text), change)
        };
        self.apply((0..).zip(texts.iter().map(add)).collect());
    }

    /// Gives one key a lot for each of `sizes`.
    pub fn add_lots_to(&mut self, text: &str, sizes: impl Iterator<Item = u64>) {
        for (number, units) in sizes.enumerate() {
            let change = CreditChange::add(text, format!("payment-{number:08}"), units);
            self.apply([(0, ShardCommand::credit(CREDITED, self.credited_key(text), change))].into_iter().collect());
        }
    }

    /// Like [`check`](Self::check), under the policy with credits.
    pub fn check_recorded(&mut self, texts: &[String]) -> usize {
        let check = |text: &String| {
            let limits =
                [Limit { policy: CREDITED, key: self.credited_key(text), cost: Cost::ONE }].into_iter().collect();
            ShardCommand::Check(Check { limits, ..Check::default() }).named(|_, _| Some(text.as_bytes()))
        };
        self.apply((0..).zip(texts.iter().map(check)).collect())
    }

    fn credited_key(&self, text: &str) -> Fingerprint {
        Fingerprint { ring: self.ring.hash(text.as_bytes()), table: self.table.hash(CREDITED, text.as_bytes()) }
    }

    /// Returns the logical time `micros` microseconds from now.
    pub fn after(&self, micros: i64) -> Stamp {
        Stamp(self.stamp + micros)
    }

    /// Opens a session and sends all later batches as its frames. The shard stores a frame's responses until two frames
    /// later.
    pub fn with_session(mut self) -> Load {
        self.apply(vec![(0, ShardCommand::OpenSession)]);
        // The first session that a shard opens has ID 1.
        self.session = Some((SessionId(1), 0));
        self
    }

    /// Returns the number of keys in the shard.
    pub fn keys(&self) -> u64 {
        self.shard.keys()
    }

    /// Advances logical time by `micros` microseconds in a single tick.
    pub fn advance(&mut self, micros: i64) {
        self.stamp += micros - BATCH_INTERVAL_US;
        self.apply(vec![(0, ShardCommand::Tick)]);
    }

    /// Checks all keys in `texts` in one batch and returns the number granted.
    ///
    /// # Panics
    /// Panics if `policy` is not one of the [`policies`].
    pub fn check(&mut self, policy: &str, texts: &[String]) -> usize {
        let check = |(place, text): (u32, &String)| {
            let policy = self.ids[policy];
            let key = text.as_bytes();
            let ring = self.ring.hash(key);
            assert!(self.range.contains(ring), "the only shard holds every key");
            let key = Fingerprint { ring, table: self.table.hash(policy, key) };
            let limits = [Limit { policy, key, cost: Cost::ONE }].into_iter().collect();
            (place, ShardCommand::Check(Check { limits, ..Check::default() }))
        };
        let commands = (0..).zip(texts).map(check).collect();
        self.apply(commands)
    }

    fn apply(&mut self, commands: Vec<(u32, ShardCommand)>) -> usize {
        self.index += 1;
        self.stamp += BATCH_INTERVAL_US;
        let frame = self.session.as_mut().map(|(session, sent)| {
            *sent += 1;
            let (sequence, lowest) = (Sequence(*sent), Sequence(sent.saturating_sub(1).max(1)));
            FrameId { session: *session, sequence, lowest_unanswered: lowest }
        });
        let entry = ShardEntry::batch(ShardVersion::NEWEST, Stamp(self.stamp), [CommandList::new(frame, commands)]);
        let applied =
            self.shard.apply_log_entry(Term(1), Index(self.index), &entry, true).expect("the shard is upgraded");
        let granted = |answer: &quorate_core::CommandResult| match &answer.answer {
            quorate_core::Answer::Decision(decision) => decision.allowed,
            _ => false,
        };
        applied.groups.iter().flatten().filter(|answer| granted(answer)).count()
    }
}
