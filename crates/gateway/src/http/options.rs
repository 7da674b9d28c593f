//! The settings of the HTTP API.

use std::time::Duration;

use quorate_client::Tls;
use quorate_client::layer::Dialect;

use super::caps;

/// The settings of an [`Api`](super::Api). They include no credentials, because callers bring their own.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The addresses of some of the cluster's nodes.
    pub endpoints: Vec<String>,
    /// The CAs to trust, if the cluster uses TLS. It must have no client certificate.
    pub trust: Option<Tls>,
    /// Whether callers' tokens may be sent to the cluster without TLS. If not, such callers are refused.
    pub allow_plaintext_token: bool,
    /// The time after which the policy's `on_unavailable` setting decides a plain check.
    pub deadline: Duration,
    /// The formats of the rate limit headers.
    pub dialects: Vec<Dialect>,
}

impl Options {
    /// Returns the default settings for the cluster at `endpoints`.
    pub fn new(endpoints: Vec<String>) -> Options {
        Options {
            endpoints,
            trust: None,
            allow_plaintext_token: false,
            deadline: caps::CHECK_TIMEOUT,
            dialects: vec![Dialect::XRateLimit],
        }
    }
}

/// The reason why [`Options`] cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// [`Options::trust`] has a client certificate.
    #[error("the HTTP API must not have a client certificate, because callers without a token would get its rights")]
    ClientCertificate,
    /// The client has rejected a setting.
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
}
