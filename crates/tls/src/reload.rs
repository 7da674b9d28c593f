//! [`Tls`]: a configuration that follows its files.
//!
//! A reload compares contents, not modification times, so it notices a swapped symbolic link. A file that is missing,
//! half written or invalid never replaces a good one.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::certificate::CertificateInfo;
use crate::config::{Config, Files, Usage, server_name};
use crate::error::Error;
use crate::handshake::HandshakeError;
use crate::pem::{Pem, Source};
use crate::{caps, time};

/// The places of the system's CA bundle on Debian, Red Hat, SUSE, and Alpine or macOS.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The CAs to trust, and optionally a certificate to present. Clones share their state.
///
/// A client or node that is given files reloads them when they change. If the new files are invalid, it keeps the old
/// ones and logs a warning.
///
/// ```no_run
/// use quorate_tls::Tls;
/// let tls = Tls::from_ca_file("certs/ca.crt")?.with_identity_files("certs/shop.crt", "certs/shop.key")?;
/// # Ok::<(), quorate_tls::Error>(())
/// ```
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    usage: Usage,
    ca: Input,
    identity: Option<(Input, Input)>,
    config: ArcSwap<Config>,
    generation: AtomicU64,
    reload_error: ArcSwapOption<Error>,
    /// Held during a reload, so that older contents cannot replace newer ones.
    reloading: Mutex<()>,
}

/// A source, and its first contents.
#[derive(Clone)]
struct Input {
    what: &'static str,
    /// `None` if the contents cannot change.
    source: Option<Source>,
    first: Pem,
}

impl Input {
    fn open(what: &'static str, source: Source) -> Result<Input, Error> {
        Ok(Input { what, first: source.read(what)?, source: Some(source).filter(Source::can_change) })
    }

    fn pair(certificate: Source, key: Source) -> Result<(Input, Input), Error> {
        Ok((Input::open("certificate", certificate)?, Input::open("key", key)?))
    }

    fn read(&self) -> Result<Pem, Error> {
        self.source.as_ref().map_or_else(|| Ok(self.first.clone()), |source| source.read(self.what))
    }
}

impl Tls {
    /// Trusts the CAs in a PEM file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or holds no CA.
    pub fn from_ca_file(ca: impl Into<PathBuf>) -> Result<Tls, Error> {
        Tls::load(Usage::Caller, Input::open("CA", Source::File(ca.into()))?, None)
    }

    /// Trusts the CAs in PEM text.
    ///
    /// # Errors
    /// Fails if the text holds no CA.
    pub fn from_ca_pem(ca: impl Into<Vec<u8>>) -> Result<Tls, Error> {
        Tls::load(Usage::Caller, Input::open("CA", Source::Text(ca.into().into()))?, None)
    }

    /// Trusts the CAs in the file that `SSL_CERT_FILE` names, or else in the system's bundle. It is read only once.
    ///
    /// # Errors
    /// Fails if there is no such file.
    pub fn from_system_roots() -> Result<Tls, Error> {
        let named = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        let path = named.or_else(|| SYSTEM_BUNDLES.iter().map(Path::new).find(|path| path.exists()).map(Into::into));
        let path = path.ok_or_else(|| Error::new("this system has no CA bundle; specify a CA file"))?;
        Tls::load(Usage::Caller, Input { source: None, ..Input::open("CA", Source::File(path))? }, None)
    }

