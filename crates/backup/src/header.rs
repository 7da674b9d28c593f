//! The headers of a backup and of each group in it.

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
