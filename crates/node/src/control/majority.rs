//! The one test of who is left: whether a group serves as well without a node, or with other voters, as it does now.
//!
//! Drains, removals, replacements and moves of replicas all use it, whether an operator or the rebalancer starts them.
//! It is a pure function of the cluster's status.
//!
//! The present is judged by who responds, and the future only by who can be relied on. So two nodes that are drained at
//! once cannot excuse each other, while a step that changes nothing for callers always passes.
//!
//! The evidence is each leader's report on who acknowledges its entries and how fast, and each node's on its links and its
//! disk. For the future, a node is as slow as the worse of the two shows, because the leader's measurement lags a new fault.

use std::collections::BTreeSet;

use quorate_core::{GroupId, NodeId};
use quorate_proto::v1;

use super::placement::repair::{DISK_FULL, DISK_NEARLY_FULL, is_down};
use crate::caps;
use crate::fitness::DELAYS_COMMITS;

/// The code of the warning that marks a disk which has not finished its probe. The future counts it as hung. The present
/// counts it as slow, so that a group on very slow disks is not taken for lost.
pub(crate) const DISK_PROBE_UNFINISHED: &str = "disk_probe_unfinished";

/// The service that a group's callers get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    None,
    /// Every majority includes a sick node.
    Slow,
    Full,
}

/// The way in which a step would harm a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Harm {
    #[error("would have no quorum of up-to-date replicas and could make no decisions; bring the other nodes up first")]
    TooFew,
    #[error(
        "would have no quorum and could make no decisions, because {0} and {1} cannot reach each other; repair the \
         network between them first"
    )]
    BrokenLink(NodeId, NodeId),
    #[error(
        "would need {0} for every decision, and that node is too slow for the callers' deadlines; see `quorate cluster \
         health`, and repair it first"
    )]
    SickNode(NodeId),
    #[error("would depend on {0}, whose disk is nearly full; free space there first")]
    FullDisk(NodeId),
    #[error(
        "may be left without a quorum: it has a leader, but this node gets no report from a majority; send the command \
         to another node"
    )]
    NoEvidence,
}

/// One group, as the cluster's status shows it.
#[derive(Clone, Copy)]
pub(crate) struct Majority<'a> {
    nodes: &'a [v1::NodeStatus],
    group: &'a v1::ShardStatus,
    /// Whether only the present leader matters. A follower that acknowledges its entries then serves, even if it could not
    /// follow another, or lead.
    keeps_leader: bool,
}

