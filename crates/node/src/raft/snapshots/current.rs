//! Provides the snapshot that Raft sends to a replica that needs entries which have been purged.
//!
//! Raft relies on the newest snapshot that it knows of: it stops the group if there is none, and an older snapshot may
//! leave a gap before the log. So if that snapshot has become corrupt, it is rebuilt from memory. The group applies no
//! entries during the rebuild.

use std::io;

use openraft::storage::{RaftSnapshotBuilder as _, RaftStateMachine};

use super::{SnapshotFiles, SnapshotHandle};
use crate::raft::types::{Snapshot, TypeConfig};

/// Returns the newest snapshot of `machine` from `files`, rebuilding it if it was lost. Returns `None` if there never
/// was one.
pub(in crate::raft) async fn current_snapshot<M>(
    machine: &mut M,
    files: SnapshotFiles,
) -> io::Result<Option<Snapshot<SnapshotHandle>>>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    let (latest, is_lost) = files.latest_and_loss().await?;
    if is_lost {
        tracing::error!(
            group = files.group().0,
            "this replica's newest snapshot is missing or corrupt; rebuilding it from memory"
        );
        return machine.get_snapshot_builder().await.build_snapshot().await.map(Some);
    }
    Ok(latest.map(|handle| Snapshot { meta: handle.meta().clone(), snapshot: handle }))
}
