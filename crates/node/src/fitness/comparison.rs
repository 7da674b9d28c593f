//! Compares one node's observations with those of its peers. This module is pure.
//!
//! Invariant: a delay is a symptom only if a majority of the nodes is known to do much better. So a slow network, slow
//! disks or overload that affect all nodes make none of them unfit.

use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::LinkObservation;

use super::measurements::{Measurements, met_by, shortest_us};
use super::symptom::Symptom;
use crate::caps;

/// How much of a node's delays its own work explains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Load {
    Light,
    Busy,
    Saturated,
}

pub(super) struct Comparison<'a> {
    pub(super) me: NodeId,
    pub(super) measurements: &'a Measurements,
    /// The number of nodes, including those without observations.
    pub(super) count: usize,
    /// Whether this node's network has been found unstable. Rarer delays then suffice, so that the symptom is steady.
    pub(super) was_unstable: bool,
}

pub(super) fn stands_out(own: Duration, peers: Duration) -> bool {
    own > peers.saturating_mul(caps::OUTLIER_FACTOR).saturating_add(caps::OUTLIER_MARGIN)
}

fn worst_jitter_us(link: &LinkObservation) -> u64 {
    link.worst_us.saturating_sub(link.best_us)
}

impl Comparison<'_> {
    /// Returns this node's gravest symptom. `sync` is the duration of its latest sync.
    pub(super) fn symptom(&self, load: Load, sync: Duration) -> Option<Symptom> {
        if quorate_core::planted!(UnfitLeaderStays) {
            return None;
        }
        let timer_delay = self.timer_delay(self.me);
        let explained = match load {
            Load::Light => Duration::ZERO,
            Load::Busy => timer_delay * caps::SCHEDULER_TURNS_PER_PROBE,
            Load::Saturated => Duration::MAX,
        };
        // Peers that were paused have seen no slow probe, but their timers were late.
        let unsteadiness = |node| Some(self.jitter(node)?.max(self.timer_delay(node)));
        if self.is_outlier(timer_delay.saturating_sub(explained), unsteadiness) {
            return Some(Symptom::Starved(timer_delay));
        }
        let jitter = match self.was_unstable {
            true => self.to_majority(self.me, worst_jitter_us),
            false => self.jitter(self.me),
        };
        let jitter = jitter.unwrap_or_default();
        let unexplained = jitter.saturating_sub(explained);
        // A link that stalls until its peer's observations expire leaves too few to compare with, but is no recovery.
        let lacks_peers = self.was_unstable && self.peers().count() <= self.count / 2;
        if self.is_outlier(unexplained, unsteadiness) || (lacks_peers && unexplained > caps::OUTLIER_MARGIN) {
            return Some(Symptom::Unstable(jitter));
        }
        if self.is_outlier(sync, |node| Some(Duration::from_micros(self.measurements.of(node)?.sync_us))) {
            return Some(Symptom::SlowDisk(sync));
        }
        let distance = self.distance(self.me)?;
        let is_distant = self.is_outlier(distance.saturating_sub(explained), |node| self.distance(node));
        is_distant.then_some(Symptom::Distant(distance))
    }

    /// Returns a node through which `peer` is always much nearer than it usually is by the direct link.
    pub(super) fn detour(&self, peer: NodeId) -> Option<NodeId> {
        let longest = self.measurements.link(self.me, peer, |link| link.usual_us)?.checked_sub(caps::DETOUR_MARGIN)?;
        let worst = |from, to| self.measurements.link(from, to, |link| link.worst_us);
        // If all links of `peer` lose packets, one of them is only lucky.
        let is_steady =
            |via| self.measurements.link(via, peer, worst_jitter_us).is_some_and(|jitter| jitter < caps::DETOUR_MARGIN);
        let thirds = self.peers().filter(|via| *via != peer && is_steady(*via));
        let (length, via) = thirds.filter_map(|via| Some((worst(self.me, via)? + worst(via, peer)?, via))).min()?;
        (length * 2 < longest).then_some(via)
    }

    fn is_outlier(&self, own: Duration, of_peer: impl Fn(NodeId) -> Option<Duration>) -> bool {
        own > caps::OUTLIER_MARGIN
            && met_by(self.count / 2 + 1, self.peers().filter_map(of_peer)).is_some_and(|peers| stands_out(own, peers))
    }

    fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.measurements.nodes().filter(|node| *node != self.me)
    }

    fn timer_delay(&self, node: NodeId) -> Duration {
        Duration::from_micros(self.measurements.of(node).map_or(0, |node| node.timer_delay_us))
    }

    fn jitter(&self, node: NodeId) -> Option<Duration> {
        self.to_majority(node, |link| link.usual_us.saturating_sub(link.best_us))
    }

    fn distance(&self, node: NodeId) -> Option<Duration> {
        self.to_majority(node, shortest_us)
    }

    /// Returns the `measure` within which `node` reaches enough nodes to form a majority with them.
    fn to_majority(&self, node: NodeId, measure: fn(&LinkObservation) -> u64) -> Option<Duration> {
        met_by(
            self.count / 2,
            self.measurements.nodes().filter_map(|other| self.measurements.link(node, other, measure)),
        )
    }
}
