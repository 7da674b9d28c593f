//! The node's TLS state: its certificates, whether it requires authentication, which certificates are revoked, and the
//! counts of its connections.
//!
//! | Certificates | `auth` | Accepts | Dials other nodes with |
//! |---|---|---|---|
//! | no | optional | plaintext | plaintext |
//! | yes | optional | TLS and plaintext | TLS, or plaintext if the peer does not speak TLS |
//! | yes | required | TLS | TLS |

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::ClientBuilder;
use quorate_client::wire::Connector;
use quorate_tls::rustls::pki_types::CertificateDer;
use quorate_tls::{Identity, KeyFingerprint, Tls};
use tokio::time::{Instant, sleep};

use crate::caps;
use crate::mutex::locked;
use crate::settings::{Auth, SecuritySettings};

pub(crate) use quorate_tls::Error as TlsError;

/// The certificates that the other end of a connection presented, starting with its own.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// Returns the fingerprint of the certificate at the start of `chain`.
pub(crate) fn key_of(chain: &Chain) -> Option<KeyFingerprint> {
    KeyFingerprint::from_certificate(chain.first()?)
}

/// The reason why a certificate that passed the handshake is no longer accepted. It reads as a predicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Distrust {
    #[error("has expired, or its CA is no longer trusted")]
    Invalid,
    #[error("has been revoked")]
    Revoked,
}

/// A function that returns whether the cluster has revoked a key.
struct RevocationCheck(Box<dyn Fn(&KeyFingerprint) -> bool + Send>);

impl std::fmt::Debug for RevocationCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RevocationCheck").finish_non_exhaustive()
    }
}

/// A node's TLS state. Clones share it. The default has no certificates.
#[derive(Clone, Debug, Default)]
pub struct NodeTls {
    tls: Option<Tls>,
    auth: Auth,
    counts: Arc<Counts>,
    /// `None` until the node has started.
    revocations: Arc<Mutex<Option<RevocationCheck>>>,
}

#[derive(Debug, Default)]
struct Counts {
    handshake_failures: AtomicU64,
    plaintext_refusals: AtomicU64,
    /// The open inbound connections: plaintext, then TLS.
    connections: [AtomicU64; 2],
}

/// The state of a node's certificates and inbound connections. Times are in Unix seconds.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TlsReading {
    /// The time from which the node's certificate is valid.
    pub certificate_start: i64,
    /// The time at which the node's certificate, or an intermediate one, expires.
    pub certificate_expiry: i64,
    /// The time at which the CA that issued the node's certificate expires.
    pub ca_expiry: i64,
    /// The reason why the files on disk are rejected, while the previous ones stay in use.
    pub reload_error: Option<String>,
    /// The number of handshakes that failed, timed out or were evicted.
    pub handshake_failures: u64,
    /// The number of plaintext connections that were refused because authentication is required.
    pub plaintext_refusals: u64,
    /// The number of open plaintext connections.
    pub plaintext_connections: u64,
    /// The number of open TLS connections.
    pub tls_connections: u64,
}

/// Counts an inbound connection as open until it is dropped.
pub(crate) struct CountedConnection {
    counts: Arc<Counts>,
    is_tls: bool,
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.counts.connections[usize::from(self.is_tls)].fetch_sub(1, Ordering::Relaxed);
    }
}

impl NodeTls {
    /// Reads the files that `security` names, for the node at the `host:port` address `advertise`.
    ///
    /// # Errors
    /// Fails if a file is unusable, the key does not match, or the certificate is not a trusted node certificate for
    /// the advertised host.
    pub fn load(security: &SecuritySettings, advertise: &str) -> Result<NodeTls, TlsError> {
        let Some(files) = &security.tls else { return Ok(NodeTls::default()) };
        let host = advertise.rsplit_once(':').map_or(advertise, |(host, _)| host);
        // The process may change its working directory before it reloads the files.
        let [ca, cert, key] =
            [&files.ca, &files.cert, &files.key].map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
        Ok(NodeTls::new(Tls::for_node_at(ca, cert, key, host)?, security.auth))
    }

    /// Uses the loaded certificates `tls`. Accepting connections needs those of [`Tls::for_node`].
    pub fn new(tls: Tls, auth: Auth) -> NodeTls {
        NodeTls { tls: Some(tls), auth, ..NodeTls::default() }
    }

