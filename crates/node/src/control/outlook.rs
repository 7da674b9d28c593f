//! Judges a step together with the moves and removals that the cluster has accepted, but not finished.
//!
//! [`Majority`] knows only a group's present voters. Two steps that are each harmless for those can be harmful together.

use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;

use super::majority::{Harm, Majority};
use super::placement::repair::is_down;
use super::state::ControlState;

/// The first group that a step would harm, and how.
type Verdict = Result<(), (GroupId, Harm)>;

/// Returns whether `node` responds, and its disk does not hang.
pub(crate) fn is_up(status: &v1::ClusterStatusResponse, node: NodeId) -> bool {
    status.nodes.iter().any(|one| one.id == node.0 && !is_down(one))
}

/// Fails if a group would serve worse whichever nodes took the place of `node`, which is leaving in `state`. If no node
/// can take it yet, the removal only waits.
pub(crate) fn ensure_removable(state: &ControlState, status: &v1::ClusterStatusResponse, node: NodeId) -> Verdict {
    for group in Majority::on(status, node) {
        if group.lacks_evidence() {
            return Err((group.id(), Harm::NoEvidence));
        }
        let choices = match group.id().shard().and_then(|shard| state.shard(shard)) {
            Some(shard) if shard.replicas.contains(&node) => {
                let voters = after_other_removals(state, status, group, &shard.replicas, node);
                choices(state, status, &voters, node)
            }
            None if group.voters().contains(&node) => {
                vec![state.next_voters(&group.voters(), |node| is_up(status, node)).into_iter().collect()]
            }
            _ => continue,
        };
        let harms: Option<Vec<Harm>> = choices.iter().map(|voters| group.ensure_can_change_to(voters).err()).collect();
        if let Some(&[harm, ..]) = harms.as_deref() {
            return Err((group.id(), harm));
        }
    }
    Ok(())
}

/// Fails if a move or removal in progress is harmless now, but would not be once `node` has stopped.
pub(crate) fn ensure_accepted_steps_can_spare(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    node: NodeId,
) -> Verdict {
    let judge = |stops: bool| {
        let mut status = status.clone();
        status.nodes.iter_mut().filter(|one| one.id == node.0).for_each(|one| one.stops = stops);
        judge_accepted_steps(state, &status)
    };
    judge(false).into_iter().zip(judge(true)).filter(|(now, _)| now.is_ok()).try_for_each(|(_, then)| then)
}

fn judge_accepted_steps(state: &ControlState, status: &v1::ClusterStatusResponse) -> Vec<Verdict> {
    let moves = state.shards.iter().filter(|shard| shard.moving).filter_map(|shard| {
        let group = Majority::of(status, shard.id.into())?;
        Some(group.ensure_can_change_to(&shard.replicas).map_err(|harm| (group.id(), harm)))
    });
    let leaving = state.nodes.values().filter(|node| node.is_leaving());
    moves.chain(leaving.map(|node| ensure_removable(state, status, node.id))).collect()
}

fn is_leaving(state: &ControlState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|info| info.is_leaving())
}

/// Returns a shard's `replicas` once each leaving node but `node` has been replaced, if that can be done without harm.
fn after_other_removals(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    group: Majority<'_>,
    replicas: &[NodeId],
    node: NodeId,
) -> Vec<NodeId> {
    let mut voters = replicas.to_vec();
    for other in replicas.iter().filter(|other| **other != node && is_leaving(state, **other)) {
        let mut choices = choices(state, status, &voters, *other).into_iter();
        if let Some(harmless) = choices.find(|voters| group.ensure_can_change_to(voters).is_ok()) {
            voters = harmless;
        }
    }
    voters
}

/// Returns the replicas that a shard on `voters` can have once `node` has left.
fn choices(
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    voters: &[NodeId],
    node: NodeId,
) -> Vec<Vec<NodeId>> {
    let others = || voters.iter().copied().filter(|voter| *voter != node);
    let free = || state.live_members().map(|member| member.id).filter(|member| !voters.contains(member));
    if free().next().is_none() && voters.len().is_multiple_of(2) && others().all(|other| is_up(status, other)) {
        return vec![others().collect()];
    }
    free().filter(|heir| is_up(status, *heir)).map(|heir| others().chain([heir]).collect()).collect()
}

