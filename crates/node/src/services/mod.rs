//! The node's gRPC services: checks, topology, administration and health. [`crate::server`] serves them.
//!
//! Handlers only decode, call and encode; their dependencies are injected. Every error says what to do next.

pub mod admin;
pub mod checks;
mod client_count;
mod errors;
mod forward;
mod frame_authorizer;
pub mod frames;
#[cfg(test)]
mod framing_tests;
mod health;
pub mod ingress;
pub mod keys;
mod limits;
pub(crate) mod monitoring;
mod node_command;
pub mod peer_calls;
pub mod registry;
pub mod reports;
mod routes;
#[cfg(test)]
mod tests;
mod timeout;
pub mod topology;
#[cfg(test)]
mod wire_tests;

pub use admin::{Admin, Cluster};
pub use checks::Checks;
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

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `ShardHandle`")]
pub use ingress::ShardHandle as Door;
#[doc(hidden)]
#[deprecated(note = "renamed to `ShardRegistry`")]
pub use registry::ShardRegistry as Front;
#[doc(hidden)]
#[deprecated(note = "renamed to `Subscribers`")]
pub use topology::Subscribers as Followers;

#[doc(hidden)]
#[deprecated(note = "renamed to `server::connection_limit`")]
pub use crate::server::connection_limit as room;
#[doc(hidden)]
#[deprecated(note = "renamed to `server::serve`")]
pub use crate::server::serve;
#[doc(hidden)]
#[deprecated(note = "renamed to `server::serve_metrics`")]
pub use crate::server::serve_metrics as serve_scrapers;

#[doc(hidden)]
pub mod front {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `services::ShardRegistry`")]
    pub use super::registry::ShardRegistry as Front;
    #[doc(hidden)]
    #[deprecated(note = "renamed to `services::topology::TopologySender`")]
    pub use super::topology::TopologySender;
}

#[doc(hidden)]
pub mod server {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `services::Health`")]
    pub use super::health::Health;
    #[doc(hidden)]
    #[deprecated(note = "renamed to `services::routes`")]
    pub use super::routes::routes;
    #[doc(hidden)]
    #[deprecated(note = "renamed to `server::serve`")]
    pub use crate::server::serve;
}