    /// Presents the certificate chain and the key in these PEM files, which may be the same file.
    ///
    /// # Errors
    /// Fails if a file cannot be read or used, or if the key does not match the first certificate.
    pub fn with_identity_files(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Result<Tls, Error> {
        self.with_identity(Source::File(certificate.into()), Source::File(key.into()))
    }

    /// Like [`with_identity_files`](Self::with_identity_files), with PEM text.
    ///
    /// # Errors
    /// Fails if a text cannot be used, or if the key does not match the first certificate.
    pub fn with_identity_pem(self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Result<Tls, Error> {
        self.with_identity(Source::Text(certificate.into().into()), Source::Text(key.into().into()))
    }

    fn with_identity(self, certificate: Source, key: Source) -> Result<Tls, Error> {
        Tls::load(self.0.usage.clone(), self.current_ca(), Some(Input::pair(certificate, key)?))
    }

    /// Returns a caller's configuration that trusts the same CAs, and presents no certificate.
    #[doc(hidden)]
    pub fn without_identity(&self) -> Result<Tls, Error> {
        Tls::load(Usage::Caller, self.current_ca(), None)
    }

    fn current_ca(&self) -> Input {
        Input { first: self.0.config.load().files.ca.clone(), ..self.0.ca.clone() }
    }

    /// Loads the files of a node, which both accepts and opens connections.
    ///
    /// An expired certificate loads, so that the node can start and then pick up its successor.
    ///
    /// # Errors
    /// Fails unless the certificate has the role `node`, chains to the CA bundle, and is valid for servers and clients.
    pub fn for_node(
        ca: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Result<Tls, Error> {
        Tls::load_node([ca.into(), certificate.into(), key.into()], None)
    }

    /// Like [`for_node`](Self::for_node), for a node that others reach as `host`.
    ///
    /// # Errors
    /// Also fails if the certificate is not valid for `host`.
    pub fn for_node_at(
        ca: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        host: &str,
    ) -> Result<Tls, Error> {
        Tls::load_node([ca.into(), certificate.into(), key.into()], Some(host.to_owned()))
    }

    fn load_node(paths: [PathBuf; 3], host: Option<String>) -> Result<Tls, Error> {
        let [ca, certificate, key] = paths.map(Source::File);
        Tls::load(Usage::Node(host), Input::open("CA", ca)?, Some(Input::pair(certificate, key)?))
    }

    fn load(usage: Usage, ca: Input, identity: Option<(Input, Input)>) -> Result<Tls, Error> {
        let pair = identity.as_ref().map(|(chain, key)| (chain.first.clone(), key.first.clone()));
        let config = ArcSwap::from_pointee(Config::build(Files { ca: ca.first.clone(), identity: pair }, &usage)?);
        let (generation, reload_error, reloading) = Default::default();
        Ok(Tls(Arc::new(Shared { usage, ca, identity, config, generation, reload_error, reloading })))
    }

    /// Returns the current configuration for opening connections.
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.config.load().client)
    }

    /// Returns the current configuration for accepting connections, if this is a node's. A client may connect without
    /// a certificate, but not with an invalid one.
    pub fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.0.config.load().server.clone()
    }

