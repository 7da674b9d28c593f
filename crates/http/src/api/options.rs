//! The settings of the HTTP API.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::Tls;
use quorate_client::layer::Dialect;

use super::host::Host;
use super::remote_callers::RemoteCallers;

/// The settings of an [`Api`](super::Api). They include no credentials, because callers bring their own.
#[derive(Clone, Debug)]
pub struct Options {
    pub endpoints: Vec<String>,
    pub trust: Option<Tls>,
    pub allow_plaintext_token: bool,
    /// The deadline of all checks, in place of the defaults.
    pub deadline: Option<Duration>,
    pub dialects: Vec<Dialect>,
    pub remote_callers: RemoteCallers,
    pub host: Option<Arc<dyn Host>>,
}

impl Options {
    /// Returns the default settings for the cluster at `endpoints`.
    pub fn new(endpoints: Vec<String>) -> Options {
        Options {
            endpoints,
            trust: None,
            allow_plaintext_token: false,
            deadline: None,
            dialects: vec![Dialect::XRateLimit],
            remote_callers: RemoteCallers::NoneInPlaintext,
            host: None,
        }
    }
}

/// The reason why [`Options`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("the HTTP API must not have a client certificate, because callers without a token would get its rights")]
    ClientCertificate,
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
}
