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
//! let head = Head { cluster_id: [7; 16], cluster_name: "quorate".into(), saved_at_us: 0, version: "0.7.0".into() };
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
mod header;
mod read;
mod write;

pub use file::AtomicFile;
pub use header::{Group, Head};
pub use read::{BackupError, GroupReader, Item, ReadPosition, Reader};
pub use write::{GroupWriter, Writer};
