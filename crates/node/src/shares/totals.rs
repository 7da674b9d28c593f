//! Adds up each owner's use of each budget.
//!
//! Amounts count only on a shard's leader, so that the sum over all nodes counts each key once.

use std::collections::BTreeMap;

use quorate_core::{Owner, PolicyId};
use quorate_proto::v1;
use quorate_proto::v1::memory_pressure::Budget;

use super::ReplicaShares;

/// One owner's use of one budget on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    /// The keys or bytes in the shards that this node leads.
    pub(crate) held: u64,
    /// The highest percentage of its share that the owner holds in any of this node's replicas.
    pub(crate) percent: u64,
}

/// The use of all budgets on this node.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    led: Vec<u32>,
    budgets: BTreeMap<Budget, BTreeMap<Owner, Total>>,
}

impl Totals {
    pub(crate) fn of(replicas: impl IntoIterator<Item = ReplicaShares>) -> Totals {
        let mut totals = Totals::default();
        for replica in replicas {
            totals.led.extend(replica.is_leader.then_some(replica.shard.0));
            for share in replica.shares.into_iter().filter(|share| share.held > 0) {
                let percent = share.percent();
                let total = totals.budgets.entry(share.budget).or_default().entry(share.owner).or_default();
                total.held += if replica.is_leader { share.held } else { 0 };
                total.percent = total.percent.max(percent);
            }
        }
        totals
    }

    /// Returns a policy's use of `budget`, or `None` if it has none in any replica.
    pub(crate) fn policy(&self, budget: Budget, policy: PolicyId) -> Option<Total> {
        self.budgets.get(&budget)?.get(&Owner::Policy(policy)).copied()
    }

    /// Returns the principals that use `budget`, sorted by name.
    pub(crate) fn principals(&self, budget: Budget) -> impl Iterator<Item = (&str, Total)> {
        self.budgets.get(&budget).into_iter().flatten().filter_map(|(owner, total)| match owner {
            Owner::Principal(name) => Some((&**name, *total)),
            _ => None,
        })
    }

    /// Returns the keys and bytes of each policy in the shards that this node leads.
    pub(crate) fn report(&self) -> v1::MemoryReport {
        let mut policies: BTreeMap<u32, v1::PolicyMemory> = BTreeMap::new();
        for (budget, owners) in &self.budgets {
            for (owner, total) in owners.iter().filter(|(_, total)| total.held > 0) {
                let &Owner::Policy(PolicyId(policy)) = owner else { continue };
                let memory = policies.entry(policy).or_insert(v1::PolicyMemory { policy, keys: 0, bytes: 0 });
                *(if *budget == Budget::Keys { &mut memory.keys } else { &mut memory.bytes }) += total.held;
            }
        }
        let policies = policies.into_values().collect();
        v1::MemoryReport { policies, shards: self.led.clone(), uncounted_shards: Vec::new() }
    }
}
