//! The policies that the workload uses, and the sequence of changes that the operator makes to them.

use quorate_core::{
    AlgorithmDef, Calendar, Micros, Mode, OnFull, OnUnavailable, Period, PolicyDef, PolicyDefs, Portion, Rate,
};
use quorate_proto::convert::def_to_wire;
use quorate_proto::v1;

use super::mix::OptionMix;

/// The policy whose keys are unique to one call, so that the checkers can find that call in the log.
pub const TAGS: &str = "tags";
/// The policy whose mode cycles through shadow, enforce and disabled.
pub const SHADOW: &str = "shadow";
/// The fixed-window policy, which fails open if the cluster is unavailable.
pub const FAIL_OPEN: &str = "window";
/// The token-bucket policy. If the cluster is unavailable, each client enforces a local share of it.
pub const LOCAL_SHARE: &str = "bucket";
/// The leaky-bucket policy.
pub const LEAKY: &str = "leaky";
/// The policies that random calls choose from: one per algorithm, and the shadow policy last.
pub(super) const POLICIES: [&str; 6] = [FAIL_OPEN, "log", "counter", LOCAL_SHARE, LEAKY, SHADOW];
/// The successive settings of [`LOCAL_SHARE`], as `(capacity, (refill units, refill seconds))`.
///
/// The capacity never drops while the rate stays the same. In the reference model, refunding an earlier charge could
/// then refill the bucket, which would look as if a client had granted more than its share.
const BUCKETS: [(u64, (u64, i64)); 4] = [(8, (4, 1)), (14, (4, 1)), (20, (4, 1)), (5, (9, 2))];
/// The policy that is repeatedly added and removed. A check names no other policy with it, because a check that is
/// rejected for an unknown policy is sent again and so appears in the log twice.
pub(super) const TRANSIENT: &str = "guest";

/// The policies that can have leases. No caller reserves under them, so all their reservations are leases.
pub const LEASED: [&str; 3] = ["hot-bucket", "hot-window", "hot-counter"];
/// The policy with a calendar window.
pub(super) const QUOTA: &str = "quota";
/// The policies under which a caller may bring a limit.
pub(super) const PLANS: [&str; 2] = ["plan-log", "plan-counter"];
/// The policies that block a key after a denial. The first of [`PLANS`] does too.
pub(super) const LOGINS: [&str; 2] = ["login-window", "login-bucket"];
/// The concurrency policy. Without its options, it is a sliding log.
pub const PERMITS: &str = "permits";
/// The concurrency policy for permits with handles. It never changes.
pub const LOCKS: &str = "locks";
/// The time for which a permit of [`LOCKS`] counts.
pub const LOCK_TTL: Micros = Micros(2_000_000);
/// The policies that flood a shard: with keys, with log entries, and with reservations of one key.
pub const FLOODING: [&str; 3] = ["flood-keys", "flood-logs", "flood-handles"];
/// A quota with an escrow that is never checked.
pub const IDLE_QUOTA: &str = "idle-quota";
/// The same quota, but checked steadily.
pub const BUSY_QUOTA: &str = "busy-quota";
/// The escrow of both quotas, in percent.
pub const QUOTA_ESCROW_PERCENT: u32 = 5;
/// The successive calendars of [`QUOTA`]. Each but the last has a window that ends during a run.
const CALENDARS: [(Period, &str); 4] = [
    (Period::Day, "UTC"),
    (Period::Month { starts_on: 1 }, "Europe/London"),
    (Period::Week { starts_on: 5 }, "Europe/Dublin"),
    (Period::Year, "America/New_York"),
];
/// The successive escrows of a policy. The largest exceeds every limit.
const ESCROWS: [Option<Portion>; 6] = [units(2), units(4), Some(Portion::Ppm(250_000)), None, units(500), units(3)];
/// The successive escrows of [`TAGS`]. They are small, because its window outlasts the run and all its forfeits.
const TAG_ESCROWS: [Option<Portion>; 6] = [units(1), units(2), Some(Portion::Ppm(10_000)), units(1), None, units(1)];
/// The successive leases of a policy.
const LEASES: [Option<Portion>; 6] = [units(12), Some(Portion::Ppm(200_000)), units(60), None, units(8), units(25)];
/// The number of changes after which the sequence of policy sets repeats. Each policy cycles through 2, 3 or 4
/// settings, and its options through 6 settings that last two changes each.
const PERIOD: usize = 12 * (POLICIES.len() + 1);

