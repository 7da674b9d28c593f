//! The node's gRPC services: checks, topology, administration and health. [`crate::server`] serves them.
//!
//! Handlers only decode, call and encode; their dependencies are injected. Every error says what to do next.

pub mod admin;
pub mod checks;
mod client_count;
pub(crate) mod client_groups;
mod errors;
mod forward;
mod frame_authorizer;
pub mod frames;
#[cfg(test)]
mod framing_tests;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod health;
pub mod ingress;
pub mod keys;
mod limits;
pub(crate) mod monitoring;
mod node_command;
pub mod peer_calls;
pub mod registry;
pub mod reports;
mod request_id;
mod routes;
#[cfg(test)]
mod tests;
mod timeout;
pub mod topology;
#[cfg(test)]
mod wire_tests;

pub use admin::{Admin, Cluster};
pub use checks::Checks;
pub(crate) use errors::UPGRADING;
pub use errors::{JOINING, NO_CLUSTER};
pub use frames::Frames;
pub use health::Health;
pub use ingress::{ClusterView, Ingress, ShardHandle};
pub use keys::Keys;
pub use limits::Limits;
pub(crate) use limits::correction_id;
pub use registry::ShardRegistry;
pub use reports::Reports;
pub use routes::routes;
pub use topology::{Subscribers, Topology};
