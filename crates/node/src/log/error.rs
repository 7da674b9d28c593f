//! Errors of the write-ahead log. Each message tells the operator what to do.

use std::io;
use std::sync::Arc;

use quorate_core::{GroupId, Index};

use super::entry::EntryId;
use crate::identity::Identity;

/// An error that prevents the log from opening or from continuing. Cheap to clone, because every waiting caller
/// receives the same error.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// A disk operation failed. The log writes nothing after a failed write or sync, so the node must stop.
    #[error(
        "disk error in the write-ahead log while {what}: {source}; the node stops: {}, then restart it",
        crate::disk::remedy(source)
    )]
    Disk {
        /// The operation that failed.
        what: &'static str,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// A record that is known to have been synced is corrupt.
    #[error(
        "{file} is corrupt at byte {offset} ({why}), in a part that had been synced: this node may have lost \
         acknowledged data, so it will not start. Do not repair the file: replace the node under a new ID; the other \
         replicas have its data"
    )]
    Rotten {
        /// The segment's path, relative to the data directory.
        file: String,
        /// The byte offset of the corruption in the segment.
        offset: u64,
        /// A description of the corruption.
        why: String,
    },
    /// A segment file is missing, or a group's records are inconsistent.
    #[error(
        "the log is incomplete: {what}. This node may have lost acknowledged data, so it will not start: replace it \
         under a new ID; the other replicas have its data"
    )]
    Incomplete {
        /// A description of the missing data.
        what: String,
    },
    /// The file belongs to another node or another cluster.
    #[error("{file} belongs to {found}, not to {expected}; give this node its own data directory")]
    Foreign {
        /// The file's path, relative to the data directory.
        file: String,
        /// The identity recorded in the file.
        found: Identity,
        /// The identity of the node that tried to open the file.
        expected: Identity,
    },
    /// A newer version wrote the file, or its version field is corrupt.
    #[error(
        "{file} has format {found}, but this version supports formats up to {known}; run a newer version of quorated; \
         if no newer version has ever run here, the file is corrupt"
    )]
    Newer {
        /// The file's path, relative to the data directory.
        file: String,
        /// The file's format version.
        found: u32,
        /// The newest format version that this program supports.
        known: u32,
    },
    /// The data directory has no log, although the node has been a cluster member.
    #[error(
        "the data directory has no log, but this node has been a cluster member: it may have lost acknowledged data. \
         Put its original data directory back, or replace the node under a new ID"
    )]
    Missing,
    /// The request would make the log inconsistent, or refers to purged entries.
    #[error("group {group}: {what}")]
    Invalid {
        /// The group that the request was for.
        group: GroupId,
        /// The reason why the request is invalid.
        what: String,
    },
    /// The log was closed.
    #[error("the log is closed: the node is stopping")]
    Closed,
}

/// An entry that does not fit the entries before it in its group's log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SequenceError {
    #[error("entry {id} is out of sequence: expected index {next}")]
    Gap { id: EntryId, next: Index },
    #[error("entry {0} has already been purged")]
    Purged(EntryId),
    #[error("entry {id} of {group} conflicts with an entry of another term at the same index")]
    Conflict { id: EntryId, group: GroupId },
}

impl LogError {
    pub(crate) fn disk(what: &'static str) -> impl Fn(io::Error) -> LogError {
        move |source| LogError::Disk { what, source: Arc::new(source) }
    }

    /// Returns true if the operation failed only because the disk is full.
    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, LogError::Disk { source, .. } if crate::disk::is_out_of_space(source))
    }
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        io::Error::other(error)
    }
}
