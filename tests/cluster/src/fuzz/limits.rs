//! A shard's log with calendars, overrides, callers' limits, adjustments, blocks and permits, as a seed.

use std::sync::Arc;

use quorate_core::{
    AlgorithmDef, Calendar, Charge, Check, CommandList, Cost, HashRange, Index, Limit, Micros, Override, Period,
    PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Position, Rate, Shard, ShardCommand, ShardEntry, ShardId,
    ShardVersion, Stamp, Term,
};
use quorate_law::log_generator::{fingerprint, replacement};

const MONTHLY: PolicyId = PolicyId(1);
const PLAN: PolicyId = PolicyId(2);
const LOGIN: PolicyId = PolicyId(3);
const JOBS: PolicyId = PolicyId(4);
const HOUR: Micros = Micros(3_600_000_000);
const START: i64 = 1_772_452_800_000_000;

/// Returns one policy for each option.
pub(super) fn policies() -> PolicyDefs {
    // The rules of UTC do not depend on the version of the time zone database.
    let calendar = Calendar::new(Period::Month { starts_on: 15 }, "UTC").expect("UTC is a time zone");
    let algorithms = [
        (MONTHLY, AlgorithmDef::calendar_window(5, calendar)),
        (PLAN, AlgorithmDef::SlidingCounter { limit: 5, window: HOUR }),
        (LOGIN, AlgorithmDef::TokenBucket { capacity: 1, refill: Rate { units: 1, period: HOUR } }),
        (JOBS, AlgorithmDef::Concurrency { limit: 2, ttl: HOUR }),
    ];
    let [monthly, mut plan, mut login, mut jobs] =
        algorithms.map(|(id, algorithm)| PolicyDef::new(format!("p{}", id.0), algorithm).with_id(id));
    (plan.caller_limit, login.block_for, jobs.track_keys) = (true, Some(HOUR), false);
    PolicyDefs::new(PolicyVersion(1), [monthly, plan, login, jobs])
}

fn check(policy: PolicyId) -> Check {
    let limit = Limit { policy, key: fingerprint(policy, 1), cost: Cost::ONE };
    Check { limits: [limit].into_iter().collect(), ..Check::default() }
}

/// Returns the log, whose indexes start at 1.
pub(super) fn log() -> Vec<ShardEntry> {
    let entry = |second: i64, commands: Vec<ShardCommand>| {
        ShardEntry::batch(ShardVersion::NEWEST, Stamp(START + second * 1_000_000), [CommandList::of(commands)])
    };
    let set = |policy, key, change: fn(&mut Override)| {
        let mut value = Override::new(format!("key-{key}"));
        change(&mut value);
        ShardCommand::SetOverride { policy, key: fingerprint(policy, key), value: Arc::new(value), top_up: true }
    };
    let permit = Charge { policy: JOBS, key: fingerprint(JOBS, 1), cost: Cost::ONE, mark: None };
    let first = vec![
        ShardCommand::from_check(
            check(PLAN),
            quorate_core::CheckKind::Check,
            &[quorate_core::LimitOptions { limit: Some(9), ..Default::default() }],
        ),
        ShardCommand::Adjust { policy: MONTHLY, key: fingerprint(MONTHLY, 1), units: 7, window: None },
        set(MONTHLY, 1, |value| (value.limit, value.until) = (Some(50), Some(Stamp(START + HOUR.0)))),
        set(LOGIN, 2, |value| (value.capacity, value.reason) = (Some(10), "support".to_owned())),
        set(PLAN, 2, |value| value.unlimited = true),
    ];
    let checks = [JOBS, MONTHLY, LOGIN, LOGIN].map(check).map(ShardCommand::Check);
    let second = vec![
        ShardCommand::Renew { receipt: Position { index: Index(3), place: 0 }, charges: vec![permit] },
        ShardCommand::RemoveOverride { policy: PLAN, key: fingerprint(PLAN, 2) },
        ShardCommand::ResetAndCount { policy: LOGIN, key: fingerprint(LOGIN, 2) },
    ];
    vec![
        ShardEntry::Upgrade(ShardVersion::NEWEST),
        ShardEntry::Policies { stamp: Stamp(START), change: replacement(&policies()) },
        entry(1, checks.into_iter().chain(first).collect()),
        entry(2, second),
    ]
}

/// Returns the shard after the log.
pub(super) fn shard() -> Shard {
    let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
    for (index, entry) in (1..).map(Index).zip(log()) {
        shard.apply_log_entry(Term(1), index, &entry, false).expect("the entry is valid");
    }
    shard
}
