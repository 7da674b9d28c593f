//! Identifiers for nodes, shards, policies, sessions and log positions.
//!
//! Each is a newtype, so that a term cannot be mistaken for an index. IDs appear on the wire and on disk, so node IDs,
//! policy IDs and session IDs are never reused.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($int:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// The ID of a cluster node. Starts at 1 and is never reused.
    ///
    /// ```
    /// assert_eq!(quorate_core::NodeId(3).to_string(), "n3");
    /// ```
    NodeId(u64), "n"
);
id!(
    /// The ID of a Raft group: 0 is the control group, and any other value is the shard with that ID.
    ///
    /// ```
    /// use quorate_core::{GroupId, ShardId};
    /// assert_eq!(GroupId::CONTROL.shard(), None);
    /// assert_eq!(GroupId::from(ShardId(4)).shard(), Some(ShardId(4)));
    /// ```
    GroupId(u32), "g"
);
id!(
    /// The ID of a shard, which is one hash range of the ring and one Raft group. Starts at 1.
    ///
    /// ```
    /// assert_eq!(quorate_core::ShardId(7).to_string(), "s7");
    /// ```
    ShardId(u32), "s"
);
id!(
    /// The ID of a policy, unique for the life of the cluster. Starts at 1. A policy that is deleted and created again
    /// gets a new ID.
    ///
    /// ```
    /// assert_eq!(quorate_core::PolicyId(1).to_string(), "p1");
    /// ```
    PolicyId(u32), "p"
);
id!(
    /// The version of the whole policy set. Version 0 is the empty set that a new shard starts with.
    ///
    /// ```
    /// assert!(quorate_core::PolicyVersion(2) > quorate_core::PolicyVersion(1));
    /// ```
    PolicyVersion(u64), "v"
);
id!(
    /// The version of the topology, which assigns hash ranges to shards and shards to nodes.
    ///
    /// ```
    /// assert_eq!(quorate_core::Epoch(9).to_string(), "e9");
    /// ```
    Epoch(u64), "e"
);
id!(
    /// A Raft term.
    ///
    /// ```
    /// assert_eq!(quorate_core::Term(5).to_string(), "t5");
    /// ```
    Term(u64), "t"
);
id!(
    /// The index of an entry in a Raft group's log.
    ///
    /// ```
    /// assert_eq!(quorate_core::Index(12).to_string(), "i12");
    /// ```
    Index(u64), "i"
);
id!(
    /// The ID of a session, assigned by its shard. Starts at 1 and is never reused on that shard.
    ///
    /// ```
    /// assert_eq!(quorate_core::SessionId(1).to_string(), "c1");
    /// ```
    SessionId(u64), "c"
);
id!(
    /// The sequence number of a frame within its session. Starts at 1.
    ///
    /// ```
    /// assert_eq!(quorate_core::Sequence(2).to_string(), "f2");
    /// ```
    Sequence(u64), "f"
);

impl GroupId {
    /// The control group.
    pub const CONTROL: GroupId = GroupId(0);

    /// Returns the group's shard, or `None` for the control group.
    pub fn shard(self) -> Option<ShardId> {
        (self != Self::CONTROL).then_some(ShardId(self.0))
    }
}

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        NodeId(id)
    }
}

impl From<ShardId> for GroupId {
    fn from(shard: ShardId) -> Self {
        GroupId(shard.0)
    }
}

/// The position of a command in its shard's log. Positions sort in the order in which the shard applied the commands.
///
/// ```
/// use quorate_core::{Index, Position};
/// assert!(Position { index: Index(4), place: 1 } < Position { index: Index(5), place: 0 });
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The index of the log entry.
    pub index: Index,
    /// The zero-based index of the command within the entry.
    pub place: u32,
}
