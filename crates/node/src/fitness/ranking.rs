//! The ranking of a group's replicas as leaders. This module is pure.
//!
//! Every choice of a leader asks [`Ranking::successors`]: the rebalancer's, an unfit node's, and that of a node that
//! stops, leaves a group or has a hung disk. It rests on the latency that callers would get from each replica:
//!
//! ```text
//!  round trip from the leader zone + the leader's own delay + the longer of ┬ its sync
//!                                                                           └ a majority's round trips, delays and syncs
//! ```
//!
//! Invariants: a delay moves a leadership only to a node that makes checks faster. While the measurements stay the same,
//! no transfer is undone by one that is [`Needed`](Verdict::Needed) or [`Preferred`](Verdict::Preferred).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::{GroupId, NodeId};
use quorate_proto::v1::{self, NodeProblem, Observations};

use super::comparison::stands_out;
use super::measurements::{Measurements, met_by, shortest_us};
use super::symptom::{DISK_SLOW, LINK_DOWN, NETWORK_UNSTABLE, STARVED};
use crate::caps;

/// The state of a node as a leader, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    #[default]
    Fit,
    /// The node has sent no observations.
    Unknown,
    /// It has advice about its disk. That precedes the warning, so that no leadership moves to the node that is the last
    /// to notice that all disks are slow.
    SuspectDisk,
    /// It has a warning about the speed of its disk.
    SlowDisk,
    /// It has a symptom that delays checks.
    Slow,
    /// It should lead nothing at any latency, for example because it is stopping or leaving.
    Unable,
}

impl Condition {
    /// Returns the condition that a node's problems show, apart from its symptoms and its links.
    pub(crate) fn of(warnings: &[NodeProblem], advice: &[NodeProblem]) -> Condition {
        let of_warning = |warning: &NodeProblem| match &*warning.code {
            STARVED | NETWORK_UNSTABLE | LINK_DOWN => Condition::Fit,
            DISK_SLOW => Condition::SlowDisk,
            _ => Condition::Unable,
        };
        let of_advice = advice.iter().any(|advice| advice.code == DISK_SLOW).then_some(Condition::SuspectDisk);
        warnings.iter().map(of_warning).chain(of_advice).max().unwrap_or_default()
    }

    pub(super) fn has_slow_disk(self) -> bool {
        matches!(self, Condition::SuspectDisk | Condition::SlowDisk)
    }
}

/// The facts about a node that the ranking uses besides its measurements.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    condition: Condition,
    /// Whether it would be fit if it were not leaving.
    only_leaves: bool,
    is_on_probation: bool,
    is_in_leader_zone: bool,
}

impl Candidate {
    const UNKNOWN: Candidate = Candidate {
        condition: Condition::Unknown,
        only_leaves: false,
        is_on_probation: false,
        is_in_leader_zone: false,
    };

    fn observed(node: &Observations) -> Candidate {
        let condition = if node.is_fit {
            Condition::Fit
        } else if node.has_slow_disk {
            Condition::SlowDisk
        } else if node.is_slow {
            Condition::Slow
        } else {
            Condition::Unable
        };
        let (is_on_probation, is_in_leader_zone) = (node.is_on_probation, node.is_in_leader_zone);
        Candidate { condition, only_leaves: false, is_on_probation, is_in_leader_zone }
    }
}

/// The place of a replica among the successors of its leader. Better ones sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    condition: Condition,
    broken_links: usize,
    is_on_probation: bool,
    is_outside_leader_zone: bool,
    /// The latency, or zero if no other successor is notably faster.
    latency: Duration,
}

/// How a successor compares with the present leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Worse,
    /// The balance of the load decides.
    Equal,
    /// It is in the leader zone, and the leader is not.
    Preferred,
    /// It is free of a fault of the leader, or reaches more replicas.
    Needed,
}

/// A replica that could take over from its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Successor {
    pub(crate) rank: Rank,
    pub(crate) node: NodeId,
    pub(crate) verdict: Verdict,
}

/// The inputs of the ranking at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ranking {
    measurements: Measurements,
    candidates: BTreeMap<NodeId, Candidate>,
}

