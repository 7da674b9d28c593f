//! The comparison's cases: the loads to send, and the policies that Quorate decides them under.

use std::time::Duration;

use quorate_core::{AlgorithmDef, Micros, PolicyDef, Portion, Rate};

use crate::measure::Timing;

/// Token bucket capacity for every contender. It is so large that nothing is denied.
pub(crate) const CAPACITY: u64 = 1_000_000;
/// Token bucket refill rate. It is slow enough that no bucket refills completely and expires during a run.
pub(crate) const REFILL_PER_MINUTE: u64 = 100;

/// A capacity that is typical of a limit per user.
const SMALL_CAPACITY: u64 = 100;
/// The capacity under Zipf keys, which not even the busiest key exhausts.
const ZIPF_CAPACITY: u64 = 100_000_000;
/// Checks per `check_many` call, and per timed series of local decisions.
const BATCH_CHECKS: usize = 128;
/// Commands per write in the pipelined Redis-protocol cases, and calls per HTTP batch.
const PIPELINE_DEPTH: usize = 16;
/// Number of callers in the cases in which each has its own connection or client.
const CONNECTIONS: usize = 50;
/// The capacity of the scarce key, and its refill per second.
pub(crate) const SCARCE_LIMIT: u32 = 10_000;
/// The capacity of the leased key, and its refill per second. No client can spend that much.
const LEASED_LIMIT: u64 = 100_000_000;
/// Minimum warm-up of the leased key, in which the lease grows to the client's rate.
const LEASE_WARM_UP: Duration = Duration::from_secs(1);
/// Minimum measurement of the scarce key, so that its refill outweighs its initial capacity.
const SCARCE_DURATION: Duration = Duration::from_secs(5);

/// The keys of a case, and the policy that Quorate applies to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Load {
    /// Many keys, all granted.
    Granted,
    /// Many keys, all granted, with an escrow of 1%.
    Escrowed,
    /// Many keys with a capacity of [`SMALL_CAPACITY`], and an escrow of 2%.
    SmallEscrow,
    /// Many keys, all granted, with an escrow of 2%.
    LargeEscrow,
    /// Many keys in a Zipf distribution, all granted. The nodes track the busiest, as they do by default.
    Tracked,
    /// The same keys, under a policy with `track_keys = false`.
    Untracked,
    /// One exhausted key.
    Denied,
    /// One exhausted key, checked by a client without a denial cache.
    DeniedUncached,
    /// One key that is always granted, with leases of up to 5%.
    Leased,
    /// One key limited to [`SCARCE_LIMIT`], with leases of up to 5%.
    LeasedScarce,
}

impl Load {
    pub(crate) fn policy(self) -> PolicyDef {
        let (name, capacity, units, seconds) = match self {
            Load::Granted => ("plenty", CAPACITY, REFILL_PER_MINUTE, 60),
            Load::Escrowed => ("escrowed", CAPACITY, REFILL_PER_MINUTE, 60),
            Load::SmallEscrow => ("small-escrow", SMALL_CAPACITY, REFILL_PER_MINUTE, 60),
            Load::LargeEscrow => ("large-escrow", CAPACITY, REFILL_PER_MINUTE, 60),
            Load::Tracked => ("tracked", ZIPF_CAPACITY, REFILL_PER_MINUTE, 60),
            Load::Untracked => ("untracked", ZIPF_CAPACITY, REFILL_PER_MINUTE, 60),
            Load::Denied | Load::DeniedUncached => ("flooded", 1, 1, 3_600),
            Load::Leased => ("leased", LEASED_LIMIT, LEASED_LIMIT, 1),
            Load::LeasedScarce => ("scarce", SCARCE_LIMIT.into(), SCARCE_LIMIT.into(), 1),
        };
        let refill = Rate { units, period: Micros(seconds * 1_000_000) };
        let mut policy = PolicyDef::new(name, AlgorithmDef::TokenBucket { capacity, refill });
        policy.escrow = match self {
            Load::Escrowed => Some(Portion::Ppm(10_000)),
            Load::SmallEscrow | Load::LargeEscrow => Some(Portion::Ppm(20_000)),
            _ => None,
        };
        policy.lease = matches!(self, Load::Leased | Load::LeasedScarce).then_some(Portion::Ppm(50_000));
        policy.track_keys = self != Load::Untracked;
        policy
    }

    pub(crate) fn has_one_key(self) -> bool {
        matches!(self, Load::Denied | Load::DeniedUncached | Load::Leased | Load::LeasedScarce)
    }

    pub(crate) fn has_zipf_keys(self) -> bool {
        matches!(self, Load::Tracked | Load::Untracked)
    }

