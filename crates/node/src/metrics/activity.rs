//! Converts a node's counters to its part of the answer to `Monitoring.Activity`.

use std::collections::BTreeMap;

use quorate_core::PolicyId;
use quorate_proto::v1;

use super::counters::ShardMetrics;
use super::latency::{BOUNDS_US, DecisionLatency};
use super::process::ProcessReading;

/// Returns the counters by policy and the resource use. The caller adds the process's ID and uptime.
pub(crate) fn activity(shards: &ShardMetrics, latency: &DecisionLatency, process: ProcessReading) -> v1::NodeActivity {
    let mut policies = BTreeMap::<PolicyId, v1::PolicyActivity>::new();
    for (id, [allowed, denied, shadow_denied]) in shards.verdicts() {
        policies.insert(id, v1::PolicyActivity { allowed, denied, shadow_denied, ..v1::PolicyActivity::default() });
    }
    for (id, buckets) in latency.by_policy() {
        let used = buckets.0.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        policies.entry(id).or_default().latency = buckets.0[..used].to_vec();
    }
    v1::NodeActivity {
        cpu_us: process.cpu.as_micros() as u64,
        resident_bytes: process.resident_bytes.unwrap_or(0),
        latency_bounds_us: BOUNDS_US.to_vec(),
        policies: policies.into_iter().map(|(id, counts)| v1::PolicyActivity { policy: id.0, ..counts }).collect(),
        ..v1::NodeActivity::default()
    }
}
