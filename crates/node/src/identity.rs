//! The identity of a data directory, which permanently belongs to one node of one cluster.

use std::fmt;

use quorate_core::NodeId;

/// A cluster's unique ID, generated when the cluster is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Decodes the 16 big-endian bytes used on the wire and on disk. Returns `None` for any other length.
    pub fn from_bytes(bytes: &[u8]) -> Option<ClusterId> {
        bytes.try_into().ok().map(|bytes| ClusterId(u128::from_be_bytes(bytes)))
    }

    /// Parses the 32 hexadecimal digits that `Display` produces. Returns `None` for other text.
    pub fn parse(text: &str) -> Option<ClusterId> {
        (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok().map(ClusterId)).flatten()
    }
}

/// Identifies one node of one cluster.
///
/// The log and the member file record the whole identity, and snapshots record only the cluster. A node rejects files
/// with a different identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The node's ID, which is never reused within the cluster.
    pub node: NodeId,
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node.0, self.cluster)
    }
}
