//! A stateless gateway in front of a Quorate cluster: Envoy's rate limit service, an HTTP API, and forward auth.
//!
//! This is the library behind the `quorate-gateway` program.

// Each module imports only from its own line and later ones:
//
//   commands, fuzzing                    the command line; entry points for the fuzzer
//   gateway, listen, open_listener       assembly, startup and shutdown
//   settings                             flags and environment variables
//   envoy, forward_auth                  two of the interfaces; the HTTP API and the server are in `quorate-http`
//   health, connect                      health checks; the wait for the cluster
//   traces                               OpenTelemetry
//   metrics, outbound                    metrics; connections to other servers
//   policy_use, values, caps             small shared helpers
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
mod health;
mod listen;
mod metrics;
mod missing;
mod open_listener;
mod outbound;
mod policy_use;
mod process;
mod ratelimit;
mod settings;
mod traces;
mod values;

#[doc(hidden)]
pub use commands::main;
