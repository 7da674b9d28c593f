//! Certificates, identities and TLS configuration for the Quorate rate limiter. The node, the client and the
//! command-line tool share this crate, so they accept the same files and report the same errors.
//!
//! - [`Tls`] loads PEM files, builds rustls configurations from them, and reloads them when they change.
//! - [`server_config`] builds the configuration of a server outside the cluster, such as the gateway.
//! - [`Identity`] is the name and the [`Role`] that a certificate states.
//! - [`KeyFingerprint`] identifies a certificate for its revocation.
//! - [`HandshakeError`] names the cause of a failed handshake.
//! - [`Socket`] is the TCP stream under a TLS stream.
//! - `issue`, behind the feature of that name, creates a certificate authority (CA) and issues certificates.
//!
//! Times are seconds since the Unix epoch.

mod algorithms;
mod caps;
mod certificate;
mod config;
mod error;
mod fingerprint;
mod handshake;
mod identity;
#[cfg(feature = "issue")]
pub mod issue;
mod pem;
mod reload;
mod socket;
mod time;
mod verifier;

pub use certificate::{CertificateInfo, inspect, validity};
pub use config::server_config;
pub use error::Error;
pub use fingerprint::{InvalidFingerprint, KeyFingerprint};
pub use handshake::{Cause, HandshakeError};
pub use identity::{Identity, IdentityError, Role, UnknownRole};
pub use reload::Tls;
pub use socket::Socket;
pub use time::{format_time, now};
pub use {rustls, tokio_rustls};
