//! The output of `quorate cluster health --capacity`: the loads that the cluster's memory sustains.
//!
//! Each figure is for one owner whose load is the only one, and is even over the ring, so the shard that fills first
//! sets it. `docs/operations/sizing.md` has the same arithmetic.

use quorate_client::admin::{BudgetStatus, ClusterStatus, MemoryBudget, ShardStatus};
use quorate_core::{AlgorithmDef, Budget, PolicyDef, caps};
use serde::Serialize;

use crate::human::{bytes, count};
use crate::output::{View, columns};
use crate::views::health::HealthView;

/// The typical sizes of the records of a check of one limit, of a claim, and of a handle.
const ANSWER_BYTES: f64 = 92.0;
const CLAIM_BYTES: f64 = 73.0;
const HANDLE_BYTES: f64 = 72.0;
/// The bytes of a node's pool that one key counts.
const KEY_BYTES: f64 = 75.0;
/// The recorded usage and the assignment of a key that is as long as a UUID.
const CUSTOMER_BYTES: f64 = (448.0 + 36.0) + (144.0 + 36.0);
const RECORD_SECONDS: f64 = caps::IDEMPOTENCY_TTL.0 as f64 / 1e6;
/// An answer on another shard outlives its claim by a minute.
const CLAIMED_RECORD_SECONDS: f64 = RECORD_SECONDS + 60.0;
const RESERVATION_SECONDS: f64 = caps::RESERVATION.0 as f64 / 1e6;

/// A cluster's health, followed by its capacity.
#[derive(Debug, Serialize)]
pub(crate) struct HealthWithCapacity {
    #[serde(flatten)]
    pub(crate) health: HealthView,
    pub(crate) capacity: CapacityView,
}

/// The capacity of a cluster's memory, or the reason why it is unknown.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum CapacityView {
    Known { sustains: Loads, held: Held, limited_by: Bottleneck },
    Unknown { unknown: String },
}

/// The resource that bounds the rates and the customers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Bottleneck {
    Memory,
    /// A shard would reach the fixed maximum of a budget before its nodes run out of memory.
    Shards,
}

/// The largest loads that fit, each if it is alone.
#[derive(Debug, Serialize)]
pub(crate) struct Loads {
    request_ids_per_second: u64,
    idempotency_keys_per_second: u64,
    hour_reservations_per_second: u64,
    keys: u64,
    customers: u64,
    /// The totals that each of those customers keeps, if `keep_usage` makes that more than usual.
    #[serde(skip_serializing_if = "Option::is_none")]
    totals_per_customer: Option<u64>,
}

/// Returns the most totals that `keep_usage` keeps of one key under any of `policies`.
pub(crate) fn kept_totals<'a>(policies: impl Iterator<Item = &'a PolicyDef>) -> u64 {
    let kept = |policy: &PolicyDef| {
        let own = match policy.algorithm {
            AlgorithmDef::FixedWindow { window, .. } | AlgorithmDef::FirstUseWindow { window, .. } => Some(window),
            AlgorithmDef::CalendarWindow { nominal_window, .. } => Some(nominal_window),
            _ => None,
        };
        let shortest = policy.plans.iter().filter_map(|plan| plan.numbers.window).chain(own).min()?;
        let windows = policy.keep_usage?.0.unsigned_abs().div_ceil(shortest.0.unsigned_abs().max(1));
        Some(windows.min(caps::KEPT_WINDOWS as u64))
    };
    policies.filter_map(kept).max().unwrap_or(0)
}

/// The use of each budget by all owners: a number of keys, and otherwise bytes.
#[derive(Debug, Serialize)]
pub(crate) struct Held {
    keys: u64,
    bytes: u64,
    idempotency_keys: u64,
    handles: u64,
}

fn reports(shard: &ShardStatus, budget: MemoryBudget) -> impl Iterator<Item = &BudgetStatus> {
    // A node that does not yet know a new shard's range reports no ceiling for it.
    let replicas = shard.replicas.iter().filter(|replica| replica.budgets.iter().all(|status| status.ceiling > 0));
    replicas.flat_map(|replica| &replica.budgets).filter(move |status| status.budget == budget)
}

fn ring_share(shard: &ShardStatus) -> f64 {
    shard.last.wrapping_sub(shard.first) as f64 / u64::MAX as f64
}

