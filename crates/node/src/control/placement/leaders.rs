//! Plans the transfers of leaderships, so that one node leads all shards, or each a similar share of the ring.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1::NodeFitness;

use super::growth::is_acceptable;
use super::load::Leaders;
use super::{Planner, Step, evens_out};
use crate::caps;
use crate::control::ShardInfo;
use crate::control::command::node_from_wire;

/// A possible transfer: the shard, its leader, and the target.
type Transfer<'a> = (&'a ShardInfo, NodeId, NodeId);

impl Planner<'_> {
    /// Returns the next transfer toward the placement `leaders`.
    pub(super) fn leadership(&self, leaders: Leaders) -> Option<Step> {
        if leaders == Leaders::Together && self.state.can_gather_leaders() { self.gather() } else { self.spread() }
    }

    /// Returns a transfer to the eligible node that leads the most, or else one away from a node that should lead nothing.
    fn gather(&self) -> Option<Step> {
        let leads = |node: NodeId| self.state.shards.iter().filter(|shard| self.leader(shard.id) == Some(node)).count();
        // A node that has only just started keeps what it leads.
        let hosts = self.nodes.keys().copied().filter(|node| self.is_fit_leader(*node));
        let host = hosts.max_by_key(|&node| {
            let may_receive = self.is_eligible_leader(node) && !self.is_on_probation(node);
            (self.is_in_leader_zone(node) && (may_receive || leads(node) > 0), leads(node), may_receive, Reverse(node))
        })?;
        let transfers = self.possible_transfers();
        let is_unfit = |node: NodeId| self.is_leaving(node) || self.is_unfit(node);
        let to_host = transfers.iter().find(|(_, _, to)| *to == host);
        let &(shard, leader, to) = to_host.or_else(|| transfers.iter().find(|(_, leader, _)| is_unfit(*leader)))?;
        Some(Step::HandOver { shard: shard.id, leader, to })
    }

    /// Returns a transfer that shifts one leadership from a node to another that leads less of the ring, directly or as
    /// the last transfer of a [chain](chains).
    fn spread(&self) -> Option<Step> {
        let mut led: BTreeMap<NodeId, u64> = BTreeMap::new();
        for shard in &self.state.shards {
            self.leader(shard.id).into_iter().for_each(|leader| *led.entry(leader).or_default() += shard.weight());
        }
        let leads = |node: NodeId| led.get(&node).copied().unwrap_or_default();
        let transfers = self.possible_transfers();
        let enters_zone = |(_, from, to): &&Transfer<'_>| self.is_in_leader_zone(*to) && !self.is_in_leader_zone(*from);
        if let Some(&(shard, leader, to)) = transfers.iter().filter(enters_zone).min_by_key(|(.., to)| leads(*to)) {
            return Some(Step::HandOver { shard: shard.id, leader, to });
        }
        let mut best = None;
        for (&from, &load) in &led {
            // A node that is leaving or unfit should lead nothing, so treat its load as infinite.
            let many = if self.is_leaving(from) || self.is_unfit(from) { u64::MAX } else { load };
            for (transfer @ (shard, _, to), length) in chains(&transfers, from) {
                let gain = many.saturating_sub(leads(to));
                let rank = (gain, width(shard), Reverse(length));
                if evens_out(gain, shard.weight()) && best.is_none_or(|(highest, _)| rank > highest) {
                    best = Some((rank, transfer));
                }
            }
        }
        let even = led.values().sum::<u64>() / self.nodes.len().max(1) as u64;
        let mut overloaded = led.keys().filter(|node| !is_acceptable(leads(**node), even));
        let prepared = || overloaded.find_map(|from| make_room(&transfers, *from, leads));
        let (shard, leader, to) = best.map(|(_, transfer)| transfer).or_else(prepared)?;
        Some(Step::HandOver { shard: shard.id, leader, to })
    }

    /// Returns a transfer of the control group's leadership from an unfit node to a fit one.
    pub(super) fn control(&self) -> Option<Step> {
        let leader = node_from_wire(self.status.control.as_ref()?.leader).filter(|leader| self.is_unfit(*leader))?;
        let mut others = self.nodes.keys().copied().filter(|node| *node != leader);
        let to = others.find(|node| self.may_lead(ShardId(0), leader, *node))?;
        Some(Step::HandOver { shard: ShardId(0), leader, to })
    }

    /// Returns every currently possible leadership transfer. A leader leaves the leader zone only if it must.
    fn possible_transfers(&self) -> Vec<Transfer<'_>> {
        let mut possible_transfers = Vec::new();
        for shard in &self.state.shards {
            let Some(leader) = self.leader(shard.id) else { continue };
            let others = shard.replicas.iter().filter(|to| **to != leader && self.may_lead(shard.id, leader, **to));
            let mut targets = Vec::from_iter(others.copied());
            let may_stay = self.is_in_leader_zone(leader) && !self.is_unfit(leader) && !self.is_leaving(leader);
            if may_stay || targets.iter().any(|to| self.is_in_leader_zone(*to)) {
                targets.retain(|to| self.is_in_leader_zone(*to));
            }
            possible_transfers.extend(targets.into_iter().map(|to| (shard, leader, to)));
        }
        possible_transfers
    }

    /// Returns whether the replica on `to` can take over as leader: its node is eligible, and it is a healthy,
    /// caught-up voter.
    fn may_lead(&self, shard: ShardId, leader: NodeId, to: NodeId) -> bool {
        // A node that was unfit is still better than one that is.
        if self.is_on_probation(to) && !self.is_unfit(leader) {
            return false;
        }
        let replica = |node| self.replica(shard, node);
        let (Some(leader), Some(replica)) = (replica(leader), replica(to)) else { return false };
        let close = replica.applied_index + caps::CAUGHT_UP_LAG_ENTRIES >= leader.applied_index;
        self.is_eligible_leader(to)
            && replica.voter
            && replica.problem.is_empty()
            && close
            && !leader.lagging.contains(&to.0)
    }

    /// Returns whether the node is healthy, is not leaving, and has been up long enough to receive leaderships.
    fn is_eligible_leader(&self, node: NodeId) -> bool {
        if quorate_core::planted!(NodeNeverStable) {
            return false;
        }
        let min_uptime_us = self.backoff.min_uptime(node).as_micros() as u64;
        let settled = self.nodes.get(&node).is_some_and(|node| node.uptime_us >= min_uptime_us);
        settled && self.is_fit_leader(node)
    }

    fn is_fit_leader(&self, node: NodeId) -> bool {
        // Advice about a slow disk precedes the warning. Without this check, leaderships would move to the nodes that
        // are the last to notice that all disks are slow.
        let mut advice = self.nodes.get(&node).into_iter().flat_map(|status| &status.advice_details);
        let is_slow = advice.any(|advice| advice.code == "disk_slow");
        !is_slow && self.is_reachable(node) && !self.is_unfit(node) && !self.is_leaving(node)
    }

    /// Returns whether the node is reachable, but has warnings or does much worse than its peers.
    fn is_unfit(&self, node: NodeId) -> bool {
        self.is_reachable(node) && (!self.is_healthy(node) || self.fitness(node).unfit)
    }

    fn is_on_probation(&self, node: NodeId) -> bool {
        self.fitness(node).probation_us > 0
    }

    fn fitness(&self, node: NodeId) -> NodeFitness {
        self.nodes.get(&node).and_then(|status| status.fitness).unwrap_or_default()
    }

    fn is_in_leader_zone(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|node| Some(&*node.zone) == self.leader_zone)
    }
}

