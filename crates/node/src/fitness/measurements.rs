//! The observations of several nodes, and the facts about their links that follow from them. This module is pure.
//!
//! Invariant: a fact about a link is the same from both of its ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::{LinkObservation, Observations};

/// The recent observations of this node, and of the peers that have sent any.
#[derive(Clone, Debug, Default)]
pub(super) struct Measurements(pub(super) BTreeMap<NodeId, Arc<Observations>>);

/// Returns the shortest delay that `count` of `delays` do not exceed.
pub(crate) fn met_by(count: usize, delays: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut delays = Vec::from_iter(delays);
    delays.sort_unstable();
    delays.get(count.checked_sub(1)?).copied()
}

/// Returns the shortest round trip of a link. A broken link is long, not short.
pub(crate) fn shortest_us(link: &LinkObservation) -> u64 {
    if link.best_us == 0 { link.usual_us } else { link.best_us }
}

impl Measurements {
    pub(super) fn of(&self, node: NodeId) -> Option<&Observations> {
        self.0.get(&node).map(|observations| &**observations)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Returns what `from` has seen of its link to `to`, unless that was of the previous process of `to`.
    pub(super) fn seen(&self, from: NodeId, to: NodeId) -> Option<&LinkObservation> {
        let link = self.of(from)?.links.iter().find(|link| link.peer == to.0)?;
        self.of(to).is_none_or(|peer| peer.process == link.process).then_some(link)
    }

    /// Returns the larger of the two ends' values for a link.
    pub(super) fn link(&self, a: NodeId, b: NodeId, measure: fn(&LinkObservation) -> u64) -> Option<Duration> {
        self.seen(a, b).map(measure).max(self.seen(b, a).map(measure)).map(Duration::from_micros)
    }

    /// Returns whether `from` can call `to`, while all calls in the other direction fail.
    pub(super) fn is_one_way(&self, from: NodeId, to: NodeId) -> bool {
        let loses_all = |from, to| self.seen(from, to).map(|link| link.best_us == 0);
        (loses_all(from, to), loses_all(to, from)) == (Some(false), Some(true))
    }

    /// Returns whether either end reports the link as broken.
    pub(super) fn is_broken(&self, a: NodeId, b: NodeId) -> bool {
        let reports = |from, to: NodeId| self.of(from).is_some_and(|from| from.broken_links.contains(&to.0));
        reports(a, b) || reports(b, a)
    }

    /// Returns the number of broken links of `node`.
    pub(super) fn broken_links(&self, node: NodeId) -> usize {
        self.nodes().filter(|other| self.is_broken(node, *other)).count()
    }

    /// Returns whether a bulk transfer explains why the link is slow. Probes wait behind the data on its own link, and
    /// may time out. On the other links of its two ends, they only share a queue with it.
    pub(super) fn is_congested(&self, a: NodeId, b: NodeId) -> bool {
        let is_end = |node: NodeId| node == a || node == b;
        let loses_all = self.link(a, b, |link| u64::from(link.best_us == 0)).is_some_and(|lost| !lost.is_zero());
        self.0.iter().any(|(from, observations)| {
            observations.busy_links.iter().any(|to| match (is_end(*from), is_end(NodeId(*to))) {
                (true, true) => true,
                (false, false) => false,
                _ => !loses_all,
            })
        })
    }
}
