//! Classifies failed handshakes, so that a message names the cause and a client can tell a refusal from an outage.

use std::io;

use rustls::{AlertDescription, CertificateError, InvalidMessage};

use crate::error::printable;
use crate::time::format_rustls;
use crate::{algorithms, caps};

/// The category of a [`HandshakeError`]. It may concern the certificate of either side.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Cause {
    /// A certificate was not issued by a CA that the other side trusts.
    UnknownCa,
    /// The server's certificate is not valid for the host that was dialed.
    WrongHost,
    /// A certificate has expired.
    Expired,
    /// A certificate is not valid yet.
    NotYetValid,
    /// A certificate is invalid for another reason.
    BadCertificate,
    /// The server requires a client certificate.
    CertificateRequired,
    /// The client spoke plaintext to a TLS port.
    PlaintextToTls,
    /// The client spoke TLS to a plaintext port.
    TlsToPlaintext,
    /// The sides have no protocol version, cipher or application protocol in common.
    Incompatible,
    /// The connection broke, and neither side had rejected the other.
    Interrupted,
}

impl Cause {
    /// Returns a stable `snake_case` name for logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::UnknownCa => "unknown_ca",
            Cause::WrongHost => "wrong_host",
            Cause::Expired => "expired",
            Cause::NotYetValid => "not_yet_valid",
            Cause::BadCertificate => "bad_certificate",
            Cause::CertificateRequired => "certificate_required",
            Cause::PlaintextToTls => "plaintext_to_tls",
            Cause::TlsToPlaintext => "tls_to_plaintext",
            Cause::Incompatible => "incompatible",
            Cause::Interrupted => "interrupted",
        }
    }
}

/// A failed TLS handshake. The message names the cause and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct HandshakeError {
    cause: Cause,
    message: String,
}

const CLUSTER_CA: &str = "the cluster's CA";

/// The two ends of a connection, as a message names them.
#[derive(Clone, Copy)]
struct Sides {
    own: &'static str,
    peer: &'static str,
    /// The CA that the peer is expected to trust.
    ca: &'static str,
}

impl HandshakeError {
    /// Classifies an error that the dialing side got during the handshake, or from its first read.
    pub fn from_client_io(error: &io::Error) -> HandshakeError {
        classify_dialed(error, Sides { own: "this caller", peer: "the node", ca: CLUSTER_CA })
    }

    /// Like [`from_client_io`](Self::from_client_io), for a server that is not one of the cluster's nodes.
    pub fn from_external_client_io(error: &io::Error) -> HandshakeError {
        classify_dialed(error, Sides { own: "this caller", peer: "the server", ca: "a CA that it trusts" })
    }

    /// Classifies an error that the accepting side got during the handshake.
    pub fn from_server_io(error: &io::Error) -> HandshakeError {
        classify(
            error,
            Sides { own: "this node", peer: "the caller", ca: CLUSTER_CA },
            HandshakeError::plaintext_to_tls,
        )
    }

    /// Returns the error for a client that spoke plaintext to a TLS port.
    pub fn plaintext_to_tls() -> HandshakeError {
        let text = "plaintext to a TLS port: the node requires TLS; give the caller the cluster's CA certificate";
        HandshakeError::new(Cause::PlaintextToTls, text)
    }

    pub(crate) fn invalid_host(host: &str) -> HandshakeError {
        let text = format!("wrong host name: no certificate can be valid for {host}; use a DNS name or an IP address");
        HandshakeError::new(Cause::WrongHost, text)
    }

    fn new(cause: Cause, message: impl AsRef<str>) -> HandshakeError {
        HandshakeError { cause, message: printable(message.as_ref()) }
    }

    /// Returns the category of this error.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// Returns whether one side rejected the other, so that a retry with the same settings would fail again.
    pub fn is_refusal(&self) -> bool {
        self.cause != Cause::Interrupted
    }
}

fn classify_dialed(error: &io::Error, sides: Sides) -> HandshakeError {
    classify(error, sides, || {
        let remedy = "give it certificates, or connect without TLS";
        let text = format!("TLS to a plaintext port: {} does not speak TLS; {remedy}", sides.peer);
        HandshakeError::new(Cause::TlsToPlaintext, text)
    })
}

