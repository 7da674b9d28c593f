//! What a node tells a scraper: every name and what it means, and the few numbers that are counted for it alone.
//!
//! ```text
//!  counted meanwhile:   verdicts, once a batch; refusals; how long things took ─┐
//!  read when asked:     status, policies in force, room on the disk ────────────┴► Reading ─► text, in OpenMetrics' form
//! ```
//!
//! Invariant: no caller names a series. Labels are policies in force, shards that are here, and words of the protocol: there are never more
//! series than those have maxima, and of what is gone there are none.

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

/// What a policy can say to a check.
const OUTCOMES: [&str; 3] = ["allowed", "denied", "shadow_denied"];

/// How often a policy said each of them.
type Verdicts = [u64; OUTCOMES.len()];

/// How long something took, each time that it was done. Clones are the same.
#[derive(Clone, Debug)]
pub struct Durations(Histogram);

impl Default for Durations {
    /// Told apart from a quarter of a millisecond to two minutes, in doubles.
    fn default() -> Self {
        Durations(Histogram::new((0..20).map(|nth| 0.000_25 * f64::from(1_u32 << nth))))
    }
}

impl Durations {
    /// It was done once more, and took that long.
    pub fn add(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

/// What is counted of the shards that a node holds, whichever they are.
#[derive(Debug, Default)]
pub struct Tally {
    /// By policy, ascending.
    verdicts: Mutex<Vec<(PolicyId, Verdicts)>>,
    /// From when a batch is proposed until it is applied.
    pub commits: Durations,
    /// The writing of snapshots.
    pub snapshots: Durations,
}

impl Tally {
    /// Counts what a leader has decided by applying the entry of that index. What was sent again is answered as it was, and is not counted
    /// again; nor is a peek that is granted, for it only asks. One that is denied is what a leaky bucket says to a check of several shards.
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

    /// Counts what each policy says in these answers, by itself.
    pub fn count<'a>(&self, answers: impl Iterator<Item = &'a PlaceAnswer>, in_force: &PolicySet) {
        let decisions = answers.filter_map(|answer| match &answer.answer {
            Answer::Decision(decision) => Some(decision),
            _ => None,
        });
        let (mut verdicts, mut at) = (locked(&self.verdicts), 0);
        for limit in decisions.flat_map(|decision| &decision.limits) {
            // Most often it is the policy of the check before.
            if verdicts.get(at).is_none_or(|(policy, _)| *policy != limit.policy) {
                at = find(&mut verdicts, limit.policy, in_force);
            }
            let outcome = if limit.allowed { 0 } else { 1 + usize::from(limit.shadow) };
            verdicts[at].1[outcome] += 1;
        }
    }

    fn by_policy(&self, in_force: &PolicySet) -> Series<ConstCounter<u64>> {
        // Leaders count meanwhile.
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

/// The place of a policy's verdicts. Where there are as many as policies can be, those that are in force no more make way.
fn find(verdicts: &mut Vec<(PolicyId, Verdicts)>, policy: PolicyId, in_force: &PolicySet) -> usize {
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

/// How many commands clients got an error for, by its code.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<i32, u64>>);

impl Refusals {
    /// So many more got that error.
    pub fn add(&self, error: &v1::Error, commands: usize) {
        let mut counts = locked(&self.0);
        *counts.entry(error.code).or_default() += commands as u64;
    }

    /// Of every code that there is, how many.
    pub fn counts(&self) -> Vec<(ErrorCode, u64)> {
        let counts = locked(&self.0);
        let codes = (1_i32..).map_while(|code| ErrorCode::try_from(code).ok());
        codes.map(|code| (code, counts.get(&i32::from(code)).copied().unwrap_or(0))).collect()
    }
}

/// A node's numbers as they are when a scraper asks.
#[derive(Debug)]
pub struct Reading {
    /// What it has refused.
    pub refusals: Vec<(ErrorCode, u64)>,
    /// None before it is a member of a cluster.
    pub member: Option<MemberReading>,
}

/// The same, of what only a member has.
#[derive(Debug)]
pub struct MemberReading {
    /// What it says of itself.
    pub status: v1::NodeStatus,
    /// The policies in force, as far as it has heard.
    pub policies: Arc<PolicySet>,
    /// How much room there is on its disk; none before it has looked.
    pub space: Option<Space>,
    /// What it has counted.
    pub tally: Arc<Tally>,
    /// The syncs of its log.
    pub log_syncs: Durations,
}

/// All metrics of a process that began then, and of its node, if it has one by now.
///
/// # Panics
///
/// Never: a text takes whatever is written to it.
pub fn text(began: Wall, node: Option<&Reading>) -> String {
    let mut all = Registry::with_prefix("quorate");
    all.register("build", "The release that runs", Info::new([("version", env!("CARGO_PKG_VERSION"))]));
    let began = ConstGauge::new(seconds(began.0));
    all.register_with_unit("process_start_time", "When the process began, as Unix time", Unit::Seconds, began);
    let member = node.and_then(|node| node.member.as_ref());
    let is_member = "1 if the node is a member of a cluster, 0 while it waits to become one, or for its disk";
    all.register("member", is_member, ConstGauge::new(i64::from(member.is_some())));
    if let Some(node) = node {
        let refusals =
            node.refusals.iter().map(|(code, count)| (vec![("reason", reason(*code))], ConstCounter::new(*count)));
        all.register(
            "refusals",
            "Checks and other commands that clients got an error for, each time that they did",
            Series(refusals.collect()),
        );
    }
    if let Some(member) = member {
        of_member(&mut all, member);
        of_shards(&mut all, &member.status);
    }
    let mut text = String::new();
    encode(&mut text, &all).expect("a text takes whatever is written to it");
    text
}

fn of_member(all: &mut Registry, member: &MemberReading) {
    let MemberReading { status, policies, space, tally, log_syncs } = member;
    all.register(
        "decisions",
        "What each policy said to the checks that this node decided, by itself",
        tally.by_policy(policies),
    );
    all.register_with_unit(
        "commit",
        "How long a batch of checks took from its proposal until a majority had it and it was applied",
        Unit::Seconds,
        tally.commits.0.clone(),
    );
    all.register_with_unit(
        "log_sync",
        "How long the log took to write and sync what waited",
        Unit::Seconds,
        log_syncs.0.clone(),
    );
    all.register_with_unit(
        "snapshot",
        "How long a shard's snapshot took to write",
        Unit::Seconds,
        tally.snapshots.0.clone(),
    );
    all.register_with_unit("log", "What the log takes on disk", Unit::Bytes, gauge(status.log_bytes));
    if let Some(space) = space {
        all.register_with_unit(
            "disk_free",
            "What is free on the disk of the data directory",
            Unit::Bytes,
            gauge(space.free),
        );
        all.register_with_unit("disk_size", "What that disk holds in all", Unit::Bytes, gauge(space.total));
    }
    let offset = ConstGauge::new(seconds(status.clock_offset_us));
    all.register_with_unit("clock_offset", "The node's own clock less the cluster's", Unit::Seconds, offset);
    all.register("policy_version", "The policy set that the node has heard of last", gauge(policies.version.0));
    let warnings = "What an operator ought to see to on this node; `quorate cluster health` names it";
    all.register("warnings", warnings, gauge(status.warnings.len() as u64));
    let control = status.replicas.iter().any(|replica| replica.shard == 0 && leads(status, replica));
    let is_leader = "1 if this node leads the control group, and a majority answers it";
    all.register("control_is_leader", is_leader, gauge(control.into()));
}

/// Whether the node leads that replica's group, and something can be decided there: a leader stays one when all others are gone.
fn leads(status: &v1::NodeStatus, replica: &v1::ReplicaStatus) -> bool {
    let has_majority = |voters: &v1::VoterSet| {
        let lagging = voters.nodes.iter().filter(|node| replica.lagging.contains(node)).count();
        lagging * 2 < voters.nodes.len()
    };
    replica.leader == status.id && replica.voters.iter().all(has_majority)
}

/// Of the replicas that are on this node, by their shards.
fn of_shards(all: &mut Registry, status: &v1::NodeStatus) {
    let each = |metric: &dyn Fn(&v1::ReplicaStatus) -> u64| by_shard(status, |replica| gauge(metric(replica)));
    all.register(
        "shard_is_leader",
        "1 if this node leads the shard, and a majority answers it",
        each(&|replica| leads(status, replica).into()),
    );
    all.register("shard_keys", "Keys that the shard holds", each(&|replica| replica.keys));
    let full = |replica: &v1::ReplicaStatus| replica.keys_percent.max(replica.sliding_logs_percent);
    all.register(
        "shard_full_ratio",
        "How much the shard holds of the keys, or of the sliding logs and reservations, that it may: whichever is more",
        by_shard(status, |replica| ConstGauge::new(f64::from(full(replica)) / 100.0)),
    );
    all.register(
        "shard_evictions",
        "Keys of enforced policies that were ever thrown out for want of room: each may have been granted its limit anew",
        by_shard(status, |replica| ConstCounter::new(replica.evicted)),
    );
    all.register("shard_sessions", "Clients' sessions that the shard knows", each(&|replica| replica.sessions));
    all.register_with_unit(
        "shard_log",
        "What the shard's entries take in the log",
        Unit::Bytes,
        each(&|replica| replica.log_bytes),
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

/// A code as the protocol names it, without what all have in common.
fn reason(code: ErrorCode) -> String {
    code.as_str_name().trim_start_matches("ERROR_CODE_").to_lowercase()
}

/// One metric for each set of labels.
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
