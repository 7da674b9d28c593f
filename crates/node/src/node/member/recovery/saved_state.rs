//! Saves a node's state before it gives up committed entries that the rest of their group has lost.
//!
//! ```text
//!  diverged/<set>-g<group>-<index>-<term>.backup      one file per group, in the backup format
//! ```
//!
//! A *set* holds all of the node's groups at one time, so that `quorated restore` can build a cluster from it. The
//! node then follows its groups again instead of stopping: the nodes with the old data have committed entries of their
//! own, so a majority may diverge at once.
//!
//! Invariants: a file with its final name is complete and durable. The node never removes a complete set; it reports
//! the loss until the operator has taken the files away.

use std::io::{self, BufWriter, Write};
use std::sync::atomic::Ordering;

use quorate_backup::{Group, Head, Writer};
use quorate_core::{CapturedState, GroupId, Index, Shard, ShardEntry, Term};
use quorate_proto::v1::NodeProblem;

use crate::disk::{File, Files, ignore_not_found};
use crate::log::{Entry, EntryId, EntryKind, GroupLog};
use crate::node::member::RunningMember;
use crate::sequencer::Proposer as _;

const DIR: &str = "diverged";
const SUFFIX: &str = ".backup";
/// The name of the file that is being written.
const TEMP_PATH: &str = "diverged/part";
const BUFFER_BYTES: usize = 256 << 10;

/// The state of one group, ready to be written.
struct Captured {
    /// The end of the group's log, which names the file.
    last: EntryId,
    /// The group, and the last entry that `state` includes.
    position: Group,
    state: State,
}

enum State {
    Control(Vec<u8>),
    /// A shard and its entries that are not applied. After a crash, those include committed ones.
    Shard(Box<CapturedState>, Vec<Entry>),
}

impl RunningMember {
    /// Saves the state of all groups on this node, unless an earlier set has all entries of the group that `diverged`.
    pub(super) async fn save_state(&self, diverged: GroupId) -> io::Result<()> {
        let (control, applied) = (self.state(), self.control.status().applied);
        let state = State::Control(control.encode());
        let mut groups = vec![Captured::new(&self.log.group(GroupId::CONTROL), applied, state)];
        let mut saved_at_us = 0;
        for (&shard, replica) in self.replicas().iter() {
            let read = replica.read(|shard, applied| (Box::new(shard.capture()), shard.stamp(), applied));
            let Some((state, stamp, applied)) = read else { continue };
            let log = self.log.group(shard.into());
            let Some(last) = log.marks().last else { continue };
            let unapplied = log.read(applied.0 + 1..last.index.0.max(applied.0) + 1, usize::MAX).await;
            groups.push(Captured::new(&log, applied, State::Shard(state, unapplied.map_err(io::Error::other)?)));
            saved_at_us = saved_at_us.max(stamp.0);
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let head = Head { cluster_id: control.cluster_id, cluster_name: control.name.clone(), saved_at_us, version };
        let files = self.env.disk.run(move |files| save(files, &head, groups, diverged)).await?;
        self.metrics.diverged_files.store(files as u64, Ordering::Relaxed);
        tracing::error!(
            node = self.identity().node.0,
            group = diverged.0,
            "the entries that the group has lost are saved in `{DIR}` in this node's data directory; see `quorate \
             cluster health`"
        );
        Ok(())
    }
}

impl Captured {
    fn new(log: &GroupLog, applied: Index, state: State) -> Captured {
        let marks = log.marks();
        let term = marks.committed.max(marks.purged).map_or(Term(0), |id| id.term);
        let last = marks.last.unwrap_or(EntryId::new(0, 0));
        Captured { last, position: Group { id: log.id(), term, index: applied }, state }
    }

    /// Returns the file's name after the number of its set.
    fn name(&self) -> String {
        format!("-g{}-{}-{}{SUFFIX}", self.position.id.0, self.last.index.0, self.last.term.0)
    }

