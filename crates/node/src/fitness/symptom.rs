//! The ways in which a node or a link does much worse than the others, and their text for operators.

use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::NodeProblem;

use crate::caps;

/// The code of [`Symptom::Distant`].
pub(crate) const DISTANT: &str = "distant";
/// The code of [`broken_links`].
pub(crate) const LINK_DOWN: &str = "link_down";
pub(super) const STARVED: &str = "starved";
pub(super) const NETWORK_UNSTABLE: &str = "network_unstable";
pub(super) const DISK_SLOW: &str = "disk_slow";
/// The codes of the warnings of a node that delays every commit that needs it.
pub(crate) const DELAYS_COMMITS: [&str; 3] = [STARVED, NETWORK_UNSTABLE, DISK_SLOW];

const LEADERSHIPS_MOVE: &str = ", so leaderships move to other nodes where possible";

/// A way in which a node does much worse than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// Its timers are this late, although it uses little CPU time.
    Starved(Duration),
    /// Its round trips to a majority often take this much longer than at best.
    Unstable(Duration),
    /// Its syncs take this long.
    SlowDisk(Duration),
    /// Its round trip to a majority takes this long at best.
    Distant(Duration),
}

impl Symptom {
    /// Returns whether the symptom is a fault. An operator may have chosen a distant site or a slower disk.
    pub(super) fn is_fault(self) -> bool {
        !matches!(self, Symptom::SlowDisk(_) | Symptom::Distant(_))
    }

    /// Describes the symptom. `is_unfit` says whether other nodes would lead faster.
    pub(super) fn problem(self, is_unfit: bool) -> NodeProblem {
        let (code, cause, remedy) = match self {
            Symptom::Starved(delay) => (
                STARVED,
                format!("it often waits {} ms to run", delay.as_millis()),
                "check its CPU limit, swapping, and what else runs on its machine",
            ),
            Symptom::Unstable(delay) => (
                NETWORK_UNSTABLE,
                match delay >= caps::PROBE_TIMEOUT - caps::DETOUR_MARGIN {
                    true => "calls between it and most nodes often fail".to_owned(),
                    false => format!("calls between it and most nodes are often {} ms late", delay.as_millis()),
                },
                "check its network for packet loss, and its firewall",
            ),
            Symptom::SlowDisk(sync) => (
                DISK_SLOW,
                format!("its disk takes {} ms for a sync, much longer than the other nodes' disks", sync.as_millis()),
                "check what else uses the disk, or replace it",
            ),
            Symptom::Distant(round_trip) => (
                DISTANT,
                format!("its round trip to most nodes takes {} ms, much longer than theirs", round_trip.as_millis()),
                "check its network, unless it is at a distant site",
            ),
        };
        let effect = if is_unfit { LEADERSHIPS_MOVE } else { ", but no other node would decide checks faster" };
        NodeProblem::new(code, cause + effect, remedy)
    }
}

/// Describes a node's broken links, each given as its other end and a node that reaches both ends.
pub(super) fn broken_links(links: &[(NodeId, NodeId)]) -> Option<NodeProblem> {
    let ((peer, via), more) = links.split_first()?;
    let mut summary = format!("its link to {peer} is broken or slow, while {via} reaches both{LEADERSHIPS_MOVE}");
    if !more.is_empty() {
        let peers = Vec::from_iter(more.iter().map(|(peer, _)| peer.to_string()));
        summary = format!("{summary}; the same holds for {}", peers.join(" and "));
    }
    Some(NodeProblem::new(LINK_DOWN, summary, "check the firewall, routes, DNS and certificates between the two"))
}
