//! Builds a backup from a stopped node's data directory, for a cluster that has permanently lost its majority. The
//! directory is not modified.
//!
//! Every entry in the node's log is treated as committed, even if it never was: an extra charge only causes a denial,
//! whereas a missing charge would grant twice. Entries that the lost nodes acknowledged but did not replicate to this
//! node are missing from the backup.
//!
//! If the log is corrupt, each group keeps only the entries that follow its snapshot without a gap. Gaps are possible
//! because the log copies an idle group's entries to newer segments, which may be the corrupt ones. Unreadable sectors
//! count as corruption.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufWriter, Write};
use std::sync::Arc;

use quorate_backup::{Group, Head, Writer};
use quorate_core::{EntryError, GroupId, Index, Shard, ShardEntry, ShardId, Term};

use super::contents::saved_at;
use crate::control::command::ControlDecodeError;
use crate::control::parts::Parts;
use crate::control::{COMMANDS_VERSION, ControlCommand, ControlState, MemoryControlStore, ShardInfo};
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::dump::{LogDump, decode_payload};
use crate::log::{Entry, EntryId, EntryKind, LogError, Marks};
use crate::node::MemberFile;
use crate::raft::ControlMachine;
use crate::raft::snapshots::{self, SnapshotFiles};
use crate::raft::types::{LogId, log_id};

/// Number of log entries read at a time.
const READ_BATCH_ENTRIES: usize = 256;
/// Size of the output buffer.
const BUFFER_BYTES: usize = 256 << 10;

/// A stopped node's data directory, opened for salvage.
pub struct Salvage {
    disk: Disk,
    log: LogDump,
    damage: Option<LogError>,
    record: MemberFile,
    control: ControlState,
    reached: Recovered,
}

/// A group's last recovered position, and the highest index known to be committed.
type Recovered = (Group, Index);

/// The first state of each child that a replayed split has created, with the position of that split.
type Seeds = BTreeMap<ShardId, (EntryId, Shard)>;

/// A summary of a salvaged backup.
#[derive(Clone, Debug, Default)]
pub struct Salvaged {
    /// Each recovered group's last position, with the highest index that the node knew to be committed.
    pub groups: Vec<(Group, Index)>,
    /// The groups that could not be recovered from this node, each with the reason.
    pub missing: Vec<(GroupId, String)>,
}