fn classify(error: &io::Error, sides: Sides, plaintext: impl FnOnce() -> HandshakeError) -> HandshakeError {
    let interrupted = || HandshakeError::new(Cause::Interrupted, format!("the TLS handshake was interrupted: {error}"));
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(why)) => rejected_peer(why, sides),
        Some(rustls::Error::AlertReceived(alert)) => rejected_by_peer(*alert, sides).unwrap_or_else(interrupted),
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => plaintext(),
        Some(rustls::Error::PeerIncompatible(_) | rustls::Error::NoApplicationProtocol) => incompatible(error, sides),
        _ => interrupted(),
    }
}

fn incompatible(detail: impl std::fmt::Display, Sides { peer, .. }: Sides) -> HandshakeError {
    let text = format!("incompatible TLS settings ({detail}); {peer} must support TLS 1.2 or 1.3, and HTTP/2");
    HandshakeError::new(Cause::Incompatible, text)
}

/// Explains why this side rejected the peer's certificate.
fn rejected_peer(why: &CertificateError, Sides { own, peer, .. }: Sides) -> HandshakeError {
    let (cause, text) = match why {
        // A CA that has the name of a trusted one and another key gives a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => (
            Cause::UnknownCa,
            format!("unknown CA: {own} does not trust the issuer of {peer}'s certificate; check the CA file"),
        ),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let listed: Vec<_> = presented.iter().take(caps::LISTED_HOSTS).map(|name| bare_host(name)).collect();
            let text = format!(
                "wrong host name: {peer}'s certificate is valid for [{}], not for {}; use one of those hosts, or \
                 issue a certificate for this one",
                listed.join(", "),
                expected.to_str()
            );
            (Cause::WrongHost, text)
        }
        CertificateError::ExpiredContext { not_after, .. } => (
            Cause::Expired,
            format!("expired certificate: {peer}'s certificate expired at {}; renew it", format_rustls(*not_after)),
        ),
        CertificateError::NotValidYetContext { not_before, .. } => (
            Cause::NotYetValid,
            format!("{peer}'s certificate is not valid before {}; check the clocks", format_rustls(*not_before)),
        ),
        why if algorithms::is_unsupported(why) => {
            (Cause::BadCertificate, format!("{peer}'s certificate {}", algorithms::UNSUPPORTED))
        }
        why => (Cause::BadCertificate, format!("{peer}'s certificate is invalid ({why}); issue a new one")),
    };
    HandshakeError::new(cause, text)
}

/// Returns the host in a name that webpki formats as `DnsName("a")` or `IpAddress(::1)`.
fn bare_host(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

/// Explains the peer's alert. Returns `None` if the alert is no rejection, such as an internal error.
fn rejected_by_peer(alert: AlertDescription, sides: Sides) -> Option<HandshakeError> {
    use AlertDescription as Alert;
    let Sides { own, peer, ca } = sides;
    let (cause, text) = match alert {
        Alert::UnknownCA | Alert::DecryptError => (
            Cause::UnknownCa,
            format!(
                "unknown CA: {peer} does not trust the issuer of {own}'s certificate; use one from {ca}, \
                 append any intermediate certificates to it, or add its CA to {peer}'s CA file{}",
                // This alert also stands for a signature that cannot be verified.
                if alert == Alert::DecryptError { ". Or its signature is unsupported, such as P-521's" } else { "" }
            ),
        ),
        Alert::CertificateExpired => (
            Cause::Expired,
            format!("expired certificate: {peer} rejected {own}'s certificate as expired or not valid yet; renew it"),
        ),
        Alert::CertificateRequired => {
            (Cause::CertificateRequired, format!("{peer} requires a client certificate; give {own} one"))
        }
        Alert::UnsupportedCertificate => (
            Cause::BadCertificate,
            format!("{peer} rejected {own}'s certificate as unsupported; check its usages (clientAuth, serverAuth)"),
        ),
        Alert::BadCertificate | Alert::CertificateUnknown | Alert::CertificateRevoked | Alert::AccessDenied => (
            Cause::BadCertificate,
            format!(
                "{peer} rejected {own}'s certificate ({alert:?}); check its host names and its issuer, and that it is \
                 not a CA's certificate"
            ),
        ),
        Alert::HandshakeFailure
        | Alert::ProtocolVersion
        | Alert::InsufficientSecurity
        | Alert::NoApplicationProtocol => {
            return Some(incompatible(format_args!("{alert:?}"), sides));
        }
        _ => return None,
    };
    Some(HandshakeError::new(cause, text))
}
