//! Drives a shard as a node does, from policy name and key text to the decision.
//!
//! Each check includes the work of both client and node: looking up the policy by name, hashing the key with both
//! secrets, and testing the ring position against the shard's hash range. Applying the batch then includes deciding,
//! updating the digest and sweeping expired keys.

use std::collections::HashMap;

use quorate_core::{
    Algorithm, Batch, Bounds, Check, Command, CommandGroup, Cost, Fingerprint, FrameId, HashRange, Index, Limit,
    LogEntry, Micros, Policy, PolicyId, PolicySet, PolicyVersion, Rate, RingSecret, Sequence, SessionId, Shard,
    ShardId, ShardVersion, Stamp, TableSecret, Term,
};

use crate::keys::text;

/// Checks per batch, typical for one log entry of a busy node.
pub const BATCH: usize = 128;

/// Logical time between consecutive batches, in microseconds.
const BATCH_INTERVAL_US: i64 = 100;

/// Returns one policy per algorithm, named after it. None denies a check in these benchmarks, and their keys outlive
/// the measurement. The exception is the sliding log, whose entries expire after a second to keep its memory small.
pub fn policies() -> PolicySet {
    let (limit, window) = (100_000_000, Micros(3_600_000_000));
    let rate = Rate { units: 100, period: window };
    let algorithms = [
        Algorithm::TokenBucket { capacity: limit, refill: rate },
        Algorithm::FixedWindow { limit, window },
        Algorithm::SlidingCounter { limit, window },
        Algorithm::LeakyBucket { queue: limit, rate },
        Algorithm::SlidingLog { limit: 100_000, window: Micros(1_000_000) },
    ];
    let policies = (1..).zip(algorithms).map(|(id, algorithm)| {
        let mut policy = Policy::new(algorithm.name(), algorithm);
        policy.id = PolicyId(id);
        policy
    });
    PolicySet { version: PolicyVersion(1), policies: policies.collect() }
}

/// Returns the names of the [`policies`].
pub fn algorithms() -> Vec<String> {
    policies().policies.into_iter().map(|policy| policy.name).collect()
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
        let ids = set.policies.iter().map(|policy| (policy.name.clone(), policy.id)).collect();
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
        let upgrade = LogEntry::Upgrade(ShardVersion::NEWEST);
        load.shard.apply_entry(Term(1), Index(0), &upgrade, false).expect("every shard accepts an upgrade");
        load.apply(vec![(0, Command::Install(set))]);
        load.apply(vec![(0, Command::Bounds(Bounds { log_bytes: 64 << 30, ..Bounds::default() }))]);
        for (first, policy) in (0..keys).step_by(1024).zip(policies.iter().cycle()) {
            let texts: Vec<String> = (first..keys.min(first + 1024)).map(text).collect();
            load.check(policy, &texts);
        }
        assert_eq!(load.shard.keys(), keys, "the shard must hold every key, or the benchmark's stated size is wrong");
        load
    }

    /// Opens a session and sends all later batches as its frames. The shard stores a frame's responses until two frames
    /// later.
    pub fn with_session(mut self) -> Load {
        self.apply(vec![(0, Command::OpenSession)]);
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
        self.apply(vec![(0, Command::Tick)]);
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
            (place, Command::Check(Check { limits, ..Check::default() }))
        };
        let commands = (0..).zip(texts).map(check).collect();
        self.apply(commands)
    }

    fn apply(&mut self, commands: Vec<(u32, Command)>) -> usize {
        self.index += 1;
        self.stamp += BATCH_INTERVAL_US;
        let frame = self.session.as_mut().map(|(session, sent)| {
            *sent += 1;
            let (sequence, lowest) = (Sequence(*sent), Sequence(sent.saturating_sub(1).max(1)));
            FrameId { session: *session, sequence, lowest_unanswered: lowest }
        });
        let batch = Batch { stamp: Stamp(self.stamp), groups: vec![CommandGroup { frame, commands }] };
        let applied = self.shard.apply(Term(1), Index(self.index), &batch, true);
        let granted = |answer: &quorate_core::PlaceAnswer| match &answer.answer {
            quorate_core::Answer::Decision(decision) => decision.allowed,
            _ => false,
        };
        applied.groups.iter().flatten().filter(|answer| granted(answer)).count()
    }
}
