//! Checker `it comes back` (liveness): after all faults are healed, the replicas converge and every client is served.
//! A leader that commits entries also installs the policies that its node knows, without waiting for the faults to end.

use std::collections::BTreeMap;

use quorate_client::ErrorKind;
use quorate_core::{GroupId, NodeId, PolicyVersion, ShardEntry, ShardVersion};
use quorate_node::internals::control::{ControlState, MembershipState, ShardInfo};
use quorate_node::internals::log::EntryKind;
use quorate_proto::v1::ReplicaStatus;

use super::observations::Observations;
use super::{CheckResult, versions};
use crate::common::layout::{MachineId, machine_of};
use crate::workload::application::FINAL_KEY_PREFIX;
use crate::workload::history::{Op, Outcome};

/// The number of polls with newly applied entries after which a leader must have installed newer policies.
const POLICY_DEADLINE_POLLS: u32 = 12;

/// Checks that one shard replica, while it leads, keeps up with its node's policies. Covers one boot of the node.
#[derive(Debug, Default)]
pub struct PolicyLagCheck {
    /// The replica's term, policy version and applied index at the last poll.
    last: (u64, u64, u64),
    /// The number of polls in which it applied entries as the leader, but kept its outdated policies.
    lagging: u32,
}

impl PolicyLagCheck {
    /// Records one poll of a replica on the node `me`, which knows the policy version `newest`.
    pub fn poll(&mut self, replica: &ReplicaStatus, me: NodeId, newest: PolicyVersion) -> CheckResult {
        let (term, version, applied) =
            std::mem::replace(&mut self.last, (replica.term, replica.policy_version, replica.applied_index));
        if replica.leader != me.0 || (term, version) != (replica.term, replica.policy_version) || version >= newest.0 {
            self.lagging = 0;
        } else if applied < replica.applied_index {
            self.lagging += 1;
            if self.lagging == POLICY_DEADLINE_POLLS {
                let shard = replica.shard;
                return Err(format!(
                    "{me} keeps committing entries of s{shard} in term {term}, but not the policies {newest}"
                ));
            }
        }
        Ok(())
    }
}

/// Describes how the cluster differs from its converged state, or returns `None` if it has converged. Converged means
/// that every node is a full member, no shard is moving, all replicas have applied the same log and the newest
/// policies, every shard is at the cluster version and has closed its escrow, and leaderships are balanced. Simulated
/// nodes report no load, so without `spread_leaders`, one node leads all shards if every node holds them all. The
/// nodes on the machines in `backing_off` may still lead too few shards.
pub fn unconverged(
    seen: &Observations,
    state: &ControlState,
    spread_leaders: bool,
    backing_off: &[MachineId],
) -> Option<String> {
    if let Some(node) = state.nodes.values().find(|node| node.standing != MembershipState::Member) {
        return Some(format!("{} is still {:?}", node.id, node.standing));
    }
    let wanted = (state.replicas as usize).min(state.nodes.len());
    if let Some(shard) = state.shards.iter().find(|shard| shard.moving || shard.replicas.len() != wanted) {
        return Some(format!("{shard:?} is still moving or has the wrong number of replicas"));
    }
    let everywhere = (GroupId::CONTROL, state.nodes.keys().copied().collect::<Vec<_>>());
    let shards = state.shards.iter().map(|shard| (GroupId::from(shard.id), shard.replicas.clone()));
    let mut leads: BTreeMap<NodeId, u128> = state.nodes.keys().map(|node| (*node, 0)).collect();
    for (group, nodes) in shards.chain([everywhere]) {
        let last = seen.logs.get(&group).and_then(|log| log.keys().next_back()).copied();
        let machines = nodes.iter().filter_map(|node| machine_of(&state.nodes.get(node)?.address));
        let (mut newest, mut applied, mut policies) = ((0, 0), Vec::new(), Vec::new());
        for machine_id in machines {
            applied.push(seen.applied.get(&(group, machine_id)).copied());
            policies.push(seen.policies.get(&(group, machine_id)).copied().unwrap_or_default());
            newest = newest.max(seen.reported_leaders.get(&(group, machine_id)).copied().unwrap_or_default());
        }
        if last.is_none() || applied.iter().any(|applied| *applied != last) {
            return Some(format!(
                "the replicas of {group} have not converged: applied indexes {applied:?}, last index {last:?}"
            ));
        }
        if group != GroupId::CONTROL {
            let agreed = state.policy_defs().version().0;
            if policies.iter().any(|version| *version != agreed) {
                return Some(format!(
                    "the replicas of {group} have the policy versions {policies:?}, but the cluster's version is {agreed}"
                ));
            }
            let version = ShardVersion::for_cluster(state.cluster_version);
            if !versions::has_reached(seen, group, version) {
                return Some(format!("{group} has not been upgraded to version {version}"));
            }
            if has_open_escrow(seen, group) {
                return Some(format!("the escrow of {group} is still open"));
            }
            *leads.entry(NodeId(newest.1)).or_default() +=
                group.shard().and_then(|id| state.shard(id)).map_or(0, width);
        }
    }
    let machine = |node: &NodeId| machine_of(&state.nodes.get(node)?.address);
    let is_due = |(node, _): &(&NodeId, &u128)| machine(node).is_none_or(|machine| !backing_off.contains(&machine));
    if !spread_leaders && wanted == state.nodes.len() {
        let most = leads.values().max()?;
        let is_together = leads.values().sum::<u128>() == *most && !leads.contains_key(&NodeId(0));
        let must_wait = !leads.iter().filter(is_due).any(|(_, led)| led == most);
        return (!is_together && !must_wait).then(|| format!("the leaderships are not on one node: {leads:?}"));
    }
    let (most, fewest) = (leads.values().max()?, leads.iter().filter(is_due).map(|(_, count)| count).min()?);
    // Only equally wide shards are passed along a chain of nodes, so a mix of widths may stay less even.
    let (narrowest, widest) = (state.shards.iter().map(width).min()?, state.shards.iter().map(width).max()?);
    let allowed = if widest < narrowest * 3 / 2 { widest * 3 / 2 } else { widest * 5 / 2 };
    (most - fewest > allowed).then(|| format!("the leaderships are not balanced: {leads:?}"))
}

