//! Policy changes: validates a request, commits it in the control group, and waits until every shard enforces it.
//!
//! ```text
//! request ─► validate all ─► control group's leader proposes ─► each shard's leader logs the new set ─► done
//!            policies        (locally, or forwarded to it)      (polled until the deadline)
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use quorate_core::{NodeId, PolicyVersion, ShardId, Stamp};
use quorate_proto::capabilities::Capabilities;
use quorate_proto::convert::{def_from_wire, resolve_time_zone};
use quorate_proto::v1::control_refusal::Kind as RefusalKind;
use quorate_proto::v1::control_reply::Reply;
use quorate_proto::v1::{self, peer_request::Kind};
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::audit::attach;
use super::cluster::Cluster;
use super::replies::{change_to_wire, refusal_to_wire, reply_to_wire};
use super::status::gather;
use super::{Admin, catch_up, teams};
use crate::auth::{Access, Scope, log_entry};
use crate::caps;
use crate::control::{ControlCommand, ControlState, PutPolicies};
use crate::services::UPGRADING;
use crate::transport::CallError;

fn expected(version: u64) -> Option<PolicyVersion> {
    (version > 0).then_some(PolicyVersion(version))
}

/// Applies policies, or performs a dry run, for a caller with the given capabilities. The change stays within `scope`.
pub(super) async fn apply(
    admin: &Admin<impl Cluster>,
    mut state: Arc<ControlState>,
    caller: &Capabilities,
    scope: &Scope,
    request: v1::PolicyApplyRequest,
    entry: v1::AuditEntry,
    timeout: Duration,
) -> Result<v1::PolicyApplyResponse, Status> {
    let (cluster, dry_run) = (&*admin.cluster, request.dry_run);
    let discards_credits = request.discard_credits;
    let requested = apply_from_wire(request, cluster.now())?.by(caller, state.cluster_version);
    let deadline = Instant::now() + timeout;
    let mut done = loop {
        let put = teams::confine(requested.clone(), state.policy_defs(), scope)?;
        let time_left = || deadline.saturating_duration_since(Instant::now());
        admin.ensure_plans_in_use_stay(&put, time_left()).await?;
        if !discards_credits {
            admin.ensure_balances_stay(&put, time_left()).await?;
        }
        if dry_run {
            break preview(&state, &put)?;
        }
        let is_own_condition = put.expected_version != requested.expected_version;
        match put_policies(cluster, put, entry.clone(), time_left()).await {
            // The caller has set no condition, so a concurrent change must not fail its call.
            Err(conflict) if is_own_condition && conflict.code() == Code::Aborted && !time_left().is_zero() => {
                catch_up::before_read(cluster, &Access::default(), time_left()).await?;
                let known = state.policy_defs().version();
                state = cluster.state().filter(|newest| newest.policy_defs().version() > known).ok_or(conflict)?;
            }
            done => break done?,
        }
    };
    done.before = done.before.into_iter().map(|policy| caller.adapt(policy)).collect();
    Ok(done)
}

/// Validates an apply request. The error lists the problems of all invalid policies together.
fn apply_from_wire(request: v1::PolicyApplyRequest, at: Stamp) -> Result<PutPolicies, Status> {
    let max = quorate_core::caps::POLICIES;
    if request.policies.len() > max {
        let count = request.policies.len();
        return Err(Status::invalid_argument(format!(
            "the request has {count} policies; a cluster can have at most {max}"
        )));
    }
    if request.policies.is_empty() && !request.prune {
        return Err(Status::invalid_argument(
            "the request has no policies; give at least one, or set prune to remove all policies",
        ));
    }
    let (mut policies, mut problems) = (Vec::new(), Vec::new());
    for (at, mut wire) in request.policies.into_iter().enumerate() {
        let shown: String = wire.name.chars().take(quorate_core::caps::POLICY_NAME_BYTES).collect();
        let read =
            resolve_time_zone(&mut wire).and_then(|()| def_from_wire(&wire)).map_err(|problem| problem.to_string());
        match read.and_then(|policy| policy.with_retention().map_err(|problem| problem.to_string())) {
            Ok(policy) => policies.push(policy),
            Err(problem) => problems.push(format!("policies[{at}] {shown:?}: {problem}")),
        }
    }
    if problems.is_empty() {
        let expected_version = expected(request.expected_version);
        return Ok(PutPolicies { prune: request.prune, expected_version, at, ..PutPolicies::new(&policies) });
    }
    let more = problems.len().saturating_sub(caps::MAX_REPORTED_PROBLEMS);
    problems.truncate(caps::MAX_REPORTED_PROBLEMS);
    if more > 0 {
        problems.push(format!("and {more} more invalid policies"));
    }
    Err(Status::invalid_argument(format!("{}; nothing was applied", problems.join("; "))))
}

