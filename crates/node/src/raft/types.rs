//! The concrete types that openraft is instantiated with. Other files use these aliases instead of openraft's generics.
//!
//! Three choices matter for safety: the standard [`LeaderId`](openraft::vote::leader_id_std::LeaderId), which allows at
//! most one leader per term; Quorate's own encodings on disk and on the wire, instead of openraft's serde support; and
//! a runtime with seedable randomness, which makes a simulated cluster deterministic.

use std::fmt;

use bytes::Bytes;
use openraft::alias;
use quorate_core::NodeId;

use crate::raft::applied::Applied;
use crate::raft::runtime::Runtime;

/// The payload of a normal log entry: an encoded [`ShardEntry`](quorate_core::ShardEntry) in a shard's log, or an encoded control
/// command in the control group's log. It is opaque to Raft and to the log.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(
    /// The openraft type configuration, shared by the shards and the control group.
    pub TypeConfig:
        D = Proposal,
        R = Applied,
        NodeId = NodeId,
        Node = openraft::EmptyNode,
        Term = u64,
        LeaderId = openraft::vote::leader_id_std::LeaderId<u64, NodeId>,
        AsyncRuntime = Runtime,
);

/// The ID of a log entry: its term and index.
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
/// The ID of a leader: its term and node.
pub(crate) type LeaderId = alias::LeaderIdOf<TypeConfig>;
/// A log entry.
pub type Entry = alias::EntryOf<TypeConfig>;
/// The payload of an entry: blank, a proposal, or a membership.
pub type Payload = alias::PayloadOf<TypeConfig>;
/// A vote for a candidate or, once a quorum has granted it, for an established leader.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A group's voters (more than one set during joint consensus) and learners.
pub type Membership = openraft::Membership<NodeId, openraft::EmptyNode>;
/// A membership and the ID of the entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// A snapshot's metadata: the last entry that it covers, and the membership at that entry.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot as openraft passes it around: its metadata, and its data of type `D`.
pub(crate) type Snapshot<D> = alias::SnapshotOf<TypeConfig, D>;
/// The last purged entry and the last entry of a log.
pub(crate) type LogState = openraft::storage::LogState<TypeConfig>;
/// The callback that notifies openraft that appended entries are durable.
pub(crate) type IoFlushed = openraft::storage::IOFlushed<TypeConfig>;

/// Creates a log ID from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new_term_index(term, index)
}