const fn units(units: u64) -> Option<Portion> {
    Some(Portion::Units(units))
}

pub(super) fn secs(seconds: i64) -> Micros {
    Micros(seconds * 1_000_000)
}

pub(super) fn rate((units, seconds): (u64, i64)) -> Rate {
    Rate { units, period: secs(seconds) }
}

/// Returns a client's local share (one half) of [`LOCAL_SHARE`], given the share's capacity. Returns `None` if no
/// setting of the policy has such a share.
pub fn share(capacity: u64) -> Option<AlgorithmDef> {
    let (_, (units, seconds)) = *BUCKETS.iter().find(|(whole, _)| whole / 2 == capacity)?;
    Some(AlgorithmDef::TokenBucket { capacity, refill: rate((units, 2 * seconds)) })
}

/// Returns the policy set after `changes` changes. The policies take turns: each change alters one policy's parameters
/// or mode, or adds or removes the transient policy.
fn policies(changes: usize) -> Vec<PolicyDef> {
    let turns = |offset: usize| (changes + offset) / (POLICIES.len() + 1);

    let (limit, seconds) = [(12, 4), (9, 3), (14, 5)][turns(0) % 3];
    let mut window = PolicyDef::new(FAIL_OPEN, AlgorithmDef::FixedWindow { limit, window: secs(seconds) });
    window.on_unavailable = OnUnavailable::FailOpen;
    let (limit, seconds) = [(9, 3), (9, 5), (6, 2)][turns(1) % 3];
    let log = PolicyDef::new("log", AlgorithmDef::SlidingLog { limit, window: secs(seconds) });
    let (limit, seconds) = [(12, 4), (12, 3), (8, 5)][turns(2) % 3];
    let mut counter = PolicyDef::new("counter", AlgorithmDef::SlidingCounter { limit, window: secs(seconds) });
    let (capacity, refill) = BUCKETS[turns(3) % BUCKETS.len()];
    let mut bucket = PolicyDef::new(LOCAL_SHARE, AlgorithmDef::TokenBucket { capacity, refill: rate(refill) });
    bucket.on_unavailable = OnUnavailable::Local { share_ppm: Some(500_000) };
    // The other policies reject new keys if the table is full.
    (counter.on_full, bucket.on_full) = (OnFull::Evict, OnFull::Evict);
    let (queue, drain) = [(5, (3, 1)), (5, (7, 2)), (8, (3, 1))][turns(4) % 3];
    let leaky = PolicyDef::new(LEAKY, AlgorithmDef::LeakyBucket { queue, rate: rate(drain) });
    let mut shadow = PolicyDef::new(SHADOW, AlgorithmDef::TokenBucket { capacity: 5, refill: rate((3, 1)) });
    shadow.mode = [Mode::Shadow, Mode::Enforce, Mode::Disabled][turns(5) % 3];
    let transient = PolicyDef::new(TRANSIENT, AlgorithmDef::FixedWindow { limit: 4, window: secs(3) });
    let tags = PolicyDef::new(TAGS, AlgorithmDef::FixedWindow { limit: 1_000, window: secs(366 * 24 * 3600) });

    let transient = (turns(6) % 2 == 0).then_some(transient);
    [window, log, counter, bucket, leaky, shadow, tags].into_iter().chain(transient).collect()
}

