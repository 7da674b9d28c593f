//! The server's side of TLS, with certificates from any CA.
//!
//! Sessions are never resumed, so every connection is verified against the files that are in use.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_tls::Tls;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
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
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but it builds with only a C compiler")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let chain = certificates(&self.chain, &contents[0])?;
        // The parser's errors may quote the key.
        let key = PrivateKeyDer::from_pem_slice(&contents[1])
            .map_err(|_| unusable(&self.key, "holds no unencrypted private key in PEM format"))?;
        let verifier = match &self.client_ca {
            Some(path) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(certificates(path, &contents[2])?);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build();
                verifier.map_err(|why| unusable(path, format!("holds no usable CA ({why})")))?
            }
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_client_cert_verifier(verifier).with_single_cert(chain, key))
            .map_err(|why| match why {
                rustls::Error::InconsistentKeys(_) => {
                    unusable(&self.key, format!("does not match the first certificate in {}", self.chain.display()))
                }
                why => unusable(&self.chain, format!("cannot be used with {} ({why})", self.key.display())),
            })?;
        config.alpn_protocols = PROTOCOLS.map(Vec::from).into();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err(unusable(path, "holds no certificate in PEM format")),
        Ok(found) => Ok(found),
        Err(_) => Err(unusable(path, "is not valid PEM: a block is damaged or incomplete")),
    }
}

fn unusable(path: &Path, problem: impl Into<String>) -> Error {
    Error::Pem { path: path.to_owned(), problem: problem.into() }
}
