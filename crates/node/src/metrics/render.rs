//! Renders a [`Reading`] as OpenMetrics text. Every metric's name and help text is defined here, or in `memory`,
//! `process` or `security`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::metrics::{MetricType, TypedMetric};
use prometheus_client::registry::{Registry, Unit};
use quorate_core::PolicyDefs;
use quorate_http::unserved::Unserved;
use quorate_proto::v1::{self, ErrorCode};

use super::counters::{DurationHistogram, OPERATIONS, OUTCOMES, SLICE_OUTCOMES, ShardMetrics};
use super::escrow::EscrowMetrics;
use super::latency::TotalLatency;
use super::process::ProcessReading;
use super::security::{self, SecurityReading};
use super::{memory, unserved};
use crate::clock::Wall;
use crate::disk::Space;
use crate::fitness::DISTANT;
use crate::shares::Totals;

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
    pub policies: PolicyDefs,
    /// The size and free space of the data disk, or `None` before the first measurement.
    pub space: Option<Space>,
    /// The counters of the node's shards.
    pub tally: Arc<ShardMetrics>,
    /// The durations of the log's fsyncs.
    pub log_syncs: DurationHistogram,
}

/// Renders the metrics of a node that has no traffic or certificates, or of a process that has not opened its node yet.
pub fn text(started_at: Wall, node: Option<&Reading>) -> String {
    let process = ProcessReading::now(crate::memory::available_bytes());
    page(started_at, node, &SecurityReading::default(), &Totals::default(), TotalLatency::default(), process, &[])
}

