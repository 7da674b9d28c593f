//! Connections to servers other than the cluster's nodes: an xDS server, and a collector of traces.

use std::io;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use quorate_http::server::Io;
use quorate_tls::{HandshakeError, Tls};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::caps;
use crate::values::{FileSetting, InvalidSetting, identity_files};

/// A server, and the way to reach it.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    /// Its `host:port`.
    authority: http::uri::Authority,
    /// The TLS configuration, and the name for which the server's certificate must be valid.
    tls: Option<(Tls, ServerName<'static>)>,
}

/// Loads a client's configuration. Without `ca`, it trusts the system's CAs.
pub(crate) fn client_tls([ca, certificate, key]: [FileSetting<'_>; 3]) -> Result<Tls, InvalidSetting> {
    let identity = identity_files(certificate, key)?;
    let tls = ca.1.map_or_else(Tls::from_system_roots, Tls::from_ca_file);
    let tls = tls.map_err(|error| InvalidSetting::new(ca.0, error))?;
    let tls = identity.into_iter().try_fold(tls, |tls, (certificate, key)| tls.with_identity_files(certificate, key));
    tls.map_err(|error| InvalidSetting::new(certificate.0, error))
}

impl Server {
    /// Describes the server at `authority`, or returns `None` if that is not `host:port`. With `tls`, its certificate
    /// must be valid for `name`, or else its host.
    pub(crate) fn new(authority: &str, tls: Option<Tls>, name: Option<ServerName<'static>>) -> Option<Server> {
        let authority: http::uri::Authority = authority.parse().ok()?;
        let host = ServerName::try_from(authority.host().trim_matches(['[', ']']).to_owned()).ok()?;
        let is_valid = authority.port_u16().is_some() && !authority.as_str().contains('@');
        is_valid.then(|| Server { tls: tls.map(|tls| (tls, name.unwrap_or(host))), authority })
    }

    pub(crate) fn authority(&self) -> &str {
        self.authority.as_str()
    }

    /// Opens a connection for the application `protocol`, with the certificates that are on disk now.
    pub(crate) async fn connect(&self, protocol: &[u8]) -> io::Result<TokioIo<Box<dyn Io>>> {
        let stream = TcpStream::connect(self.authority()).await?;
        stream.set_nodelay(true)?;
        let Some((tls, name)) = self.tls.clone() else { return Ok(TokioIo::new(Box::new(stream))) };
        // A failed reload is logged, and the previous contents stay in use.
        #[expect(clippy::disallowed_methods, reason = "reading files must not delay calls")]
        let config = tokio::task::spawn_blocking(move || (tls.reload(), tls.client_config()).1).await?;
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols = vec![protocol.to_vec()];
        let secured = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, stream)).await;
        let explain = |error| io::Error::other(HandshakeError::from_external_client_io(&error));
        Ok(TokioIo::new(Box::new(secured.map_err(explain)?)))
    }

    /// Returns a gRPC channel that connects on demand.
    pub(crate) fn channel(&self) -> Channel {
        let uri =
            |scheme| http::Uri::builder().scheme(scheme).authority(self.authority.clone()).path_and_query("/").build();
        let uri = |scheme| uri(scheme).expect("the authority is valid");
        let server = self.clone();
        let connect = tower::service_fn(move |_| {
            let server = server.clone();
            async move { server.connect(b"h2").await }
        });
        Endpoint::from(uri("http"))
            .origin(uri(if self.tls.is_some() { "https" } else { "http" }))
            .connect_timeout(caps::OUTBOUND_TIMEOUT)
            .http2_keep_alive_interval(caps::OUTBOUND_PING_INTERVAL)
            .connect_with_connector_lazy(connect)
    }
}