/// The reason why a group cannot be recovered from this node.
#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error(transparent)]
    Snapshot(#[from] std::io::Error),
    #[error(transparent)]
    Log(#[from] LogError),
    /// Holds the message of [`decode_payload`].
    #[error("{0}")]
    Entry(String),
    #[error("entry {id} of {group}: {error}")]
    Undecodable { id: EntryId, group: GroupId, error: EntryError },
    #[error(transparent)]
    ControlCommand(#[from] ControlDecodeError),
    #[error(transparent)]
    ShardEntry(#[from] EntryError),
    #[error("the group has no intact snapshot and no log entries")]
    SnapshotCorrupt,
    #[error("the snapshot of group {} is lost, and the log starts after it", group.0)]
    SnapshotLost { group: GroupId },
    #[error("this node had not received any of the group's data")]
    NeverReceived,
    #[error("the group has no snapshot, and the start of its log is lost")]
    LogStartLost,
}

impl Salvage {
    /// Opens a stopped node's data directory for reading.
    ///
    /// `store` holds the [contents](crate::control::SledControlStore::read_copy) of the node's control store, or is
    /// empty if the store is unreadable. The store may be more recent than the log.
    ///
    /// # Errors
    /// Returns a message if the directory belongs to no cluster, its control state is corrupt, or the disk fails.
    pub async fn open(disk: Disk, store: Parts) -> Result<Salvage, String> {
        let record = MemberFile::load(&disk).await.map_err(|error| error.to_string())?;
        let record = record.ok_or("the data directory does not belong to a cluster member")?;
        let log = LogDump::open_damaged(disk.clone(), record.identity).await;
        let (log, damage) = log.map_err(|error| error.to_string())?;
        let files = SnapshotFiles::for_salvage(disk.clone(), record.identity.cluster, GroupId::CONTROL);
        let store = Arc::new(MemoryControlStore::from(store));
        let machine = ControlMachine::open(store, files, COMMANDS_VERSION).await.map_err(|error| error.to_string())?;
        let mut control = ControlState::clone(&machine.watch().borrow());
        let reached = replay(&log, GroupId::CONTROL, machine.applied(), |_, bytes| {
            control.apply(ControlCommand::decode(bytes, COMMANDS_VERSION)?);
            Ok(())
        });
        let reached = reached.await.map_err(|error| error.to_string())?;
        if !control.is_initialized() {
            return Err(
                "the node stopped before it learned that its cluster was initialized, so it holds no decisions to \
                 salvage"
                    .to_owned(),
            );
        }
        Ok(Salvage { disk, log, damage, record, control, reached })
    }

    /// Returns the node and cluster that the directory belongs to.
    pub fn identity(&self) -> Identity {
        self.record.identity
    }

    /// Describes the log's corruption, if any. Entries after the corrupt position are lost.
    pub fn damage(&self) -> Option<String> {
        Some(match self.damage.as_ref()? {
            LogError::Rotten { file, offset, why } => format!("{file} is corrupt at byte {offset} ({why})"),
            LogError::Incomplete { what } => format!("the log is incomplete: {what}"),
            LogError::Disk { source, .. } => format!("the disk cannot read the whole log ({source})"),
            _ => "the log is missing".to_owned(),
        })
    }

    /// Returns the cluster's name.
    pub fn name(&self) -> &str {
        &self.control.name
    }

    /// Returns the addresses of the cluster's other nodes.
    pub fn others(&self) -> Vec<String> {
        let me = self.identity().node;
        self.control.nodes.values().filter(|node| node.id != me).map(|node| node.address.clone()).collect()
    }

    /// Writes everything that the node holds to `to`, in the backup format.
    ///
    /// # Errors
    /// Returns a message if writing fails. A shard that cannot be recovered is not an error: it is listed in
    /// [`Salvaged::missing`].
    pub async fn write<W: Write>(&self, to: W) -> Result<(Salvaged, W), String> {
        let me = self.identity().node;
        let mut salvaged = Salvaged::default();
        let mut shards = Vec::new();
        // Include replicas that were being moved away: they may be the only complete copy.
        let mut pending: VecDeque<ShardInfo> = self.control.replicas_on(me).into();
        let mut seeds = Seeds::new();
        while let Some(info) = pending.pop_front() {
            match self.shard(&info, &mut seeds).await {
                Ok(found) => shards.push(found),
                Err(problem) => salvaged.missing.push((info.id.into(), problem.to_string())),
            }
            if pending.is_empty() {
                // A shard's log may have splits that this node's control state lacks.
                let unknown = seeds.iter().filter(|(child, _)| self.control.splits.creating(**child).is_none());
                pending.extend(unknown.map(|(child, (_, shard))| ShardInfo::new(*child, shard.arc(), Vec::new())));
            }
        }
        let head = Head {
            cluster_id: self.control.cluster_id,
            cluster_name: self.control.name.clone(),
            saved_at_us: saved_at(shards.iter().map(|(_, shard)| shard.stamp())),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let describe = |error: std::io::Error| format!("cannot write the backup: {error}");
        let mut writer = Writer::begin(to, &head).map_err(describe)?;
        for (reached, shard) in shards {
            writer.group(&reached.0).map_err(describe)?;
            let mut out = BufWriter::with_capacity(BUFFER_BYTES, writer.group_data());
            shard.capture().write(&mut out).and_then(|()| out.flush()).map_err(describe)?;
            salvaged.groups.push(reached);
        }
        writer.group(&self.reached.0).and_then(|()| writer.data(&self.control.encode())).map_err(describe)?;
        salvaged.groups.push(self.reached);
        Ok((salvaged, writer.end().map_err(describe)?))
    }

    /// Recovers one shard. It starts from its seed if it has no snapshot, and adds the seeds of its children.
    async fn shard(&self, info: &ShardInfo, seeds: &mut Seeds) -> Result<(Recovered, Shard), GroupError> {
        let (group, seed) = (GroupId::from(info.id), seeds.remove(&info.id));
        let files = SnapshotFiles::for_salvage(self.disk.clone(), self.identity().cluster, group);
        let latest = files.latest().await?;
        let (mut shard, mut last) = (Shard::new(info.id, self.control.original_range(info)), None);
        if let Some(handle) = latest {
            last = handle.meta().last_log_id;
            let restored = handle.read(|from| Shard::restore(from).map_err(std::io::Error::other));
            shard = restored.await?;
        } else if let Some((split, seed)) = seed {
            (shard, last) = (seed, Some(log_id(split.term.0, split.index.0)));
        } else if marks(&self.log, group).last.is_none()
            && snapshots::groups(&self.disk).await.is_ok_and(|groups| groups.contains(&group))
        {
            return Err(GroupError::SnapshotCorrupt);
        }
        let reached = replay(&self.log, group, last, |id, bytes| {
            let entry = ShardEntry::decode(bytes).map_err(|error| GroupError::Undecodable { id, group, error })?;
            shard.apply_log_entry(id.term, id.index, &entry, false)?;
            seeds.extend(shard.take_child().map(|child| (child.id(), (id, child))));
            Ok(())
        });
        Ok((reached.await?, shard))
    }
}

impl std::fmt::Debug for Salvage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Salvage").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

fn marks(log: &LogDump, group: GroupId) -> Marks {
    log.groups().into_iter().find(|(id, _)| *id == group).map(|(_, marks)| marks).unwrap_or_default()
}

/// Calls `apply` for each of a group's proposals after `last`, the last entry included in its snapshot.
async fn replay(
    log: &LogDump,
    group: GroupId,
    last: Option<LogId>,
    mut apply: impl FnMut(EntryId, &[u8]) -> Result<(), GroupError>,
) -> Result<Recovered, GroupError> {
    let marks = marks(log, group);
    let mut next = last.map_or(0, |id| id.index + 1);
    if marks.purged.is_some_and(|purged| purged.index.0 >= next) {
        return Err(GroupError::SnapshotLost { group });
    }
    let mut reached = last.map_or((Term(0), Index(0)), |id| (Term(id.leader_id.term), Index(id.index)));
    let committed = marks.committed.map_or(reached.1, |id| id.index.max(reached.1));
    loop {
        let entries: Vec<Entry> = log.entries(group, next, READ_BATCH_ENTRIES).await?;
        let before = next;
        for entry in entries {
            // A corrupt log can have gaps, and can still contain entries that were truncated before the snapshot was
            // taken.
            if entry.id.index.0 != next || entry.id.term < reached.0 {
                break;
            }
            reached = (entry.id.term, entry.id.index);
            next += 1;
            if entry.kind == EntryKind::Proposal {
                apply(entry.id, &entry.payload)?;
            } else {
                // A backup holds no memberships, but one that cannot be decoded is still an error.
                decode_payload(group, entry).map_err(GroupError::Entry)?;
            }
        }
        if next == before {
            break;
        }
    }
    match (next, marks.last) {
        (0, None) => Err(GroupError::NeverReceived),
        (0, Some(_)) => Err(GroupError::LogStartLost),
        _ => Ok((Group { id: group, term: reached.0, index: reached.1 }, committed)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::storage::RaftStateMachine as _;
    use quorate_core::NodeId;

    use super::*;
    use crate::control::state::tests::sample_state;
    use crate::control::{ControlAnswer, ControlStore as _};
    use crate::disk::MemoryDisk;
    use crate::log::{EntryId, EntryKind, Log, LogSettings};
    use crate::raft::Membership;
    use crate::raft::types::{SnapshotMeta, StoredMembership};

    fn meta() -> SnapshotMeta {
        let membership = Membership::new_with_defaults(vec![[1, 2, 3].map(NodeId).into()], []);
        let last = Some(log_id(2, 40));
        SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) }
    }

    /// Creates the data directory of node 1. Shard 1 has a snapshot here and is moving to a node that never received
    /// it. Shard 2 is assigned to node 1, but none of its data has arrived.
    async fn node(memory: &MemoryDisk) -> Identity {
        let disk = memory.mount().unwrap();
        let mut state = sample_state();
        state.apply(ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() });
        state.apply(ControlCommand::NodeArrived(NodeId(4)));
        let place = ControlCommand::PlaceShard(ShardId(1), [4, 2, 3].map(NodeId).into());
        assert_eq!(state.apply(place), ControlAnswer::Done);
        let identity = Identity { cluster: state.cluster(), node: NodeId(1) };
        log(&disk, identity).await.close().await;
        let files = |group| SnapshotFiles::new(disk.clone(), identity.cluster, group);
        let control = state.encode();
        files(GroupId::CONTROL).create(meta(), move |to| to.write_all(&control)).await.unwrap();
        let shard = Shard::new(ShardId(1), state.shard(ShardId(1)).unwrap().arc);
        files(GroupId(1)).create(meta(), move |to| shard.capture().write(to)).await.unwrap();
        let members = state.nodes.values().take(3).map(|node| node.address.clone()).collect();
        let record = MemberFile { identity, cluster_name: state.name.clone(), members, ids: Vec::new(), began: true };
        record.save(&disk).await.unwrap();
        memory.kill();
        identity
    }

    /// Opens the node's log with small segments.
    async fn log(disk: &Disk, identity: Identity) -> Log {
        let settings = LogSettings { segment_bytes: 2048, ..LogSettings::default() };
        Log::open(disk.clone(), identity, settings).await.unwrap()
    }

    /// Returns the offset of entry `index`'s payload in `bytes`.
    fn payload(bytes: &[u8], index: u8) -> Option<usize> {
        bytes.windows(64).position(|payload| payload == [index; 64])
    }

    /// Writes the backup, and asserts the positions of shard 1 and the control group, and the reason why shard 2 is
    /// missing.
    async fn check(salvage: &Salvage, reached: [(u32, u64); 2], why: &str) {
        let (salvaged, _) = salvage.write(Vec::new()).await.unwrap();
        let groups: Vec<_> = salvaged.groups.iter().map(|(group, _)| (group.id.0, group.index.0)).collect();
        assert_eq!(groups, reached);
        let (missing, describe) = &salvaged.missing[0];
        assert_eq!((missing.0, describe.as_str()), (2, why));
    }

    #[tokio::test(start_paused = true)]
    async fn departing_replica_is_salvaged_and_empty_replica_is_reported() {
        let memory = MemoryDisk::new(1);
        node(&memory).await;
        let salvage = Salvage::open(memory.mount().unwrap(), Parts::new()).await.unwrap();
        assert_eq!(salvage.damage(), None);
        check(&salvage, [(1, 40), (0, 40)], "this node had not received any of the group's data").await;
    }

    #[tokio::test(start_paused = true)]
    async fn corrupt_snapshot_is_reported_as_corrupt() {
        let memory = MemoryDisk::new(1);
        let identity = node(&memory).await;
        let disk = memory.mount().unwrap();
        SnapshotFiles::new(disk.clone(), identity.cluster, GroupId(2)).create(meta(), |_| Ok(())).await.unwrap();
        memory.flip_bit(&memory.paths().into_iter().find(|path| path.contains("/g2")).unwrap(), 0);
        let salvage = Salvage::open(disk, Parts::new()).await.unwrap();
        check(&salvage, [(1, 40), (0, 40)], "the group has no intact snapshot and no log entries").await;
    }

    #[tokio::test(start_paused = true)]
    async fn corrupt_log_yields_the_entries_that_follow_each_snapshot() {
        let memory = MemoryDisk::new(1);
        let identity = node(&memory).await;
        let log = log(&memory.mount().unwrap(), identity).await;
        let entry = |index: u8| Entry {
            id: EntryId::new(2, index.into()),
            kind: EntryKind::Blank,
            payload: vec![index; 64].into(),
        };
        // Shard 2 has no snapshot, so its first entry is copied to a newer segment before segment 1 is deleted.
        let (shard, quiet) = (log.group(GroupId(1)), log.group(GroupId(2)));
        quiet.append(vec![entry(0)], Box::new(|_| {})).await.unwrap();
        shard.append((0..=60).map(entry).collect(), Box::new(|_| {})).await.unwrap();
        shard.purge(EntryId::new(2, 40)).unwrap();
        while memory.paths().iter().any(|path| path == "log/00000001.wal") {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        log.close().await;
        memory.kill();
        // The purge record and shard 2's copied entry both come after entry 50, so corrupting entry 50 loses them.
        let found = |path: String| payload(&memory.bytes(&path), 50).map(|at| (path, at));
        let (path, at) = memory.paths().into_iter().find_map(found).unwrap();
        let (flipped, unreadable) = (memory.fork(2), memory.fork(3));
        flipped.flip_bit(&path, at * 8);
        unreadable.alter_faults(|faults| faults.unreadable = Some((path.clone(), at)));
        for (memory, describe) in [(flipped, path.as_str()), (unreadable, "the disk cannot read")] {
            let salvage = Salvage::open(memory.mount().unwrap(), Parts::new()).await.unwrap();
            assert!(salvage.damage().unwrap().contains(describe));
            check(&salvage, [(1, 49), (0, 40)], "the group has no snapshot, and the start of its log is lost").await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unreadable_snapshot_falls_back_to_an_older_one() {
        let memory = MemoryDisk::new(1);
        let identity = node(&memory).await;
        let disk = memory.mount().unwrap();
        let newer = SnapshotMeta { last_log_id: Some(log_id(2, 45)), ..meta() };
        for group in [GroupId::CONTROL, GroupId(1)] {
            let files = SnapshotFiles::new(disk.clone(), identity.cluster, group);
            files.create(newer.clone(), |_| Ok(())).await.unwrap();
        }
        memory.alter_faults(|faults| faults.unreadable = Some(("45-".into(), 0)));
        let salvage = Salvage::open(disk, Parts::new()).await.unwrap();
        check(&salvage, [(1, 40), (0, 40)], "this node had not received any of the group's data").await;
    }

    #[tokio::test(start_paused = true)]
    async fn control_state_is_recovered_from_the_control_store() {
        let memory = MemoryDisk::new(1);
        let identity = node(&memory).await;
        let files = SnapshotFiles::new(memory.mount().unwrap(), identity.cluster, GroupId::CONTROL);
        let (store, snapshot) = (MemoryControlStore::default(), files.latest().await.unwrap().unwrap());
        let machine = ControlMachine::open(Arc::new(store.clone()), files.clone(), COMMANDS_VERSION).await;
        machine.unwrap().install_snapshot(&meta(), snapshot).await.unwrap();
        files.remove_all().await.unwrap();
        memory.kill();

        Salvage::open(memory.mount().unwrap(), Parts::new()).await.unwrap_err();
        memory.kill();
        let salvage = Salvage::open(memory.mount().unwrap(), store.load().await.unwrap()).await.unwrap();
        check(&salvage, [(1, 40), (0, 40)], "this node had not received any of the group's data").await;
    }
}
