//! Recovers replicas that lost their snapshot, or whose log diverged from their group's because other nodes lost data.

pub(super) mod saved_state;

use std::sync::Arc;

use quorate_client::task;
use quorate_core::{GroupId, NodeId};
use tokio::time::Instant;

use super::RunningMember;
use super::error::MemberError;
use crate::control::ShardInfo;
use crate::disk::is_out_of_space;
use crate::log::{GroupLog, Log};
use crate::mutex::locked;
use crate::raft::messages::Message as _;
use crate::raft::snapshots::SnapshotFiles;
use crate::raft::types::{LogId, SnapshotMeta};
use crate::transport::{SnapshotOut, Transport};
use crate::{caps, settings};

impl RunningMember {
    /// Resets each replica that has committed entries which the rest of its group has lost, so that it restarts from
    /// the group's log. Fails if that happened in the control group.
    ///
    /// The node's state is saved first, unless the operator has accepted such losses by syncing at intervals.
    pub(super) async fn reset_diverged_replicas(&self) -> Result<(), MemberError> {
        let me = self.identity().node;
        if self.control.divergence().borrow().is_some() {
            // After a restart, the group's leader could overwrite the entries with a snapshot.
            self.save_state(GroupId::CONTROL).await.map_err(MemberError::DivergedStateNotSaved)?;
            return Err(MemberError::ControlGroupDiverged(me));
        }
        for (&shard, replica) in self.replicas().iter() {
            let Some(divergence) = *replica.group().divergence().borrow() else { continue };
            let group = GroupId::from(shard);
            let cause = if self.settings.log.sync == settings::Sync::Interval {
                "too many nodes lost power before syncing them"
            } else {
                self.save_state(group).await.map_err(MemberError::DivergedStateNotSaved)?;
                "other nodes came back with old data"
            };
            tracing::error!(
                node = me.0,
                group = group.0,
                index = divergence.0,
                "the group lost entries that were committed on this node, because {cause}; this replica starts over \
                 from the group's log"
            );
            self.stop_replica(shard, replica).await;
            self.log.group(group).reset_committed();
            let files = replica.group().files();
            let latest = files.latest().await?;
            if latest.and_then(|latest| latest.meta().last_log_id).is_some_and(|last| last.index() >= divergence.0) {
                files.remove_all().await?;
            }
        }
        Ok(())
    }

    /// Fetches a replica's lost snapshot from another node, then triggers the replica's start. Runs in the background
    /// so that this node can meanwhile serve snapshots to nodes in the same situation.
    pub(super) fn spawn_snapshot_fetch(self: &Arc<Self>, shard: &ShardInfo, files: SnapshotFiles) {
        locked(&self.fetching_snapshots).insert(shard.id);
        let (member, id) = (Arc::clone(self), shard.id);
        task::spawn(async move {
            let (me, log) = (member.identity().node, member.log.group(id.into()));
            let is_returning = member.state().shard(id).is_none_or(|shard| shard.moved);
            if is_returning {
                tracing::info!(
                    node = me.0,
                    group = id.0,
                    "a replica that has moved or comes from a split has no state here; fetching it from another replica"
                );
            } else {
                tracing::error!(
                    node = me.0,
                    group = id.0,
                    "this replica's snapshot is lost; fetching one from another replica"
                );
            }
            // Reread the placement before each attempt: the shard may have moved away, or have different holders.
            while let Some(shard) = member.state().replicas_on(me).into_iter().find(|shard| shard.id == id) {
                let holders: Vec<NodeId> = shard.holders().collect();
                let Err(problem) = fetch_lost_snapshot(me, &holders, &files, &log, &*member.transport).await else {
                    break;
                };
                // A replica that is moving back deleted its state on purpose, so nothing was lost and it can keep
                // retrying.
                if !shard.moved {
                    return member.fail(problem.into_failure());
                }
                tracing::warn!(
                    node = me.0,
                    shard = id.0,
                    problem = problem.to_string(),
                    "cannot fetch a replica's state yet; retrying"
                );
            }
            locked(&member.fetching_snapshots).remove(&id);
            member.reconcile_now.notify_one();
        });
    }
}

/// Returns whether the process that wrote `log` still led a group when it ended. A leader's stored vote is for itself,
/// and a transfer replaces it. Call this before any group starts.
pub(super) fn ended_as_leader(log: &Log) -> bool {
    let mut votes = log.groups().into_iter().filter_map(|group| log.group(group).marks().vote);
    // Initializing a group leaves such a vote in term 0.
    votes.any(|vote| vote.committed && vote.node == log.identity().node && vote.term.0 > 0)
}

/// Returns whether the log was purged beyond the `applied` position, which means that the snapshot is lost or corrupt.
pub(super) fn is_snapshot_missing(applied: Option<LogId>, log: &GroupLog) -> bool {
    log.marks().purged.is_some_and(|purged| applied.is_none_or(|applied| applied.index() < purged.index.0))
}

/// Fetches a snapshot that covers the purged part of the local log from one of `replicas`.
pub(super) async fn fetch_lost_snapshot(
    me: NodeId,
    replicas: &[NodeId],
    files: &SnapshotFiles,
    log: &GroupLog,
    transport: &dyn Transport,
) -> Result<(), MemberError> {
    let group = files.group();
    let at_least = log.marks().purged.map(|purged| purged.index).unwrap_or_default();
    let (mut deadline, mut reported) = (Instant::now() + caps::SNAPSHOT_FETCH_TIMEOUT, false);
    let mut problem = "no other node holds a replica".to_owned();
    while Instant::now() < deadline {
        for &other in replicas.iter().filter(|other| **other != me) {
            match transport.fetch_snapshot(other, group, at_least).await {
                Ok(Some(SnapshotOut { meta, length, blocks, .. })) => {
                    let meta = SnapshotMeta::decode(meta).map_err(|error| MemberError::SnapshotMeta(error.into()))?;
                    match files.receive(meta, length, blocks).await {
                        Ok(_) => {
                            tracing::info!(node = me.0, group = group.0, from = other.0, "the snapshot was fetched");
                            return Ok(());
                        }
                        Err(error) if is_out_of_space(&error) => {
                            if !std::mem::replace(&mut reported, true) {
                                tracing::error!(
                                    node = me.0,
                                    group = group.0,
                                    %error,
                                    "waiting for free disk space to store the fetched snapshot"
                                );
                            }
                            // Time spent waiting for disk space does not count toward the timeout.
                            deadline = Instant::now() + caps::SNAPSHOT_FETCH_TIMEOUT;
                        }
                        Err(error) => problem = format!("{other}: {error}"),
                    }
                }
                Ok(None) => problem = format!("{other} has no recent enough snapshot yet"),
                Err(error) => problem = error.to_string(),
            }
        }
        tokio::time::sleep(caps::SNAPSHOT_FETCH_RETRY_DELAY).await;
    }
    Err(MemberError::SnapshotUnavailable { group, problem })
}
