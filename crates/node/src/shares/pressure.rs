//! Finds the policies and principals that are at or near their share of a memory budget.
//!
//! Followers report too, because they apply the same refusals as their leader. So a report survives a failover.
//!
//! Invariant: the result has a fixed maximum size, however many policies and principals there are.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_core::text::escape;
use quorate_core::{Mode, OnFull, Owner};
use quorate_proto::v1::memory_pressure::{Budget, Owner as WireOwner, State};
use quorate_proto::v1::{MemoryPressure, NodeProblem};

use super::{OwnerUse, ReplicaShares};
use crate::caps;

/// The code of the advice that names the most urgent owner.
pub(crate) const PRESSURE_ADVICE: &str = "memory_pressure";

/// The owners that need an operator.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    /// The most urgent owners of each budget, the most urgent first.
    pub(crate) listed: Vec<MemoryPressure>,
    /// The number of further entries.
    pub(crate) unlisted: u32,
}

impl Pressure {
    pub(crate) fn of(replicas: impl IntoIterator<Item = ReplicaShares>) -> Pressure {
        // Each entry comes with the percentage that its `held` and `most` stand for.
        let mut owners: BTreeMap<(Budget, Owner), (MemoryPressure, u64)> = BTreeMap::new();
        for replica in replicas {
            for share in &replica.shares {
                let Some(new) = assess(&replica, share) else { continue };
                let (known, percent) = owners.entry((share.budget, share.owner.clone())).or_default();
                if known.shards.is_empty() || new.state > known.state {
                    (*known, *percent) = (new, share.percent());
                } else if new.state == known.state {
                    known.shards.push(replica.shard.0);
                    known.refused_ago_us = known.refused_ago_us.min(new.refused_ago_us);
                    if share.percent() > *percent {
                        (known.held, known.most, *percent) = (new.held, new.most, share.percent());
                    }
                }
            }
        }
        let mut listed: Vec<MemoryPressure> = owners.into_values().map(|(entry, _)| entry).collect();
        // The largest owners come first, because they are the cause if small ones find no space either.
        listed.sort_by_key(|entry| Reverse((entry.state, entry.held)));
        let (all, mut counts) = (listed.len(), BTreeMap::new());
        listed.retain(|entry| {
            let count: &mut usize = counts.entry(entry.budget).or_default();
            *count += 1;
            *count <= caps::STATUS_OWNERS_PER_BUDGET
        });
        Pressure { unlisted: (all - listed.len()) as u32, listed }
    }

    /// Names the most urgent owner, for tools and relaying nodes that do not know `NodeStatus.memory_pressure`.
    pub(crate) fn advice(&self) -> Option<NodeProblem> {
        let first = self.listed.first()?;
        let owner = match first.owner.as_ref()? {
            WireOwner::Policy(name) => format!("policy {name}"),
            WireOwner::Principal(name) if name.is_empty() => "an unknown principal".to_owned(),
            WireOwner::Principal(name) => format!("principal {}", escape::line(name)),
        };
        let verb = if first.state() == State::NearlyFull { "has nearly used" } else { "has used" };
        Some(NodeProblem::new(
            PRESSURE_ADVICE,
            format!("{owner} {verb} its share of a shard's memory"),
            "raise `memory.state_bytes` on all nodes, or upgrade the tool and all nodes for details",
        ))
    }
}

/// Returns the entry for one share, or `None` if it needs no attention.
fn assess(replica: &ReplicaShares, share: &OwnerUse) -> Option<MemoryPressure> {
    let refused_ago = share.refused_at.map(|at| replica.now.0.saturating_sub(at.0).max(0));
    let refused_ago = refused_ago.filter(|ago| *ago < caps::MEMORY_REFUSAL_TTL.0);
    if refused_ago.is_none() && (share.held == 0 || share.percent() < caps::SHARE_NEARLY_FULL_PERCENT) {
        return None;
    }
    let (owner, when_full) = match &share.owner {
        Owner::Policy(id) => {
            let policy = replica.policies.get(*id)?;
            let when_full = match (policy.mode, policy.on_full) {
                (Mode::Enforce, OnFull::Refuse) => State::Refused,
                (Mode::Enforce, OnFull::Evict) => State::Evicting,
                (Mode::Shadow | Mode::Disabled, _) => State::Uncounted,
            };
            (WireOwner::Policy(policy.name.clone()), when_full)
        }
        Owner::Principal(name) => (WireOwner::Principal(name.to_string()), State::Refused),
        _ => return None,
    };
    Some(MemoryPressure {
        budget: share.budget.into(),
        owner: Some(owner),
        state: if refused_ago.is_some() { when_full } else { State::NearlyFull }.into(),
        shards: vec![replica.shard.0],
        held: share.held,
        most: share.most,
        refused_ago_us: refused_ago.map(i64::unsigned_abs),
    })
}
