//! The node's status in the standard gRPC health service.

use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// The services that report a health status, in addition to `""` for the whole node.
const SERVICES: [&str; 3] = ["quorate.v1.Checks", "quorate.v1.Topology", "quorate.v1.Admin"];

/// The node's status in the `grpc.health.v1` service. Clones share the same status.
#[derive(Clone)]
pub(crate) struct Health(pub(super) HealthReporter);

impl std::fmt::Debug for Health {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Health")
    }
}

impl Default for Health {
    fn default() -> Self {
        Health(HealthReporter::new())
    }
}

impl Health {
    /// Sets whether the node is serving, which means that it is a cluster member and its Raft groups are running. The
    /// admin service is always reported as serving.
    pub(crate) async fn set_serving(&self, serving: bool) {
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        for name in SERVICES {
            let always = name == "quorate.v1.Admin";
            self.0.set_service_status(name, if always { ServingStatus::Serving } else { status }).await;
        }
        self.0.set_service_status("", status).await;
    }
}
