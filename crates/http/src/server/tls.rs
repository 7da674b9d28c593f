//! The server's side of TLS, with certificates from any CA.
//!
//! Sessions are never resumed, so every connection is verified against the files that are in use.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_tls::{Cause, HandshakeError, Tls};
use rustls::ServerConfig;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use tokio_rustls::TlsAcceptor;

use super::listener::Stream;
use crate::error::Error;
use crate::metrics;
use crate::reload::{self, Current};

const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The PEM files of a listener.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
    /// The CAs of which clients need a certificate.
    pub client_ca: Option<PathBuf>,
    /// The name for which that certificate must be valid.
    pub client_name: Option<ServerName<'static>>,
}

/// Puts the reason why a certificate is invalid into plain words.
pub(super) fn explain(error: io::Error) -> io::Error {
    let explained = HandshakeError::from_server_io(&error);
    if explained.cause() == Cause::BadCertificate { io::Error::other(explained) } else { error }
}

/// The source of a listener's current TLS configuration.
#[derive(Clone)]
pub enum Acceptor {
    Files(Current<ServerConfig>, TlsFiles),
    /// The certificate of a node in the same process.
    Node(Tls),
}

impl Acceptor {
    /// Loads `files`, and follows their changes. `what` names them in logs and metrics.
    pub async fn load(what: &'static str, files: TlsFiles) -> Result<Acceptor, Error> {
        let paths = [&files.chain, &files.key].into_iter().chain(&files.client_ca).cloned().collect();
        let mut loader = Loader { what, files: files.clone(), in_use: None };
        Ok(Acceptor::Files(reload::follow(what, paths, move |contents| loader.load(contents)).await?, files))
    }

    pub fn verifies_clients(&self) -> bool {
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

/// Builds a listener's successive configurations.
struct Loader {
    what: &'static str,
    files: TlsFiles,
    /// The times at which the certificate in use is valid.
    in_use: Option<RangeInclusive<i64>>,
}

impl Loader {
    /// Refuses a certificate that is not valid now if the one in use is. Otherwise it loads with a warning, so that the
    /// gateway can start and then pick up its successor.
    fn load(&mut self, contents: &[Vec<u8>]) -> Result<ServerConfig, Error> {
        let config = self.files.build(contents)?;
        let (path, now) = (self.files.chain.clone(), quorate_tls::now());
        let validity = quorate_tls::validity((path.as_path(), contents[0].as_slice()))?;
        if !validity.contains(&now) {
            let error = if now > *validity.end() {
                Error::Expired { path, at: *validity.end() }
            } else {
                Error::NotValidYet { path, at: *validity.start() }
            };
            if self.in_use.as_ref().is_some_and(|in_use| in_use.contains(&now)) {
                return Err(error);
            }
            tracing::warn!("{error}");
        }
        metrics::certificate_expiry(self.what, *validity.end());
        self.in_use = Some(validity);
        Ok(config)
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

#[cfg(test)]
mod tests {
    use quorate_tls::Role;
    use quorate_tls::issue::{Authority, CA_VALIDITY, Request};

    use super::*;

    #[test]
    fn certificate_that_is_not_valid_now_never_replaces_one_that_is() {
        let (ca, now) = (Authority::new(CA_VALIDITY).unwrap(), quorate_tls::now());
        let files = TlsFiles { chain: "a.crt".into(), key: "a.key".into(), client_ca: None, client_name: None };
        let (mut loader, recorder) = (Loader { what: "tls", files, in_use: None }, metrics::Recorder::default());
        let mut load = |from: i64, until: i64| {
            let mut request = Request::new("gateway", Role::Client);
            (request.not_before, request.not_after) = (now + from, now + until);
            let pair = ca.issue(&request).unwrap();
            let contents = [pair.certificate.into_bytes(), pair.key.into_bytes()];
            let loaded = ::metrics::with_local_recorder(&recorder, || loader.load(&contents));
            loaded.map(drop).map_err(|error| error.to_string())
        };
        assert_eq!(load(-7_200, -3_600), Ok(()), "the gateway starts");
        assert_eq!(load(-60, 3_600), Ok(()));
        assert!(load(-7_200, -3_600).unwrap_err().starts_with("the certificate file a.crt expired at "));
        assert!(load(3_600, 7_200).unwrap_err().starts_with("the certificate file a.crt is not valid before "));
        let mut text = String::new();
        recorder.write(&mut text);
        let expected =
            format!("quorate_gateway_certificate_expiry_timestamp_seconds{{file=\"tls\"}} {}\n", now + 3_600);
        assert!(text.ends_with(&expected), "{text}");
    }
}
