//! Read-only access to the log of a stopped node.

use bytes::Bytes;
use quorate_core::{GroupId, ShardEntry};

use super::entry::{Entry, EntryKind};
use super::error::LogError;
use super::marks::Marks;
use super::membership::{self, Membership};
use super::open::{Loaded, load, load_damaged};
use super::read::decode_entry;
use crate::disk::Disk;
use crate::identity::Identity;

/// A read-only view of a log on disk. A torn write at the end of the log is neither removed nor returned.
pub struct LogDump {
    disk: Disk,
    identity: Identity,
    loaded: std::sync::Arc<Loaded>,
}

impl LogDump {
    /// Reads the log of a data directory that is not in use. Returns `None` if the directory has no log.
    ///
    /// # Errors
    /// Fails if the log is corrupt or has a newer format, or if the disk fails.
    pub async fn open(disk: Disk) -> Result<Option<LogDump>, LogError> {
        let loaded = disk.run(|files| Ok(load(files, None))).await.map_err(LogError::disk("reading the log"))??;
        Ok(loaded.and_then(|loaded| Some(LogDump { disk, identity: loaded.identity?, loaded: loaded.into() })))
    }

    /// Reads as much as possible of a log that may be corrupt, for salvaging data that no other node has. Returns the
    /// records before the corruption, and the error that describes it. A group may lack entries in the middle of its
    /// range if they had been rewritten to a later part of the log.
    ///
    /// # Errors
    /// Fails if the log belongs to another node or has a newer format, or if the operator can fix the cause of a read
    /// error.
    pub async fn open_damaged(disk: Disk, identity: Identity) -> Result<(LogDump, Option<LogError>), LogError> {
        let loaded = disk.run(move |files| Ok(load_damaged(files, identity))).await;
        let (loaded, damage) = loaded.map_err(LogError::disk("reading the log"))??;
        Ok((LogDump { disk, identity, loaded: loaded.into() }, damage))
    }

    /// Returns the cluster and the node that the log belongs to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns every group in the log, with its marks.
    pub fn groups(&self) -> Vec<(GroupId, Marks)> {
        self.loaded.replay.groups.iter().map(|(id, group)| (*id, group.marks)).collect()
    }

    /// Returns the number of bytes that a torn write left after the last record.
    pub fn torn_bytes(&self) -> u64 {
        self.loaded.torn.map_or(0, |(from, upto)| upto - u64::from(from))
    }

    /// Returns up to `count` entries of a group, starting at index `from`. The result is empty if there are no more.
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub async fn entries(&self, group: GroupId, from: u64, count: usize) -> Result<Vec<Entry>, LogError> {
        let loaded = self.loaded.clone();
        let read = self.disk.run(move |_| {
            let Some(replayed) = loaded.replay.groups.get(&group) else { return Ok(vec![]) };
            let mut entries = Vec::new();
            for (id, location) in replayed.entries.since(quorate_core::Index(from)).take(count) {
                let Some(segment) = loaded.segments.iter().find(|segment| segment.id == location.segment) else {
                    break;
                };
                let bytes = segment.file.read_exact_at(u64::from(location.offset), location.len as usize)?;
                entries.push(decode_entry(group, id, location, bytes));
            }
            Ok(entries)
        });
        read.await.map_err(LogError::disk("reading entries"))?.into_iter().collect()
    }
}

/// The decoded payload of a log entry.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Payload {
    /// A blank entry, which a leader appends at the start of its term.
    Blank,
    /// A new set of voters and learners.
    Membership(Membership),
    /// A shard's batch of commands, or its upgrade.
    Shard(ShardEntry),
    /// A control group command, still encoded.
    Control(Bytes),
}

/// Decodes the payload of an entry of `group`.
///
/// # Errors
/// Returns a description of the problem if the payload cannot be decoded, typically because a newer version wrote it.
pub fn decode_payload(group: GroupId, entry: Entry) -> Result<Payload, String> {
    let Entry { id, kind, payload } = entry;
    match kind {
        EntryKind::Blank => Ok(Payload::Blank),
        EntryKind::Membership => membership::decode(&mut &payload[..]).map(Payload::Membership).ok_or_else(|| {
            format!(
                "entry {id} of {group}: cannot decode a membership: the data is corrupt, or was written by a newer \
                 version of quorated"
            )
        }),
        EntryKind::Proposal if group == GroupId::CONTROL => Ok(Payload::Control(payload)),
        EntryKind::Proposal => {
            ShardEntry::decode(&payload).map(Payload::Shard).map_err(|error| format!("entry {id} of {group}: {error}"))
        }
    }
}