/// Returns the policies of [`LEASED`] after `changes` changes.
fn leased_policies(changes: usize) -> [PolicyDef; 3] {
    let turns = |offset: usize| (changes + offset) / (POLICIES.len() + 1);
    let (capacity, refill) = [(200, (150, 1)), (120, (150, 1)), (300, (500, 2))][turns(0) % 3];
    let bucket = AlgorithmDef::TokenBucket { capacity, refill: rate(refill) };
    let (limit, seconds) = [(200, 1), (400, 2), (250, 2)][turns(2) % 3];
    let window = AlgorithmDef::FixedWindow { limit, window: secs(seconds) };
    let (limit, seconds) = [(400, 2), (200, 1), (300, 1)][turns(4) % 3];
    let counter = AlgorithmDef::SlidingCounter { limit, window: secs(seconds) };
    [PolicyDef::new(LEASED[0], bucket), PolicyDef::new(LEASED[1], window), PolicyDef::new(LEASED[2], counter)]
}

/// Returns the policies that only a run with operations has, after `changes` changes.
fn operation_policies(changes: usize) -> [PolicyDef; 6] {
    let turns = |offset: usize| (changes + offset) / (POLICIES.len() + 1);
    let policy = |name, algorithm, set: &dyn Fn(&mut PolicyDef)| {
        let mut policy = PolicyDef::new(name, algorithm);
        set(&mut policy);
        policy
    };
    let (period, zone) = CALENDARS[turns(0) % CALENDARS.len()];
    let calendar = Calendar::new(period, zone).expect("the time zone exists");
    let quota = AlgorithmDef::calendar_window([20, 30, 15][turns(3) % 3], calendar);
    let (limit, seconds) = [(6, 3), (6, 2), (4, 2)][turns(1) % 3];
    let window = secs(seconds);
    let block_for = [Some(secs(2)), Some(Micros(700_000)), Some(secs(4)), None][turns(4) % 4];
    let (permits, ttl) = [(4, 2), (6, 2), (4, 3)][turns(5) % 3];
    [
        PolicyDef::new(QUOTA, quota),
        policy(PLANS[0], AlgorithmDef::SlidingLog { limit, window }, &|it| {
            (it.caller_limit, it.block_for) = (true, block_for)
        }),
        policy(PLANS[1], AlgorithmDef::SlidingCounter { limit, window }, &|it| it.caller_limit = true),
        policy(LOGINS[0], AlgorithmDef::FixedWindow { limit, window }, &|it| it.block_for = block_for),
        policy(LOGINS[1], AlgorithmDef::TokenBucket { capacity: 4, refill: rate((3, seconds)) }, &|it| {
            it.block_for = Some(secs(3))
        }),
        PolicyDef::new(PERMITS, AlgorithmDef::Concurrency { limit: permits, ttl: secs(ttl) }),
    ]
}

/// Returns the policies of `mix` that never change.
fn constant_policies(mix: OptionMix) -> Vec<PolicyDef> {
    let yearly = |name, limit| PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: secs(366 * 24 * 3600) });
    let mut policies = Vec::new();
    if mix.operations || mix.floods {
        policies.push(PolicyDef::new(LOCKS, AlgorithmDef::Concurrency { limit: 2, ttl: LOCK_TTL }));
    }
    if mix.floods {
        let logs = PolicyDef::new(FLOODING[1], AlgorithmDef::SlidingLog { limit: 100_000, window: secs(3600) });
        policies.extend([yearly(FLOODING[0], 10), logs, yearly(FLOODING[2], 1_000_000)]);
    }
    if mix.quotas {
        for mut quota in [IDLE_QUOTA, BUSY_QUOTA].map(|name| yearly(name, 10_000)) {
            quota.escrow = Some(Portion::Ppm(QUOTA_ESCROW_PERCENT * 10_000));
            policies.push(quota);
        }
    }
    policies
}

/// Returns the policy with only its name and its numbers.
fn without_options(policy: PolicyDef) -> PolicyDef {
    let algorithm = match policy.algorithm {
        AlgorithmDef::CalendarWindow { limit, nominal_window, .. } => {
            AlgorithmDef::FixedWindow { limit, window: nominal_window }
        }
        AlgorithmDef::Concurrency { limit, ttl } => AlgorithmDef::SlidingLog { limit, window: ttl },
        other => other,
    };
    PolicyDef::new(policy.name, algorithm)
}