    fn write(mut self, head: &Head, file: &dyn File) -> io::Result<()> {
        let mut writer = Writer::begin(Appender { file, at: 0 }, head)?;
        match self.state {
            State::Control(bytes) => {
                writer.group(&self.position)?;
                writer.data(&bytes)?;
            }
            State::Shard(state, unapplied) => {
                let state = apply(*state, &unapplied, &mut self.position)?;
                writer.group(&self.position)?;
                let mut out = BufWriter::with_capacity(BUFFER_BYTES, writer.group_data());
                state.write(&mut out)?;
                out.flush()?;
            }
        }
        writer.end()?;
        file.sync()
    }
}

/// Applies `entries` to `state`, and advances `position`. As in a salvage, an extra charge is safer than a missing one.
fn apply(state: CapturedState, entries: &[Entry], position: &mut Group) -> io::Result<CapturedState> {
    if entries.is_empty() {
        return Ok(state);
    }
    let mut bytes = Vec::new();
    state.write(&mut bytes)?;
    let mut shard = Shard::restore(&mut bytes.as_slice()).map_err(io::Error::other)?;
    drop(bytes);
    for entry in entries {
        if entry.id.index.0 != position.index.0 + 1 {
            break;
        }
        if entry.kind == EntryKind::Proposal {
            let decoded = ShardEntry::decode(&entry.payload).map_err(io::Error::other)?;
            // The set has no file for the child, so the parent must keep the child's keys.
            if matches!(decoded, ShardEntry::Split { .. }) {
                break;
            }
            shard.apply_log_entry(entry.id.term, entry.id.index, &decoded, false).map_err(io::Error::other)?;
        }
        (position.term, position.index) = (entry.id.term, entry.id.index);
    }
    Ok(shard.capture())
}

/// Writes `groups` as a new set, unless the group that `diverged` is saved already. Returns the number of saved files.
fn save(files: &dyn Files, head: &Head, mut groups: Vec<Captured>, diverged: GroupId) -> io::Result<usize> {
    let saved = list(files)?;
    // The diverged group comes last, so that a crash cannot leave its file in an incomplete set.
    groups.sort_by_key(|group| group.position.id == diverged);
    if groups.last().is_some_and(|last| saved.iter().any(|name| name.ends_with(&last.name()))) {
        // The previous process may have crashed before this sync.
        return files.sync_dir(DIR).map(|()| saved.len());
    }
    let sets = saved.iter().filter_map(|name| name.split('-').next()?.parse::<u64>().ok());
    let set = sets.max().unwrap_or(0).saturating_add(1);
    let paths: Vec<String> = groups.iter().map(|group| format!("{DIR}/{set}{}", group.name())).collect();
    files.make_dir(DIR)?;
    files.sync_dir("")?;
    let written = groups.into_iter().zip(&paths).try_for_each(|(group, path)| {
        ignore_not_found(files.remove(TEMP_PATH))?;
        group.write(head, &*files.create(TEMP_PATH)?)?;
        files.rename(TEMP_PATH, path)
    });
    if let Err(error) = written.and_then(|()| files.sync_dir(DIR)) {
        // The node stops with its log intact, and each restart would otherwise take more of the disk.
        for path in paths.iter().rev().map(String::as_str).chain([TEMP_PATH]) {
            let _ = files.remove(path);
        }
        return Err(error);
    }
    Ok(saved.len() + paths.len())
}

/// Returns the names of the saved files.
pub(in crate::node::member) fn list(files: &dyn Files) -> io::Result<Vec<String>> {
    let mut names = ignore_not_found(files.list(DIR))?;
    names.retain(|name| name.ends_with(SUFFIX));
    Ok(names)
}

/// Returns a report if the node has saved `files`. It is sent as advice, because the node itself works, and `cluster
/// health` shows it as a problem.
pub(in crate::node::member) fn problem(files: u64) -> Option<NodeProblem> {
    (files > 0).then(|| {
        let summary = format!(
            "other nodes came back with old data, so the cluster has lost decisions that this node had committed, \
             whose only copy may be in `{DIR}` in its data directory"
        );
        let remedy = format!(
            "build a new cluster from those files with `quorated restore`, or accept the loss and move `{DIR}` out \
             of the data directory"
        );
        NodeProblem::new("entries_lost", summary, &remedy)
    })
}

/// Writes a file from its start.
struct Appender<'a> {
    file: &'a dyn File,
    at: u64,
}