#[cfg(test)]
mod tests {
    use quorate_core::ShardId;

    use super::*;
    use crate::control::ControlCommand;
    use crate::control::state::tests::sample_state;
    use crate::services::admin::assemble;

    /// Returns a cluster of `count` nodes whose shards are all on n1 to n3.
    fn cluster(count: u64) -> ControlState {
        let mut state = sample_state();
        for id in 4..=count {
            state.apply(ControlCommand::AddNode { address: format!("node-{id}:7600"), zone: String::new() });
            state.apply(ControlCommand::NodeArrived(NodeId(id)));
        }
        state
    }

    /// Returns the status in which n1 to n3 vote, and `fault` has changed each node's report, or withheld it.
    fn status(state: &ControlState, fault: impl Fn(u64, &mut v1::NodeStatus) -> bool) -> v1::ClusterStatusResponse {
        let answer = |node: NodeId| {
            let groups = [0].into_iter().chain(state.shards_of(node).map(|shard| shard.id.0));
            let voters = vec![v1::VoterSet { nodes: vec![1, 2, 3] }];
            let replica = |shard| v1::ReplicaStatus { shard, voters: voters.clone(), ..Default::default() };
            let replicas = groups.map(replica).collect();
            let mut status = v1::NodeStatus { replicas, deadline_us: 50_000, ..Default::default() };
            (node, if fault(node.0, &mut status) { Ok(status) } else { Err("connection refused".to_owned()) })
        };
        assemble(state, state.nodes.keys().copied().map(answer).collect())
    }

    fn with_slow_newcomers(state: &ControlState) -> v1::ClusterStatusResponse {
        status(state, |node, status| {
            status.sync_us = if node > 3 { 300_000 } else { 0 };
            true
        })
    }

    fn leave(state: &mut ControlState, node: u64) {
        state.apply(ControlCommand::RemoveNode { node: NodeId(node), heir: None, undo: false });
    }

    #[test]
    fn removal_is_refused_only_if_every_heir_leaves_a_group_worse_off() {
        // n2 is down, and the links of n1 to `cut` are broken.
        let remove_n3 = |nodes, cut: &[u64]| {
            let mut state = cluster(nodes);
            let status = status(&state, |node, status| {
                status.broken_links = if node == 1 { cut.to_vec() } else { Vec::new() };
                node != 2
            });
            leave(&mut state, 3);
            ensure_removable(&state, &status, NodeId(3)).map_err(|(_, harm)| harm)
        };
        assert_eq!(remove_n3(3, &[]), Ok(()), "the removal waits for a fourth node");
        assert_eq!(remove_n3(4, &[]), Ok(()));
        assert_eq!(remove_n3(4, &[4]), Err(Harm::BrokenLink(NodeId(1), NodeId(4))));
    }

    #[test]
    fn second_step_cannot_count_on_a_node_that_the_first_takes_away() {
        let mut state = cluster(5);
        let (status, shard) = (with_slow_newcomers(&state), ShardId(1));
        let drain = |state: &ControlState, node| {
            ensure_accepted_steps_can_spare(state, &status, NodeId(node)).map_err(|(_, harm)| harm)
        };
        assert_eq!(drain(&state, 1), Ok(()));
        let needs_n4 = Err(Harm::SickNode(NodeId(4)));

        let mut moving = state.clone();
        moving.apply(ControlCommand::PlaceShard(shard, [1, 2, 4].map(NodeId).to_vec()));
        assert_eq!([1, 3, 4].map(|node| drain(&moving, node)), [needs_n4, Ok(()), Ok(())]);

        leave(&mut state, 3);
        assert_eq!(ensure_removable(&state, &status, NodeId(3)), Ok(()));
        assert_eq!([1, 3, 4].map(|node| drain(&state, node)), [needs_n4, Ok(()), Ok(())]);
        leave(&mut state, 2);
        assert_eq!(ensure_removable(&state, &status, NodeId(2)).map_err(|(_, harm)| harm), needs_n4);
    }
}