    /// Performs the client's side of a handshake with `host` on `io`.
    ///
    /// In TLS 1.3 a server rejects a client's certificate after this has returned, so the first read fails. Pass that
    /// error to [`HandshakeError::from_client_io`].
    ///
    /// # Errors
    /// Fails if either side rejects the other, or the connection breaks.
    pub async fn connect<T>(&self, host: &str, io: T) -> Result<TlsStream<T>, HandshakeError>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let name = server_name(host).ok_or_else(|| HandshakeError::invalid_host(host))?;
        let connecting = Box::pin(TlsConnector::from(self.client_config()).connect(name, io));
        connecting.await.map_err(|error| HandshakeError::from_client_io(&error))
    }

    /// Reads the files again, blocking the thread. Returns whether the configuration has changed.
    ///
    /// # Errors
    /// Fails if a file is unusable. Its previous contents then stay in use, and the problem is logged once.
    pub fn reload(&self) -> Result<bool, Error> {
        let _reloading = self.0.reloading.lock().unwrap_or_else(PoisonError::into_inner);
        let (new, error) = self.next_config();
        let has_changed = new.is_some();
        if let Some(new) = new {
            let expires = new.own.as_ref().map(|own| time::format_time(own.not_after));
            self.0.config.store(Arc::new(new));
            self.0.generation.fetch_add(1, Ordering::Release);
            tracing::info!(expires, "reloaded the TLS certificates");
        }
        let before = self.0.reload_error.swap(error.clone().map(Arc::new));
        let Some(error) = error else { return Ok(has_changed) };
        if before.as_deref() != Some(&error) {
            tracing::warn!(%error, "cannot reload a TLS file, so its previous contents stay in use");
        }
        Err(error)
    }

    /// Returns a configuration with as many of the changed files as are usable, and the problem with the others.
    fn next_config(&self) -> (Option<Config>, Option<Error>) {
        let old = self.0.config.load_full();
        let ca = self.0.ca.read();
        let identity = self.0.identity.as_ref().map(|(chain, key)| Ok((chain.read()?, key.read()?))).transpose();
        let mut error = ca.as_ref().err().or(identity.as_ref().err()).cloned();
        let ca = ca.unwrap_or_else(|_| old.files.ca.clone());
        let identity = identity.unwrap_or_else(|_| old.files.identity.clone());
        let candidates = [
            Files { ca: ca.clone(), identity: identity.clone() },
            Files { ca, identity: old.files.identity.clone() },
            Files { ca: old.files.ca.clone(), identity },
        ];
        for files in candidates.into_iter().filter(|files| *files != old.files) {
            let is_new_certificate = files.identity != old.files.identity;
            let built = Config::build(files, &self.0.usage);
            match built.and_then(|new| if is_new_certificate { new.validate_time().map(|()| new) } else { Ok(new) }) {
                Ok(new) => return (Some(new), error),
                Err(why) => error = error.or(Some(why)),
            }
        }
        (None, error)
    }

    /// Runs [`reload`](Self::reload) on tokio's blocking pool, unless nothing can change.
    pub async fn refresh(&self) {
        let identity = self.0.identity.iter().flat_map(|(chain, key)| [chain, key]);
        if identity.chain([&self.0.ca]).any(|input| input.source.is_some()) {
            let tls = self.clone();
            #[expect(clippy::disallowed_methods, reason = "certificates are real files, and are not simulated")]
            let reloading = tokio::task::spawn_blocking(move || tls.reload());
            // `reload` logs its own errors.
            drop(reloading.await);
        }
    }

    /// Calls [`refresh`](Self::refresh) every second. It never returns.
    pub async fn watch(self) {
        loop {
            tokio::time::sleep(caps::WATCH_INTERVAL).await;
            self.refresh().await;
        }
    }

    /// Returns the number of reloads that have changed the configuration.
    pub fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }

    /// Returns the error of the latest reload, if it failed.
    pub fn reload_error(&self) -> Option<Error> {
        self.0.reload_error.load().as_deref().cloned()
    }

    /// Describes the certificate that this side presents.
    pub fn certificate(&self) -> Option<CertificateInfo> {
        self.0.config.load().own.as_ref().map(|own| own.leaf.clone())
    }

    /// Returns the earliest expiry in the chain that this side presents.
    pub fn expires_at(&self) -> Option<i64> {
        self.0.config.load().own.as_ref().map(|own| own.not_after)
    }

    /// Returns the expiry of the CA that issued this side's certificate, or else the latest expiry in the bundle.
    pub fn ca_expires_at(&self) -> i64 {
        self.0.config.load().ca_expires_at
    }

    /// Returns the issuer of each certificate in the chain that this side presents.
    pub fn issuers(&self) -> Vec<String> {
        self.0.config.load().own.as_ref().map(|own| own.issuers.clone()).unwrap_or_default()
    }

    /// Returns the subjects of the CAs that this side trusts.
    pub fn trusted_cas(&self) -> Vec<String> {
        self.0.config.load().authorities.clone()
    }

    /// Returns whether this side's certificate is valid for `host`, a DNS name or an IP address.
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.0.config.load().own.as_ref().is_some_and(|own| own.is_valid_for(host))
    }

    /// Returns whether a handshake would accept a client with `chain` now.
    pub fn trusts_client(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.0.config.load().verify_client(chain, time::now()).is_ok()
    }

    /// Returns whether a handshake would accept a server with `chain` now, given the right host name.
    pub fn trusts_server(&self, chain: &[CertificateDer<'_>]) -> bool {
        self.0.config.load().verify_server(chain, time::now()).is_ok()
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.certificate().map(|certificate| certificate.subject);
        f.debug_struct("Tls").field("ca", &self.0.ca.first.label).field("subject", &subject).finish_non_exhaustive()
    }
}

// A reload replaces the configuration as a whole, so a panic cannot leave it half changed.
impl std::panic::UnwindSafe for Tls {}
impl std::panic::RefUnwindSafe for Tls {}