impl Write for Appender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.at, bytes)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_backup::Reader;
    use quorate_core::{CommandList, HashRange, ShardId, ShardVersion, Stamp};

    use super::*;
    use crate::disk::{Disk, MemoryDisk};

    /// Returns a shard that has applied index 4, and whose log goes on to `last` with each index as the stamp.
    fn shard(id: u32, last: u64) -> Captured {
        let entry = |index: u64| {
            let batch = ShardEntry::batch(ShardVersion::FIRST, Stamp(index as i64), [CommandList::of([])]);
            let mut payload = Vec::new();
            batch.encode(&mut payload);
            Entry { id: EntryId::new(2, index), kind: EntryKind::Proposal, payload: payload.into() }
        };
        let state = Shard::new(ShardId(id), HashRange { start: 0, end_inclusive: u64::MAX }).capture();
        Captured {
            last: EntryId::new(2, last),
            position: Group { id: GroupId(id), term: Term(1), index: Index(4) },
            state: State::Shard(Box::new(state), (5..=last).map(entry).collect()),
        }
    }

    async fn save_on(disk: &Disk, groups: Vec<Captured>, diverged: u32) -> io::Result<usize> {
        let head = Head { cluster_id: [1; 16], cluster_name: "a".into(), saved_at_us: 0, version: "1".into() };
        disk.run(move |files| save(files, &head, groups, GroupId(diverged))).await
    }

    #[tokio::test(start_paused = true)]
    async fn saved_shard_includes_the_entries_that_were_not_applied() {
        let memory = MemoryDisk::new(1);
        save_on(&memory.mount().unwrap(), vec![shard(1, 7)], 1).await.unwrap();
        let bytes = memory.bytes("diverged/1-g1-7-2.backup");
        let mut reader = Reader::open(bytes.as_slice()).unwrap();
        let group = reader.next_group().unwrap().unwrap();
        assert_eq!((group.term, group.index, reader.shard().unwrap().stamp()), (Term(2), Index(7), Stamp(7)));
    }

    #[tokio::test(start_paused = true)]
    async fn new_set_is_saved_only_for_entries_that_no_set_has() {
        let disk = MemoryDisk::new(1).mount().unwrap();
        assert_eq!(save_on(&disk, vec![shard(1, 7), shard(2, 5)], 1).await.unwrap(), 2);
        assert_eq!(save_on(&disk, vec![shard(1, 4), shard(2, 5)], 2).await.unwrap(), 2);
        assert_eq!(save_on(&disk, vec![shard(1, 4), shard(2, 6)], 2).await.unwrap(), 4);
        let names = ["1-g1-7-2.backup", "1-g2-5-2.backup", "2-g1-4-2.backup", "2-g2-6-2.backup"];
        assert_eq!(disk.run(list).await.unwrap(), names);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_set_leaves_only_the_earlier_sets() {
        let disk = MemoryDisk::new(1).mount().unwrap();
        save_on(&disk, vec![shard(1, 5)], 1).await.unwrap();
        let mut broken = shard(2, 5);
        if let State::Shard(_, entries) = &mut broken.state {
            entries[0].payload = vec![0xff].into();
        }
        save_on(&disk, vec![shard(1, 6), broken], 2).await.unwrap_err();
        assert_eq!(disk.run(|files| files.list(DIR)).await.unwrap(), ["1-g1-5-2.backup"]);
    }
}