/// Returns a number that is equal for shards that were split equally often.
fn width(shard: &ShardInfo) -> u32 {
    shard.weight().ilog2()
}

/// Returns the chains of transfers of equally wide shards that lead from `from` to other nodes, shortest first. Each is
/// given as its last transfer and the number of earlier ones. A whole chain changes only the loads of its two ends.
fn chains<'a>(transfers: &[Transfer<'a>], from: NodeId) -> Vec<(Transfer<'a>, usize)> {
    let (mut found, mut reached, mut queue) = (Vec::new(), BTreeSet::new(), VecDeque::from([(from, 0, None)]));
    while let Some((at, length, chain_width)) = queue.pop_front() {
        for &(shard, leader, to) in transfers.iter().filter(|(_, leader, _)| *leader == at) {
            let width = Some(width(shard));
            if to != from && chain_width.or(width) == width && reached.insert((to, width)) {
                queue.push_back((to, length + 1, width));
                found.push(((shard, leader, to), length));
            }
        }
    }
    found
}

/// Returns the transfer of a narrow shard that makes room for a wide one of `from`. No single chain relieves a node with
/// two wide shards while the least loaded nodes have two narrow ones.
fn make_room<'a>(transfers: &[Transfer<'a>], from: NodeId, leads: impl Fn(NodeId) -> u64) -> Option<Transfer<'a>> {
    let less_than_from = |node| leads(from).saturating_sub(leads(node));
    chains(transfers, from).into_iter().find_map(|((wide, _, heir), _)| {
        chains(transfers, heir).into_iter().map(|(transfer, _)| transfer).find(|&(narrow, _, to)| {
            width(narrow) < width(wide)
                && evens_out(less_than_from(heir) + narrow.weight(), wide.weight())
                && evens_out(less_than_from(to), narrow.weight())
        })
    })
}