pub(super) fn remove_from_wire(request: v1::PolicyRemoveRequest, at: Stamp) -> Result<PutPolicies, Status> {
    let max = quorate_core::caps::POLICIES;
    if !(1..=max).contains(&request.names.len()) {
        let count = request.names.len();
        return Err(Status::invalid_argument(format!("cannot remove {count} policies; name 1 to {max} of them")));
    }
    let expected_version = expected(request.expected_version);
    Ok(PutPolicies { remove: request.names, expected_version, at, ..PutPolicies::default() })
}

/// Returns the changes that `put` would make, without making them.
fn preview(state: &ControlState, put: &PutPolicies) -> Result<v1::PolicyApplyResponse, Status> {
    let changes = state.preview(put).map_err(|refusal| {
        let (kind, message) = refusal_to_wire(&refusal);
        refused(kind, message)
    })?;
    Ok(change_to_wire(state.policy_defs().version(), &changes))
}

fn refused(kind: RefusalKind, message: String) -> Status {
    match kind {
        RefusalKind::Invalid => Status::invalid_argument(message),
        RefusalKind::NotFound => Status::not_found(message),
        RefusalKind::Conflict => Status::aborted(message),
    }
}

/// Commits a policy change with its audit `entry`, and waits until every shard enforces it or the timeout expires.
pub(super) async fn put_policies(
    cluster: &dyn Cluster,
    put: PutPolicies,
    entry: v1::AuditEntry,
    timeout: Duration,
) -> Result<v1::PolicyApplyResponse, Status> {
    let deadline = Instant::now() + timeout;
    // An idempotent change can be retried if the outcome of an attempt is unknown.
    let idempotent = put.expected_version.is_none() && put.remove.is_empty();
    let command = attach(cluster, ControlCommand::PutPolicies(put), &entry);
    let done = match commit_command(cluster, &command, idempotent, deadline).await? {
        Reply::Policies(done) => done,
        _ => return Err(Status::internal("the control group's reply does not match the policy command")),
    };
    log_change(entry, &done);
    wait_until_enforced(cluster, PolicyVersion(done.version), deadline).await?;
    Ok(done)
}

/// Writes a policy change to the node's log, unless it changed nothing.
fn log_change(entry: v1::AuditEntry, done: &v1::PolicyApplyResponse) {
    let affected = done.changes.iter().filter(|change| change.kind() != v1::policy_change::Kind::Unchanged);
    let target = affected.map(|change| &*change.name).collect::<Vec<_>>().join(" ");
    if !target.is_empty() {
        let separator = if entry.detail.is_empty() { "" } else { ": " };
        let detail = format!("version {}{separator}{}", done.version, entry.detail);
        log_entry(&v1::AuditEntry { target, detail, ..entry });
    }
}

/// Commits a command in the control group, retrying across leader changes until `deadline`, and returns the reply. A
/// refusal becomes an error. An attempt with an unknown outcome is retried only if the command is `idempotent`.
pub(crate) async fn commit_command(
    cluster: &dyn Cluster,
    command: &ControlCommand,
    idempotent: bool,
    deadline: Instant,
) -> Result<Reply, Status> {
    let mut maybe_applied = false;
    loop {
        let (problem, lost) = match propose(cluster, command).await {
            // The refusal may only be a consequence of an earlier attempt that succeeded.
            Ok(Reply::Refused(refusal)) if maybe_applied => return Err(unknown_outcome(&refusal.message)),
            Ok(Reply::Refused(refusal)) => return Err(refused(refusal.kind(), refusal.message)),
            Ok(Reply::NotLeader(_)) => ("it has no leader, or the leader has just changed".to_owned(), false),
            Ok(Reply::Unknown(_)) => ("the leader was lost before it confirmed the command".to_owned(), true),
            Ok(reply) => return Ok(reply),
            Err(error) => (error.to_string(), error.is_outcome_unknown()),
        };
        maybe_applied |= lost;
        let timed_out = Instant::now() + caps::ADMIN_RETRY_DELAY >= deadline;
        if maybe_applied && (timed_out || !idempotent) {
            return Err(unknown_outcome(&format!("control group: {problem}")));
        }
        if timed_out {
            let text = format!(
                "the control group is unavailable ({problem}); nothing was changed; retry, or check the cluster's status"
            );
            return Err(Status::unavailable(text));
        }
        sleep(caps::ADMIN_RETRY_DELAY).await;
    }
}

/// Returns the status for a request that was sent but whose response was lost, so that it may have taken effect.
pub(super) fn unknown_outcome(problem: &str) -> Status {
    Status::unknown(format!(
        "the request may or may not have taken effect ({problem}); check the cluster's status and policies before you retry"
    ))
}

/// Returns the status for a change that was committed and is still being carried out, when the wait for it times out.
pub(crate) fn unfinished(text: String) -> Status {
    let mut status = Status::deadline_exceeded(text);
    status.metadata_mut().insert(quorate_proto::AGREED, MetadataValue::from_static("true"));
    status
}

/// The reason why there is no reply from the control group's leader.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("no leader is known to this node")]
    NoLeader,
    #[error("{UPGRADING}")]
    Upgrading,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("the leader's reply is of an unknown kind")]
    UnknownReply,
}

