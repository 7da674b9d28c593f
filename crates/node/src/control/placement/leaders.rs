//! Plans the transfers of leaderships, so that one node leads all shards, or each a similar share of the ring.
//!
//! The [`Ranking`] says which transfers are called for, and which nodes are equally good. This module balances among those.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::{NodeId, ShardId};
use quorate_proto::v1;

use super::growth::is_acceptable;
use super::load::Leaders;
use super::{Planner, Step, evens_out};
use crate::caps;
use crate::control::command::node_from_wire;
use crate::control::{ControlState, NodeInfo, ShardInfo};
use crate::fitness::{Ranking, Verdict};

/// A possible transfer: the shard, its leader, and the target.
type Transfer<'a> = (&'a ShardInfo, NodeId, NodeId);

/// Completes the ranking of the control group's leader with the nodes' status.
pub(crate) fn ranking(
    mut observed: Ranking,
    state: &ControlState,
    status: &v1::ClusterStatusResponse,
    leader_zone: Option<&str>,
) -> Ranking {
    for node in &status.nodes {
        let info = state.nodes.get(&NodeId(node.id));
        let is_in_leader_zone = info.is_some_and(|info| Some(&*info.zone) == leader_zone);
        observed.update(node, info.is_none_or(NodeInfo::is_leaving), is_in_leader_zone);
    }
    observed
}

impl Planner<'_> {
    /// Returns the next transfer: one that the ranking calls for, or else one toward the placement `leaders`.
    pub(super) fn leadership(&self, leaders: Leaders, ranking: &Ranking) -> Option<Step> {
        let (mut better, mut equal, mut led) = (Vec::new(), Vec::new(), BTreeMap::<NodeId, u64>::new());
        let gathers = leaders == Leaders::Together && self.state.can_gather_leaders();
        for shard in &self.state.shards {
            let Some(leader) = self.leader(shard.id) else { continue };
            *led.entry(leader).or_default() += if gathers { 1 } else { shard.weight() };
            let mut successors = ranking.successors(shard.id.into(), leader, &Vec::from_iter(shard.holders()));
            successors.retain(|to| shard.replicas.contains(&to.node) && self.may_lead(shard.id, leader, to.node));
            let best = successors.iter().find(|to| to.verdict > Verdict::Equal).map(|to| to.rank);
            for to in successors {
                match to.verdict {
                    Verdict::Preferred | Verdict::Needed if Some(to.rank) == best => {
                        better.push((shard, leader, to.node))
                    }
                    Verdict::Equal => equal.push((shard, leader, to.node)),
                    _ => {}
                }
            }
        }
        let leads = |node: NodeId| led.get(&node).copied().unwrap_or_default();
        let (shard, leader, to) = if gathers {
            better.into_iter().min_by_key(|(.., to)| (Reverse(leads(*to)), *to)).or_else(|| gather(&equal, &led))?
        } else {
            let next = better.into_iter().min_by_key(|(shard, _, to)| (leads(*to), Reverse(width(shard))));
            next.or_else(|| self.spread(&equal, &led))?
        };
        Some(Step::HandOver { shard: shard.id, leader, to })
    }

    /// Returns a transfer that shifts one leadership from a node to another that leads less of the ring, directly or as
    /// the last transfer of a [chain](chains).
    fn spread<'a>(&self, transfers: &[Transfer<'a>], led: &BTreeMap<NodeId, u64>) -> Option<Transfer<'a>> {
        let leads = |node: NodeId| led.get(&node).copied().unwrap_or_default();
        let mut best = None;
        for (&from, &load) in led {
            for (transfer @ (shard, _, to), length) in chains(transfers, from) {
                let gain = load.saturating_sub(leads(to));
                let rank = (gain, width(shard), Reverse(length));
                if evens_out(gain, shard.weight()) && best.is_none_or(|(highest, _)| rank > highest) {
                    best = Some((rank, transfer));
                }
            }
        }
        let even = led.values().sum::<u64>() / self.nodes.len().max(1) as u64;
        let mut overloaded = led.keys().filter(|node| !is_acceptable(leads(**node), even));
        let prepared = || overloaded.find_map(|from| make_room(transfers, *from, leads));
        best.map(|(_, transfer)| transfer).or_else(prepared)
    }

    /// Returns a transfer of the control group's leadership, if the ranking calls for one.
    pub(super) fn control(&self, ranking: &Ranking) -> Option<Step> {
        let (shard, leader) = (ShardId(0), node_from_wire(self.status.control.as_ref()?.leader)?);
        let successors = ranking.successors(shard.into(), leader, &Vec::from_iter(self.nodes.keys().copied()));
        let to = successors.iter().find(|to| to.verdict == Verdict::Needed && self.may_lead(shard, leader, to.node))?;
        Some(Step::HandOver { shard, leader, to: to.node })
    }

    /// Returns whether the replica on `to` can take over as leader: its node has been up long enough, and it is a working,
    /// caught-up voter that reaches a majority.
    fn may_lead(&self, shard: ShardId, leader: NodeId, to: NodeId) -> bool {
        let replica = |node| self.replica(shard, node);
        let (Some(leader), Some(replica)) = (replica(leader), replica(to)) else { return false };
        let close = replica.applied_index + caps::CAUGHT_UP_LAG_ENTRIES >= leader.applied_index;
        let works = replica.voter && replica.problem.is_empty() && close && !leader.lagging.contains(&to.0);
        self.is_settled(to) && works && leader.voters.iter().all(|set| self.reaches_majority(to, &set.nodes))
    }

    fn reaches_majority(&self, from: NodeId, voters: &[u64]) -> bool {
        let broken = self.nodes.get(&from).map_or(&[][..], |node| &node.broken_links);
        let reached = voters.iter().filter(|voter| !self.is_down(NodeId(**voter)) && !broken.contains(voter));
        reached.count() * 2 > voters.len()
    }

    /// Returns whether the node has been up long enough to receive leaderships.
    fn is_settled(&self, node: NodeId) -> bool {
        if quorate_core::planted!(NodeNeverStable) {
            return false;
        }
        let min_uptime_us = self.backoff.min_uptime(node).as_micros() as u64;
        self.nodes.get(&node).is_some_and(|node| node.uptime_us >= min_uptime_us)
    }
}

/// Returns a transfer to the node that leads the most shards. If that one has only just started, it keeps what it leads.
fn gather<'a>(transfers: &[Transfer<'a>], led: &BTreeMap<NodeId, u64>) -> Option<Transfer<'a>> {
    let to = |node: NodeId| transfers.iter().find(|(.., to)| *to == node).copied();
    let (host, _) = led.iter().max_by_key(|(node, leads)| (**leads, to(**node).is_some(), Reverse(**node)))?;
    to(*host)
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
