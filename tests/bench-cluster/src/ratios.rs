//! The figures that the report derives from the cases, and the project's goals for some of them.

use std::fmt;

use crate::cases::*;
use crate::measure::Measured;

pub(crate) type Figure = fn(&Measured) -> f64;

const RATE: Figure = |measured| measured.per_second;
pub(crate) const CPU: Figure = Measured::all_us;
pub(crate) const SERVER_CPU: Figure = |measured| measured.servers_us;
const FRONT_CPU: Figure = |measured| measured.front_us;
const P50: Figure = |measured| measured.p50_us;
const P99_MS: Figure = |measured| measured.p99_us / 1e3;
/// The grants as a fraction of all that the scarce key's bucket held and gained during the measurement.
const SHARE_OF_LIMIT: Figure =
    |measured| measured.granted as f64 / (f64::from(SCARCE_LIMIT) * (1.0 + measured.seconds));

/// One figure of the case `of`, divided by the same figure of the case `to` if there is one.
pub(crate) struct Ratio {
    pub(crate) what: &'static str,
    pub(crate) figure: Figure,
    pub(crate) of: Case,
    pub(crate) to: Option<Case>,
    pub(crate) goal: Option<Goal>,
}

/// The bound that a ratio should meet.
#[derive(Clone, Copy)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    /// States the goal, and whether `value` meets it.
    pub(crate) fn verdict(self, value: f64) -> String {
        let is_met = match self {
            Goal::AtLeast(bound) => value >= bound,
            Goal::AtMost(bound) => value <= bound,
        };
        format!("(goal: {self}, {})", if is_met { "met" } else { "missed" })
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::AtLeast(bound) => write!(f, "at least {bound}"),
            Goal::AtMost(bound) => write!(f, "at most {bound}"),
        }
    }
}

const fn figure(what: &'static str, figure: Figure, of: Case) -> Ratio {
    Ratio { what, figure, of, to: None, goal: None }
}

const fn ratio(what: &'static str, figure: Figure, of: Case, to: Case) -> Ratio {
    Ratio { what, figure, of, to: Some(to), goal: None }
}

impl Ratio {
    const fn at_least(self, bound: f64) -> Ratio {
        Ratio { goal: Some(Goal::AtLeast(bound)), ..self }
    }

    const fn at_most(self, bound: f64) -> Ratio {
        Ratio { goal: Some(Goal::AtMost(bound)), ..self }
    }
}

/// The ratios of `bench-cluster durable`.
pub(crate) const DURABLE_RATIOS: &[Ratio] = &[
    ratio("HTTP request_id / plain check without escrow", RATE, HTTP_REQUEST_ID, HTTP_EXACT).at_least(0.75),
    ratio("HTTP request_id / redis lua", RATE, HTTP_REQUEST_ID, REDIS).at_least(0.33),
    ratio("HTTP request_id / redis deduplicated", RATE, HTTP_REQUEST_ID, REDIS_DEDUPLICATED).at_least(1.2),
    ratio("HTTP batch of 16, request_id / redis lua", RATE, HTTP_BATCH, REDIS).at_least(1.5),
    ratio("HTTP batch of 16, request_id / redis lua, pipelined by 16", RATE, HTTP_BATCH, REDIS_PIPELINED),
    ratio("HTTP Idempotency-Key / plain check without escrow", RATE, HTTP_KEYED, HTTP_EXACT),
    ratio("HTTP Idempotency-Key / redis lua", RATE, HTTP_KEYED, REDIS),
    ratio("HTTP Idempotency-Key / redis deduplicated", RATE, HTTP_KEYED, REDIS_DEDUPLICATED),
    ratio("50 clients without escrow / redis lua", RATE, CHECK_50_CLIENTS, REDIS).at_least(0.5),
    ratio("50 clients with escrow / redis lua", RATE, ESCROW_LARGE, REDIS).at_least(1.1),
    ratio("50 clients with escrow / redis INCREX", RATE, ESCROW_LARGE, REDIS_INCREX),
    ratio("redis INCREX / redis lua", RATE, REDIS_INCREX, REDIS),
    ratio("2% escrow, limit of 100 / limit of a million", RATE, ESCROW_SMALL, ESCROW_LARGE).at_least(0.9),
];

