//! A shard with a few policies, whose every entry and resulting state also pass through their encodings.

use std::sync::Arc;

use quorate_core::policy::file;
use quorate_core::*;
use quorate_law::log_generator::{fingerprint, replacement, snapshot};

pub(crate) const POLICY: PolicyId = PolicyId(1);
pub(crate) const SECOND: i64 = 1_000_000;
pub(crate) const MINUTE: i64 = 60 * SECOND;
pub(crate) const DAY: i64 = 1_440 * MINUTE;

pub(crate) const WINDOW: &str = "algorithm = 'fixed_window', limit = 10, window = '1m'";
pub(crate) const LOG: &str = "algorithm = 'sliding_log', limit = 10, window = '1m'";
pub(crate) const COUNTER: &str = "algorithm = 'sliding_counter', limit = 10, window = '1m'";
pub(crate) const BUCKET: &str = "algorithm = 'token_bucket', capacity = 10, refill = '10/m'";
pub(crate) const PERMITS: &str = "algorithm = 'concurrency', limit = 10, ttl = '1m'";
pub(crate) const DAILY: &str = "algorithm = 'fixed_window', limit = 10, calendar = 'day', timezone = 'Asia/Tokyo'";

pub(crate) struct Fixture {
    pub(crate) shard: Shard,
    /// The stamp of the next entry.
    pub(crate) now: i64,
    pub(crate) index: u64,
}

pub(crate) fn key(number: u64) -> Fingerprint {
    fingerprint(POLICY, number)
}

pub(crate) fn check(number: u64, cost: u64) -> Check {
    check_under(POLICY, number, cost)
}

