//! The status of a shard and its replicas, and the table of shards.

use quorate_client::admin::{BudgetStatus, ReplicaStatus, ShardStatus};
use serde::Serialize;

use crate::human::{bytes, count};
use crate::output::columns;
use crate::views::hex;

/// Percentage of a shard's capacity at or above which the shard is reported as nearly full. It is below 8/9, where a
/// single policy stops.
pub(crate) const NEARLY_FULL: u32 = 80;

/// The status of a shard as reported by its leader or, if it has none, by its most up-to-date replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ShardView {
    pub(crate) id: u32,
    /// The leader's node ID, or 0 if there is no leader.
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) log_bytes: u64,
    pub(crate) keys: u64,
    /// The number of keys, as a percentage of the shard's key capacity.
    pub(crate) keys_percent: u32,
    /// The memory used by sliding logs and reservations, as a percentage of their budget.
    pub(crate) sliding_logs_percent: u32,
    /// The use of the fuller budget of records, in percent: request IDs and idempotency keys, or handles.
    pub(crate) idempotency_percent: u32,
    /// The total number of keys of enforced policies that were evicted because the shard was full.
    pub(crate) evicted: u64,
    pub(crate) policy_version: u64,
    pub(crate) replicas: Vec<ReplicaView>,
    /// The nodes that will hold the shard once its current move completes. Empty if it is not moving.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) moving_to: Vec<u64>,
    /// The ID of the new shard, while this one is being split.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) splitting_into: Option<u32>,
    /// The ID of the shard that this one was split from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<u32>,
}

/// The status of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ReplicaView {
    pub(crate) node: u64,
    pub(crate) voter: bool,
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) commit_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) snapshot_index: u64,
    pub(crate) log_bytes: u64,
    pub(crate) keys: u64,
    pub(crate) keys_percent: u32,
    pub(crate) sliding_logs_percent: u32,
    pub(crate) idempotency_percent: u32,
    #[serde(skip)]
    pub(crate) budgets: Vec<BudgetStatus>,
    pub(crate) evicted: u64,
    pub(crate) sessions: u64,
    pub(crate) policy_version: u64,
    pub(crate) stamp_us: i64,
    pub(crate) digest: String,
    /// On the leader: the voters that are lagging behind it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) lagging: Vec<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) problem: String,
}

impl From<&ReplicaStatus> for ReplicaView {
    fn from(replica: &ReplicaStatus) -> Self {
        ReplicaView {
            node: replica.node.0,
            voter: replica.voter,
            term: replica.term.0,
            last_index: replica.last_index.0,
            commit_index: replica.commit_index.0,
            applied_index: replica.applied_index.0,
            snapshot_index: replica.snapshot_index.0,
            log_bytes: replica.log_bytes,
            keys: replica.keys,
            keys_percent: replica.keys_percent,
            sliding_logs_percent: replica.sliding_logs_percent,
            idempotency_percent: replica.idempotency_percent,
            budgets: replica.budgets.clone(),
            evicted: replica.evicted,
            sessions: replica.sessions,
            policy_version: replica.policy_version.0,
            stamp_us: replica.stamp.0,
            digest: hex(&replica.digest),
            lagging: replica.lagging.iter().map(|node| node.0).collect(),
            problem: replica.problem.clone(),
        }
    }
}

impl From<&ShardStatus> for ShardView {
    fn from(shard: &ShardStatus) -> Self {
        let leader = shard.leader.map_or(0, |node| node.0);
        let mut replicas: Vec<ReplicaView> = shard.replicas.iter().map(ReplicaView::from).collect();
        replicas.sort_by_key(|replica| replica.node);
        let led = replicas.iter().find(|replica| leader != 0 && replica.node == leader);
        let source = led
            .or_else(|| replicas.iter().max_by_key(|replica| (replica.term, replica.applied_index)))
            .cloned()
            .unwrap_or_default();
        ShardView {
            id: shard.id.0,
            leader,
            term: shard.term.0,
            commit_index: source.commit_index,
            applied_index: source.applied_index,
            log_bytes: source.log_bytes,
            keys: source.keys,
            keys_percent: source.keys_percent,
            sliding_logs_percent: source.sliding_logs_percent,
            idempotency_percent: source.idempotency_percent,
            evicted: source.evicted,
            policy_version: source.policy_version,
            replicas,
            moving_to: shard.moving_to.iter().map(|node| node.0).collect(),
            splitting_into: shard.splitting_into.map(|child| child.0),
            parent: shard.parent.map(|parent| parent.0),
        }
    }
}

impl ShardView {
    /// Returns the group's name for messages: `the control group` or `shard 7`.
    pub(crate) fn title(&self) -> String {
        if self.id == 0 { "the control group".into() } else { format!("shard {}", self.id) }
    }

    /// Returns the group's name for tables: `control` or `7`.
    pub(crate) fn label(&self) -> String {
        if self.id == 0 { "control".into() } else { self.id.to_string() }
    }

    fn row(&self) -> [String; 8] {
        [
            self.label(),
            if self.leader == 0 { "none".into() } else { format!("n{}", self.leader) },
            self.term.to_string(),
            count(self.commit_index),
            count(self.applied_index),
            bytes(self.log_bytes),
            match self.percent_full() {
                _ if self.id == 0 => "-".into(),
                percent if percent >= NEARLY_FULL => format!("{} ({percent} % full)", count(self.keys)),
                _ => count(self.keys),
            },
            self.placement(),
        ]
    }

    /// Returns the use of the fullest memory budget, in percent.
    pub(crate) fn percent_full(&self) -> u32 {
        self.keys_percent.max(self.sliding_logs_percent).max(self.idempotency_percent)
    }

    /// Formats the current replicas and, during a move, the target nodes: `n1 n2 n3 → n1 n2 n4`. It also
    /// names a split in progress.
    pub(crate) fn placement(&self) -> String {
        let held: Vec<String> = self.replicas.iter().map(ReplicaView::short).collect();
        let to: Vec<String> = self.moving_to.iter().map(|node| format!("n{node}")).collect();
        match self.splitting_into {
            Some(child) => format!("{} (splitting off shard {child})", held.join(" ")),
            None if to.is_empty() => held.join(" "),
            None => format!("{} → {}", held.join(" "), to.join(" ")),
        }
    }
}

impl ReplicaView {
    /// Formats the replica as `n3`, as `n3 (learner)`, or as `n3!` if it has a problem.
    fn short(&self) -> String {
        let mark = match (self.problem.is_empty(), self.voter) {
            (false, _) => "!",
            (true, true) => "",
            (true, false) => " (learner)",
        };
        format!("n{}{mark}", self.node)
    }
}

/// Renders the shard table, which can include the control group.
pub(crate) fn shards_table<'a>(groups: impl Iterator<Item = &'a ShardView>) -> String {
    columns(
        ["SHARD", "LEADER", "TERM", "COMMITTED", "APPLIED", "LOG", "KEYS", "REPLICAS"],
        &["SHARD", "TERM", "COMMITTED", "APPLIED", "LOG", "KEYS"],
        groups.map(ShardView::row).collect(),
    )
}