    /// Returns whether the node has certificates.
    pub fn is_enabled(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns whether callers must use TLS and authenticate.
    pub fn is_auth_required(&self) -> bool {
        self.auth == Auth::Required
    }

    /// Makes a client connect as this node.
    pub fn client(&self, builder: ClientBuilder) -> ClientBuilder {
        match self.tls.clone() {
            Some(tls) if self.is_auth_required() => builder.tls(tls),
            Some(tls) => builder.tls_or_plaintext(tls),
            None => builder,
        }
    }

    /// Returns the current state, or `None` if the node has no certificates.
    pub fn reading(&self) -> Option<TlsReading> {
        let tls = self.tls.as_ref()?;
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Some(TlsReading {
            certificate_start: tls.certificate()?.not_before,
            certificate_expiry: tls.expires_at()?,
            ca_expiry: tls.ca_expires_at(),
            reload_error: tls.reload_error().map(|error| error.to_string()),
            handshake_failures: count(&self.counts.handshake_failures),
            plaintext_refusals: count(&self.counts.plaintext_refusals),
            plaintext_connections: count(&self.counts.connections[0]),
            tls_connections: count(&self.counts.connections[1]),
        })
    }

    /// Returns a warning if the node's certificate has expired or is not valid yet.
    pub fn validity_warning(&self) -> Option<String> {
        let TlsReading { certificate_start: from, certificate_expiry: to, .. } = self.reading()?;
        (!(from..=to).contains(&quorate_tls::now())).then(|| {
            format!(
                "this node's certificate is valid only from {} to {}, so others will refuse it; check the clock, or \
                 replace `tls.cert` and `tls.key`, which needs no restart",
                quorate_tls::format_time(from),
                quorate_tls::format_time(to)
            )
        })
    }

    /// Returns the node's certificates, if it has any.
    pub(crate) fn certificates(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Returns a connector that dials other nodes as this node.
    pub(crate) fn connector(&self, timeout: Duration) -> Connector {
        let connector = Connector::new(timeout);
        match self.tls.clone() {
            Some(tls) if self.is_auth_required() => connector.tls(tls),
            Some(tls) => connector.tls_or_plaintext(tls),
            None => connector,
        }
    }

    /// Makes this state and all its clones refuse the keys for which `is_revoked` returns true.
    pub(crate) fn follow_revocations(&self, is_revoked: impl Fn(&KeyFingerprint) -> bool + Send + 'static) {
        *locked(&self.revocations) = Some(RevocationCheck(Box::new(is_revoked)));
    }

    /// Returns whether the cluster has revoked `key`.
    pub(crate) fn is_revoked(&self, key: &KeyFingerprint) -> bool {
        locked(&self.revocations).as_ref().is_some_and(|check| (check.0)(key))
    }

    /// Resolves once `chain` is revoked, or `trusts` no longer accepts it: it has expired, or its CA has left the bundle.
    pub(crate) async fn distrusted(
        self,
        chain: Option<Chain>,
        trusts: fn(&Tls, &[CertificateDer<'_>]) -> bool,
    ) -> Distrust {
        let (Some(tls), Some(chain)) = (&self.tls, chain) else { return std::future::pending().await };
        let key = key_of(&chain);
        // A certificate that names no role grants nothing, so its expiry can wait for the periodic verification.
        let identity = chain.first().and_then(|leaf| Identity::from_certificate(leaf).ok());
        let expiry = identity.map_or(i64::MAX, |identity| identity.not_after);
        // The first check always verifies, because the bundle may have changed during the handshake.
        let (mut generation, mut verified_at) = (None, Instant::now());
        loop {
            sleep(caps::CERTIFICATE_CHECK_INTERVAL).await;
            if key.is_some_and(|key| self.is_revoked(&key)) {
                return Distrust::Revoked;
            }
            let current = Some(tls.generation());
            let is_due = quorate_tls::now() > expiry || verified_at.elapsed() >= caps::CERTIFICATE_VERIFY_INTERVAL;
            if generation != current || is_due {
                if !trusts(tls, &chain) {
                    return Distrust::Invalid;
                }
                (generation, verified_at) = (current, Instant::now());
            }
        }
    }

    pub(crate) fn count_handshake_failure(&self) {
        self.counts.handshake_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_connection(&self, is_tls: bool) -> CountedConnection {
        if !is_tls && self.is_auth_required() {
            self.counts.plaintext_refusals.fetch_add(1, Ordering::Relaxed);
        }
        self.counts.connections[usize::from(is_tls)].fetch_add(1, Ordering::Relaxed);
        CountedConnection { counts: Arc::clone(&self.counts), is_tls }
    }
}
