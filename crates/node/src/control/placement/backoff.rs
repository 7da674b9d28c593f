//! Delays the return of leaderships to a node that keeps crashing.
//!
//! Each crash of a leader costs its shards an election, and perhaps a forfeit. A node reports whether its previous
//! process ended as a leader, which an orderly stop does not. Every further such crash doubles the uptime that the node
//! needs before it receives leaderships, and only long uptime takes crashes off the count. So a node that goes on
//! crashing while it leads nothing keeps its backoff.
//!
//! The counts are in the memory of the control group's leader. A new leader learns only of each node's last crash.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::NodeId;
use quorate_proto::v1;

use crate::caps;

/// The recent crashes of the cluster's nodes.
#[derive(Debug, Default)]
pub(crate) struct CrashBackoff(BTreeMap<NodeId, Crashes>);

#[derive(Debug, Default)]
struct Crashes {
    /// The number of crashes that count. It stops rising at the longest backoff.
    count: u32,
    /// The crash ID and the uptime in the node's last report.
    crash_id: Option<u64>,
    uptime: Duration,
}

impl Crashes {
    fn min_uptime(&self) -> Duration {
        (caps::LEADER_MIN_UPTIME * (1 << self.count.saturating_sub(1))).min(caps::LEADER_BACKOFF_MAX)
    }

    /// Takes in the node's next report. Returns true if it shows a new crash.
    fn observe(&mut self, status: &v1::NodeStatus) -> bool {
        let uptime = Duration::from_micros(status.uptime_us);
        let is_new_crash = status.crash_id.is_some() && status.crash_id != self.crash_id;
        if is_new_crash && self.min_uptime() < caps::LEADER_BACKOFF_MAX {
            self.count += 1;
        }
        let has_restarted = status.crash_id != self.crash_id || uptime < self.uptime;
        let intervals = |uptime: Duration| uptime.as_secs() / caps::CRASH_DECAY_INTERVAL.as_secs();
        let decayed = intervals(uptime) - if has_restarted { 0 } else { intervals(self.uptime) };
        self.count = self.count.saturating_sub(u32::try_from(decayed).unwrap_or(u32::MAX));
        (self.crash_id, self.uptime) = (status.crash_id, uptime);
        is_new_crash
    }
}

impl CrashBackoff {
    /// Takes in the reports of all nodes. Returns the nodes that have crashed again, and so have to wait longer than
    /// [`caps::LEADER_MIN_UPTIME`].
    pub(crate) fn observe(&mut self, nodes: &[v1::NodeStatus]) -> Vec<NodeId> {
        self.0.retain(|id, _| nodes.iter().any(|node| node.id == id.0));
        let mut delayed = Vec::new();
        for node in nodes.iter().filter(|node| node.reachable) {
            let crashes = self.0.entry(NodeId(node.id)).or_default();
            if crashes.observe(node) && crashes.min_uptime() > caps::LEADER_MIN_UPTIME {
                delayed.push(NodeId(node.id));
            }
        }
        delayed
    }

    /// Returns the uptime from which `node` may receive leaderships.
    pub(crate) fn min_uptime(&self, node: NodeId) -> Duration {
        self.0.get(&node).map_or(caps::LEADER_MIN_UPTIME, Crashes::min_uptime)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const SECOND: Duration = Duration::from_secs(1);

    /// Reports the node to `backoff`, and returns the seconds of uptime that it then needs.
    fn report(backoff: &mut CrashBackoff, crash_id: Option<u64>, uptime: Duration) -> u64 {
        let uptime_us = uptime.as_micros() as u64;
        backoff.observe(&[v1::NodeStatus { id: NODE.0, reachable: true, crash_id, uptime_us, ..Default::default() }]);
        backoff.min_uptime(NODE).as_secs()
    }

    fn after_crashes(count: u64) -> CrashBackoff {
        let mut backoff = CrashBackoff::default();
        (0..count).for_each(|id| _ = report(&mut backoff, Some(id), SECOND));
        backoff
    }

    #[test]
    fn each_further_crash_doubles_the_wait_up_to_the_maximum() {
        let waits = [0, 1, 2, 3, 4, 5, 6, 7, 1_000].map(|count| after_crashes(count).min_uptime(NODE).as_secs());
        assert_eq!(waits, [5, 5, 10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn crash_counts_once_however_often_it_is_reported() {
        let mut backoff = after_crashes(2);
        assert_eq!(report(&mut backoff, Some(1), 4 * SECOND), 10);
        assert_eq!(backoff.observe(&[v1::NodeStatus { id: NODE.0, ..Default::default() }]), [], "it is unreachable");
        assert_eq!(report(&mut backoff, Some(1), 9 * SECOND), 10);
    }

    #[test]
    fn orderly_restarts_add_no_wait() {
        for (crashes, wait) in [(0, 5), (3, 20)] {
            let mut backoff = after_crashes(crashes);
            for uptime in [1, 30].repeat(10) {
                assert_eq!(report(&mut backoff, None, uptime * SECOND), wait);
            }
        }
    }

    #[test]
    fn only_uninterrupted_uptime_shortens_the_wait() {
        let (mut backoff, interval) = (after_crashes(1_000), caps::CRASH_DECAY_INTERVAL);
        for uptime in [SECOND, interval - SECOND].repeat(10) {
            assert_eq!(report(&mut backoff, None, uptime), 300);
        }
        let waits = [1, 1, 2, 5, 100].map(|intervals| report(&mut backoff, None, intervals * interval));
        assert_eq!(waits, [160, 160, 80, 10, 5]);
        assert_eq!([0, 1].map(|id| report(&mut backoff, Some(id), SECOND)), [5, 10]);
    }

    #[test]
    fn crash_long_before_the_first_report_does_not_count() {
        let mut backoff = CrashBackoff::default();
        report(&mut backoff, Some(1), caps::CRASH_DECAY_INTERVAL);
        assert_eq!(report(&mut backoff, Some(2), SECOND), 5);
    }

    #[test]
    fn removed_node_is_forgotten() {
        let mut backoff = after_crashes(3);
        backoff.observe(&[]);
        assert!(backoff.0.is_empty());
    }
}