impl Loads {
    fn of(shards: &[ShardStatus], kept_totals: u64) -> Loads {
        let most = |budget| {
            let in_cluster = |shard: &ShardStatus| {
                let ceiling = reports(shard, budget).map(|status| status.ceiling).min().unwrap_or_default();
                Budget::one_owner(ceiling) as f64 / ring_share(shard)
            };
            shards.iter().map(in_cluster).fold(f64::INFINITY, f64::min)
        };
        let keys = most(MemoryBudget::Keys);
        let record_bytes = most(MemoryBudget::IdempotencyKeys);
        // An idempotency key needs a claim, unless it happens to be on the shard of its limit.
        let same_shard: f64 = shards.iter().map(|shard| ring_share(shard).powi(2)).sum();
        let direct = ANSWER_BYTES * RECORD_SECONDS;
        let claimed = CLAIM_BYTES * RECORD_SECONDS + ANSWER_BYTES * CLAIMED_RECORD_SECONDS;
        let further_totals = kept_totals.saturating_sub(caps::INCLUDED_WINDOWS as u64);
        let customer_bytes = CUSTOMER_BYTES + (caps::ENDED_WINDOW_BYTES * further_totals) as f64;
        // A customer uses two budgets, which come from the same pool.
        let customers_in_pool = keys * KEY_BYTES / (KEY_BYTES + customer_bytes);
        Loads {
            request_ids_per_second: (record_bytes / direct) as u64,
            idempotency_keys_per_second: (record_bytes / (same_shard * direct + (1.0 - same_shard) * claimed)) as u64,
            hour_reservations_per_second: (most(MemoryBudget::Handles) / (HANDLE_BYTES * RESERVATION_SECONDS)) as u64,
            keys: keys as u64,
            customers: customers_in_pool.min(most(MemoryBudget::Bytes) / customer_bytes) as u64,
            totals_per_customer: (further_totals > 0).then_some(kept_totals),
        }
    }
}

impl Bottleneck {
    fn of(shards: &[ShardStatus]) -> Bottleneck {
        let mut budgets = shards.iter().flat_map(|shard| reports(shard, MemoryBudget::IdempotencyKeys));
        match budgets.all(|status| status.ceiling >= status.cap) {
            true => Bottleneck::Shards,
            false => Bottleneck::Memory,
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Bottleneck::Memory => "to sustain more, raise memory.state_bytes or add nodes",
            Bottleneck::Shards => {
                "the number of shards limits the rates, and not the memory; shards split as they fill, unless auto_split is \
                 off, or with `quorate cluster reshard`"
            }
        }
    }
}

impl Held {
    fn of(shards: &[ShardStatus]) -> Held {
        let sum = |budget| {
            let held = shards.iter().filter_map(|shard| reports(shard, budget).map(|status| status.held).max());
            held.fold(0, u64::saturating_add)
        };
        Held {
            keys: sum(MemoryBudget::Keys),
            bytes: sum(MemoryBudget::Bytes),
            idempotency_keys: sum(MemoryBudget::IdempotencyKeys),
            handles: sum(MemoryBudget::Handles),
        }
    }
}

impl CapacityView {
    /// Computes the capacity for customers that each have [`kept_totals`].
    pub(crate) fn new(status: &ClusterStatus, kept_totals: u64) -> Self {
        let shards = &status.shards;
        let unknown = if shards.is_empty() {
            "the node knows of no shards".to_owned()
        } else if let Some(shard) = shards.iter().find(|shard| reports(shard, MemoryBudget::Keys).next().is_none()) {
            format!("no replica of shard {} reports its memory; retry once the shard is serving", shard.id.0)
        } else {
            let limited_by = Bottleneck::of(shards);
            return CapacityView::Known {
                sustains: Loads::of(shards, kept_totals),
                held: Held::of(shards),
                limited_by,
            };
        };
        CapacityView::Unknown { unknown }
    }
}

