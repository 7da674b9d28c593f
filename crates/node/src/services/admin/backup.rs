//! Online backup of the whole cluster, assembled by one node while the cluster keeps serving.
//!
//! ```text
//!  for each shard along the ring, then the control group:
//!    find the longest log in a quorum ─► fetch a snapshot that covers it from a replica ─► backup format ─► caller
//! ```
//!
//! Every answered charge is in the logs of a quorum, so the longest log in any quorum contains it. A snapshot that
//! reaches at least that index therefore has every charge that was answered before the logs were queried.
//!
//! Each shard's snapshot shows where its range ends, and the next shard is the one that begins there. So the snapshots
//! cover every hash once, even if shards split meanwhile. A restore repeats the splits that came too late for them.
//!
//! The snapshots are the ones that Raft itself uses, which are written while entries continue to be applied. The
//! control group is saved last, so that its policies and its version are at least as new as those of every shard. That
//! version stops an older node from restoring the backup, so the shards can be labeled for older tools to verify.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{BoxStream, unfold};
use quorate_backup::{Group, Head, Writer};
use quorate_client::task;
use quorate_core::{GroupId, HashRange, Index, NodeId, Term, label_snapshot_for_backup, snapshot_range};
use quorate_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::cluster::Cluster;
use super::status::gather;
use crate::caps;
use crate::control::{ControlState, ShardInfo};
use crate::raft::messages::Message;
use crate::raft::types::SnapshotMeta;
use crate::server::per_address::Allotment;
use crate::services::errors::JOINING;
use crate::transport::{CallError, SnapshotOut};

/// The backup file, as a stream of chunks to the caller.
pub(super) type BackupStream = BoxStream<'static, Result<v1::SnapshotSaveResponse, Status>>;

type ChunkSender = mpsc::Sender<Result<v1::SnapshotSaveResponse, Status>>;

/// The reason why a backup ended early.
enum Aborted {
    /// The caller dropped the stream.
    Canceled,
    Failed(Status),
}

impl From<Status> for Aborted {
    fn from(status: Status) -> Aborted {
        Aborted::Failed(status)
    }
}

/// The reason why one attempt to get a group's snapshot failed.
#[derive(Debug, thiserror::Error)]
enum NoSnapshot {
    #[error("no reachable replica knows the group's voters")]
    VotersUnknown,
    #[error("only {responded} of its {voters} voters responded, which is not a quorum")]
    NoQuorum { responded: usize, voters: usize },
    #[error("{node} has not yet created a snapshot up to index {at_least}")]
    NotCreated { node: NodeId, at_least: Index },
    #[error("{node} did not respond to the snapshot request within {:?}", caps::BACKUP_REPLICA_TIMEOUT)]
    TimedOut { node: NodeId },
    #[error(transparent)]
    Call(CallError),
}

/// Starts a backup and returns its stream, which holds `slot` until it is dropped. The backup is produced only as fast
/// as the caller reads it. `quorum_timeout` limits the wait for a group whose quorum does not respond.
pub(super) fn save(cluster: Arc<dyn Cluster>, quorum_timeout: Duration, slot: Allotment) -> BackupStream {
    let (out, chunks) = mpsc::channel(caps::BACKUP_BUFFERED_CHUNKS);
    task::spawn(async move {
        let written = tokio::select! {
            biased;
            () = out.closed() => Err(Aborted::Canceled),
            written = write(&*cluster, &out, quorum_timeout) => written,
        };
        match written {
            Ok(()) => tracing::info!("backup completed"),
            Err(Aborted::Canceled) => tracing::warn!("backup canceled: the caller disconnected"),
            Err(Aborted::Failed(status)) => {
                tracing::warn!(problem = status.message(), "backup failed");
                // A send error means that the caller has disconnected too.
                let _ = out.send(Err(status)).await;
            }
        }
    });
    unfold((chunks, slot), |(mut chunks, slot)| async move { Some((chunks.recv().await?, (chunks, slot))) }).boxed()
}

