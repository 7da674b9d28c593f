//! Gets audit entries into the control group's log.
//!
//! A change that is itself a control command carries its entry, so that both commit or neither does. Any other action
//! is recorded separately, and is not held up if that fails.

use std::sync::{Arc, Weak};

use quorate_client::task;
use quorate_proto::v1::AuditEntry;
use quorate_proto::v1::control_reply::Reply;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::{Code, Status};

use super::change::commit_command;
use super::cluster::Cluster;
use super::status::gather;
use crate::auth::{Access, Gate, log_entry};
use crate::caps;
use crate::control::audit::without_credentials;
use crate::control::{ControlCommand, ControlState};

/// Attaches `entry` to `command`. A removal before the cluster is served has none, because older nodes may not read it.
pub(super) fn attach(cluster: &dyn Cluster, command: ControlCommand, entry: &AuditEntry) -> ControlCommand {
    if command.precedes_service() && cluster.state().is_some_and(|state| !state.is_served()) {
        return command;
    }
    ControlCommand::Audited { command: Box::new(command), entry: entry.clone() }
}

/// Like [`commit_command`], together with the command's audit entry.
pub(crate) async fn commit_audited(
    cluster: &dyn Cluster,
    command: ControlCommand,
    entry: &AuditEntry,
    idempotent: bool,
    deadline: Instant,
) -> Result<Reply, Status> {
    let reply = commit_command(cluster, &attach(cluster, command, entry), idempotent, deadline).await?;
    log_entry(entry);
    Ok(reply)
}

/// Records an action that is not a control command. Waits at most [`caps::AUDIT_COMMIT_TIMEOUT`]. The commit goes on in
/// the background after that, or if the caller disconnects, so that the entry outlasts an election.
pub(crate) async fn record(cluster: Arc<dyn Cluster>, entry: AuditEntry) {
    log_entry(&entry);
    let cluster = Arc::downgrade(&cluster);
    let commit = task::spawn(async move {
        let action = entry.action.clone();
        if timeout(caps::AUDIT_RETRY_TIMEOUT, append(&cluster, vec![entry])).await.is_err() {
            tracing::warn!(action, "an audit entry may be only in this log, because the control group is unavailable");
        }
    });
    let _ = timeout(caps::AUDIT_COMMIT_TIMEOUT, commit).await;
}

/// The entry of an action in progress. If it is dropped, the action is recorded with an unknown outcome, so that a
/// caller cannot escape the audit by disconnecting.
pub(super) struct PendingEntry {
    access: Access,
    entry: Option<AuditEntry>,
}

impl PendingEntry {
    pub(super) fn new(access: Access, entry: AuditEntry) -> PendingEntry {
        PendingEntry { access, entry: Some(entry) }
    }

    /// Records nothing.
    pub(super) fn cancel(mut self) {
        self.entry = None;
    }

    /// Records the action with the given `outcome`, unless it is certain to have failed. A status with the code
    /// `unconfirmed` means that it may have happened.
    pub(super) async fn finish(
        mut self,
        cluster: Arc<dyn Cluster>,
        outcome: Result<(), Status>,
        unconfirmed: Code,
    ) -> Result<(), Status> {
        let entry = self.entry.take().and_then(|entry| match &outcome {
            Ok(()) => Some(entry),
            Err(status) => (status.code() == unconfirmed).then(|| with_unknown_outcome(entry)),
        });
        if let Some(entry) = entry {
            record(cluster, entry).await;
        }
        outcome
    }
}

impl Drop for PendingEntry {
    fn drop(&mut self) {
        if let Some(entry) = self.entry.take() {
            self.access.queue_entry(with_unknown_outcome(entry));
        }
    }
}

fn with_unknown_outcome(mut entry: AuditEntry) -> AuditEntry {
    entry.detail += if entry.detail.is_empty() { "outcome unknown" } else { ", outcome unknown" };
    entry
}

/// Appends `entries` to the audit log, if this node is in a cluster. Retries until that is confirmed or the node is gone.
async fn append(cluster: &Weak<dyn Cluster>, entries: Vec<AuditEntry>) {
    let command = ControlCommand::AppendAudit(entries.into_iter().map(without_credentials).collect());
    while let Some(cluster) = cluster.upgrade().filter(|cluster| cluster.state().is_some()) {
        let deadline = Instant::now() + caps::FORWARD_TIMEOUT;
        if let Ok(Ok(_)) = timeout_at(deadline, commit_command(&*cluster, &command, true, deadline)).await {
            return;
        }
        drop(cluster);
        sleep(caps::AUDIT_COMMIT_INTERVAL).await;
    }
}

/// Commits the entries that calls queue in `gate`, until the node is gone. Each commit is a write on every node, so
/// they are paced: a burst goes out at once, and a steady stream in one batch per interval.
pub(crate) async fn write_audit_log(cluster: Weak<dyn Cluster>, gate: Gate) {
    let burst = caps::AUDIT_COMMIT_INTERVAL * caps::AUDIT_COMMIT_BURST;
    let mut paid_until = Instant::now();
    loop {
        append(&cluster, gate.take_audit_entries().await).await;
        if cluster.strong_count() == 0 {
            return;
        }
        paid_until = paid_until.max(Instant::now()) + caps::AUDIT_COMMIT_INTERVAL;
        if let Some(next) = paid_until.checked_sub(burst) {
            sleep_until(next).await;
        }
    }
}

/// Waits briefly until every reachable node has applied the newest audit entry that any of them had at the first poll.
pub(super) async fn wait_for_all_nodes(cluster: &dyn Cluster, state: &ControlState) {
    let all_applied = async {
        let mut target = None;
        loop {
            let statuses = gather(cluster, state, caps::STATUS_TIMEOUT).await;
            let reported = || statuses.iter().filter_map(|(_, status)| status.as_ref().ok()?.security.as_ref());
            let applied = || reported().map(|security| security.last_audit_entry);
            if applied().min() >= *target.get_or_insert_with(|| applied().max()) {
                return;
            }
            sleep(caps::ADMIN_RETRY_DELAY).await;
        }
    };
    // The change is committed, and a slow node follows by itself.
    let _ = timeout(caps::CATCH_UP_TIMEOUT, all_applied).await;
}
