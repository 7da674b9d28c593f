//! Assembles all gRPC services into the routes that [`crate::server::serve`] serves.

use quorate_proto::v1::admin_server::{Admin, AdminServer};
use quorate_proto::v1::checks_server::ChecksServer;
use quorate_proto::v1::peer_server::{Peer, PeerServer};
use quorate_proto::v1::topology_server::TopologyServer;
use tonic::service::Routes;

use super::checks::Checks;
use super::health::Health;
use super::topology::Topology;
use crate::caps;

/// Returns the routes of all the node's gRPC services, including health and reflection.
///
/// # Panics
/// Never, because the descriptors are the ones that the code was generated from.
pub(crate) fn routes(
    checks: Checks,
    topology: Topology,
    admin: impl Admin,
    peer: impl Peer,
    health: &Health,
) -> Routes {
    let health = tonic_health::server::HealthService::from_health_reporter(health.0.clone());
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(quorate_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    const VALID: &str = "the generated descriptors are valid";
    Routes::new(
        ChecksServer::new(checks)
            .max_decoding_message_size(caps::CLIENT_MESSAGE_BYTES)
            .max_encoding_message_size(caps::CLIENT_MESSAGE_BYTES),
    )
    .add_service(TopologyServer::new(topology).max_decoding_message_size(caps::CLIENT_MESSAGE_BYTES))
    .add_service(AdminServer::new(admin).max_decoding_message_size(caps::ADMIN_MESSAGE_BYTES))
    .add_service(
        PeerServer::new(peer)
            .max_decoding_message_size(caps::PEER_MESSAGE_BYTES)
            .max_encoding_message_size(caps::PEER_MESSAGE_BYTES),
    )
    .add_service(tonic_health::pb::health_server::HealthServer::new(health))
    .add_service(reflection().build_v1().expect(VALID))
    .add_service(reflection().build_v1alpha().expect(VALID))
}