async fn write(cluster: &dyn Cluster, out: &ChunkSender, quorum_timeout: Duration) -> Result<(), Aborted> {
    let state = cluster.state().ok_or_else(|| Status::unavailable(JOINING))?;
    let head = Head {
        cluster_id: state.cluster_id,
        cluster_name: state.name.clone(),
        saved_at_us: cluster.now().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let mut writer = Writer::begin(Vec::new(), &head).map_err(internal)?;
    let mut save = async |group| {
        let state = cluster.state().unwrap_or_else(|| Arc::clone(&state));
        let snapshot = covering_snapshot(cluster, &state, group, quorum_timeout).await?;
        write_group(&mut writer, out, group, snapshot).await
    };
    if quorate_core::planted!(PoliciesSavedFirst) {
        save(GroupId::CONTROL).await?;
    }
    let mut next = Some(0);
    while let Some(start) = next {
        let shard = shard_starting_at(cluster, start, quorum_timeout).await?;
        let mut range = save(shard.id.into()).await?.filter(|range| range.contains(start));
        if quorate_core::planted!(BackupOmitsChild) {
            range = state.shard(shard.id).map(|shard| shard.arc);
        }
        next = range.unwrap_or(shard.arc).end_inclusive.checked_add(1);
    }
    let mut rest = Some(GroupId::CONTROL);
    if quorate_core::planted!(PoliciesSavedFirst) {
        rest = None;
    }
    if let Some(group) = rest {
        save(group).await?;
    }
    let rest = writer.end().map_err(internal)?;
    send(out, rest).await
}

/// Returns the shard whose range begins at `start`. If a split has just created it, this node may have yet to hear of it.
async fn shard_starting_at(cluster: &dyn Cluster, start: u64, timeout: Duration) -> Result<ShardInfo, Status> {
    let deadline = Instant::now() + timeout;
    loop {
        let state = cluster.state().ok_or_else(|| Status::unavailable(JOINING))?;
        let mut known = state.owner(start).cloned().into_iter().chain(state.pending_child());
        if let Some(shard) = known.find(|shard| shard.arc.start == start) {
            return Ok(shard);
        }
        if Instant::now() >= deadline {
            return Err(Status::unavailable("this node has not heard of a recent split; retry the backup on another"));
        }
        sleep(caps::BACKUP_RETRY_DELAY).await;
    }
}

/// Appends a group's snapshot to the backup, and sends a chunk whenever enough bytes are buffered. Returns the range
/// of a shard.
async fn write_group(
    writer: &mut Writer<Vec<u8>>,
    out: &ChunkSender,
    group: GroupId,
    snapshot: SnapshotOut,
) -> Result<Option<HashRange>, Aborted> {
    let SnapshotOut { meta, length, mut blocks, .. } = snapshot;
    let meta = SnapshotMeta::decode(meta).map_err(|error| Status::internal(error.to_string()))?;
    let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index));
    writer.group(&Group { id: group, term: Term(term), index: Index(index) }).map_err(internal)?;
    let unreadable = |problem: String| {
        Status::unavailable(format!("cannot read the snapshot of group {}: {problem}; retry the backup", group.0))
    };
    let (mut received, mut range) = (0, None);
    let timed_out = |_| unreadable(format!("no data received for {:?}", caps::SNAPSHOT_BLOCK_TIMEOUT));
    while let Some(block) = timeout(caps::SNAPSHOT_BLOCK_TIMEOUT, blocks.next()).await.map_err(timed_out)? {
        let mut block = block.map_err(|error| unreadable(error.to_string()))?;
        if received == 0 && group != GroupId::CONTROL {
            range = snapshot_range(&block);
            let mut start = block.to_vec();
            label_snapshot_for_backup(&mut start);
            block = start.into();
        }
        received += block.len() as u64;
        writer.data(&block).map_err(internal)?;
        if writer.get_mut().len() >= caps::BACKUP_CHUNK_BYTES {
            send(out, std::mem::take(writer.get_mut())).await?;
        }
    }
    // After a read error, a remote node simply ends the stream, so the length must be checked.
    if received != length {
        return Err(unreadable(format!("the stream ended after {received} of {length} bytes")).into());
    }
    Ok(range)
}

fn internal(error: std::io::Error) -> Status {
    Status::internal(format!("cannot encode the backup: {error}"))
}

async fn send(out: &ChunkSender, piece: Vec<u8>) -> Result<(), Aborted> {
    out.send(Ok(v1::SnapshotSaveResponse { piece: piece.into() })).await.map_err(|_| Aborted::Canceled)
}