fn width(shard: &ShardInfo) -> u128 {
    (shard.arc.end_inclusive - shard.arc.start).into()
}

/// Returns whether the last observed proposal of `group` leaves its escrow open.
fn has_open_escrow(seen: &Observations, group: GroupId) -> bool {
    let mut newest_first = seen.logs.get(&group).into_iter().flat_map(|log| log.values().rev());
    let last = newest_first.find(|entry| entry.kind == EntryKind::Proposal as u8);
    let last = last.and_then(|entry| ShardEntry::decode(&entry.payload).ok());
    match last {
        Some(ShardEntry::OpenEscrow { .. } | ShardEntry::OpenEscrowFor { .. }) => true,
        Some(steps @ ShardEntry::Steps(_)) => steps.sequence().is_some(),
        _ => false,
    }
}

/// Checks that the cluster decided all final calls, from new clients and from those that ran during the faults.
/// `TableFull` also counts as a response; [`bounded`](super::bounded) checks that the table really was full.
pub fn served(ops: &[Op]) -> CheckResult {
    let is_last =
        |op: &&Op| op.call.limits().first().is_some_and(|requested| requested.key.starts_with(FINAL_KEY_PREFIX));
    let is_answered =
        |outcome: &Outcome| matches!(outcome, Outcome::Decided(_) | Outcome::Failed { kind: ErrorKind::TableFull, .. });
    match ops.iter().filter(is_last).find(|op| !is_answered(&op.outcome)) {
        Some(op) => Err(format!("after all faults were healed, {:?} returned {:?}", op.call, op.outcome)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::common::coverage::Coverage;
    use crate::common::runtime::runtime;
    use crate::common::trace::Trace;
    use crate::environment::net::Net;
    use crate::environment::nodes::Nodes;
    use crate::environment::tap::Tap;
    use crate::environment::wire::SimWire;
    use crate::workload::application::Application;
    use crate::workload::history::{Call, History, LimitRequest};
    use crate::workload::mix::Workload;
    use crate::workload::policies::TAGS;

    #[test]
    fn leader_that_commits_entries_but_not_the_policies_is_a_violation() {
        let fails = |leader, newest, progress: u64| {
            let mut check = PolicyLagCheck::default();
            (0..100u64).any(|poll| {
                let replica =
                    ReplicaStatus { leader, policy_version: 1, applied_index: poll * progress, ..Default::default() };
                check.poll(&replica, NodeId(1), PolicyVersion(newest)).is_err()
            })
        };
        assert!(fails(1, 2, 1));
        assert!(!fails(2, 2, 1) && !fails(1, 1, 1) && !fails(1, 2, 0));
    }

    #[test]
    fn unanswered_final_call_is_a_violation() {
        let op = |client, key: &str, outcome| {
            let call = Call::Peek(LimitRequest {
                policy: TAGS,
                key: key.to_owned(),
                cost: 1,
                limit: None,
                extras: Default::default(),
            });
            Op { client, started_at: 0, ended_at: Some(1), call, tag: None, outcome }
        };
        let decided = || Outcome::of(&quorate_client::Decision::default());
        let before = op(0, "early", Outcome::Abandoned);
        assert_eq!(served(&[before, op(0, "last 1 of 0", decided()), op(6, "last 1", decided())]), Ok(()));
        assert!(served(&[op(0, "last 1 of 0", Outcome::Abandoned), op(6, "last 1", decided())]).is_err());
    }

    #[test]
    fn client_that_never_connects_is_a_violation() {
        let (history, coverage) = (History::new(Trace::default()), Coverage::default());
        let wire = SimWire {
            machine_id: 1,
            net: Net::new(1, 2, coverage.clone()),
            nodes: Nodes::default(),
            dead: Arc::default(),
            tap: Tap::default(),
        };
        runtime(1).block_on(async {
            let app = Application {
                index: 3,
                floods: false,
                bursts: false,
                operates: false,
                reserves_apart: false,
                starts_upgraded: false,
                workload: Workload::Mixed,
                nodes: 1,
                wire,
                coverage,
                history: history.clone(),
                stop: Arc::default(),
                time_origin: (0, Instant::now()),
            };
            app.run(1, vec![Duration::from_secs(600)]).await;
        });
        assert!(served(&history.ops()).unwrap_err().contains("last 0 of 3"));
    }
}
