//! The memory that policies and principals hold, and the reports of those that reach their share.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::{PolicyId, ShardId, ShardVersion};
use quorate_proto::v1::memory_pressure::{Budget, Owner, State};
use quorate_proto::{rpc, v1};

use super::Admin;
use super::call::Idempotency;
use crate::error::Error;

/// The memory that a cluster's policies hold. Returned by [`Admin::memory_use`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryUse {
    /// The policies that hold anything in the `shards`.
    pub policies: BTreeMap<PolicyId, PolicyMemory>,
    /// The shards that are counted.
    pub shards: Vec<ShardId>,
    /// The shards that are not counted, because no leader reported them.
    pub uncounted_shards: Vec<ShardId>,
}

/// The memory of one policy. Each shard counts once, however many replicas it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyMemory {
    /// The number of keys, including expired ones that are not swept yet.
    pub keys: u64,
    /// The bytes of the policy's sliding logs, reservations, permits, overrides and blocks.
    pub bytes: u64,
}

/// A policy or principal that is at or near its share of one memory budget, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryPressure {
    /// The budget.
    pub budget: MemoryBudget,
    /// The policy or principal.
    pub owner: MemoryOwner,
    /// The most urgent state that the owner has in any of the node's replicas.
    pub state: PressureState,
    /// The shards in which the owner has that state.
    pub shards: Vec<ShardId>,
    /// The owner's use of the budget in the fullest of the `shards`: keys for [`MemoryBudget::Keys`], otherwise bytes.
    pub held: u64,
    /// The most that the owner could hold there while the others hold what they do now. It may be below `held`.
    pub most: u64,
    /// The time since the owner last got no more memory, if that was within the last 5 minutes.
    pub refused_ago: Option<Duration>,
}

/// A replica's use of one memory budget: keys for [`MemoryBudget::Keys`], otherwise bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BudgetStatus {
    /// The budget.
    pub budget: MemoryBudget,
    /// The use by all owners.
    pub held: u64,
    /// The budget's current size, which follows its use.
    pub bound: u64,
    /// The size that the replica's node could give the budget if it were the only one in use, evenly over the ring.
    pub ceiling: u64,
    /// The most that one shard can hold at the cluster's version, however much memory its nodes have.
    pub cap: u64,
}

impl BudgetStatus {
    /// Converts a replica's budgets, which are identified by their position.
    pub(super) fn from_proto(budgets: &[v1::BudgetStatus], version: ShardVersion) -> Vec<BudgetStatus> {
        let order = [MemoryBudget::Keys, MemoryBudget::Bytes, MemoryBudget::IdempotencyKeys, MemoryBudget::Handles];
        let caps = quorate_core::Budget::ALL.map(|budget| budget.cap_at(version));
        let named = order.into_iter().zip(caps).zip(budgets);
        named
            .map(|((budget, cap), &v1::BudgetStatus { held, bound, ceiling, .. })| BudgetStatus {
                budget,
                held,
                bound,
                ceiling,
                cap,
            })
            .collect()
    }
}

/// One of a shard's memory budgets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum MemoryBudget {
    /// The number of keys.
    Keys,
    /// The bytes of sliding logs, reservations, permits, overrides and blocks.
    Bytes,
    /// The bytes of the records of request IDs and idempotency keys.
    IdempotencyKeys,
    /// The bytes of the records of handles.
    Handles,
    /// A budget that this release does not know.
    Other,
}

impl MemoryBudget {
    /// Returns the variant's name in snake case, as in the labels of metrics.
    ///
    /// ```
    /// assert_eq!(quorate_client::admin::MemoryBudget::IdempotencyKeys.as_str(), "idempotency_keys");
    /// ```
    pub fn as_str(self) -> &'static str {
        match self {
            MemoryBudget::Keys => "keys",
            MemoryBudget::Bytes => "bytes",
            MemoryBudget::IdempotencyKeys => "idempotency_keys",
            MemoryBudget::Handles => "handles",
            MemoryBudget::Other => "other",
        }
    }
}

/// The holder of a share of a memory budget.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum MemoryOwner {
    /// A policy, by its name.
    Policy(String),
    /// A principal: `token:NAME`, `cert:NAME` or `anonymous`. Empty for records that were stored without one.
    Principal(String),
}

/// The consequence of an owner's memory use, in the order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum PressureState {
    /// The owner holds at least 80% of its share.
    NearlyFull,
    /// The policy is not enforced, and charges were skipped.
    Uncounted,
    /// The policy has `on_full = "evict"`, and evicted keys if it could.
    Evicting,
    /// Calls were refused.
    Refused,
}

impl Admin {
    /// Returns the keys and bytes that each policy holds.
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// let keys: u64 = admin.memory_use().await?.policies.values().map(|policy| policy.keys).sum();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if the nodes are in no cluster.
    pub async fn memory_use(&self) -> Result<MemoryUse, Error> {
        let answer = self.call(Idempotency::ReadOnly, v1::MemoryRequest {}, rpc::monitoring::MEMORY).await;
        let v1::MemoryReport { policies, shards, uncounted_shards } = answer?;
        let policy = |v1::PolicyMemory { policy, keys, bytes }| (PolicyId(policy), PolicyMemory { keys, bytes });
        Ok(MemoryUse {
            policies: policies.into_iter().map(policy).collect(),
            shards: shards.into_iter().map(ShardId).collect(),
            uncounted_shards: uncounted_shards.into_iter().map(ShardId).collect(),
        })
    }
}

impl MemoryPressure {
    /// Returns `None` for a kind of owner that this release does not know.
    pub(super) fn from_proto(entry: v1::MemoryPressure) -> Option<MemoryPressure> {
        Some(MemoryPressure {
            budget: match entry.budget() {
                Budget::Keys => MemoryBudget::Keys,
                Budget::Bytes => MemoryBudget::Bytes,
                Budget::IdempotencyKeys => MemoryBudget::IdempotencyKeys,
                Budget::Handles => MemoryBudget::Handles,
                Budget::Unspecified => MemoryBudget::Other,
            },
            state: match entry.state() {
                State::NearlyFull => PressureState::NearlyFull,
                State::Uncounted => PressureState::Uncounted,
                State::Evicting => PressureState::Evicting,
                State::Refused => PressureState::Refused,
            },
            owner: match entry.owner? {
                Owner::Policy(name) => MemoryOwner::Policy(name),
                Owner::Principal(name) => MemoryOwner::Principal(name),
            },
            shards: entry.shards.into_iter().map(ShardId).collect(),
            held: entry.held,
            most: entry.most,
            refused_ago: entry.refused_ago_us.map(Duration::from_micros),
        })
    }
}