/// Returns a snapshot of `group` that contains everything answered before this call. Retries until there is one or a
/// timeout expires.
async fn covering_snapshot(
    cluster: &dyn Cluster,
    state: &ControlState,
    group: GroupId,
    quorum_timeout: Duration,
) -> Result<SnapshotOut, Status> {
    let deadline = Instant::now() + caps::BACKUP_SNAPSHOT_TIMEOUT;
    let mut quorum_seen_at = Instant::now();
    let mut at_least = Index(u64::MAX);
    loop {
        let problem = match query_quorum(cluster, state, group).await {
            Ok((longest, holders)) => {
                // Any sampled index is sufficient, so keep the lowest; otherwise a growing log would be a moving
                // target. A later sample is lower only if uncommitted entries were truncated.
                at_least = at_least.min(longest);
                if quorate_core::planted!(BackupOfOldState) {
                    at_least = Index(0);
                }
                match fetch(cluster, group, at_least, &holders).await {
                    Ok(snapshot) => return Ok(snapshot),
                    Err(problem) => {
                        // Restart the quorum timeout only after the fetch, so that time spent fetching does not count
                        // against it.
                        quorum_seen_at = Instant::now();
                        problem
                    }
                }
            }
            Err(problem) => problem,
        };
        if Instant::now() >= deadline.min(quorum_seen_at + quorum_timeout) {
            return Err(Status::unavailable(format!(
                "cannot back up group {}: {problem}; check the cluster's status, then retry",
                group.0
            )));
        }
        sleep(caps::BACKUP_RETRY_DELAY).await;
    }
}

/// Queries all nodes, and returns the last index of the longest log in a quorum of `group`, with the voters that
/// responded (the leader first).
async fn query_quorum(
    cluster: &dyn Cluster,
    state: &ControlState,
    group: GroupId,
) -> Result<(Index, Vec<NodeId>), NoSnapshot> {
    let statuses = gather(cluster, state, caps::STATUS_TIMEOUT).await;
    let reported = statuses.into_iter().flat_map(|(node, status)| {
        let replicas = status.map(|status| status.replicas).unwrap_or_default();
        replicas.into_iter().filter(|replica| replica.shard == group.0).map(move |replica| (node, replica))
    });
    longest(reported.collect())
}

/// Computes the result of [`query_quorum`] from the replicas' statuses.
///
/// The voters are taken from the replicas, not from this node's control state. The membership may have changed since
/// this node last heard of it, and a majority of the former voters need not have the answered entries. If a quorum of
/// the newest reported configuration responds, that configuration is current: a newer one cannot take effect without
/// such a quorum.
fn longest(mut reported: Vec<(NodeId, v1::ReplicaStatus)>) -> Result<(Index, Vec<NodeId>), NoSnapshot> {
    reported.retain(|(_, replica)| replica.problem.is_empty());
    let newest = reported.iter().max_by_key(|(_, replica)| (replica.voters_term, replica.voters_index));
    let sets = newest.map(|(_, replica)| replica.voters.clone()).unwrap_or_default();
    if sets.is_empty() {
        return Err(NoSnapshot::VotersUnknown);
    }
    for set in &sets {
        let responded = reported.iter().filter(|(node, _)| set.nodes.contains(&node.0)).count();
        if responded * 2 <= set.nodes.len() {
            return Err(NoSnapshot::NoQuorum { responded, voters: set.nodes.len() });
        }
    }
    reported.retain(|(node, _)| sets.iter().any(|set| set.nodes.contains(&node.0)));
    let longest = reported.iter().map(|(_, replica)| replica.last_index).max().unwrap_or(0);
    reported.sort_by_key(|(node, replica)| (replica.leader != node.0, *node));
    Ok((Index(longest), reported.into_iter().map(|(node, _)| node).collect()))
}