impl<'a> Majority<'a> {
    /// Returns the control group and the shards.
    pub(crate) fn of_all(status: &'a v1::ClusterStatusResponse) -> impl Iterator<Item = Majority<'a>> {
        status.control.iter().chain(&status.shards).map(|group| Majority {
            nodes: &status.nodes,
            group,
            keeps_leader: false,
        })
    }

    /// Returns the groups that have a replica on `node`.
    pub(crate) fn on(status: &'a v1::ClusterStatusResponse, node: NodeId) -> impl Iterator<Item = Majority<'a>> {
        Majority::of_all(status).filter(move |majority| majority.replica(node).is_some())
    }

    pub(crate) fn of(status: &'a v1::ClusterStatusResponse, group: GroupId) -> Option<Majority<'a>> {
        Majority::of_all(status).find(|majority| majority.id() == group)
    }

    pub(crate) fn id(self) -> GroupId {
        GroupId(self.group.id)
    }

    pub(crate) fn leader(self) -> Option<NodeId> {
        (self.group.leader != 0).then_some(NodeId(self.group.leader))
    }

    /// Returns all voters, old and new ones during a membership change.
    pub(crate) fn voters(self) -> BTreeSet<NodeId> {
        self.group.replicas.iter().filter(|replica| replica.voter).map(|replica| NodeId(replica.node)).collect()
    }

    /// Returns the voters besides `node` that are down, lagging or stopping.
    pub(crate) fn absent_besides(self, node: NodeId) -> Vec<NodeId> {
        self.voters().into_iter().filter(|voter| *voter != node && !self.stays(*voter, None)).collect()
    }

    /// Returns whether the group could commit without `node`.
    pub(crate) fn survives_without(self, node: NodeId) -> bool {
        self.future(&self.voter_sets(), Some(node)) > Service::None
    }

    /// Fails if the group would serve worse than now once `node` has stopped.
    pub(crate) fn ensure_can_spare(self, node: NodeId) -> Result<(), Harm> {
        let sets = self.voter_sets();
        let cannot_store = self.node(node).is_some_and(|status| status.reachable) && !self.is_up(node);
        let has_no_vote = !sets.iter().any(|set| set.contains(&node));
        if cannot_store || (has_no_vote && !self.lacks_evidence()) {
            return Ok(());
        }
        self.ensure_no_worse(&sets, Some(node))
    }

    /// Fails if the group would serve worse than now with these `voters`. A change to them that has begun always passes,
    /// because the group then needs their majority anyway.
    pub(crate) fn ensure_can_change_to(self, voters: &[NodeId]) -> Result<(), Harm> {
        let voters = BTreeSet::from_iter(voters.iter().copied());
        if self.voter_sets().contains(&voters) {
            return Ok(());
        }
        if quorate_core::planted!(MajorityJudgesOldVoters) {
            return self.ensure_no_worse(&self.voter_sets(), None);
        }
        self.ensure_no_worse(&[voters], None)
    }

    fn ensure_no_worse(self, sets: &[BTreeSet<NodeId>], gone: Option<NodeId>) -> Result<(), Harm> {
        if self.lacks_evidence() {
            return Err(Harm::NoEvidence);
        }
        let future = self.future(sets, gone);
        // Checks do not wait for the control group, so its speed does not matter.
        let needed = if self.id() == GroupId::CONTROL { self.present().min(Service::Slow) } else { self.present() };
        if quorate_core::planted!(MajorityNeedsAllHealthy)
            && let Some(sick) = self.voters().into_iter().find(|node| self.is_sick(*node))
        {
            return Err(Harm::SickNode(sick));
        }
        if future >= needed {
            return self.ensure_disks_last(sets, gone);
        }
        let left = || sets.iter().flatten().copied().filter(|node| self.stays(*node, gone));
        let harm = match future {
            Service::None if !self.has_count(sets, |node| self.stays(node, gone)) => None,
            Service::None => left()
                .find_map(|a| left().find(|b| !self.are_linked(a, *b)).map(|b| Harm::BrokenLink(a.min(b), a.max(b)))),
            _ => left().find(|node| self.is_sick(*node)).map(Harm::SickNode),
        };
        Err(harm.unwrap_or(Harm::TooFew))
    }

    /// Returns whether the reports show no quorum, although a replica follows a leader whose report is missing.
    pub(crate) fn lacks_evidence(self) -> bool {
        if quorate_core::planted!(MajorityTrustsBlindNode) {
            return false;
        }
        let is_silent = |node: u64| self.node(NodeId(node)).is_none_or(|status| !status.reachable);
        let follows_silent = |replica: &v1::ReplicaStatus| replica.follows_leader && is_silent(replica.leader);
        self.present() == Service::None && self.group.replicas.iter().any(follows_silent)
    }

    /// Fails if every future quorum includes more nodes whose disks are nearly full than a present one does. Such a node
    /// acknowledges entries until its log has used up the file that it has preallocated.
    fn ensure_disks_last(self, sets: &[BTreeSet<NodeId>], gone: Option<NodeId>) -> Result<(), Harm> {
        if quorate_core::planted!(MajorityIgnoresFullDisks) {
            return Ok(());
        }
        let stays = |node: NodeId| self.stays(node, gone);
        let Some(full) = sets.iter().flatten().copied().find(|node| stays(*node) && self.is_nearly_full(*node)) else {
            return Ok(());
        };
        let present =
            Majority { keeps_leader: true, ..self }.full_disks_needed(&self.voter_sets(), |node| self.is_up(node));
        let is_worse =
            present.zip(self.full_disks_needed(sets, stays)).is_some_and(|(present, future)| future > present);
        if is_worse { Err(Harm::FullDisk(full)) } else { Ok(()) }
    }

    /// Returns the fewest nodes with a nearly full disk in any quorum of the nodes that `count`, or `None` if there is none.
    fn full_disks_needed(self, sets: &[BTreeSet<NodeId>], counts: impl Fn(NodeId) -> bool) -> Option<usize> {
        let needed_by = |leader: NodeId| {
            let follows = |node: NodeId| counts(node) && self.are_linked(leader, node);
            let missing = |set: &BTreeSet<NodeId>| {
                let with_space = set.iter().filter(|node| follows(**node) && !self.is_nearly_full(**node));
                (set.len() / 2 + 1).saturating_sub(with_space.count())
            };
            let needed = sets.iter().map(missing).max()?.max(self.is_nearly_full(leader).into());
            self.has_count(sets, follows).then_some(needed)
        };
        sets.iter().flatten().copied().filter(|node| counts(*node)).filter_map(needed_by).min()
    }

    fn present(self) -> Service {
        let (sets, now) = (self.voter_sets(), Majority { keeps_leader: true, ..self });
        if now.has_quorum(&sets, |node| now.is_up(node) && !now.is_sick(node)) {
            Service::Full
        } else if self.has_count(&sets, |node| self.is_up(node)) {
            // A link that counts as broken may only be lossy.
            Service::Slow
        } else {
            Service::None
        }
    }

    fn future(self, sets: &[BTreeSet<NodeId>], gone: Option<NodeId>) -> Service {
        if self.has_quorum(sets, |node| self.stays(node, gone) && !self.is_sick(node)) {
            Service::Full
        } else if self.has_quorum(sets, |node| self.stays(node, gone)) {
            Service::Slow
        } else {
            Service::None
        }
    }

    /// Returns whether one of the nodes that `count` reaches a majority of each set among them, so that it could lead.
    fn has_quorum(self, sets: &[BTreeSet<NodeId>], counts: impl Fn(NodeId) -> bool) -> bool {
        let mut candidates = sets.iter().flatten().copied().filter(|node| counts(*node));
        candidates.any(|leader| self.has_count(sets, |node| counts(node) && self.are_linked(leader, node)))
    }

    fn has_count(self, sets: &[BTreeSet<NodeId>], counts: impl Fn(NodeId) -> bool) -> bool {
        sets.iter().all(|set| set.iter().filter(|node| counts(**node)).count() * 2 > set.len())
    }

    /// Returns the sets of which a quorum needs a majority each.
    fn voter_sets(self) -> Vec<BTreeSet<NodeId>> {
        match self.leading_replica().filter(|leader| !leader.voters.is_empty()) {
            Some(leader) => leader.voters.iter().map(|set| set.nodes.iter().copied().map(NodeId).collect()).collect(),
            None => vec![self.voters()],
        }
    }

    /// Returns whether `node` responds and can store entries. A future voter need not have its replica yet.
    fn is_up(self, node: NodeId) -> bool {
        let has_failed = self.replica(node).is_some_and(|replica| replica.voter && !replica.problem.is_empty());
        !has_failed && !self.warns(node, &[DISK_FULL]) && self.node(node).is_some_and(|status| !is_down(status))
    }

    fn stays(self, node: NodeId, gone: Option<NodeId>) -> bool {
        let lags = self.lags(node);
        let stops = self.node(node).is_some_and(|status| status.stops);
        if quorate_core::planted!(MajorityDropsLinkEnds)
            && self.voters().into_iter().any(|peer| !self.are_linked(node, peer))
        {
            return false;
        }
        Some(node) != gone && self.is_up(node) && !lags && !stops && !self.warns(node, &[DISK_PROBE_UNFINISHED])
    }

    /// Returns whether the leader reports `node` as lagging, unless only their link has just broken. Another leader would
    /// then bring it up to date at once.
    fn lags(self, node: NodeId) -> bool {
        let Some(leader) = self.leading_replica().filter(|leader| leader.lagging.contains(&node.0)) else {
            return false;
        };
        let is_cut_off = self.node(NodeId(leader.node)).is_some_and(|status| status.broken_links.contains(&node.0));
        let behind = self.replica(node).map(|replica| leader.applied_index.saturating_sub(replica.applied_index));
        !is_cut_off || behind.is_none_or(|entries| entries > caps::CAUGHT_UP_LAG_ENTRIES)
    }

    /// Returns whether `node` has a symptom, or takes longer to acknowledge an entry than callers of the cluster wait.
    fn is_sick(self, node: NodeId) -> bool {
        if quorate_core::planted!(MajorityIgnoresSickness) {
            return false;
        }
        let Some(status) = self.node(node) else { return false };
        let deadline_us = self.nodes.iter().map(|node| node.deadline_us).filter(|us| *us > 0).min();
        let is_late = |latency_us: u64| deadline_us.is_some_and(|deadline_us| latency_us > deadline_us);
        // All followers seem slow to a leader that is slow itself.
        let leader =
            self.leading_replica().filter(|leader| leader.node != node.0 && !self.is_sick(NodeId(leader.node)));
        let measured = leader.and_then(|leader| leader.acknowledgments.iter().find(|follower| follower.node == node.0));
        let estimate_us = status.sync_us.saturating_add(status.round_trip_us);
        // Under its present leader, a node that cannot call out may acknowledge at once, whatever it thinks of itself.
        let is_measured = self.keeps_leader && measured.is_some();
        let has_symptom = !is_measured && (self.warns(node, &DELAYS_COMMITS) || is_late(estimate_us));
        // An idle cluster has forgotten the deadlines of its callers.
        let stall = deadline_us.map_or(caps::SUSTAINED_SYNC_ADVICE_THRESHOLD, |_| caps::DISK_PROBE_TIMEOUT);
        let is_stalled = u128::from(status.sync_us) >= stall.as_micros();
        has_symptom || is_stalled || measured.is_some_and(|it| is_late(it.latency_us))
    }

    fn is_nearly_full(self, node: NodeId) -> bool {
        self.warns(node, &[DISK_NEARLY_FULL])
    }

    fn warns(self, node: NodeId, codes: &[&str]) -> bool {
        self.node(node)
            .is_some_and(|status| status.warning_details.iter().any(|warning| codes.contains(&&*warning.code)))
    }

    fn are_linked(self, a: NodeId, b: NodeId) -> bool {
        if quorate_core::planted!(MajorityIgnoresLinks) {
            return true;
        }
        let reports = |from, to: NodeId| self.node(from).is_some_and(|status| status.broken_links.contains(&to.0));
        // Calls in one direction are enough for a leader. It may be `a` once a slow one has handed over.
        let is_current = |leader: &v1::ReplicaStatus| !leader.lagging.contains(&a.0) && !leader.lagging.contains(&b.0);
        let one_way_serves = self.keeps_leader && self.leading_replica().is_some_and(is_current);
        !reports(a, b) && (one_way_serves || !reports(b, a))
    }

    fn node(self, node: NodeId) -> Option<&'a v1::NodeStatus> {
        self.nodes.iter().find(|status| status.id == node.0)
    }

    fn replica(self, node: NodeId) -> Option<&'a v1::ReplicaStatus> {
        self.group.replicas.iter().find(|replica| replica.node == node.0)
    }

    fn leading_replica(self) -> Option<&'a v1::ReplicaStatus> {
        self.replica(self.leader()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: GroupId = GroupId(7);
    const OK: Result<(), Harm> = Ok(());
    const TOO_FEW: Result<(), Harm> = Err(Harm::TooFew);

    /// Returns five nodes with a shard on the first `voters`, which n1 leads. `faults` are separated by commas.
    fn cluster(voters: u64, faults: &str) -> v1::ClusterStatusResponse {
        let replica = |node| v1::ReplicaStatus { node, voter: true, ..Default::default() };
        let replicas = (1..=voters).map(replica).collect();
        let mut shard = v1::ShardStatus { id: SHARD.0, leader: 1, replicas, ..Default::default() };
        let node = |id| v1::NodeStatus { id, reachable: true, deadline_us: 50_000, ..Default::default() };
        let mut nodes = Vec::from_iter((1..=5).map(node));
        for fault in faults.split_terminator(", ") {
            let (id, what) = fault.split_once(' ').unwrap();
            let node = &mut nodes[id.parse::<usize>().unwrap() - 1];
            match (what, what.strip_prefix("cannot reach ")) {
                ("down", _) => node.reachable = false,
                ("stops", _) => node.stops = true,
                ("lags", _) => shard.replicas[0].lagging.push(node.id),
                ("failed", _) => shard.replicas[node.id as usize - 1].problem = "it has stopped".into(),
                ("syncs slowly", _) => node.sync_us = 60_000,
                ("stalls", _) => (node.sync_us, node.deadline_us) = (1_000_000, 0),
                ("has acknowledged", _) => {
                    shard.replicas[0].acknowledgments.push(v1::Acknowledgment { node: node.id, latency_us: 1_000 })
                }
                ("acknowledges late", _) => {
                    shard.replicas[0].acknowledgments.push(v1::Acknowledgment { node: node.id, latency_us: 60_000 })
                }
                ("follows", _) => {
                    let replica = &mut shard.replicas[node.id as usize - 1];
                    (replica.leader, replica.follows_leader) = (1, true);
                }
                ("is far", _) => node.round_trip_us = 60_000,
                (_, Some(peer)) => node.broken_links.push(peer.parse().unwrap()),
                (code, None) => node.warning_details.push(v1::NodeProblem::new(code, "", "")),
            }
        }
        v1::ClusterStatusResponse { nodes, shards: vec![shard], ..Default::default() }
    }

    #[test]
    fn node_can_stop_unless_callers_would_be_served_worse() {
        let link = Err(Harm::BrokenLink(NodeId(1), NodeId(2)));
        let sick = Err(Harm::SickNode(NodeId(2)));
        let link_2_3 = Err(Harm::BrokenLink(NodeId(2), NodeId(3)));
        let full = |node| Err(Harm::FullDisk(NodeId(node)));
        for (faults, expected) in [
            ("", [OK, OK, OK]),
            ("2 acknowledges late", [sick, OK, sick]),
            ("2 has acknowledged, 2 stalls", [sick, OK, sick]),
            ("2 has acknowledged, 2 syncs slowly", [sick, OK, sick]),
            ("2 has acknowledged, 2 is far", [sick, OK, sick]),
            (
                "3 has acknowledged, 3 is far, 3 cannot reach 1, 2 syncs slowly",
                [sick, Err(Harm::BrokenLink(NodeId(1), NodeId(3))), sick],
            ),
            (
                "1 is far, 3 cannot reach 2",
                [
                    Err(Harm::BrokenLink(NodeId(2), NodeId(3))),
                    Err(Harm::SickNode(NodeId(1))),
                    Err(Harm::SickNode(NodeId(1))),
                ],
            ),
            ("2 disk_probe_unfinished, 2 stalls, 3 syncs slowly", [TOO_FEW, OK, TOO_FEW]),
            ("1 disk_probe_unfinished, 2 disk_probe_unfinished, 3 down", [TOO_FEW; 3]),
            ("3 disk_hung, 2 cannot reach 1", [TOO_FEW, TOO_FEW, OK]),
            ("2 disk_nearly_full", [full(2), OK, full(2)]),
            ("2 disk_nearly_full, 3 disk_nearly_full", [full(2), OK, OK]),
            ("1 disk_nearly_full, 2 disk_nearly_full, 3 disk_nearly_full", [OK; 3]),
            ("2 cannot reach 1, 2 cannot reach 3, 3 syncs slowly", [link_2_3, Err(Harm::SickNode(NodeId(3))), link]),
            ("2 disk_full", [TOO_FEW, OK, TOO_FEW]),
            ("1 down, 3 down, 2 follows", [Err(Harm::NoEvidence); 3]),
            ("2 down", [TOO_FEW, OK, TOO_FEW]),
            ("2 lags", [TOO_FEW, OK, TOO_FEW]),
            ("2 lags, 1 cannot reach 2", [OK, OK, link]),
            ("2 failed", [TOO_FEW, OK, TOO_FEW]),
            ("2 disk_hung", [TOO_FEW, OK, TOO_FEW]),
            ("2 stops", [TOO_FEW, OK, TOO_FEW]),
            ("1 stops, 2 stops, 3 stops", [TOO_FEW; 3]),
            ("2 cannot reach 1", [OK, OK, link]),
            ("2 starved", [sick, OK, sick]),
            ("2 network_unstable", [sick, OK, sick]),
            ("2 syncs slowly", [sick, OK, sick]),
            ("2 is far", [sick, OK, sick]),
            ("1 is far, 2 is far, 3 is far", [OK; 3]),
            ("2 clock_skew", [OK; 3]),
            ("1 disk_slow, 2 disk_slow, 3 disk_slow", [OK; 3]),
            ("2 down, 3 down", [OK; 3]),
        ] {
            let status = cluster(3, faults);
            let shard = Majority::of(&status, SHARD).unwrap();
            assert_eq!([1, 2, 3].map(|node| shard.ensure_can_spare(NodeId(node))), expected, "{faults}");
        }
        assert_eq!(Majority::on(&cluster(3, ""), NodeId(4)).count(), 0);
    }

    #[test]
    fn learner_can_stop_whatever_ails_the_voters() {
        let mut status = cluster(4, "2 lags, 3 down");
        status.shards[0].replicas[3].voter = false;
        assert_eq!(Majority::of(&status, SHARD).unwrap().ensure_can_spare(NodeId(4)), OK);
    }

    #[test]
    fn idle_cluster_does_not_count_on_a_slow_disk() {
        let mut status = cluster(3, "");
        status.nodes.iter_mut().for_each(|node| node.deadline_us = 0);
        for (sync_us, expected) in [(60_000, OK), (400_000, Err(Harm::SickNode(NodeId(2))))] {
            status.nodes[1].sync_us = sync_us;
            assert_eq!(Majority::of(&status, SHARD).unwrap().ensure_can_spare(NodeId(3)), expected);
        }
    }

    #[test]
    fn five_voters_need_a_leader_that_reaches_two_others() {
        let can_spare_n5 = |faults| Majority::of(&cluster(5, faults), SHARD).unwrap().ensure_can_spare(NodeId(5));
        assert_eq!(can_spare_n5("4 down, 1 cannot reach 2"), OK);
        assert_eq!(
            can_spare_n5("4 down, 1 cannot reach 2, 3 cannot reach 2"),
            Err(Harm::BrokenLink(NodeId(1), NodeId(2)))
        );
        assert_eq!(can_spare_n5("3 down, 4 down"), TOO_FEW);
    }

    #[test]
    fn replica_moves_unless_the_new_voters_would_serve_worse() {
        let from_n3_to_n4 =
            |faults| Majority::of(&cluster(3, faults), SHARD).unwrap().ensure_can_change_to(&[1, 2, 4].map(NodeId));
        for faults in ["", "3 down", "2 down", "4 starved", "1 cannot reach 2", "2 starved, 3 starved, 4 starved"] {
            assert_eq!(from_n3_to_n4(faults), OK, "{faults}");
        }
        assert_eq!(from_n3_to_n4("2 down, 4 cannot reach 1"), Err(Harm::BrokenLink(NodeId(1), NodeId(4))));
        assert_eq!(from_n3_to_n4("2 down, 4 starved"), Err(Harm::SickNode(NodeId(4))));
        assert_eq!(from_n3_to_n4("2 down, 4 disk_hung"), TOO_FEW);
    }

    #[test]
    fn membership_change_needs_both_majorities_and_may_always_finish() {
        let mut status = cluster(4, "2 down, 4 starved");
        status.shards[0].replicas[0].voters =
            [[1, 2, 3], [1, 2, 4]].map(|set| v1::VoterSet { nodes: set.into() }).into();
        let shard = Majority::of(&status, SHARD).unwrap();
        assert_eq!([3, 4].map(|node| shard.survives_without(NodeId(node))), [false; 2]);
        assert_eq!(shard.ensure_can_change_to(&[1, 2, 4].map(NodeId)), OK);
    }
}
