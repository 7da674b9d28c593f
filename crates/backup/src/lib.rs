//! The file format of a cluster backup: the state of every Raft group, each at its own log index, fully checksummed.
//!
//! ```text
//! file   = "QBACKUP\0"  version:u32  frame*
//! frame  = length:u32  kind:u32  number:u32  crc:u32  payload       crc: of length, kind, number and payload
//!
//! head   the cluster, the time of the backup, the program version
//! group  the group's ID, term and index ─► data* ─► the next group, or
//! end    the number of groups
//! ```
//!
//! Frames are numbered from 0, so a lost, duplicated or reordered frame is detected; a truncated file lacks the end
//! frame. All numbers are little-endian. A group's data is opaque to this crate: for a shard it is a core snapshot,
//! which has its own digest, and for the control group (group 0) it is the node's encoding of the control state.
//!
//! Neither [`Writer`] nor [`Reader`] holds more than a frame in memory.
//!
//! ```
//! use quorate_backup::{Group, Head, Item, Reader, Writer};
//! use quorate_core::{GroupId, Index, Term};
//!
//! let head = Head { cluster_id: [7; 16], cluster_name: "quorate".into(), saved_at_us: 0, version: "0.1.0".into() };
//! let group = Group { id: GroupId(1), term: Term(2), index: Index(300) };
//! let mut writer = Writer::begin(vec![], &head)?;
//! writer.group(&group)?;
//! writer.data(b"a snapshot")?;
//! let bytes = writer.end()?;
//!
//! let mut reader = Reader::open(bytes.as_slice())?;
//! assert_eq!(reader.head(), &head);
//! assert_eq!(reader.next()?, Some(Item::Group(group)));
//! assert_eq!(reader.next()?, Some(Item::Data(b"a snapshot".to_vec())));
//! assert_eq!(reader.next()?, None);
//! # Ok::<(), quorate_backup::BackupError>(())
//! ```

mod file;
mod format;
mod read;
mod write;

pub use file::NewFile;
pub use read::{BackupError, GroupReader, Item, Place, Reader};
pub use write::{GroupWriter, Writer};

use quorate_core::{GroupId, Index, Term};

/// The header of a backup, which identifies the cluster that was saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The cluster's ID.
    pub cluster_id: [u8; 16],
    /// The cluster's human-readable name; at most 255 bytes.
    pub cluster_name: String,
    /// The cluster time at which the backup started, in microseconds since the Unix epoch.
    pub saved_at_us: i64,
    /// The version of the program that wrote the backup; at most 255 bytes.
    pub version: String,
}

/// The header of one Raft group's state in a backup: the group, and the last log entry that the state includes.
///
/// ```
/// use quorate_core::{GroupId, Index, Term};
/// let group = quorate_backup::Group { id: GroupId::CONTROL, term: Term(1), index: Index(9) };
/// assert_eq!(group.id, GroupId(0));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// The ID of the control group or of a shard's group.
    pub id: GroupId,
    /// The term of the last log entry that the state includes.
    pub term: Term,
    /// The index of the last log entry that the state includes.
    pub index: Index,
}