/// Returns the policies after `changes` changes, with the options of `mix`. Each change adds,
/// alters or removes the options of half of the policies, and one change in twelve removes all but the constant ones.
pub fn defs(changes: usize, mix: OptionMix) -> Vec<PolicyDef> {
    let leased = mix.leases.then(|| leased_policies(changes)).into_iter().flatten();
    let with_options = changes % 12 != 11;
    let with_turn_options = |(mut policy, offset): (PolicyDef, usize)| {
        if mix.floods {
            // A flood would displace unenforced keys, and only the losses of small shards are traced.
            policy.mode = Mode::Enforce;
        }
        let turn = (changes + offset) / 2 % ESCROWS.len();
        if with_options && mix.escrow && policy.name != LEAKY {
            policy.escrow = if policy.name == TAGS { TAG_ESCROWS[turn] } else { ESCROWS[turn] };
        }
        if with_options && LEASED.contains(&policy.name.as_str()) {
            policy.lease = LEASES[(turn + offset) % LEASES.len()];
        }
        policy
    };
    let with_own_options = |mut policy: PolicyDef| {
        policy.escrow = ESCROWS[changes / 2 % ESCROWS.len()].filter(|_| mix.escrow && policy.name == QUOTA);
        if with_options { policy } else { without_options(policy) }
    };
    let others = mix.operations.then(|| operation_policies(changes)).into_iter().flatten().map(with_own_options);
    let planned = mix.operations.then(|| super::plans::policies(changes / 2, mix)).into_iter().flatten();
    leased
        .chain(policies(changes))
        .zip(0..)
        .map(with_turn_options)
        .chain(others)
        .chain(planned)
        .chain(mix.operations.then(|| super::supplied::policies(changes / 2, mix)).into_iter().flatten())
        .chain(mix.billing.then(|| super::billing::policies::policies(changes)).into_iter().flatten())
        .chain(mix.credits.then(|| super::billing::policies::prepaid(changes)).into_iter().flatten())
        .chain(mix.service.then(super::service::policies::policies).into_iter().flatten())
        .chain(constant_policies(mix))
        .map(PolicyDef::with_any_retention)
        .collect()
}

/// Returns whether `set` equals one of the sets that [`defs`] returns for `mix`, ignoring policy IDs.
pub fn is_applied(set: &PolicyDefs, mix: OptionMix) -> bool {
    let has = |requested: &PolicyDef| set.iter().any(|policy| *policy == requested.clone().with_id(policy.id));
    let mut sets = (0..PERIOD).map(|changes| defs(changes, mix));
    sets.any(|all| all.len() == set.as_slice().len() && all.iter().all(has))
}

/// Returns the request that applies the policies of [`defs`] and removes all others.
pub fn apply_request(changes: usize, mix: OptionMix) -> v1::PolicyApplyRequest {
    let policies = defs(changes, mix).iter().map(def_to_wire).collect();
    v1::PolicyApplyRequest { policies, prune: true, ..v1::PolicyApplyRequest::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_sets_are_valid_and_repeat() {
        let mix = OptionMix {
            escrow: true,
            leases: true,
            operations: true,
            floods: true,
            quotas: true,
            billing: true,
            credits: true,
            service: true,
        };
        for changes in 0..PERIOD {
            assert!(defs(changes, mix).iter().all(|policy| policy.validate().is_ok()));
            assert_eq!(defs(changes, mix), defs(changes + PERIOD, mix));
        }
    }

    #[test]
    fn each_bucket_setting_has_distinct_share_capacity() {
        let first = |capacity: u64| BUCKETS.iter().position(|(other, _)| other / 2 == capacity / 2);
        assert_eq!(BUCKETS.map(|(capacity, _)| first(capacity)), [0, 1, 2, 3].map(Some));
    }

    #[test]
    fn bucket_capacity_never_drops_at_same_rate() {
        let mut turns = BUCKETS.iter().zip(BUCKETS.iter().cycle().skip(1));
        assert!(turns.all(|((before, old_rate), (after, new_rate))| after >= before || old_rate != new_rate));
    }
}
