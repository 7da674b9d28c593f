//! Summarizes the memory that policies and principals hold in this node's replicas.
//!
//! `pressure` finds the owners that need an operator, for the node's status. `totals` adds up each owner's use, for the
//! metrics and `quorate policy ls`. Both are pure functions of [`ReplicaShares`], and take one replica at a time.

mod pressure;
#[cfg(test)]
pub(crate) mod tests;
mod totals;

use quorate_core::{Budget, Owner, PolicyDefs, Shard, ShardId, Stamp};
use quorate_proto::v1::memory_pressure::Budget as WireBudget;

pub(crate) use self::pressure::{PRESSURE_ADVICE, Pressure};
pub(crate) use self::totals::{Total, Totals};

/// The shares of one replica.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaShares {
    shard: ShardId,
    is_leader: bool,
    /// The cluster's time, or the shard's if that is later.
    now: Stamp,
    policies: PolicyDefs,
    shares: Vec<OwnerUse>,
}

/// A [`quorate_core::MemoryShare`] of a budget that the protocol knows.
#[derive(Clone, Debug)]
struct OwnerUse {
    budget: WireBudget,
    owner: Owner,
    held: u64,
    most: u64,
    refused_at: Option<Stamp>,
}

impl ReplicaShares {
    /// Reads the shares of `shard` at its time `now`.
    pub(crate) fn read(shard: &Shard, is_leader: bool, now: Stamp) -> ReplicaShares {
        let shares = shard.inspect().memory_shares().into_iter().filter_map(|share| {
            let budget = match share.budget {
                Budget::Keys => WireBudget::Keys,
                Budget::LogBytes => WireBudget::Bytes,
                Budget::IdempotencyKeys => WireBudget::IdempotencyKeys,
                Budget::Handles => WireBudget::Handles,
                _ => return None,
            };
            Some(OwnerUse {
                budget,
                owner: share.owner,
                held: share.held,
                most: share.most,
                refused_at: share.refused_at,
            })
        });
        let (now, policies) = (now.max(shard.stamp()), shard.policy_defs().clone());
        ReplicaShares { shard: shard.id(), is_leader, now, policies, shares: shares.collect() }
    }
}

impl OwnerUse {
    /// Returns the part of its share that the owner holds, in whole percent and at most 100.
    fn percent(&self) -> u64 {
        self.held.saturating_mul(100).checked_div(self.most).map_or(100, |percent| percent.min(100))
    }
}
