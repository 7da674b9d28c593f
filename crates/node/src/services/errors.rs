//! The errors for requests that reach a node outside the cluster that the caller expects.

use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::identity::ClusterId;

/// The error message of a node that is in no cluster. Released tools match the phrase "in no cluster".
pub const NO_CLUSTER: &str = "this node is in no cluster yet; if it has `initial_members`, wait for them to form one; \
     otherwise create one from new nodes with `quorate cluster init --nodes …`, \
     or, if this node has lost its data, restart it with \
     `rejoin`, or remove it from its cluster and restart it with --join";
/// The error text while the cluster version is below the one at which this node serves.
pub(crate) const UPGRADING: &str = "the cluster is being upgraded from an older version, and this node serves nothing until \
    then; retry shortly, or see `quorate cluster health`";

/// The error message of a member that has not received the cluster's control state yet.
pub(crate) const JOINING: &str =
    "this node has not received the cluster's state yet; retry shortly, or ask another node";

/// Rejects a request whose metadata names a cluster other than `cluster`. That happens if the caller's endpoints belong
/// to several clusters, or if this cluster has replaced the one that the caller knew.
pub(super) fn check_cluster_id(name: &str, cluster: ClusterId, metadata: &MetadataMap) -> Result<(), Status> {
    match metadata.get(quorate_proto::CLUSTER).and_then(|expected| expected.to_str().ok()) {
        Some(expected) if expected != cluster.to_string() => Err(Status::failed_precondition(format!(
            "this node belongs to cluster {name:?} ({cluster}), but the request is for cluster {expected}; after a \
             restore, clients and gateways switch within 30 s once no old node answers, or when they are restarted; \
             otherwise the endpoints belong to several clusters, so correct them"
        ))),
        _ => Ok(()),
    }
}
