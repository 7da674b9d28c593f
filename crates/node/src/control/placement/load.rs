//! Decides from the nodes' load whether one node leads all shards.
//!
//! Leaders on one node share their peer messages and syncs, so a commit costs much less. Spread leaders use more cores.

use quorate_proto::v1;
use tokio::time::Instant;

use crate::caps;

/// The placement of the shards' leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leaders {
    /// On one node, if every node holds every shard.
    Together,
    Spread,
}

/// The placement that the load has called for.
#[derive(Debug, Default)]
pub(crate) struct LoadHistory {
    /// `None` before the first round of a leader of the control group.
    leaders: Option<Leaders>,
    /// The time since which the load has called for the other placement.
    since: Option<Instant>,
}

impl LoadHistory {
    /// Takes in the nodes' load at `now`, and returns the placement to aim for.
    pub(crate) fn observe(&mut self, nodes: &[v1::NodeStatus], now: Instant) -> Leaders {
        let total: u32 = nodes.iter().map(|node| node.load_percent).sum();
        // A new leader of the control group must not gather what one node could clearly not serve.
        let is_busy = total >= caps::STAY_SPREAD_PERCENT && nodes.iter().filter(|node| node.leads > 0).count() > 1;
        let leaders = self.leaders.get_or_insert(if is_busy { Leaders::Spread } else { Leaders::Together });
        let mut loads = nodes.iter().map(|node| (node.load_percent, node.leads));
        let (wants_other, delay, other) = match leaders {
            Leaders::Together => (
                loads.any(|(load, leads)| leads > 0 && load >= caps::SATURATED_PERCENT),
                caps::SPREAD_DELAY,
                Leaders::Spread,
            ),
            Leaders::Spread => (total < caps::GATHER_PERCENT, caps::GATHER_DELAY, Leaders::Together),
        };
        self.since = wants_other.then(|| self.since.unwrap_or(now));
        if self.since.take_if(|since| now >= *since + delay).is_some() {
            tracing::info!(leaders = ?other, "the load calls for another placement of the leaders");
            *leaders = other;
        }
        *leaders
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Leaders::{Spread, Together};
    use super::*;

    #[test]
    fn leaders_spread_under_lasting_saturation_and_gather_after_a_long_lull() {
        let (mut history, start) = (LoadHistory::default(), Instant::now());
        for (second, loads, expected) in [
            (0, [99, 10, 10], Together),
            (3, [84, 20, 20], Together),
            (6, [85, 20, 20], Together),
            (9, [85, 20, 20], Spread),
            (12, [30, 20, 20], Spread),
            (1000, [29, 20, 20], Spread),
            (1500, [30, 20, 20], Spread),
            (1600, [1, 1, 1], Spread),
            (2199, [1, 1, 1], Spread),
            (2200, [1, 1, 1], Together),
        ] {
            let nodes = loads.map(|load_percent| v1::NodeStatus { load_percent, leads: 1, ..Default::default() });
            assert_eq!(history.observe(&nodes, start + Duration::from_secs(second)), expected, "after {second} s");
        }
        let busy = [60; 3].map(|load_percent| v1::NodeStatus { load_percent, leads: 1, ..Default::default() });
        assert_eq!(LoadHistory::default().observe(&busy, start), Spread);
    }
}
