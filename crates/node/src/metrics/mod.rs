//! The node's Prometheus metrics: their names and help texts, and the counters that exist only for them.
//!
//! ```text
//!  counted continuously:  verdicts (once per batch), refusals, durations ─┐
//!  read on each scrape:   status, current policies, free disk space ──────┴► Reading ─► OpenMetrics text
//! ```
//!
//! Invariant: callers cannot create series. Label values are current policies, shards on this node and protocol
//! constants, so the number of series is bounded. A removed policy or shard has no series.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Registry, Unit};
use quorate_core::{Answer, Applied, Batch, Command, Index, PlaceAnswer, PolicyId, PolicySet, caps};
use quorate_proto::v1::{self, ErrorCode};

use crate::clock::Wall;
use crate::disk::Space;
use crate::locked;

/// The values of the `outcome` label: a policy's possible verdicts on a check.
const OUTCOMES: [&str; 3] = ["allowed", "denied", "shadow_denied"];

/// One policy's count for each of the [`OUTCOMES`].
type Verdicts = [u64; OUTCOMES.len()];

/// A histogram of the durations of a repeated operation. Clones share the same buckets.
#[derive(Clone, Debug)]
pub struct DurationHistogram(Histogram);

impl Default for DurationHistogram {
    /// Creates buckets that double in size, from 250 µs to about two minutes.
    fn default() -> Self {
        DurationHistogram(Histogram::new((0..20).map(|nth| 0.000_25 * f64::from(1_u32 << nth))))
    }
}

impl DurationHistogram {
    /// Records one duration.
    pub fn add(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}

/// Counters and histograms shared by all shards of a node.
#[derive(Debug, Default)]
pub struct ShardMetrics {
    /// The verdict counts, sorted by policy ID.
    verdicts: Mutex<Vec<(PolicyId, Verdicts)>>,
    /// The time from proposing a batch until it is applied.
    pub commits: DurationHistogram,
    /// The time to write a snapshot.
    pub snapshots: DurationHistogram,
}

impl ShardMetrics {
    /// Counts the decisions that a leader made by applying the entry at `index`.
    ///
    /// Resent commands get their original answers and are not counted again. Allowed peeks are not counted, because
    /// they grant nothing. Denied peeks are counted, because that is how a leaky bucket denies a check that spans
    /// several shards.
    pub fn count_applied(&self, index: Index, batch: &Batch, applied: &Applied, in_force: &PolicySet) {
        let commands = batch.groups.iter().flat_map(|group| &group.commands).map(|(_, command)| command);
        let answered = commands.zip(applied.groups.iter().flatten());
        let decided = answered.filter(|&(command, answer)| {
            let is_denied = matches!(&answer.answer, Answer::Decision(decision) if !decision.allowed);
            let is_peek = matches!(command, Command::Check(check) if check.peek);
            answer.receipt.index == index && (is_denied || !is_peek)
        });
        self.count(decided.map(|(_, answer)| answer), in_force);
    }

    /// Counts each policy's own verdict in these answers, regardless of the check's overall decision.
    pub fn count<'a>(&self, answers: impl Iterator<Item = &'a PlaceAnswer>, in_force: &PolicySet) {
        let decisions = answers.filter_map(|answer| match &answer.answer {
            Answer::Decision(decision) => Some(decision),
            _ => None,
        });
        let (mut verdicts, mut at) = (locked(&self.verdicts), 0);
        for limit in decisions.flat_map(|decision| &decision.limits) {
            // Consecutive checks usually name the same policy, so try the previous index first.
            if verdicts.get(at).is_none_or(|(policy, _)| *policy != limit.policy) {
                at = verdict_index(&mut verdicts, limit.policy, in_force);
            }
            let outcome = if limit.allowed { 0 } else { 1 + usize::from(limit.shadow) };
            verdicts[at].1[outcome] += 1;
        }
    }

    fn by_policy(&self, in_force: &PolicySet) -> Series<ConstCounter<u64>> {
        // Clone the counts, so that leaders are not blocked while the series are built.
        let verdicts = locked(&self.verdicts).clone();
        let mut series = Vec::new();
        for policy in &in_force.policies {
            let Ok(at) = verdicts.binary_search_by_key(&policy.id, |(id, _)| *id) else { continue };
            for (outcome, count) in OUTCOMES.into_iter().zip(verdicts[at].1) {
                let labels = vec![("policy", policy.name.clone()), ("outcome", outcome.to_owned())];
                series.push((labels, ConstCounter::new(count)));
            }
        }
        Series(series)
    }
}