/// Returns whether latency `a` is notably shorter than `b`, if both are known.
fn is_faster(a: Option<Duration>, b: Option<Duration>) -> Option<bool> {
    Some(a? + caps::LATENCY_MARGIN < b?)
}

impl Ranking {
    pub(super) fn new(measurements: Measurements) -> Ranking {
        let candidates = measurements.0.iter().map(|(node, it)| (*node, Candidate::observed(it))).collect();
        Ranking { measurements, candidates }
    }

    /// Replaces what a node has told its peers about its condition with its `status`, which is newer.
    pub(crate) fn update(&mut self, status: &v1::NodeStatus, is_leaving: bool, is_in_leader_zone: bool) {
        let fitness = status.fitness.unwrap_or_default();
        let mut condition = Condition::of(&status.warning_details, &status.advice_details);
        let only_leaves = is_leaving && condition == Condition::Fit && !fitness.unfit;
        if is_leaving {
            condition = Condition::Unable;
        } else if !status.reachable {
            condition = Condition::Unknown;
        } else if fitness.unfit {
            condition = condition.max(Condition::Slow);
        }
        let candidate =
            Candidate { condition, only_leaves, is_on_probation: fitness.probation_us > 0, is_in_leader_zone };
        self.candidates.insert(NodeId(status.id), candidate);
    }

    /// Returns the `replicas` of `group` other than its `leader`, best first. The leader must be one of them.
    pub(crate) fn successors(&self, group: GroupId, leader: NodeId, replicas: &[NodeId]) -> Vec<Successor> {
        let others = replicas.iter().filter(|node| **node != leader);
        let others = Vec::from_iter(others.map(|node| (*node, self.latency(*node, replicas))));
        let fastest = others.iter().filter_map(|(_, latency)| *latency).min();
        let mut successors = Vec::new();
        for &(node, latency) in &others {
            let Candidate { mut condition, is_on_probation, is_in_leader_zone, .. } = self.candidate(node);
            let mut sound = others.iter().filter(|(other, _)| self.candidate(*other).condition <= Condition::Unknown);
            if condition.has_slow_disk() && sound.all(|(_, other)| is_faster(latency, *other) == Some(true)) {
                condition = Condition::Fit;
            }
            let rank = Rank {
                condition,
                broken_links: self.broken_links(node, replicas),
                is_on_probation,
                is_outside_leader_zone: !is_in_leader_zone,
                latency: latency.filter(|_| is_faster(fastest, latency) == Some(true)).unwrap_or_default(),
            };
            let is_faster = is_faster(latency, self.latency(leader, replicas));
            successors.push(Successor {
                rank,
                node,
                verdict: self.verdict(group, leader, replicas, node, rank, is_faster),
            });
        }
        successors.sort_unstable();
        successors
    }

    /// Returns whether another of `nodes` would lead them notably faster than `node`. Returns true if that is not known.
    pub(super) fn has_faster_than(&self, node: NodeId, nodes: &[NodeId]) -> bool {
        let others = nodes.iter().filter(|other| **other != node);
        let fastest = others.filter_map(|other| self.latency(*other, nodes)).min();
        is_faster(fastest, self.latency(node, nodes)) != Some(false)
    }

    /// Compares `node`, which has `rank`, with `leader`.
    fn verdict(
        &self,
        group: GroupId,
        leader: NodeId,
        replicas: &[NodeId],
        node: NodeId,
        rank: Rank,
        is_faster: Option<bool>,
    ) -> Verdict {
        let present = self.candidate(leader);
        // Which of two slow disks is the faster one changes from moment to moment.
        let excuses_disk = is_faster == Some(true) && !present.condition.has_slow_disk();
        if rank.condition != Condition::Fit || (self.candidate(node).condition.has_slow_disk() && !excuses_disk) {
            return Verdict::Worse;
        }
        match present.condition {
            // A removal may wait for long, and the move of the replica transfers the leadership anyway.
            Condition::Unable if present.only_leaves && self.is_far_slower(node, leader, replicas) => {
                return Verdict::Worse;
            }
            Condition::Unable => return Verdict::Needed,
            Condition::SlowDisk | Condition::Slow if is_faster != Some(false) => return Verdict::Needed,
            _ => {}
        }
        let broken_links = self.broken_links(leader, replicas);
        // The control group decides no checks, so it loses nothing by leaving the callers.
        let leaves_callers = group != GroupId::CONTROL
            && self.distance_from_callers(node) > self.distance_from_callers(leader) + caps::OUTLIER_MARGIN;
        if rank.broken_links < broken_links && !leaves_callers {
            return Verdict::Needed;
        }
        if rank.broken_links > broken_links || rank.is_on_probation {
            return Verdict::Worse;
        }
        match (rank.is_outside_leader_zone, present.is_in_leader_zone) {
            (false, false) => Verdict::Preferred,
            (true, true) => Verdict::Worse,
            _ if self.has_hidden_advantage(node, leader, replicas) => Verdict::Needed,
            _ if leaves_callers || self.is_far_slower(node, leader, replicas) => Verdict::Worse,
            _ => Verdict::Equal,
        }
    }

