//! The HTTP server and the HTTP API that `quorated` and `quorate-gateway` share. They are in a crate of their own so that
//! the node does not compile Envoy's protocols and OpenTelemetry.
//!
//! This crate has no stable API.

// Each module imports only from its own line and later ones:
//
//   embedded                          the API inside a node or `quorated dev`
//   api, server                       the routes under /v1; listeners and connections
//   reload, metrics, unserved         files that are followed; metrics; the count of calls without a decision
//   per_address                       the division of a resource among remote addresses
//   stderr, systemd                   the log's output; notifications to the service manager
//   header, throttle, error, caps     small shared helpers

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod caps;
#[doc(hidden)]
pub mod embedded;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod header;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod per_address;
#[doc(hidden)]
pub mod reload;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod stderr;
#[doc(hidden)]
pub mod systemd;
#[doc(hidden)]
pub mod throttle;
#[doc(hidden)]
pub mod unserved;
