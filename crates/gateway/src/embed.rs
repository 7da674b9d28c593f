//! The stable way to serve the HTTP API in another program. It wraps `quorate-http`, whose API may change.

use std::time::Duration;

use axum::Router;
use quorate_client::Tls;
use quorate_client::layer::Dialect;
use quorate_http::api;
use quorate_http::server::{Acceptor, Listener, Server, connection_limit};
use tokio::net::TcpListener;

use crate::caps;

/// The HTTP API of one cluster. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Api(api::Api);

impl Api {
    /// Creates the API, which connects to the cluster on demand. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// Fails if an endpoint is malformed, or if [`Options::trust`] has a client certificate.
    pub fn new(options: Options) -> Result<Api, SetupError> {
        let Options { endpoints, trust, allow_plaintext_token, deadline, dialects, lost_policies_as_outage } = options;
        match api::Api::new(api::Options {
            endpoints,
            trust,
            allow_plaintext_token,
            deadline,
            dialects,
            lost_policies_as_outage,
        }) {
            Ok(api) => Ok(Api(api)),
            Err(api::SetupError::ClientCertificate) => Err(SetupError::ClientCertificate),
            Err(api::SetupError::Client(error)) => Err(SetupError::Client(error)),
        }
    }

    /// Returns the routes `/v1/*` and `/openapi.json`. They bound the size of request bodies, but not their duration.
    pub fn router(&self) -> Router {
        self.0.router()
    }

    /// Closes the callers' clients, which settles their leases. Call it once the requests in flight have finished.
    pub async fn close(&self) {
        self.0.close().await;
    }
}

/// The settings of an [`Api`]. They include no credentials, because callers bring their own.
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
    /// Whether a cluster that has lost its policies counts as unavailable. See
    /// [`ClientBuilder::lost_policies_as_outage`](quorate_client::ClientBuilder::lost_policies_as_outage).
    pub lost_policies_as_outage: bool,
}

impl Options {
    /// Returns the default settings for the cluster at `endpoints`.
    pub fn new(endpoints: Vec<String>) -> Options {
        let api::Options { endpoints, trust, allow_plaintext_token, deadline, dialects, lost_policies_as_outage } =
            api::Options::new(endpoints);
        Options { endpoints, trust, allow_plaintext_token, deadline, dialects, lost_policies_as_outage }
    }
}

/// The reason why [`Options`] cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// [`Options::trust`] has a client certificate.
    #[error("{}", api::SetupError::ClientCertificate)]
    ClientCertificate,
    /// The client has rejected a setting.
    #[error(transparent)]
    Client(#[from] quorate_client::Error),
}

/// Serves `router` with the gateway's limits on connections, headers and slow clients.
///
/// If `tls` is a node's configuration, the listener serves HTTPS with that node's certificate. Once `shutdown`
/// resolves, the listener closes, and the function returns when the requests in flight have finished.
pub async fn serve_router(listener: TcpListener, router: Router, tls: Option<Tls>, shutdown: impl Future<Output = ()>) {
    let mut server = Server::new("http", router, connection_limit(caps::CONNECTIONS));
    server.tls = tls.map(Acceptor::Node);
    server.run(Listener::Tcp(listener), shutdown).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn embedded_api_serves_until_shutdown() {
        assert!(matches!(Api::new(Options::new(vec!["a:b:c".into()])), Err(SetupError::Client(_))));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let api = Api::new(Options::new(vec![address.to_string()])).unwrap();
        let mut response = String::new();
        let request = async {
            let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
            stream.write_all(b"GET /openapi.json HTTP/1.0\r\n\r\n").await.unwrap();
            stream.read_to_string(&mut response).await.unwrap();
        };
        serve_router(listener, api.router(), None, request).await;
        assert!(response.starts_with("HTTP/1.0 200 OK") && response.contains("/v1/check"), "{response}");
    }
}