    /// Adjusts the run's timing to this load. The scarce key has no warm-up, so that its bucket is full at the start
    /// and the most that it can grant is known.
    pub(crate) fn timing(self, times: Timing) -> Timing {
        match self {
            Load::Leased => Timing { warm: times.warm.max(LEASE_WARM_UP), ..times },
            Load::LeasedScarce => Timing { warm: Duration::ZERO, measured: times.measured.max(SCARCE_DURATION) },
            _ => times,
        }
    }
}

/// One load pattern against one contender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Case {
    /// The unique name shown in the report.
    pub(crate) name: &'static str,
    /// Number of concurrent callers.
    pub(crate) callers: usize,
    /// Number of checks per call.
    pub(crate) batch: usize,
    /// True if a call makes its checks one after another.
    pub(crate) is_serial: bool,
    /// Number of Quorate clients among which the callers are divided.
    pub(crate) clients: usize,
    /// Checks per second of all callers together, or `None` for as many as possible.
    pub(crate) rate: Option<u32>,
    /// True if the rate is half of the peak that the same callers have just reached.
    pub(crate) is_half_of_peak: bool,
    pub(crate) load: Load,
}

impl Case {
    pub(crate) fn is_paced(self) -> bool {
        self.rate.is_some() || self.is_half_of_peak
    }
}

const fn case(name: &'static str, callers: usize, batch: usize) -> Case {
    Case { name, callers, batch, is_serial: false, clients: 1, rate: None, is_half_of_peak: false, load: Load::Granted }
}

/// Returns a case in which separate clients send `rate` checks per second. Spare callers keep up the rate in a stall.
const fn paced(name: &'static str, clients: usize, rate: u32) -> Case {
    Case { clients, rate: Some(rate), ..case(name, 8 * clients, 1) }
}

/// Returns a case of decisions that the client makes alone. They are timed in series, because reading the clock would
/// otherwise be much of their cost.
const fn local(name: &'static str, load: Load) -> Case {
    Case { is_serial: true, load, ..case(name, 8, BATCH_CHECKS) }
}

/// Returns the load of `plain` under the policy with escrow.
const fn escrowed(name: &'static str, plain: Case) -> Case {
    Case { name, load: Load::Escrowed, ..plain }
}

pub(crate) const CHECK_50_CLIENTS: Case =
    Case { clients: CONNECTIONS, ..case("quorate check(), 50 clients", CONNECTIONS, 1) };
pub(crate) const CHECK_1000_PER_S: Case = paced("quorate check(), 50 clients, 1,000/s", CONNECTIONS, 1_000);
pub(crate) const CHECK_10000_PER_S: Case = paced("quorate check(), 50 clients, 10,000/s", CONNECTIONS, 10_000);
pub(crate) const CHECK_1024: Case = case("quorate check(), 1024 callers", 1024, 1);
pub(crate) const CHECK_256: Case = case("quorate check(), 256 callers", 256, 1);
pub(crate) const CHECK_64: Case = case("quorate check(), 64 callers", 64, 1);
pub(crate) const CHECK_1: Case = case("quorate check(), one caller, disk", 1, 1);
pub(crate) const CHECK_1_TMPFS: Case = case("quorate check(), one caller, tmpfs", 1, 1);
pub(crate) const CHECK_MANY: Case = case("quorate check_many() of 128", 32, BATCH_CHECKS);
pub(crate) const DENIALS: Case =
    Case { name: "quorate check_many() of 128, one flooded key", load: Load::Denied, ..CHECK_MANY };
pub(crate) const DENIALS_UNCACHED: Case = Case {
    name: "quorate check_many() of 128, one flooded key, no denial cache",
    load: Load::DeniedUncached,
    ..CHECK_MANY
};
pub(crate) const ESCROW_50_CLIENTS: Case = escrowed("quorate escrow, 50 clients", CHECK_50_CLIENTS);
pub(crate) const ESCROW_1000_PER_S: Case = escrowed("quorate escrow, 50 clients, 1,000/s", CHECK_1000_PER_S);
pub(crate) const ESCROW_10000_PER_S: Case = escrowed("quorate escrow, 50 clients, 10,000/s", CHECK_10000_PER_S);
pub(crate) const ESCROW_64: Case = escrowed("quorate escrow, 64 callers", CHECK_64);
pub(crate) const ESCROW_1: Case = escrowed("quorate escrow, one caller", CHECK_1);
pub(crate) const ESCROW_SMALL: Case =
    Case { name: "quorate 2% escrow, limit of 100", load: Load::SmallEscrow, ..CHECK_50_CLIENTS };
