//! The server's side of TLS, with certificates from any CA.
//!
//! Sessions are never resumed, so every connection is verified against the files that are in use.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_tls::Tls;
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use tokio_rustls::TlsAcceptor;

use super::listener::Stream;
use crate::error::Error;
use crate::reload::{self, Current};

const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The PEM files of a listener.
#[derive(Clone, Debug)]
pub(crate) struct TlsFiles {
    pub(crate) chain: PathBuf,
    pub(crate) key: PathBuf,
    /// The CAs of which clients need a certificate.
    pub(crate) client_ca: Option<PathBuf>,
    /// The name for which that certificate must be valid.
    pub(crate) client_name: Option<ServerName<'static>>,
}

/// The source of a listener's current TLS configuration.
#[derive(Clone)]
pub(crate) enum Acceptor {
    Files(Current<ServerConfig>, TlsFiles),
    /// The certificate of a node in the same process.
    Node(Tls),
}

impl Acceptor {
    /// Loads `files`, and follows their changes. `what` names them in logs and metrics.
    pub(crate) async fn load(what: &'static str, files: TlsFiles) -> Result<Acceptor, Error> {
        let paths = [&files.chain, &files.key].into_iter().chain(&files.client_ca).cloned().collect();
        let named = files.clone();
        Ok(Acceptor::Files(reload::follow(what, paths, move |contents| named.build(contents)).await?, files))
    }

    pub(crate) fn verifies_clients(&self) -> bool {
        matches!(self, Acceptor::Files(_, files) if files.client_ca.is_some())
    }

    pub(super) async fn accept(&self, stream: Stream) -> io::Result<Stream> {
        let (config, client_name) = match self {
            Acceptor::Files(config, files) => (config.load_full(), files.client_name.as_ref()),
            Acceptor::Node(tls) => {
                let config = tls.server_config().ok_or_else(|| io::Error::other("there is no server certificate"))?;
                let mut config = Arc::unwrap_or_clone(config);
                config.alpn_protocols = PROTOCOLS.map(Vec::from).into();
                (Arc::new(config), None)
            }
        };
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        if let Some(name) = client_name {
            let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let leaf = leaf.ok_or(rustls::Error::NoCertificatesPresented).and_then(ParsedCertificate::try_from);
            leaf.and_then(|leaf| verify_server_name(&leaf, name)).map_err(io::Error::other)?;
        }
        Ok(Box::new(stream))
    }
}

impl TlsFiles {
    /// Builds a configuration from the contents of the chain, the key and, if there is one, the clients' CA.
    fn build(&self, contents: &[Vec<u8>]) -> Result<ServerConfig, Error> {
        let client_ca = self.client_ca.as_deref().map(|path| (path, &contents[2][..]));
        let mut config = quorate_tls::server_config((&self.chain, &contents[0]), (&self.key, &contents[1]), client_ca)?;
        config.alpn_protocols = PROTOCOLS.map(Vec::from).into();
        Ok(config)
    }
}
