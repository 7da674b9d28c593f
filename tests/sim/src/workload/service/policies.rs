//! The policies of the service. They never change.

use quorate_core::{AlgorithmDef, Override, PlanLimit, PolicyDef};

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

/// The number of orders that [`Gate::Plan`] allows before an upgrade.
pub const FREE_ORDERS: u64 = 1;
/// The number of orders that a top-up or an upgrade pays for. No customer places that many.
pub(super) const PAID_ORDERS: u64 = 100;
/// The plan to which customers upgrade.
pub(super) const PAID_PLAN: &str = "service-pro";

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
    /// A balance of credits, which is empty until the customer tops it up.
    Wallet,
    /// A quota that an upgrade raises.
    Plan,
}

impl Gate {
    /// All gates.
    pub const ALL: [Gate; 6] = [Gate::Quota, Gate::Burst, Gate::Pace, Gate::Lockout, Gate::Wallet, Gate::Plan];

    /// Returns whether a payment ends the gate's denials.
    pub fn is_for_sale(self) -> bool {
        matches!(self, Gate::Wallet | Gate::Plan)
    }

    /// Returns whether the gate's policy records usage.
    pub fn is_billed(self) -> bool {
        self == Gate::Quota || self.is_for_sale()
    }

    /// Returns the name of the gate's policy.
    pub fn policy(self) -> &'static str {
        match self {
            Gate::Quota => "service-quota",
            Gate::Burst => "service-burst",
            Gate::Pace => "service-pace",
            Gate::Lockout => "service-lockout",
            Gate::Wallet => "service-wallet",
            Gate::Plan => "service-plan",
        }
    }
}

/// Returns all policies of the service.
pub(in crate::workload) fn policies() -> [PolicyDef; 8] {
    let billed = |name, limit| {
        let mut policy = PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: secs(366 * 24 * 3600) });
        policy.record_usage = true;
        policy
    };
    let rate = rate((ORDERS_PER_SECOND, 1));
    let log = AlgorithmDef::SlidingLog { limit: LOCKOUT_ORDERS, window: secs(1) };
    let mut lockout = PolicyDef::new(Gate::Lockout.policy(), log);
    lockout.block_for = Some(secs(3600));
    let mut wallet = billed(Gate::Wallet.policy(), 0);
    wallet.credits = true;
    let mut paid = Override::default();
    paid.limit = Some(PAID_ORDERS);
    let mut plan = billed(Gate::Plan.policy(), FREE_ORDERS);
    plan.set_plan(PlanLimit::new(PAID_PLAN, paid));
    [
        billed(CALLS, 1_000_000),
        billed(UNITS, 1_000_000),
        billed(Gate::Quota.policy(), QUOTA_ORDERS),
        PolicyDef::new(Gate::Burst.policy(), AlgorithmDef::TokenBucket { capacity: BURST_ORDERS, refill: rate }),
        PolicyDef::new(Gate::Pace.policy(), AlgorithmDef::LeakyBucket { queue: 6, rate }),
        lockout,
        wallet,
        plan,
    ]
}
