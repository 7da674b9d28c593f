//! The node's network servers: the gRPC port and the HTTP port for metrics.
//!
//! This module limits the connections and memory that remote callers can use. It does not depend on the handlers in
//! [`crate::services`].
//!
//! ```text
//!  TCP ─► connections ─► handshake ─┬► HTTP/2 ─┬► memory_budget ─► authorizer ─► services
//!         (a slot each)  (if TLS)   └► framed ─┘  (bytes per call)
//! ```
//!
//! Both limits are divided among remote addresses by the rule in `per_address`.

pub(crate) mod authorizer;
mod connection;
pub(crate) mod connections;
pub(crate) mod counted;
mod file_limit;
pub(crate) mod framed;
mod grpc;
mod handshake;
mod local;
pub(crate) mod memory_budget;
mod metrics_http;

pub use file_limit::connection_limit;
pub(crate) use grpc::serve;
pub(crate) use local::LocalPort;
pub(crate) use metrics_http::{Readiness, serve_metrics};
pub(crate) use quorate_http::per_address;