    /// Returns whether `node` would lead `replicas` far more slowly than `leader`. It may have no symptom even so, because
    /// another fault can keep it from standing out among all nodes.
    fn is_far_slower(&self, node: NodeId, leader: NodeId, replicas: &[NodeId]) -> bool {
        let present = self.latency_by_own_calls(leader, replicas);
        self.latency(node, replicas).zip(present).is_some_and(|(new, present)| stands_out(new, present))
    }

    /// Returns whether `node` would lead `replicas` far faster than `leader`, with a follower that cannot call out. That
    /// follower seems far from all nodes, so a distant leader has no symptom.
    fn has_hidden_advantage(&self, node: NodeId, leader: NodeId, replicas: &[NodeId]) -> bool {
        let [new, present] = [node, leader].map(|leader| self.latency_by_own_calls(leader, replicas));
        replicas.iter().any(|follower| self.measurements.is_one_way(node, *follower))
            && new.zip(present).is_some_and(|(new, present)| stands_out(present, new))
    }

    /// Like [`latency`](Self::latency), by the leader's calls alone. A follower that cannot call out still serves it.
    fn latency_by_own_calls(&self, leader: NodeId, replicas: &[NodeId]) -> Option<Duration> {
        let round_trip =
            |follower| self.measurements.seen(leader, follower).map(shortest_us).map(Duration::from_micros);
        self.latency_over(leader, replicas, round_trip)
    }

    /// Returns the latency of a check if `leader` leads `replicas`.
    fn latency(&self, leader: NodeId, replicas: &[NodeId]) -> Option<Duration> {
        self.latency_over(leader, replicas, |follower| self.measurements.link(leader, follower, shortest_us))
    }

    fn latency_over(
        &self,
        leader: NodeId,
        replicas: &[NodeId],
        round_trip: impl Fn(NodeId) -> Option<Duration>,
    ) -> Option<Duration> {
        let delay = |node: &Observations| Duration::from_micros(node.symptom_delay_us);
        let sync = |node: &Observations| Duration::from_micros(node.usual_sync_us.unwrap_or(node.sync_us));
        let acknowledgment = |follower: &NodeId| {
            let work = self.measurements.of(*follower).map(|follower| delay(follower) + sync(follower));
            Some(round_trip(*follower)? + work.unwrap_or_default())
        };
        let own = self.measurements.of(leader)?;
        let majority = met_by(replicas.len() / 2, replicas.iter().filter_map(acknowledgment))?;
        Some(self.distance_from_callers(leader) + delay(own) + majority.max(sync(own)))
    }

    /// Returns the round trip from the leader zone to `node`. Without that zone, all nodes count as equally near.
    fn distance_from_callers(&self, node: NodeId) -> Duration {
        if self.candidate(node).is_in_leader_zone {
            return Duration::ZERO;
        }
        let in_zone = self.candidates.iter().filter(|(_, candidate)| candidate.is_in_leader_zone);
        in_zone.filter_map(|(other, _)| self.measurements.link(node, *other, shortest_us)).min().unwrap_or_default()
    }

    fn broken_links(&self, node: NodeId, replicas: &[NodeId]) -> usize {
        replicas.iter().filter(|other| self.measurements.is_broken(node, **other)).count()
    }

    fn candidate(&self, node: NodeId) -> Candidate {
        self.candidates.get(&node).copied().unwrap_or(Candidate::UNKNOWN)
    }
}
