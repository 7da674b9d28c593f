//! A stateless gateway in front of a Quorate cluster: Envoy's rate limit service, an HTTP API, and forward auth.
//!
//! This is the library behind the `quorate-gateway` program. To embed the HTTP API, pass the router of an [`http::Api`]
//! to [`serve_router`].

// Each module imports only from its own line and later ones:
//
//   commands, fuzzing                    the command line; entry points for the fuzzer
//   gateway, listen                      assembly, startup and shutdown
//   settings                             flags and environment variables
//   envoy, http, forward_auth            the three interfaces
//   server, health, connect              listeners; health checks; the wait for the cluster
//   traces                               OpenTelemetry
//   reload, metrics, outbound            files that are followed; metrics; connections to other servers
//   header, throttle, values, caps       small shared helpers
//
// `error` wraps the errors of all of them.

mod caps;
mod commands;
mod connect;
pub mod envoy;
mod error;
mod forward_auth;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gateway;
mod header;
mod health;
pub mod http;
mod listen;
mod metrics;
mod outbound;
mod reload;
mod server;
mod settings;
mod throttle;
mod traces;
mod values;

#[doc(hidden)]
pub use commands::main;
pub use server::serve_router;
