//! The policies of the service. They never change.

use quorate_core::{AlgorithmDef, PolicyDef};

use crate::workload::policies::{rate, secs};

/// The policy that bills one unit for each order, under a key of that order. It is the first limit of each call.
pub const CALLS: &str = "service-calls";
/// The policy that bills the size of each order, under a key of that order.
pub const UNITS: &str = "service-units";
/// The number of orders that [`Gate::Quota`] allows in a run.
pub const QUOTA_ORDERS: u64 = 4;
/// The rate of [`Gate::Burst`] and [`Gate::Pace`].
pub const ORDERS_PER_SECOND: u64 = 2;
/// The capacity of [`Gate::Burst`].
pub const BURST_ORDERS: u64 = 2;
/// The number of orders that [`Gate::Lockout`] allows in a second.
pub const LOCKOUT_ORDERS: u64 = 8;

/// A limit that the orders of one customer share. Each order costs one unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// A window that outlasts the run, and records its usage.
    Quota,
    /// A token bucket.
    Burst,
    /// A leaky bucket.
    Pace,
    /// A sliding log, which blocks the customer for an hour after a denial.
    Lockout,
}

impl Gate {
    /// All gates.
    pub const ALL: [Gate; 4] = [Gate::Quota, Gate::Burst, Gate::Pace, Gate::Lockout];

    /// Returns the name of the gate's policy.
    pub fn policy(self) -> &'static str {
        match self {
            Gate::Quota => "service-quota",
            Gate::Burst => "service-burst",
            Gate::Pace => "service-pace",
            Gate::Lockout => "service-lockout",
        }
    }
}

/// Returns all policies of the service.
pub(in crate::workload) fn policies() -> [PolicyDef; 6] {
    let billed = |name, limit| {
        let mut policy = PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: secs(366 * 24 * 3600) });
        policy.record_usage = true;
        policy
    };
    let rate = rate((ORDERS_PER_SECOND, 1));
    let log = AlgorithmDef::SlidingLog { limit: LOCKOUT_ORDERS, window: secs(1) };
    let mut lockout = PolicyDef::new(Gate::Lockout.policy(), log);
    lockout.block_for = Some(secs(3600));
    [
        billed(CALLS, 1_000_000),
        billed(UNITS, 1_000_000),
        billed(Gate::Quota.policy(), QUOTA_ORDERS),
        PolicyDef::new(Gate::Burst.policy(), AlgorithmDef::TokenBucket { capacity: BURST_ORDERS, refill: rate }),
        PolicyDef::new(Gate::Pace.policy(), AlgorithmDef::LeakyBucket { queue: 6, rate }),
        lockout,
    ]
}
