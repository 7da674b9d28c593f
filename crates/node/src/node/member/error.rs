//! Errors of a running member.

use std::error::Error;
use std::io;

use quorate_core::{GroupId, NodeId, ShardId};

use crate::control::StoreError;
use crate::log::LogError;
use crate::node::failure::Failure;

/// An error from starting or operating a member.
#[derive(Debug, thiserror::Error)]
pub(in crate::node) enum MemberError {
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Holds the message of a Raft group, whose public methods report errors as text.
    #[error("{0}")]
    Raft(String),
    #[error("log.segment_bytes is too large")]
    SegmentTooLarge,
    #[error("{shard} cannot start: {source}")]
    OpenShard { shard: ShardId, source: io::Error },
    #[error("this node is in no cluster")]
    NoCluster,
    #[error(
        "{0} was removed from the cluster, and its replicas have moved to other nodes; to run a node here again, \
        start it with `join` and a new data directory"
    )]
    Removed(NodeId),
    #[error(
        "the cluster knows {node} at {known}, but `advertise` is {advertise}: either this is a copy of that node's \
        data directory, which must not run alongside it, or the setting was changed; set `advertise` to {known} \
        again. If that address is gone for good, replace this node with one that joins with a new data directory; if \
        most nodes have lost their addresses, stop all nodes, run `quorated salvage` on each, and pass the files to \
        `quorated restore` with the new addresses"
    )]
    AddressMismatch { node: NodeId, known: String, advertise: String },
    #[error(
        "the control group has lost changes that {0} had committed, because disks lost writes that they reported \
        as synced; keep this data directory, remove the node with `quorate node remove`, and start it with `join` \
        and a new data directory"
    )]
    ControlGroupDiverged(NodeId),
    #[error(
        "other nodes have lost entries that are committed on this node, and saving them failed ({0}); this data \
        directory may hold their only copy, so keep it: free disk space and start the node again, or run `quorated \
        salvage` on it"
    )]
    DivergedStateNotSaved(#[source] io::Error),
    #[error(
        "the snapshot of group {group} is lost, the log entries that it covered are purged, and none could be \
        fetched from another replica ({problem}); start the other nodes that hold this group, then restart this one"
    )]
    SnapshotUnavailable { group: GroupId, problem: String },
    #[error("cannot decode the metadata of a fetched snapshot: {0}")]
    SnapshotMeta(#[source] Box<dyn Error + Send + Sync>),
    #[error("this node has no replica of {0}")]
    NoReplica(ShardId),
    #[error(
        "cannot change the replicas of {0}: the request differs from the placement that this node knows; one is outdated"
    )]
    PlacementSuperseded(ShardId),
    #[error("{target} did not take over the leadership of {group}; the leader is {leader}")]
    TransferFailed { group: GroupId, leader: NodeId, target: NodeId },
    #[error("no leader of {0} is known after the attempt to transfer its leadership")]
    NoLeader(GroupId),
}

impl MemberError {
    /// Converts the error into the node's fatal error.
    pub(in crate::node) fn into_failure(self) -> Failure {
        match self {
            MemberError::Removed(_) => Failure::Removed(self.to_string()),
            _ => Failure::Failed(self.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_address_has_a_remedy_for_one_node_and_for_all() {
        let error = MemberError::AddressMismatch { node: NodeId(1), known: "a:1".into(), advertise: "b:1".into() };
        for remedy in ["set `advertise` to a:1 again", "replace this node", "`quorated salvage`", "`quorated restore`"]
        {
            assert!(error.to_string().contains(remedy), "{error}");
        }
    }
}