/// Returns the index of `policy` in `verdicts`, inserting it if needed. If the list is at the maximum number of
/// policies, the entries of removed policies are dropped first.
fn verdict_index(verdicts: &mut Vec<(PolicyId, Verdicts)>, policy: PolicyId, in_force: &PolicySet) -> usize {
    if let Ok(at) = verdicts.binary_search_by_key(&policy, |(id, _)| *id) {
        return at;
    }
    if verdicts.len() >= caps::POLICIES {
        verdicts.retain(|(id, _)| in_force.policies.binary_search_by_key(id, |policy| policy.id).is_ok());
    }
    let at = verdicts.partition_point(|(id, _)| *id < policy);
    verdicts.insert(at, (policy, [0; OUTCOMES.len()]));
    at
}

/// The number of client commands that were answered with an error, by error code.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<i32, u64>>);

impl Refusals {
    /// Records that `commands` more commands failed with `error`.
    pub fn add(&self, error: &v1::Error, commands: usize) {
        let mut counts = locked(&self.0);
        *counts.entry(error.code).or_default() += commands as u64;
    }

    /// Returns the count for every error code, including those with a count of zero.
    pub fn counts(&self) -> Vec<(ErrorCode, u64)> {
        let counts = locked(&self.0);
        let codes = (1_i32..).map_while(|code| ErrorCode::try_from(code).ok());
        codes.map(|code| (code, counts.get(&i32::from(code)).copied().unwrap_or(0))).collect()
    }
}

/// The values of a node's metrics at the time of a scrape.
#[derive(Debug)]
pub struct Reading {
    /// The number of rejected commands, by error code.
    pub refusals: Vec<(ErrorCode, u64)>,
    /// The remaining values, or `None` if the node is not a cluster member yet.
    pub member: Option<MemberReading>,
}

/// The values of the metrics that only a cluster member has.
#[derive(Debug)]
pub struct MemberReading {
    /// The node's own status.
    pub status: v1::NodeStatus,
    /// The latest policy set that the node has received.
    pub policies: Arc<PolicySet>,
    /// The size and free space of the data disk, or `None` before the first measurement.
    pub space: Option<Space>,
    /// The counters of the node's shards.
    pub tally: Arc<ShardMetrics>,
    /// The durations of the log's fsyncs.
    pub log_syncs: DurationHistogram,
}