pub(crate) const RATIOS: &[Ratio] = &[
    ratio("decisions/s, escrow at 50 clients / redis lua", RATE, ESCROW_50_CLIENTS, REDIS).at_least(1.0),
    ratio("decisions/s, check() at 50 clients / redis lua", RATE, CHECK_50_CLIENTS, REDIS).at_least(0.33),
    figure("cores of all nodes, no escrow at 1,000 checks/s", Measured::server_cores, CHECK_1000_PER_S).at_most(0.55),
    ratio("decisions/s, escrow at 64 callers / redis lua", RATE, ESCROW_64, REDIS).at_least(2.5),
    ratio("CPU per decision, escrow at 64 callers / redis lua", CPU, ESCROW_64, REDIS).at_most(0.5),
    ratio("p50 of one caller, escrow / bare tonic unary echo", P50, ESCROW_1, ECHO_1).at_most(1.0),
    figure("cores of all nodes, escrow at 1,000 checks/s", Measured::server_cores, ESCROW_1000_PER_S).at_most(0.25),
    ratio("decisions/s, check() at 50 clients / redis lua, fsync, WAIT 1", RATE, CHECK_50_CLIENTS, REDIS_REPLICAS)
        .at_least(1.3),
    ratio("CPU per decision, check() at 1,024 callers / redis lua pipelined by 16", CPU, CHECK_1024, REDIS_PIPELINED)
        .at_most(0.6),
    ratio("CPU per decision, leased key / cached denial", CPU, LEASED_KEY, CACHED_DENIAL).at_most(1.5),
    figure("share of the limit granted to 16 clients that ask for twice as much", SHARE_OF_LIMIT, LEASED_SCARCE_KEY)
        .at_least(0.95),
    ratio("CPU per call, RLS with a unit / bare tonic unary echo", CPU, RLS_UNIT, ECHO_50).at_most(2.0),
    figure("p99 in ms, RLS with a unit at half of its peak", P99_MS, RLS_UNIT_HALF).at_most(20.0),
    ratio("calls/s, RLS with a unit / other RLS", RATE, RLS_UNIT, OTHER_RLS).at_least(4.5),
    ratio("servers' CPU per call, RLS with a unit / other RLS", SERVER_CPU, RLS_UNIT, OTHER_RLS).at_most(0.3),
    ratio("calls/s, RLS with a unit / redis lua", RATE, RLS_UNIT, REDIS).at_least(0.8),
    ratio("p50 of one caller, RLS with a unit / other RLS", P50, RLS_UNIT_1, OTHER_RLS_1).at_most(0.5),
    ratio("calls/s, RLS without escrow / other RLS", RATE, RLS_EXACT, OTHER_RLS).at_least(1.8),
    ratio("gateway's CPU per call, HTTP check with escrow / livez", FRONT_CPU, HTTP_ESCROW, HTTP_LIVEZ).at_most(1.7),
    ratio("calls/s, HTTP reserve and settle in pairs / HTTP check", RATE, HTTP_RESERVE, HTTP_EXACT).at_least(0.35),
    ratio(
        "CPU per decision, check() at 1,024 callers / redis lua, fsync, WAIT 1, pipelined by 16",
        CPU,
        CHECK_1024,
        REDIS_REPLICAS_PIPELINED,
    ),
    ratio("decisions/s, check() at 1,024 callers / redis lua at 50", RATE, CHECK_1024, REDIS),
    ratio("decisions/s, check_many() of 128 / redis lua at 50", RATE, CHECK_MANY, REDIS),
    ratio("CPU per decision, check_many() of 128 / throttlecrab RESP at 50", CPU, CHECK_MANY, THROTTLECRAB),
    ratio("p50 of one caller, check() on tmpfs / bare tonic unary echo", P50, CHECK_1_TMPFS, ECHO_1),
    ratio("p50 of one caller on disk, check() / redis lua, fsync, WAIT 1", P50, CHECK_1, REDIS_REPLICAS_1),
];

/// Returns true if a goal is computed from `case`.
pub(crate) fn has_goal(case: Case) -> bool {
    RATIOS.iter().any(|ratio| ratio.goal.is_some() && (ratio.of == case || ratio.to == Some(case)))
}
