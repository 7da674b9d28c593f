//! The settings for TLS and authentication.

use std::path::PathBuf;

/// The settings for TLS and authentication. [`Auth::Required`] implies that there are certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecuritySettings {
    /// The node's certificates, or `None` if it speaks only plaintext.
    pub tls: Option<TlsFiles>,
    /// Whether callers must use TLS and authenticate.
    pub auth: Auth,
}

/// The paths of a node's PEM files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The certificates of the trusted authorities.
    pub ca: PathBuf,
    /// The node's certificate, followed by any intermediate certificates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// Whether callers must use TLS and authenticate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Auth {
    /// Plaintext and callers without credentials are served, with all rights.
    #[default]
    Optional,
    /// Plaintext and callers without credentials are refused.
    Required,
}

impl SecuritySettings {
    /// Returns the settings of a node with these PEM files.
    pub fn new(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>, auth: Auth) -> Self {
        SecuritySettings { tls: Some(TlsFiles { ca: ca.into(), cert: cert.into(), key: key.into() }), auth }
    }
}