/// Asks each of `holders` in turn for a snapshot that covers `at_least`. Returns the first snapshot, or the last error.
async fn fetch(
    cluster: &dyn Cluster,
    group: GroupId,
    at_least: Index,
    holders: &[NodeId],
) -> Result<SnapshotOut, NoSnapshot> {
    let mut problem = NoSnapshot::VotersUnknown;
    for holder in holders {
        match timeout(caps::BACKUP_REPLICA_TIMEOUT, cluster.snapshot(*holder, group, at_least)).await {
            Ok(Ok(Some(snapshot))) => return Ok(snapshot),
            Ok(Ok(None)) => problem = NoSnapshot::NotCreated { node: *holder, at_least },
            Ok(Err(error)) => problem = NoSnapshot::Call(error),
            Err(_) => problem = NoSnapshot::TimedOut { node: *holder },
        }
    }
    Err(problem)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::stream::{iter, pending};

    use super::*;

    /// Returns the status of a replica whose log ends at `last_index`, and whose voter `sets` come from the entry at
    /// index `since`.
    fn replica(node: u64, last_index: u64, since: u64, sets: &[&[u64]]) -> (NodeId, v1::ReplicaStatus) {
        let voters = sets.iter().map(|set| v1::VoterSet { nodes: set.to_vec() }).collect();
        let status =
            v1::ReplicaStatus { last_index, voters, voters_term: 1, voters_index: since, ..Default::default() };
        (NodeId(node), status)
    }

    #[test]
    fn majority_of_former_voters_is_not_a_quorum() {
        // The voters changed from {1, 2, 3} to {1, 4, 5}, which nodes 2 and 3 never learned. Nodes 4 and 5 have since
        // appended entries, up to index 240.
        let removed = |node| replica(node, 90, 1, &[&[1, 2, 3]]);
        let stayed = replica(1, 200, 100, &[&[1, 4, 5]]);
        let (added, also_added) = (replica(4, 240, 100, &[&[1, 4, 5]]), replica(5, 230, 100, &[&[1, 4, 5]]));
        assert!(longest(vec![removed(2), removed(3), stayed.clone()]).is_err());
        let (index, holders) = longest(vec![removed(2), removed(3), stayed, added]).unwrap();
        assert_eq!((index, holders), (Index(240), vec![NodeId(1), NodeId(4)]));
        assert!(longest(vec![also_added]).is_err());
    }

    #[tokio::test]
    async fn truncated_snapshot_fails_the_backup() {
        let (out, _pieces) = mpsc::channel(1);
        for length in [4, 5] {
            let mut writer = Writer::begin(Vec::new(), &Head::default()).unwrap();
            let blocks = iter(["so", "me"].map(|block| Ok(Bytes::from(block)))).boxed();
            let meta = SnapshotMeta::default().encode();
            let snapshot = SnapshotOut { group: GroupId::CONTROL, vote: Bytes::new(), meta, length, blocks };
            let succeeded = write_group(&mut writer, &out, GroupId::CONTROL, snapshot).await.is_ok();
            assert_eq!(succeeded, length == 4);
        }
    }

    #[tokio::test]
    async fn shards_are_labeled_so_that_the_released_tool_can_verify_them() {
        let (out, _pieces) = mpsc::channel(1);
        let mut writer = Writer::begin(Vec::new(), &Head::default()).unwrap();
        let (group, meta) = (GroupId(1), SnapshotMeta::default().encode());
        let blocks = iter(["QSNP\x03\0\0\0"; 2].map(|block| Ok(Bytes::from(block)))).boxed();
        let snapshot = SnapshotOut { group, vote: Bytes::new(), meta, length: 16, blocks };
        assert!(write_group(&mut writer, &out, group, snapshot).await.is_ok());
        let backup = writer.end().unwrap();
        let mut reader = quorate_backup::Reader::open(backup.as_slice()).unwrap();
        reader.next_group().unwrap();
        assert_eq!(std::io::read_to_string(reader.group_data()).unwrap(), "QSNP\x02\0\0\0QSNP\x03\0\0\0");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_snapshot_times_out() {
        let (out, _pieces) = mpsc::channel(1);
        let mut writer = Writer::begin(Vec::new(), &Head::default()).unwrap();
        let (meta, blocks) = (SnapshotMeta::default().encode(), pending().boxed());
        let snapshot = SnapshotOut { group: GroupId::CONTROL, vote: Bytes::new(), meta, length: 4, blocks };
        let write_group =
            timeout(2 * caps::SNAPSHOT_BLOCK_TIMEOUT, write_group(&mut writer, &out, GroupId::CONTROL, snapshot));
        assert!(write_group.await.expect("the stalled read should time out by itself").is_err());
    }

    #[test]
    fn joint_configuration_needs_a_majority_of_both_sets() {
        let sets: &[&[u64]] = &[&[1, 2, 3], &[3, 4, 5]];
        let joint = |node| replica(node, 100 + node, 90, sets);
        assert!(longest([1, 2, 3].map(joint).to_vec()).is_err());
        assert_eq!(longest([2, 3, 4].map(joint).to_vec()).unwrap().0, Index(104));
        assert!(longest(Vec::new()).is_err());
    }
}
