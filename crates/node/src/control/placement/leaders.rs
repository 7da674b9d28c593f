//! Plans the transfers of leaderships, so that each node leads a similar share of the ring.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::{NodeId, ShardId};

use super::{Planner, Step, evens_out};
use crate::caps;
use crate::control::ShardInfo;
use crate::control::command::node_from_wire;

impl Planner<'_> {
    /// Returns a transfer that shifts one leadership from a node to another that leads less of the ring.
    ///
    /// If the two nodes share no shard, a breadth-first search finds a chain of transfers of equally wide shards through
    /// other nodes. The last transfer of the chain is returned first.
    pub(super) fn leadership(&self) -> Option<Step> {
        let mut led: BTreeMap<NodeId, u64> = BTreeMap::new();
        for shard in &self.state.shards {
            self.leader(shard.id).into_iter().for_each(|leader| *led.entry(leader).or_default() += shard.weight());
        }
        let leads = |node: NodeId| led.get(&node).copied().unwrap_or_default();
        let possible_transfers = self.possible_transfers();
        let mut best: Option<(u64, std::cmp::Reverse<usize>, Step)> = None;
        let mut preparation = None;
        for (&from, &load) in &led {
            // A node that is leaving or has warnings should lead nothing, so treat its load as infinite.
            let many = if self.is_leaving(from) || self.has_warnings(from) { u64::MAX } else { load };
            let (mut reached, mut queue) = (BTreeSet::new(), VecDeque::from([(from, 0, None)]));
            while let Some((at, length, chain_width)) = queue.pop_front() {
                for &(shard, leader, to) in possible_transfers.iter().filter(|(_, leader, _)| *leader == at) {
                    let width = Some(shard.weight().ilog2());
                    if to == from || chain_width.or(width) != width || !reached.insert((to, width)) {
                        continue;
                    }
                    queue.push_back((to, length + 1, width));
                    let (gain, near) = (many.saturating_sub(leads(to)), std::cmp::Reverse(length));
                    let is_best = best.as_ref().is_none_or(|(most, nearest, _)| (gain, near) > (*most, *nearest));
                    if evens_out(gain, shard.weight()) && is_best {
                        best = Some((gain, near, Step::HandOver { shard: shard.id, leader, to }));
                    }
                    // No transfer relieves a node with two wide shards while the others have two narrow ones. But one does
                    // once `to` has given a narrow shard to a node that then still leads less than `from`.
                    let makes_room = |&&(narrow, leader, next): &&(&ShardInfo, NodeId, NodeId)| {
                        leader == to
                            && narrow.weight().ilog2() < shard.weight().ilog2()
                            && evens_out(load.saturating_sub(leads(next)), narrow.weight())
                            && evens_out(load.saturating_sub(leads(to)) + narrow.weight(), shard.weight())
                    };
                    preparation = preparation.or_else(|| possible_transfers.iter().find(makes_room));
                }
            }
        }
        let preparation = preparation.map(|&(shard, leader, to)| Step::HandOver { shard: shard.id, leader, to });
        best.map(|(.., step)| step).or(preparation)
    }

    /// Returns a transfer of the control group's leadership from a node with warnings to a healthy node.
    pub(super) fn control(&self) -> Option<Step> {
        let leader =
            node_from_wire(self.status.control.as_ref()?.leader).filter(|leader| self.has_warnings(*leader))?;
        let mut others = self.nodes.keys().copied().filter(|node| *node != leader);
        let to = others.find(|node| self.may_lead(ShardId(0), leader, *node))?;
        Some(Step::HandOver { shard: ShardId(0), leader, to })
    }

    /// Returns every currently possible leadership transfer as `(shard, leader, target)`.
    fn possible_transfers(&self) -> Vec<(&ShardInfo, NodeId, NodeId)> {
        let mut possible_transfers = Vec::new();
        for shard in &self.state.shards {
            let Some(leader) = self.leader(shard.id) else { continue };
            let others = shard.replicas.iter().filter(|to| **to != leader && self.may_lead(shard.id, leader, **to));
            possible_transfers.extend(others.map(|to| (shard, leader, *to)));
        }
        possible_transfers
    }

    /// Returns whether the replica on `to` can take over as leader: its node is eligible, and it is a healthy,
    /// caught-up voter.
    fn may_lead(&self, shard: ShardId, leader: NodeId, to: NodeId) -> bool {
        let replica = |node| self.replica(shard, node);
        let (Some(leader), Some(replica)) = (replica(leader), replica(to)) else { return false };
        let close = replica.applied_index + caps::CAUGHT_UP_LAG_ENTRIES >= leader.applied_index;
        self.is_eligible_leader(to) && replica.voter && replica.problem.is_empty() && close
    }

    /// Returns whether the node is healthy, is not leaving, and has been up long enough to receive leaderships.
    fn is_eligible_leader(&self, node: NodeId) -> bool {
        if quorate_core::planted!(NodeNeverStable) {
            return false;
        }
        let min_uptime_us = self.backoff.min_uptime(node).as_micros() as u64;
        let settled = self.nodes.get(&node).is_some_and(|node| node.uptime_us >= min_uptime_us);
        // Advice about a slow disk precedes the warning. Without this check, leaderships would move to the nodes that
        // are the last to notice that all disks are slow.
        let mut advice = self.nodes.get(&node).into_iter().flat_map(|status| &status.advice_details);
        let is_slow = advice.any(|advice| advice.code == "disk_slow");
        settled && !is_slow && self.is_healthy(node) && !self.is_leaving(node)
    }
}
