//! The reasons for which a node is unfit to lead, and their text for operators.

use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1::NodeProblem;

use crate::caps;

/// The code of [`Symptom::Distant`].
pub(crate) const DISTANT: &str = "distant";

/// A way in which a node does much worse than its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Symptom {
    /// Its timers are this late, although it uses little CPU time.
    Starved(Duration),
    /// Its round trips to a majority often take this much longer than at best.
    Unstable(Duration),
    /// It reaches `peer` much faster through `via`, or only that way.
    BrokenLink { peer: NodeId, via: NodeId },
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

    pub(super) fn problem(self) -> NodeProblem {
        let (code, cause, remedy) = match self {
            Symptom::Starved(delay) => (
                "starved",
                format!("it often waits {} ms to run", delay.as_millis()),
                "check its CPU limit, swapping, and what else runs on its machine",
            ),
            Symptom::Unstable(delay) => (
                "network_unstable",
                match delay >= caps::PROBE_TIMEOUT - caps::DETOUR_MARGIN {
                    true => "calls between it and most nodes often fail".to_owned(),
                    false => format!("calls between it and most nodes are often {} ms late", delay.as_millis()),
                },
                "check its network for packet loss, and its firewall",
            ),
            Symptom::BrokenLink { peer, via } => (
                "link_down",
                format!("its link to {peer} is broken or slow, while {via} reaches both"),
                "check the firewall, routes, DNS and certificates between the two",
            ),
            Symptom::SlowDisk(sync) => (
                "disk_slow",
                format!("its disk takes {} ms for a sync, much longer than the other nodes' disks", sync.as_millis()),
                "check what else uses the disk, or replace it",
            ),
            Symptom::Distant(round_trip) => (
                DISTANT,
                format!("its round trip to most nodes takes {} ms, much longer than theirs", round_trip.as_millis()),
                "check its network, unless it is at a distant site",
            ),
        };
        NodeProblem::new(code, format!("{cause}, so leaderships move to other nodes where possible"), remedy)
    }
}