impl View for HealthWithCapacity {
    fn table(&self) -> String {
        let health = self.health.table();
        let (sustains, held, advice) = match &self.capacity {
            CapacityView::Known { sustains, held, limited_by } => (sustains, held, limited_by.advice()),
            CapacityView::Unknown { unknown } => return format!("{health}\nthe capacity is unknown: {unknown}\n"),
        };
        let customers = match sustains.totals_per_customer {
            Some(totals) => format!("customers with a plan and {totals} kept totals"),
            None => "customers with a plan and recorded usage".to_owned(),
        };
        let loads = [
            ("checks/s with a request ID, kept for 10 minutes", sustains.request_ids_per_second),
            ("checks/s with an Idempotency-Key", sustains.idempotency_keys_per_second),
            ("one-hour reservations/s, settled promptly", sustains.hour_reservations_per_second),
            ("plain keys", sustains.keys),
            (customers.as_str(), sustains.customers),
        ];
        let budgets = [
            ("keys", count(held.keys)),
            ("sliding logs, reservations and usage", bytes(held.bytes)),
            ("request IDs and idempotency keys", bytes(held.idempotency_keys)),
            ("handles", bytes(held.handles)),
        ];
        format!(
            "{health}\nthe memory sustains any one of these loads, for one policy or principal:\n{}{advice}\n\n{}",
            columns(["LOAD", "ABOUT"], &["ABOUT"], loads.map(|(load, most)| [load.to_owned(), count(most)]).into()),
            columns(["BUDGET", "HELD NOW"], &["HELD NOW"], budgets.map(|(name, held)| [name.to_owned(), held]).into()),
        )
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1;
    use serde_json::json;

    use super::*;
    use crate::views::fixtures::{kill, status};

    /// Returns three nodes and three equal shards, with the ceilings of 1 GiB of state.
    fn cluster() -> v1::ClusterStatusResponse {
        let mut status = status(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
        let budgets = [(1_000, 3_728_270), (1 << 10, 256 << 20), (1 << 20, 256 << 20), (72, 256 << 20)];
        for replica in status.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
            replica.budgets =
                budgets.map(|(held, ceiling)| v1::BudgetStatus { held, ceiling, ..Default::default() }).into();
        }
        status
    }

    fn view(status: v1::ClusterStatusResponse) -> HealthWithCapacity {
        let mut status = ClusterStatus::from_proto(status);
        for (at, shard) in (0..).zip(&mut status.shards) {
            shard.first = u64::MAX / 3 * at;
            shard.last = shard.first + u64::MAX / 3 - 1;
        }
        let health = HealthView { healthy: true, ..HealthView::default() };
        HealthWithCapacity { health, capacity: CapacityView::new(&status, 0) }
    }

    #[test]
    fn cluster_sustains_the_documented_loads_up_to_its_cap() {
        let cases = [((800 << 20) / 3, 13_508, Bottleneck::Memory), (1536 << 20, 77_807, Bottleneck::Shards)];
        for (ceiling, rate, bottleneck) in cases {
            let mut status = cluster();
            for replica in status.shards.iter_mut().flat_map(|shard| &mut shard.replicas) {
                replica.budgets[2].ceiling = ceiling;
            }
            let CapacityView::Known { sustains, limited_by, .. } = view(status).capacity else {
                panic!("all nodes report")
            };
            assert_eq!((sustains.request_ids_per_second, limited_by), (rate, bottleneck));
        }
    }

    #[test]
    fn capacity_renders_as_text_and_json() {
        let view = view(cluster());
        let capacity = json!({
            "sustains": {
                "request_ids_per_second": 12_967, "idempotency_keys_per_second": 8_127,
                "hour_reservations_per_second": 2_761, "keys": 9_942_051, "customers": 1_009_003,
            },
            "held": {"keys": 3_000, "bytes": 3_072, "idempotency_keys": 3_145_728, "handles": 216},
            "limited_by": "memory",
        });
        assert_eq!(json!(view), json!({"healthy": true, "problems": [], "capacity": capacity}));
        let expected = "healthy

the memory sustains any one of these loads, for one policy or principal:
LOAD                                                 ABOUT
checks/s with a request ID, kept for 10 minutes     12,967
checks/s with an Idempotency-Key                     8,127
one-hour reservations/s, settled promptly            2,761
plain keys                                       9,942,051
customers with a plan and recorded usage         1,009,003
to sustain more, raise memory.state_bytes or add nodes

BUDGET                                HELD NOW
keys                                     3,000
sliding logs, reservations and usage     3 KiB
request IDs and idempotency keys         3 MiB
handles                                  216 B
";
        assert_eq!(view.table(), expected);
        assert_eq!(json!(Bottleneck::Shards), "shards");
        assert_eq!(
            Bottleneck::Shards.advice(),
            "the number of shards limits the rates, and not the memory; shards split as they fill, unless auto_split \
             is off, or with `quorate cluster reshard`"
        );
    }

    #[test]
    fn smallest_replica_that_reports_sets_the_capacity() {
        let mut status = cluster();
        status.shards[1].replicas[1].budgets[1].ceiling /= 2;
        status.shards[2].replicas[1].budgets[2].ceiling /= 2;
        kill(&mut status, 1);
        let CapacityView::Known { sustains, limited_by, .. } = view(status).capacity else {
            panic!("two nodes report")
        };
        assert_eq!(limited_by, Bottleneck::Memory);
        assert_eq!((sustains.request_ids_per_second, sustains.customers, sustains.keys), (6_483, 539_027, 9_942_051));
    }

    #[test]
    fn kept_totals_count_against_the_customers() {
        let kept = |window: &str, keep: &str| {
            let text = format!(
                "[[policy]]\nname = 'p'\nalgorithm = 'fixed_window'\nlimit = 1\nrecord_usage = true\n{window}\n{keep}"
            );
            kept_totals(quorate_core::policy::file::parse_file(&text, "test").unwrap().defs.iter())
        };
        assert_eq!(kept("calendar = 'day'", "keep_usage = '90d'"), 90);
        assert_eq!([kept("window = '1s'", "keep_usage = '1d'"), kept("window = '1s'", "")], [400, 0]);
        let mut shards = ClusterStatus::from_proto(cluster()).shards;
        shards.truncate(1);
        (shards[0].first, shards[0].last) = (0, u64::MAX);
        assert_eq!([0, 4, 90].map(|kept| Loads::of(&shards, kept).customers), [336_334, 336_334, 23_174]);
    }

    #[test]
    fn unknown_capacity_comes_with_its_reason() {
        let mut status = cluster();
        status.shards[1].replicas.iter_mut().for_each(|replica| replica.budgets.clear());
        let reason = "no replica of shard 2 reports its memory; retry once the shard is serving";
        assert_eq!(json!(view(status).capacity), json!({"unknown": reason}));
    }
}