pub(crate) const ESCROW_LARGE: Case =
    Case { name: "quorate 2% escrow, limit of a million", load: Load::LargeEscrow, ..CHECK_50_CLIENTS };
/// The callers share one client, as in a gateway, so that checks of both kinds could share frames.
pub(crate) const ESCROW_MIXED: Case = escrowed("quorate escrow, 10% durable, one client", case("", CONNECTIONS, 1));
pub(crate) const CACHED_DENIAL: Case = local("quorate cached denial, 128 in a row", Load::Denied);
pub(crate) const LEASED_KEY: Case = local("quorate leased key, 128 in a row", Load::Leased);
pub(crate) const LEASED_SCARCE_KEY: Case =
    Case { load: Load::LeasedScarce, ..paced("quorate leased key, 16 clients, twice the limit", 16, 2 * SCARCE_LIMIT) };
/// A rule per hour, whose policy has an escrow.
pub(crate) const RLS_UNIT: Case = escrowed("quorate RLS, rule with a unit", case("", CONNECTIONS, 1));
pub(crate) const RLS_UNIT_1: Case = Case { name: "quorate RLS, rule with a unit, one caller", callers: 1, ..RLS_UNIT };
/// A rule per day, whose policy has none.
pub(crate) const RLS_EXACT: Case = case("quorate RLS, rule without escrow", CONNECTIONS, 1);
pub(crate) const RLS_EXACT_1: Case = case("quorate RLS, rule without escrow, one caller", 1, 1);
pub(crate) const RLS_UNIT_HALF: Case =
    Case { name: "quorate RLS, rule with a unit, half of the peak", is_half_of_peak: true, ..RLS_UNIT };
pub(crate) const HTTP_ESCROW: Case = escrowed("quorate HTTP check, escrow", RLS_EXACT);
pub(crate) const HTTP_EXACT: Case = case("quorate HTTP check, no escrow", CONNECTIONS, 1);
pub(crate) const HTTP_REQUEST_ID: Case = case("quorate HTTP check, request_id", CONNECTIONS, 1);
pub(crate) const HTTP_BATCH: Case = case("quorate HTTP batch of 16, request_id", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const HTTP_KEYED: Case = case("quorate HTTP check, Idempotency-Key", CONNECTIONS, 1);
pub(crate) const HTTP_RESERVE: Case = case("quorate HTTP reserve and settle, pairs", CONNECTIONS, 1);
pub(crate) const HTTP_LIVEZ: Case = case("quorate HTTP /livez", CONNECTIONS, 1);
pub(crate) const OTHER_RLS: Case = escrowed("other RLS, rule with a unit", RLS_UNIT);
pub(crate) const OTHER_RLS_1: Case = escrowed("other RLS, rule with a unit, one caller", RLS_UNIT_1);
pub(crate) const REDIS: Case = case("redis lua", CONNECTIONS, 1);
pub(crate) const REDIS_BENCHMARK: Case = case("redis-benchmark, lua", CONNECTIONS, 1);
pub(crate) const REDIS_BENCHMARK_PIPELINED: Case = case("redis-benchmark -P 16, lua", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_INCREX: Case = case("redis-benchmark, INCREX", CONNECTIONS, 1);
pub(crate) const REDIS_INCREX_PIPELINED: Case = case("redis-benchmark -P 16, INCREX", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_DEDUPLICATED: Case = case("redis lua, deduplicated, fsync, WAIT 1", CONNECTIONS, 1);
pub(crate) const REDIS_PIPELINED: Case = case("redis lua, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_FSYNC: Case = case("redis lua, fsync", CONNECTIONS, 1);
pub(crate) const REDIS_FSYNC_PIPELINED: Case = case("redis lua, fsync, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_REPLICAS: Case = case("redis lua, fsync, WAIT 1", CONNECTIONS, 1);
pub(crate) const REDIS_REPLICAS_PIPELINED: Case =
    case("redis lua, fsync, WAIT 1, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const REDIS_REPLICAS_1: Case = case("redis lua, fsync, WAIT 1, one caller, disk", 1, 1);
pub(crate) const THROTTLECRAB: Case = case("throttlecrab RESP", CONNECTIONS, 1);
pub(crate) const THROTTLECRAB_PIPELINED: Case = case("throttlecrab RESP, pipelined by 16", CONNECTIONS, PIPELINE_DEPTH);
pub(crate) const ECHO_50: Case = case("tonic unary echo, 50 callers", CONNECTIONS, 1);
pub(crate) const ECHO_1: Case = case("tonic unary echo, one caller", 1, 1);
