//! The part of a node's status that is about TLS and authentication.

use std::time::Duration;

use quorate_core::Stamp;
use quorate_proto::v1;
use quorate_proto::v1::security_status::Mode;
use quorate_tls::KeyFingerprint;

/// The state of TLS and authentication on a node that has a certificate.
///
/// ```no_run
/// # fn f(status: quorate_client::admin::ClusterStatus) {
/// for security in status.nodes.iter().filter_map(|node| node.security.as_ref()) {
///     for caller in &security.insecure_callers {
///         println!("{} would be refused if authentication were required", caller.address);
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecurityStatus {
    /// Whether the node requires TLS and credentials.
    pub auth: AuthMode,
    /// The node's time when it reported this status.
    pub now: Stamp,
    /// The time from which the node's certificate is valid.
    pub certificate_start: Stamp,
    /// The time at which the node's certificate expires.
    pub certificate_expiry: Stamp,
    /// The fingerprint of the node's certificate.
    pub certificate_fingerprint: Option<KeyFingerprint>,
    /// The time at which the certificate of the node's CA expires.
    pub ca_expiry: Stamp,
    /// The issuer of each certificate in the node's chain.
    pub issuers: Vec<String>,
    /// The subjects of the CAs that the node trusts. Empty if there are too many to list.
    pub trusted_cas: Vec<String>,
    /// The reason why the node rejects the certificate files on its disk and keeps using the previous ones.
    pub reload_error: Option<String>,
    /// The number of open inbound connections without TLS.
    pub plaintext_connections: u64,
    /// The number of calls that the node has served without TLS since it started.
    pub plaintext_calls: u64,
    /// The number of calls that the node has served without credentials since it started.
    pub anonymous_calls: u64,
    /// The most recent sources of such calls, newest first.
    pub insecure_callers: Vec<InsecureCaller>,
}

/// The way in which a node with a certificate treats callers without TLS or without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AuthMode {
    /// The node serves and counts them.
    Optional,
    /// The node refuses them.
    Required,
}

impl AuthMode {
    /// Returns the variant's name in lowercase, which is the value of the node's `auth` setting.
    pub fn as_str(self) -> &'static str {
        match self {
            AuthMode::Optional => "optional",
            AuthMode::Required => "required",
        }
    }
}

/// A source of calls that a node would refuse if it required authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InsecureCaller {
    /// The IP address.
    pub address: String,
    /// Whether the calls are in plaintext.
    pub plaintext: bool,
    /// Whether the calls have no credentials.
    pub anonymous: bool,
    /// Whether the calls are those that nodes make.
    pub node: bool,
    /// The number of calls. A client's stream is one call.
    pub calls: u64,
    /// The number of calls that are still open.
    pub open_calls: u64,
    /// The time since the last call ended, or zero while one is open.
    pub idle: Duration,
}

impl SecurityStatus {
    /// Returns `None` if the node has no certificate.
    pub(super) fn from_proto(status: v1::SecurityStatus) -> Option<SecurityStatus> {
        let auth = match status.mode() {
            Mode::Off => return None,
            Mode::Optional => AuthMode::Optional,
            Mode::Required => AuthMode::Required,
        };
        let stamp = |seconds: i64| Stamp(seconds.saturating_mul(1_000_000));
        let caller = |caller: v1::InsecureCaller| InsecureCaller {
            address: caller.address,
            plaintext: caller.plaintext,
            anonymous: caller.anonymous,
            node: caller.node,
            calls: caller.calls,
            open_calls: caller.open_calls,
            idle: Duration::from_micros(caller.idle_us),
        };
        Some(SecurityStatus {
            auth,
            now: stamp(status.now),
            certificate_start: stamp(status.certificate_start),
            certificate_expiry: stamp(status.certificate_expiry),
            certificate_fingerprint: KeyFingerprint::from_bytes(&status.certificate_fingerprint),
            ca_expiry: stamp(status.ca_expiry),
            issuers: status.issuers,
            trusted_cas: status.trusted_cas,
            reload_error: (!status.reload_error.is_empty()).then_some(status.reload_error),
            plaintext_connections: status.plaintext_connections,
            plaintext_calls: status.plaintext_calls,
            anonymous_calls: status.anonymous_calls,
            insecure_callers: status.insecure_callers.into_iter().map(caller).collect(),
        })
    }
}
