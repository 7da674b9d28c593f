//! The node's gRPC services, the server that they stand behind, and the port for scrapers.
//!
//! Handlers decode, call, and encode; whatever they lean on comes in from outside. Every refusal says what to do next.

pub mod admin;
mod arrivals;
pub mod checks;
mod client_count;
mod connections;
pub mod frames;
pub mod front;
pub mod ingress;
mod patience;
pub mod peer_calls;
pub mod reports;
mod scrapes;
pub mod server;
mod shares;
#[cfg(test)]
mod tests;
pub mod topology;
#[cfg(test)]
mod wire_tests;

use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::identity::ClusterId;

pub use admin::{Admin, Cluster};
pub use checks::Checks;
pub use connections::room;
pub use frames::Frames;
pub use front::ShardRegistry;
pub use ingress::{ClusterView, Ingress, ShardHandle};
pub use reports::Reports;
pub use scrapes::serve_metrics;
pub use server::{Health, routes, serve};
pub use topology::{Subscribers, Topology};

/// What a node in no cluster says to whoever asks more than who it is.
pub const NO_CLUSTER: &str = "this node is in no cluster yet; `quorate cluster init --nodes …` makes one of new nodes, and one that has lost its data is removed from \
     its cluster, and started again with --join";
/// What a node says that is a member and has yet to learn of its cluster.
pub const JOINING: &str = "this node has yet to hear from its cluster; try again in a moment, or ask another node";

/// Refuses what is meant for another cluster: its caller looked at that one, and has endpoints of both, or this one took its place.
fn check_cluster_id(name: &str, cluster: ClusterId, call: &MetadataMap) -> Result<(), Status> {
    match call.get(quorate_proto::CLUSTER).and_then(|meant| meant.to_str().ok()) {
        Some(meant) if meant != cluster.to_string() => Err(Status::failed_precondition(format!(
            "the endpoints are of several clusters: this node is one of cluster {name:?} ({cluster}), and another one is meant ({meant}); name \
             nodes of one"
        ))),
        _ => Ok(()),
    }
}
