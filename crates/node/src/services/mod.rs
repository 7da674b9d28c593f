//! The node's gRPC services: checks, topology, administration and health. [`crate::server`] serves them.
//!
//! Handlers only decode, call and encode; their dependencies are injected. Every error says what to do next.

pub(crate) mod admin;
pub(crate) mod checks;
mod client_count;
pub(crate) mod client_groups;
mod errors;
mod forward;
mod frame_authorizer;
pub(crate) mod frames;
#[cfg(test)]
mod framing_tests;
#[cfg(feature = "internals")]
pub(crate) mod fuzzing;
mod health;
pub(crate) mod ingress;
pub(crate) mod keys;
mod limits;
pub(crate) mod monitoring;
mod node_command;
pub(crate) mod peer_calls;
pub(crate) mod registry;
pub(crate) mod reports;
mod request_id;
mod routes;
#[cfg(test)]
mod tests;
mod timeout;
pub(crate) mod topology;
#[cfg(test)]
mod wire_tests;

pub use admin::{Admin, Cluster};
pub(crate) use checks::Checks;
pub(crate) use errors::JOINING;
pub use errors::NO_CLUSTER;
pub(crate) use errors::UPGRADING;
pub use frames::Frames;
pub(crate) use health::Health;
pub(crate) use keys::Keys;
pub(crate) use limits::Limits;
pub(crate) use limits::correction_id;
pub(crate) use reports::Reports;
pub(crate) use routes::routes;
pub(crate) use topology::{Subscribers, Topology};
#[cfg(test)]
use {ingress::ClusterView, ingress::Ingress, ingress::ShardHandle, registry::ShardRegistry};
