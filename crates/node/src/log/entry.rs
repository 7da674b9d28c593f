//! The log's own types for a group's entries and votes. An entry is opaque bytes with a term and an index.
//!
//! These types are independent of openraft and of the core's commands.

use std::fmt;

use bytes::Bytes;
use quorate_core::{Index, NodeId, Term};

/// Identifies a log entry by its term and index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The term of the leader that proposed the entry.
    pub term: Term,
    /// The entry's position in the group's log.
    pub index: Index,
}

/// The type of an entry's payload. The numeric values are stored on disk and must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// No payload. A leader appends a blank entry at the start of its term.
    Blank = 0,
    /// A proposal's bytes.
    Proposal = 1,
    /// An encoded membership.
    Membership = 2,
}

/// One entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's term and index.
    pub id: EntryId,
    /// The type of the payload.
    pub kind: EntryKind,
    /// The payload.
    pub payload: Bytes,
}

/// A persisted Raft vote: the node that this node supports as the leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ballot {
    /// The term in which the vote was cast.
    pub term: Term,
    /// The node that was voted for.
    pub node: NodeId,
    /// True if a quorum has granted the vote, which makes `node` the leader.
    pub committed: bool,
}

impl EntryId {
    /// Creates an ID from a term and an index.
    pub fn new(term: u64, index: u64) -> Self {
        EntryId { term: Term(term), index: Index(index) }
    }
}

impl EntryKind {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [EntryKind::Blank, EntryKind::Proposal, EntryKind::Membership].into_iter().find(|kind| *kind as u8 == number)
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term.0, self.index.0)
    }
}