/// Renders all metrics as OpenMetrics text. `started_at` is the process's start time.
pub(crate) fn page(
    started_at: Wall,
    node: Option<&Reading>,
    security: &SecurityReading,
    totals: &Totals,
    latency: TotalLatency,
    process: ProcessReading,
    ports: &[(&str, &Unserved)],
) -> String {
    let mut registry = Registry::with_prefix("quorate");
    registry.register("build", "Release of the running node", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
    let started_at = ConstGauge::new(seconds(started_at.0));
    registry.register_with_unit(
        "process_start_time",
        "Start time of the process since the Unix epoch",
        Unit::Seconds,
        started_at,
    );
    process.register(&mut registry);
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
        unserved::register(&mut registry, ports);
    }
    security::register(&mut registry, security);
    if let Some(member) = member {
        register_member_metrics(&mut registry, member);
        let help = "Time from the arrival of a check at its leader until its answer is ready";
        registry.register_with_unit("decision", help, Unit::Seconds, latency);
        register_escrow_metrics(&mut registry, &member.tally.escrow);
        register_shard_metrics(&mut registry, &member.status);
        memory::register(&mut registry, &member.policies, totals, &member.status.memory_pressure);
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
        by_policy(tally, policies),
    );
    registry.register(
        "key_changes",
        "Adjustments, resets, renewals and changes of overrides that this node applied as leader, by kind",
        Series::by("kind", OPERATIONS.into_iter().zip(tally.operations()), ConstCounter::new),
    );
    registry.register(
        "lease_slices",
        "Requests for a slice of a lease that this node answered as leader, by outcome",
        Series::by("outcome", SLICE_OUTCOMES.into_iter().zip(tally.lease_slices()), ConstCounter::new),
    );
    // Every policy has a series, so that its first report shows as an increase.
    let reports = policies.iter().map(|policy| {
        let count = status.false_positives.get(&policy.name).copied().unwrap_or(0);
        (vec![("policy", policy.name.clone())], ConstCounter::new(count))
    });
    registry.register(
        "false_positive_reports",
        "Denials that callers reported to this node as wrong, by policy",
        Series(reports.collect()),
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
    registry.register_with_unit(
        "time_behind",
        "Longest time by which a shard that this node leads is behind the cluster clock",
        Unit::Seconds,
        ConstGauge::new(seconds(tally.time_behind_us.load(Ordering::Relaxed))),
    );
    registry.register(
        "diverged_files",
        "Number of backup files that this node saved because the other nodes had lost committed entries",
        gauge(tally.diverged_files.load(Ordering::Relaxed)),
    );
    registry.register(
        "policy_version",
        "Version of the latest policy set that the node has received",
        gauge(policies.version().0),
    );
    registry.register(
        "cluster_version",
        "Cluster version that the node has applied; `quorate cluster upgrade` raises it",
        gauge(status.cluster_version.into()),
    );
    registry.register("members", "Number of nodes in the cluster, running or not", gauge(status.members.into()));
    registry.register_with_unit(
        "last_backup_timestamp",
        "Time at which the cluster's last backup was stored, since the Unix epoch, or 0",
        Unit::Seconds,
        ConstGauge::new(status.last_backup_us / 1_000_000),
    );
    let splits = "Splits of shards that have finished since the cluster was created";
    registry.register("splits", splits, ConstCounter::new(u64::from(status.splits)));
    let splitting = "1 while a split has started and not finished, otherwise 0";
    registry.register("splitting", splitting, gauge(status.splitting.into()));
    let warnings = "Number of problems on this node that need an operator; `quorate cluster health` lists them";
    registry.register("warnings", warnings, gauge(status.warnings.len() as u64));
    let codes = std::collections::BTreeSet::from_iter(status.advice_details.iter().map(|advice| &advice.code));
    let advice = Series(codes.into_iter().map(|code| (vec![("code", code.clone())], gauge(1))).collect());
    registry.register("advice", "1 for each kind of advice that this node gives in `quorate cluster health`", advice);
    let fitness = status.fitness.unwrap_or_default();
    let unfit =
        "1 if this node does so much worse than its peers that it gives up its leaderships, other than by distance";
    // A node at a distant site must not raise an alert forever.
    let is_distant = status.advice_details.iter().any(|advice| advice.code == DISTANT);
    registry.register("unfit", unfit, gauge((fitness.unfit && !is_distant).into()));
    let slow_links = "Number of peers to which this node's link is broken or unstable";
    registry.register("slow_links", slow_links, gauge(fitness.slow_links.into()));
    let missing = "Number of replicas that the shards which this node leads lack, or that are down or lagging";
    registry.register("missing_replicas", missing, gauge(status.missing_replicas.into()));
    let control = status.replicas.iter().any(|replica| replica.shard == 0 && leads_with_quorum(status, replica));
    let is_leader = "1 if this node leads the control group and a quorum responds to it, otherwise 0";
    registry.register("control_is_leader", is_leader, gauge(control.into()));
}

fn register_escrow_metrics(registry: &mut Registry, escrow: &EscrowMetrics) {
    registry.register(
        "escrow_early_grants",
        "Checks that this node granted as leader before they were committed",
        ConstCounter::new(escrow.early_grants()),
    );
    let wait = |(reason, count): (&str, u64)| (vec![("reason", reason.to_owned())], ConstCounter::new(count));
    registry.register(
        "escrow_waits",
        "Checks of policies with escrow that had to wait for a commit, by reason",
        Series(escrow.waits().into_iter().map(wait).collect()),
    );
    registry.register(
        "escrow_forfeits",
        "Forfeits that this node committed as leader; each charged the open escrows to their keys in one shard",
        ConstCounter::new(escrow.forfeits()),
    );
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
    registry.register("shard_term", "Raft term of the shard; each election raises it", gauges(&|replica| replica.term));
    registry.register(
        "shard_lagging_replicas",
        "On the shard's leader, the number of voters that do not respond or are far behind; otherwise 0",
        gauges(&|replica| replica.lagging.len() as u64),
    );
    registry.register("shard_keys", "Number of keys in the shard", gauges(&|replica| replica.keys));
    registry.register("shard_overrides", "Number of overrides in the shard", gauges(&|replica| replica.overrides));
    let full = |replica: &v1::ReplicaStatus| replica.keys_percent.max(replica.sliding_logs_percent);
    registry.register(
        "shard_full_ratio",
        "Fraction of the shard's capacity in use, for keys or for sliding logs and reservations, whichever is higher",
        by_shard(status, |replica| ConstGauge::new(f64::from(full(replica)) / 100.0)),
    );
    registry.register(
        "shard_idempotency_ratio",
        "Fraction of the shard's memory in use for idempotency keys or for handles, whichever is higher",
        by_shard(status, |replica| ConstGauge::new(f64::from(replica.idempotency_percent) / 100.0)),
    );
    registry.register(
        "shard_evictions",
        "Keys of enforced policies evicted because the shard was full; each may have been granted its limit again",
        by_shard(status, |replica| ConstCounter::new(replica.evicted)),
    );
    registry.register(
        "shard_dropped_totals",
        "Totals of usage dropped before their keep_usage had passed, because the shard had no memory for newer ones",
        by_shard(status, |replica| ConstCounter::new(replica.dropped_totals)),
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

/// Returns the verdict counts of the policies in `in_force`, as one series per policy and outcome.
fn by_policy(metrics: &ShardMetrics, in_force: &PolicyDefs) -> Series<ConstCounter<u64>> {
    let verdicts = metrics.verdicts();
    let mut series = Vec::new();
    for policy in in_force {
        let Ok(at) = verdicts.binary_search_by_key(&policy.id, |(id, _)| *id) else { continue };
        for (outcome, count) in OUTCOMES.into_iter().zip(verdicts[at].1) {
            let labels = vec![("policy", policy.name.clone()), ("outcome", outcome.to_owned())];
            series.push((labels, ConstCounter::new(count)));
        }
    }
    Series(series)
}

fn by_shard<M>(status: &v1::NodeStatus, metric: impl Fn(&v1::ReplicaStatus) -> M) -> Series<M> {
    let shards = status.replicas.iter().filter(|replica| replica.shard > 0);
    Series(shards.map(|replica| (vec![("shard", replica.shard.to_string())], metric(replica))).collect())
}

pub(super) fn gauge(value: u64) -> ConstGauge<i64> {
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
pub(super) struct Series<M>(pub(super) Vec<(Vec<(&'static str, String)>, M)>);

impl<M> Series<M> {
    /// Creates one series for each value of a single label.
    pub(super) fn by(
        label: &'static str,
        counts: impl IntoIterator<Item = (&'static str, u64)>,
        metric: impl Fn(u64) -> M,
    ) -> Series<M> {
        Series(counts.into_iter().map(|(value, count)| (vec![(label, value.to_owned())], metric(count))).collect())
    }
}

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
