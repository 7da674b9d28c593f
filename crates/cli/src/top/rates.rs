//! Turns the nodes' counters into rates and latency percentiles.
//!
//! Each node's counters are compared only with those of the same process, over the time on that process's clock. So a
//! restart, a missed poll or a slow answer never shows as a spike.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::admin::{Activity, NodeActivity, PolicyActivity};
use quorate_core::{Mode, NodeId, PolicyId};
use serde::Serialize;

/// The rates between two polls.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Sample {
    pub(super) policies: Vec<PolicyRates>,
    pub(super) nodes: Vec<NodeRates>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct PolicyRates {
    #[serde(skip)]
    pub(super) id: PolicyId,
    #[serde(skip)]
    pub(super) mode: Mode,
    pub(super) name: String,
    /// `None` until some node has reported twice.
    #[serde(flatten)]
    pub(super) point: Option<Point>,
}

/// One policy's figures for one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Point {
    pub(super) granted_per_second: f64,
    pub(super) denied_per_second: f64,
    pub(super) shadow_denied_per_second: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) p50_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) p99_us: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct NodeRates {
    pub(super) id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) decisions_per_second: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cpu_percent: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resident_bytes: Option<u64>,
    /// The reason why the node gave no counters.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) problem: String,
}

impl Point {
    /// Returns the rate of denials, including those that shadow mode did not enforce.
    pub(super) fn refused_per_second(&self) -> f64 {
        self.denied_per_second + self.shadow_denied_per_second
    }

    pub(super) fn decisions_per_second(&self) -> f64 {
        self.granted_per_second + self.refused_per_second()
    }
}

/// The latest counters of each node, from which the next sample is measured.
#[derive(Debug, Default)]
pub(super) struct Meter {
    previous: BTreeMap<NodeId, NodeActivity>,
}

/// The number of decisions in each bucket, by its lower and upper bound. Nodes of different releases may have different
/// buckets.
#[derive(Default)]
struct Histogram(BTreeMap<(Duration, Duration), u64>);

impl Meter {
    /// Returns the rates since the previous call.
    pub(super) fn measure(&mut self, activity: Activity) -> Sample {
        self.previous.retain(|id, _| activity.nodes.iter().any(|node| node.id == *id));
        let (mut sums, mut nodes) = (BTreeMap::new(), Vec::new());
        for node in activity.nodes {
            let mut rates = NodeRates { id: node.id.0, problem: node.problem, ..NodeRates::default() };
            if let Some(now) = node.report {
                rates.resident_bytes = now.resident_bytes;
                let before = self.previous.get(&node.id);
                if let Some(before) = before.filter(|it| it.process == now.process && it.uptime < now.uptime) {
                    let seconds = (now.uptime - before.uptime).as_secs_f64();
                    rates.cpu_percent = Some(100.0 * now.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds);
                    rates.decisions_per_second = Some(add_increase(&mut sums, before, &now, seconds));
                }
                self.previous.insert(node.id, now);
            }
            nodes.push(rates);
        }
        let is_measured = nodes.iter().any(|node| node.decisions_per_second.is_some());
        let policies = activity.policies.into_iter().map(|policy| {
            let (sum, latency) = sums.remove(&policy.id).unwrap_or_default();
            let point = Point { p50_us: latency.quantile_us(0.5), p99_us: latency.quantile_us(0.99), ..sum };
            PolicyRates { id: policy.id, mode: policy.mode, name: policy.name, point: is_measured.then_some(point) }
        });
        Sample { policies: policies.collect(), nodes }
    }
}

/// Adds one node's decisions during `seconds` to the sums by policy, and returns their total rate.
fn add_increase(
    sums: &mut BTreeMap<PolicyId, (Point, Histogram)>,
    before: &NodeActivity,
    now: &NodeActivity,
    seconds: f64,
) -> f64 {
    let earlier: BTreeMap<PolicyId, &PolicyActivity> = before.policies.iter().map(|it| (it.policy, it)).collect();
    let mut total = 0.0;
    for policy in &now.policies {
        let earlier = earlier.get(&policy.policy).copied();
        let mut rate = |count: fn(&PolicyActivity) -> u64| {
            let rate = count(policy).saturating_sub(earlier.map_or(0, count)) as f64 / seconds;
            total += rate;
            rate
        };
        let (sum, latency) = sums.entry(policy.policy).or_default();
        sum.granted_per_second += rate(|it| it.allowed);
        sum.denied_per_second += rate(|it| it.denied);
        sum.shadow_denied_per_second += rate(|it| it.shadow_denied);
        let mut lower = Duration::ZERO;
        for (at, count) in policy.latency.iter().enumerate() {
            // The last bucket has no upper bound, so its decisions count as its lower one.
            let upper = now.latency_bounds.get(at).copied().unwrap_or(lower);
            let added = count.saturating_sub(earlier.and_then(|it| it.latency.get(at)).copied().unwrap_or(0));
            if added > 0 {
                let bucket = latency.0.entry((lower, upper)).or_default();
                *bucket = bucket.saturating_add(added);
            }
            lower = upper;
        }
    }
    total
}

impl Histogram {
    /// Estimates a quantile by linear interpolation within its bucket. Returns `None` if there are no decisions.
    fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let mut rank = quantile * self.0.values().map(|count| *count as f64).sum::<f64>();
        for (&(lower, upper), &count) in &self.0 {
            if rank <= count as f64 {
                let within = upper.saturating_sub(lower).as_micros() as f64 * rank / count as f64;
                return Some((lower.as_micros() as f64 + within).round() as u64);
            }
            rank -= count as f64;
        }
        None
    }
}
