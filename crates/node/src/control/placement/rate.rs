//! Measures the cluster's rate of decisions from the counters in the nodes' status.
//!
//! Invariant: during a measurement, the same nodes are reachable, none restarts, and each leads a constant number of shards.

use std::collections::BTreeMap;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::caps;

/// The performance of one placement of the leaders.
#[derive(Debug)]
pub(super) struct Rate {
    pub(super) per_second: u64,
    /// Whether a leading node was saturated at the end.
    pub(super) is_saturated: bool,
    /// The number of shards that each reachable node led.
    pub(super) leads: BTreeMap<u64, u32>,
}

/// The counters of one node.
#[derive(Debug)]
struct Reading {
    node: u64,
    leads: u32,
    uptime_us: u64,
    decisions: u64,
}

/// A measurement in progress.
#[derive(Debug, Default)]
pub(super) struct RateMeter {
    start: Option<(Instant, Vec<Reading>)>,
}

impl RateMeter {
    /// Returns the rate once the cluster has been steady for [`caps::RATE_INTERVAL`]. The next call then starts anew.
    pub(super) fn observe(&mut self, nodes: &[v1::NodeStatus], now: Instant) -> Option<Rate> {
        let read = |node: &v1::NodeStatus| {
            Some(Reading { node: node.id, leads: node.leads, uptime_us: node.uptime_us, decisions: node.decisions? })
        };
        let readings: Vec<Reading> = nodes.iter().filter_map(read).collect();
        let measured = self.start.as_ref().and_then(|(since, first)| Some((*since, per_second(first, &readings)?)));
        let Some((since, per_second)) = measured else {
            self.start = Some((now, readings));
            return None;
        };
        if now < since + caps::RATE_INTERVAL {
            return None;
        }
        self.start = None;
        let leads = readings.iter().map(|reading| (reading.node, reading.leads)).collect();
        Some(Rate { per_second, is_saturated: is_saturated(nodes), leads })
    }
}

/// Returns whether a node that leads a shard is saturated.
pub(super) fn is_saturated(nodes: &[v1::NodeStatus]) -> bool {
    nodes.iter().any(|node| node.leads > 0 && node.load_percent >= caps::SATURATED_PERCENT)
}

/// Returns the decisions per second between two readings, or `None` if the cluster has changed. Each node is timed by
/// its own clock, because a saturated one answers late.
fn per_second(first: &[Reading], last: &[Reading]) -> Option<u64> {
    let place = |reading: &Reading| (reading.node, reading.leads);
    if !first.iter().map(place).eq(last.iter().map(place)) {
        return None;
    }
    let mut total = 0_u64;
    for (first, last) in first.iter().zip(last) {
        let decisions = last.decisions.checked_sub(first.decisions)?;
        let elapsed_us = last.uptime_us.checked_sub(first.uptime_us)?;
        total = total.saturating_add(decisions.saturating_mul(1_000_000).checked_div(elapsed_us)?);
    }
    Some(total)
}
