//! A shard's log with calendars, overrides, callers' limits, adjustments, blocks and permits, as a seed.

use std::sync::Arc;

use quorate_core::{
    Algorithm, Calendar, Charge, Check, Command, CommandGroup, Cost, HashRange, Index, Limit, LogEntry, Micros,
    Operation, Override, Period, Policy, PolicyCatalog, PolicyChange, PolicyId, PolicyOptions, PolicySet,
    PolicyVersion, Position, Rate, Shard, ShardId, ShardVersion, Stamp, Step, Term,
};
use quorate_law::log_generator::fingerprint;

const MONTHLY: PolicyId = PolicyId(1);
const PLAN: PolicyId = PolicyId(2);
const LOGIN: PolicyId = PolicyId(3);
const JOBS: PolicyId = PolicyId(4);
const HOUR: Micros = Micros(3_600_000_000);
const START: i64 = 1_772_452_800_000_000;

/// Returns one policy for each option.
pub(super) fn catalog() -> PolicyCatalog {
    let period = Period::Month { starts_on: 15 };
    let algorithms = [
        (MONTHLY, Algorithm::FixedWindow { limit: 5, window: period.nominal_window() }),
        (PLAN, Algorithm::SlidingCounter { limit: 5, window: HOUR }),
        (LOGIN, Algorithm::TokenBucket { capacity: 1, refill: Rate { units: 1, period: HOUR } }),
        (JOBS, Algorithm::SlidingLog { limit: 2, window: HOUR }),
    ];
    let [mut monthly, mut plan, mut login, mut jobs] = [(); 4].map(|()| PolicyOptions::default());
    // The rules of UTC do not depend on the version of the time zone database.
    monthly.calendar = Some(Calendar::new(period, "UTC").expect("UTC is a time zone"));
    (plan.caller_limit, login.block_for, jobs.concurrency, jobs.untracked) = (true, Some(HOUR), true, true);
    let policies = algorithms.map(|(id, algorithm)| Policy { id, ..Policy::new(format!("p{}", id.0), algorithm) });
    let set = PolicySet { version: PolicyVersion(1), policies: policies.into() };
    PolicyCatalog::new(set, [(MONTHLY, monthly), (PLAN, plan), (LOGIN, login), (JOBS, jobs)])
}

fn check(policy: PolicyId) -> Check {
    let limit = Limit { policy, key: fingerprint(policy, 1), cost: Cost::ONE };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

/// Returns the log, whose indexes start at 1.
pub(super) fn log() -> Vec<LogEntry> {
    let entry = |second: i64, commands: Vec<Command>, operations: Vec<Operation>| {
        let operations = (commands.len() as u32..).zip(operations).collect();
        let group = CommandGroup { frame: None, commands: (0..).zip(commands).collect() };
        let step = Step::new(Stamp(START + second * 1_000_000), group, false).with_operations(operations);
        LogEntry::Steps { steps: vec![step] }
    };
    let set = |policy, key, change: fn(&mut Override)| {
        let mut value = Override::new(format!("key-{key}"));
        change(&mut value);
        Operation::SetOverride { policy, key: fingerprint(policy, key), value: Arc::new(value), top_up: true }
    };
    let permit = Charge { policy: JOBS, key: fingerprint(JOBS, 1), cost: Cost::ONE, mark: None };
    let first = vec![
        Operation::Check { check: check(PLAN), limits: vec![Some(9)], ttl: None },
        Operation::Adjust { policy: MONTHLY, key: fingerprint(MONTHLY, 1), units: 7 },
        set(MONTHLY, 1, |value| (value.limit, value.until) = (Some(50), Some(Stamp(START + HOUR.0)))),
        set(LOGIN, 2, |value| (value.capacity, value.reason) = (Some(10), "support".to_owned())),
        set(PLAN, 2, |value| value.unlimited = true),
    ];
    let second = vec![
        Operation::Renew { receipt: Position { index: Index(3), place: 0 }, charges: vec![permit] },
        Operation::RemoveOverride { policy: PLAN, key: fingerprint(PLAN, 2) },
        Operation::Reset { policy: LOGIN, key: fingerprint(LOGIN, 2) },
    ];
    vec![
        LogEntry::Upgrade(ShardVersion::NEWEST),
        LogEntry::Policies { stamp: Stamp(START), change: PolicyChange::Install(catalog()) },
        entry(1, [JOBS, MONTHLY, LOGIN, LOGIN].map(check).map(Command::Check).into(), first),
        entry(2, Vec::new(), second),
    ]
}

/// Returns the shard after the log.
pub(super) fn shard() -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for (index, entry) in (1..).map(Index).zip(log()) {
        shard.apply_entry(Term(1), index, &entry, false).expect("the entry is valid");
    }
    shard
}
