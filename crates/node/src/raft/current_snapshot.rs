//! The snapshot that Raft asks a state machine for, to send it to a replica that lacks what the log no longer holds.
//!
//! Raft relies on the newest one that it has heard of: with none it ends the group, and an older one may not reach the log. So where that
//! one has rotted since, it is written anew from memory. The group applies nothing meanwhile.

use std::io;

use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine};

use super::types::{Snapshot, TypeConfig};
use crate::snapshot_files::{SnapshotFiles, SnapshotHandle};

/// The newest snapshot of a machine whose snapshots go to those files; none if it never had one.
pub(super) async fn of<M>(machine: &mut M, files: SnapshotFiles) -> io::Result<Option<Snapshot<SnapshotHandle>>>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let (latest, is_lost) = files.latest_and_loss().await?;
    if is_lost {
        tracing::error!(group = files.group().0, "this replica's snapshot is lost; it is written anew");
        return machine.get_snapshot_builder().await.build_snapshot().await.map(Some);
    }
    Ok(latest.map(|handle| Snapshot { meta: handle.meta().clone(), snapshot: handle }))
}