pub(crate) fn check_under(policy: PolicyId, number: u64, cost: u64) -> Check {
    let limit = Limit { policy, key: fingerprint(policy, number), cost: Cost::new(cost).unwrap() };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

pub(crate) fn charge(number: u64, cost: u64) -> Charge {
    Charge { policy: POLICY, key: key(number), cost: Cost::new(cost).unwrap(), mark: None }
}

/// Returns the operation that gives a key the override with these TOML `fields`.
pub(crate) fn set_override(number: u64, fields: &str, until: Option<i64>) -> ShardCommand {
    let text = format!("override = [{{ policy = 'p', key = 'k{number}', {fields} }}]");
    let mut value = file::parse_file(&text, "test").unwrap().overrides.remove(0).value;
    value.until = until.map(Stamp);
    ShardCommand::SetOverride { policy: POLICY, key: key(number), value: Arc::new(value), top_up: false }
}

pub(crate) fn decision(answer: Answer) -> Decision {
    match answer {
        Answer::Decision(decision) => decision,
        other => panic!("expected a decision, got {other:?}"),
    }
}

pub(crate) fn invalid(reason: &'static str) -> Answer {
    Answer::Refused(Refusal::Invalid(reason))
}

impl Fixture {
    /// Creates a shard with the policy that has these TOML `fields`.
    pub(crate) fn new(fields: &str) -> Self {
        Fixture::at(ShardVersion::NEWEST, &[fields])
    }

    /// Creates a shard of `version` with one policy for each of `policies`, numbered from 1.
    pub(crate) fn at(version: ShardVersion, policies: &[&str]) -> Self {
        let mut fixture = Fixture { shard: Shard::new(ShardId(1), HashRange::WHOLE), now: 0, index: 0 };
        fixture.apply(ShardEntry::Upgrade(version));
        fixture.install_all(policies);
        fixture
    }

    pub(crate) fn apply(&mut self, entry: ShardEntry) -> Vec<CommandResult> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(ShardEntry::decode(&bytes).as_ref(), Ok(&entry));
        self.index += 1;
        let results = self.shard.apply_log_entry(Term(1), Index(self.index), &entry, true).unwrap().groups.concat();
        assert_eq!(self.shard.verify(), Ok(()));
        let restored = Shard::restore(&mut snapshot(&self.shard).as_slice()).unwrap();
        assert_eq!((restored.digest(), restored.usage()), (self.shard.digest(), self.shard.usage()));
        assert_eq!(restored.inspect().idempotency_usage(), self.shard.inspect().idempotency_usage());
        self.shard = restored;
        results
    }

    pub(crate) fn install(&mut self, fields: &str) {
        self.install_all(&[fields]);
    }

    fn install_all(&mut self, policies: &[&str]) {
        let parse = |(id, fields): (PolicyId, &&str)| {
            let name = "p".repeat(id.0 as usize);
            let text = format!("policy = [{{ name = '{name}', {fields} }}]");
            file::parse_file(&text, "test").unwrap().defs.remove(0).with_id(id)
        };
        let version = PolicyVersion(self.shard.policy_defs().version().0 + 1);
        let change = replacement(&PolicyDefs::new(version, (1..).map(PolicyId).zip(policies).map(parse)));
        assert_eq!(self.apply(ShardEntry::Policies { stamp: Stamp(self.now), change })[0].answer, Answer::Done);
    }

    /// Returns the entry that has these commands and the fixture's time.
    pub(crate) fn batch(&self, commands: CommandList) -> ShardEntry {
        ShardEntry::batch(self.shard.version(), Stamp(self.now), [commands])
    }

    pub(crate) fn run(&mut self, command: ShardCommand) -> CommandResult {
        self.apply(self.batch(CommandList::of([command]))).remove(0)
    }

    pub(crate) fn operate(&mut self, command: ShardCommand) -> Answer {
        self.run(command).answer
    }

    pub(crate) fn check(&mut self, number: u64, cost: u64) -> Decision {
        decision(self.run(ShardCommand::Check(check(number, cost))).answer)
    }

    /// Makes a check that must be granted.
    pub(crate) fn take(&mut self, number: u64, cost: u64) -> Receipt {
        let result = self.run(ShardCommand::Check(check(number, cost)));
        assert!(decision(result.answer).allowed);
        result.receipt
    }

    /// Returns whether the refund changed anything.
    pub(crate) fn refund(&mut self, receipt: Receipt, number: u64, cost: u64) -> bool {
        let charges = [charge(number, cost)].into_iter().collect();
        self.run(ShardCommand::Refund { receipt: receipt.position(), at: receipt.stamp, charges }).answer
            == Answer::Undone(1)
    }

    pub(crate) fn adjust(&mut self, number: u64, units: i64) -> Answer {
        self.operate(ShardCommand::Adjust { policy: POLICY, key: key(number), units, window: None })
    }

    pub(crate) fn reset(&mut self, number: u64) -> Answer {
        self.operate(ShardCommand::ResetAndCount { policy: POLICY, key: key(number) })
    }

    pub(crate) fn forfeit(&mut self) {
        self.apply(ShardEntry::OpenEscrow { stamp: Stamp(self.now) });
        self.apply(ShardEntry::Forfeit { stamp: Stamp(self.now) });
    }

    /// Splits the shard, and continues with the child, which gets all keys. Returns the parent.
    pub(crate) fn continue_in_child(&mut self) -> Shard {
        self.index += 1;
        let split = ShardEntry::Split {
            stamp: Stamp(self.now),
            child: ShardId(self.index as u32),
            at: self.shard.arc().start + 1,
        };
        self.shard.apply_log_entry(Term(1), Index(self.index), &split, true).unwrap();
        let child = self.shard.take_child().unwrap();
        std::mem::replace(&mut self.shard, child)
    }

    /// Applies enough ticks for the sweep to visit every key.
    pub(crate) fn sweep(&mut self) {
        for _ in 0..3 {
            self.apply(self.batch(CommandList::of(vec![ShardCommand::Tick; 100])));
        }
    }

    pub(crate) fn status(&self, number: u64) -> KeyStatus {
        self.shard.inspect().key_status(Stamp(self.now), POLICY, key(number)).unwrap()
    }

    /// Returns a key's limit and remaining units.
    pub(crate) fn numbers(&self, number: u64) -> (u64, u64) {
        (self.status(number).limit, self.status(number).remaining)
    }
}