/// Renders all metrics as OpenMetrics text. `started_at` is the process's start time, and `node` is `None` until the
/// process has opened its node.
///
/// # Panics
///
/// Never, because writing to a `String` cannot fail.
pub fn text(started_at: Wall, node: Option<&Reading>) -> String {
    let mut registry = Registry::with_prefix("quorate");
    registry.register("build", "Release of the running node", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
    let started_at = ConstGauge::new(seconds(started_at.0));
    registry.register_with_unit(
        "process_start_time",
        "Start time of the process since the Unix epoch",
        Unit::Seconds,
        started_at,
    );
    let member = node.and_then(|node| node.member.as_ref());
    let is_member = "1 if the node is a cluster member, 0 while it waits to join a cluster or for disk space";
    registry.register("member", is_member, ConstGauge::new(i64::from(member.is_some())));
    if let Some(node) = node {
        let refusals =
            node.refusals.iter().map(|(code, count)| (vec![("reason", reason(*code))], ConstCounter::new(*count)));
        registry.register(
            "refusals",
            "Checks and other commands answered with an error, by reason; each attempt counts",
            Series(refusals.collect()),
        );
    }
    if let Some(member) = member {
        register_member_metrics(&mut registry, member);
        register_shard_metrics(&mut registry, &member.status);
    }
    let mut text = String::new();
    encode(&mut text, &registry).expect("writing to a String cannot fail");
    text
}

fn register_member_metrics(registry: &mut Registry, member: &MemberReading) {
    let MemberReading { status, policies, space, tally, log_syncs } = member;
    registry.register(
        "decisions",
        "Verdicts of each policy on the checks that this node decided as leader, by outcome",
        tally.by_policy(policies),
    );
    registry.register_with_unit(
        "commit",
        "Time from proposing a batch of checks until it is committed and applied",
        Unit::Seconds,
        tally.commits.0.clone(),
    );
    registry.register_with_unit(
        "log_sync",
        "Time to write and fsync one batch of Raft log records",
        Unit::Seconds,
        log_syncs.0.clone(),
    );
    registry.register_with_unit(
        "snapshot",
        "Time to write a shard's snapshot, including any wait for disk space",
        Unit::Seconds,
        tally.snapshots.0.clone(),
    );
    registry.register_with_unit("log", "Size of the Raft log on disk", Unit::Bytes, gauge(status.log_bytes));
    if let Some(space) = space {
        registry.register_with_unit(
            "disk_free",
            "Free space on the disk that holds the data directory",
            Unit::Bytes,
            gauge(space.free),
        );
        registry.register_with_unit(
            "disk_size",
            "Size of the disk that holds the data directory",
            Unit::Bytes,
            gauge(space.total),
        );
    }
    let offset = ConstGauge::new(seconds(status.clock_offset_us));
    registry.register_with_unit("clock_offset", "The node's clock minus the cluster clock", Unit::Seconds, offset);
    registry.register(
        "policy_version",
        "Version of the latest policy set that the node has received",
        gauge(policies.version.0),
    );
    let warnings = "Number of problems on this node that need an operator; `quorate cluster health` lists them";
    registry.register("warnings", warnings, gauge(status.warnings.len() as u64));
    let control = status.replicas.iter().any(|replica| replica.shard == 0 && leads_with_quorum(status, replica));
    let is_leader = "1 if this node leads the control group and a quorum responds to it, otherwise 0";
    registry.register("control_is_leader", is_leader, gauge(control.into()));
}

/// Returns whether the node leads the replica's group and has a quorum. Leadership alone is not enough, because a
/// leader does not step down when it loses all its followers.
fn leads_with_quorum(status: &v1::NodeStatus, replica: &v1::ReplicaStatus) -> bool {
    let has_majority = |voters: &v1::VoterSet| {
        let lagging = voters.nodes.iter().filter(|node| replica.lagging.contains(node)).count();
        lagging * 2 < voters.nodes.len()
    };
    replica.leader == status.id && replica.voters.iter().all(has_majority)
}

/// Registers the per-shard metrics of this node's replicas.
fn register_shard_metrics(registry: &mut Registry, status: &v1::NodeStatus) {
    let gauges = |metric: &dyn Fn(&v1::ReplicaStatus) -> u64| by_shard(status, |replica| gauge(metric(replica)));
    registry.register(
        "shard_is_leader",
        "1 if this node leads the shard and a quorum responds to it, otherwise 0",
        gauges(&|replica| leads_with_quorum(status, replica).into()),
    );
    registry.register("shard_keys", "Number of keys in the shard", gauges(&|replica| replica.keys));
    let full = |replica: &v1::ReplicaStatus| replica.keys_percent.max(replica.sliding_logs_percent);
    registry.register(
        "shard_full_ratio",
        "Fraction of the shard's capacity in use, for keys or for sliding logs and reservations, whichever is higher",
        by_shard(status, |replica| ConstGauge::new(f64::from(full(replica)) / 100.0)),
    );
    registry.register(
        "shard_evictions",
        "Keys of enforced policies evicted because the shard was full; each may have been granted its limit again",
        by_shard(status, |replica| ConstCounter::new(replica.evicted)),
    );
    registry.register(
        "shard_sessions",
        "Number of open client sessions in the shard",
        gauges(&|replica| replica.sessions),
    );
    registry.register_with_unit(
        "shard_log",
        "Size of the shard's entries in the Raft log",
        Unit::Bytes,
        gauges(&|replica| replica.log_bytes),
    );
}

fn by_shard<M>(status: &v1::NodeStatus, metric: impl Fn(&v1::ReplicaStatus) -> M) -> Series<M> {
    let shards = status.replicas.iter().filter(|replica| replica.shard > 0);
    Series(shards.map(|replica| (vec![("shard", replica.shard.to_string())], metric(replica))).collect())
}

fn gauge(value: u64) -> ConstGauge<i64> {
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))
}

fn seconds(us: i64) -> f64 {
    us as f64 / 1e6
}

/// Returns the `reason` label for a code: its protobuf name in lowercase, without the `ERROR_CODE_` prefix.
fn reason(code: ErrorCode) -> String {
    code.as_str_name().trim_start_matches("ERROR_CODE_").to_lowercase()
}

/// A metric family with a fixed list of series, each a set of labels and a value.
#[derive(Debug)]
struct Series<M>(Vec<(Vec<(&'static str, String)>, M)>);

impl<M: EncodeMetric + TypedMetric> EncodeMetric for Series<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, metric) in &self.0 {
            metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }
}

#[cfg(test)]
mod tests;