impl ForwardError {
    /// Returns whether the leader may have proposed the command despite the error.
    fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::NoLeader
            | Self::Upgrading
            | Self::Call(CallError::Unreachable { .. } | CallError::WrongPeer { .. } | CallError::Remote { .. }) => {
                false
            }
            Self::Call(CallError::Lost { .. }) | Self::Decode(_) | Self::UnknownReply => true,
        }
    }
}

/// Proposes a command once: locally if this node leads the control group, and otherwise by forwarding it to the leader.
pub(crate) async fn propose(cluster: &dyn Cluster, command: &ControlCommand) -> Result<Reply, ForwardError> {
    if !command.precedes_service() && cluster.state().is_some_and(|state| !state.is_served()) {
        return Err(ForwardError::Upgrading);
    }
    // An older leader could not decode the command, so it could not name the remedy.
    if let Some(Err(disabled)) = cluster.state().map(|state| command.ensure_allowed(state.cluster_version)) {
        let message = disabled.to_string();
        return Ok(Reply::Refused(v1::ControlRefusal { kind: RefusalKind::Conflict.into(), message }));
    }
    let leadership = cluster.leadership();
    let reply = if leadership.is_self {
        reply_to_wire(cluster.propose(command.clone()).await)
    } else {
        let Some(leader) = leadership.leader.filter(|leader| Some(*leader) != cluster.me()) else {
            return Err(ForwardError::NoLeader);
        };
        let body = cluster.call(leader, Kind::Control, command.encode().into(), caps::FORWARD_TIMEOUT).await?;
        v1::ControlReply::decode(body)?
    };
    reply.reply.ok_or(ForwardError::UnknownReply)
}

/// Waits until every shard's leader has applied policy `version`.
async fn wait_until_enforced(cluster: &dyn Cluster, version: PolicyVersion, deadline: Instant) -> Result<(), Status> {
    wait_for_shards(cluster, version, deadline).await.map_err(|lagging| {
        unfinished(format!(
            "the policies were committed as {version}, but these shards do not enforce them yet: {lagging}; they will once \
            they have a leader: check the cluster's status, and apply the same policies again to wait for them"
        ))
    })
}

/// The shards that had no leader with the expected policy version at the deadline, and the nodes that were unreachable.
#[derive(Debug, thiserror::Error)]
pub(crate) struct LaggingShards {
    shards: Vec<ShardId>,
    unreachable: Vec<NodeId>,
}

impl fmt::Display for LaggingShards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shards: Vec<String> = self.shards.iter().map(ShardId::to_string).collect();
        f.write_str(&shards.join(", "))?;
        if !self.unreachable.is_empty() {
            let nodes: Vec<String> = self.unreachable.iter().map(NodeId::to_string).collect();
            write!(f, " (unreachable: {})", nodes.join(", "))?;
        }
        Ok(())
    }
}

/// Waits until every shard has a leader that has applied policy `version`. At `deadline`, fails with the shards that
/// still lag.
pub(crate) async fn wait_for_shards(
    cluster: &dyn Cluster,
    version: PolicyVersion,
    deadline: Instant,
) -> Result<(), LaggingShards> {
    loop {
        let state = cluster.state();
        let statuses = match &state {
            Some(state) => gather(cluster, state, caps::STATUS_TIMEOUT).await,
            None => Vec::new(),
        };
        let enforced = enforced(statuses.iter().filter_map(|(_, status)| status.as_ref().ok()));
        let lags = |shard: &ShardId| enforced.get(shard).is_none_or(|has| *has < version);
        let shards = state.iter().flat_map(|state| &state.shards).map(|shard| shard.id);
        let lagging: Vec<ShardId> = shards.filter(lags).collect();
        if state.is_some() && lagging.is_empty() {
            return Ok(());
        }
        if Instant::now() + caps::ADMIN_RETRY_DELAY >= deadline {
            let unreachable = statuses.iter().filter(|(_, status)| status.is_err());
            return Err(LaggingShards { shards: lagging, unreachable: unreachable.map(|(node, _)| *node).collect() });
        }
        sleep(caps::ADMIN_RETRY_DELAY).await;
    }
}

/// Returns the policy version that each shard's leader has applied. If several nodes claim to lead a shard, the one
/// with the highest term counts.
fn enforced<'a>(statuses: impl Iterator<Item = &'a v1::NodeStatus>) -> BTreeMap<ShardId, PolicyVersion> {
    let mut leaders: BTreeMap<ShardId, (u64, PolicyVersion)> = BTreeMap::new();
    for status in statuses {
        for replica in
            status.replicas.iter().filter(|replica| replica.shard > 0 && NodeId(replica.leader) == NodeId(status.id))
        {
            let claim = (replica.term, PolicyVersion(replica.policy_version));
            let newest = leaders.entry(ShardId(replica.shard)).or_default();
            *newest = (*newest).max(claim);
        }
    }
    leaders.into_iter().map(|(shard, (_, version))| (shard, version)).collect()
}
