//! The reasons for which a call or a connection gets no decision, and whose fault each is.
//!
//! Every error type of a node or a gateway converts to a [`Reason`] in an exhaustive `match`, and a reason exists only as
//! a row of the table below. So a new error does not compile until it is reported, or is declared harmless.

use std::io;

use rustls::CertificateError;
use tonic::Code;

/// The party that has to act if a [`Reason`] lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Nobody: the reason is routine, or anyone on the network can cause it. It is only counted.
    None,
    /// A known caller sends wrong calls.
    Caller,
    /// A known caller needs other credentials.
    Credentials,
    Cluster,
}

impl Fault {
    /// Returns the value of the label `fault`.
    pub fn name(self) -> &'static str {
        match self {
            Fault::None => "none",
            Fault::Caller => "caller",
            Fault::Credentials => "credentials",
            Fault::Cluster => "cluster",
        }
    }
}

/// The amount from which a reason that lasts is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Threshold {
    /// One service may lose all its calls, however busy the others are.
    Any,
    /// A share of the calls. A busy cluster always has a few.
    Share,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $reason:ident: $name:literal, $fault:ident, $threshold:ident;)*) => {
        /// The reason why a call or a connection got no decision. It is exhaustive, so that the node must describe each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $($(#[$doc])* $reason,)*
        }

        impl Reason {
            pub const ALL: &[Reason] = &[$(Reason::$reason),*];

            /// Returns the value of the label `reason`.
            pub fn name(self) -> &'static str {
                match self { $(Reason::$reason => $name,)* }
            }

            pub fn fault(self) -> Fault {
                match self { $(Reason::$reason => Fault::$fault,)* }
            }

            pub(super) fn threshold(self) -> Threshold {
                match self { $(Reason::$reason => Threshold::$threshold,)* }
            }
        }
    };
}

reasons! {
    /// The client repeats the call at another node, or in another form.
    Redirect: "redirect", None, Any;
    /// The caller is unknown: it has no valid credentials, fails the handshake or asks for no existing route.
    Unauthenticated: "unauthenticated", None, Any;
    /// The error is an ordinary answer, such as to a reused request ID or an expired handle.
    Conflict: "conflict", None, Any;
    Invalid: "invalid", Caller, Share;
    UnknownPolicy: "unknown_policy", Caller, Any;
    /// A proxy asks forward auth from an address that the rules do not trust.
    UntrustedProxy: "untrusted_proxy", Caller, Share;
    /// The caller's role or patterns do not allow the call.
    Forbidden: "forbidden", Credentials, Any;
    /// The cluster has issued the credentials, but they have expired or were revoked.
    CredentialsEnded: "credentials_ended", Credentials, Any;
    /// A trusted CA has signed the caller's certificate, but it has expired.
    CertificateExpired: "certificate_expired", Credentials, Any;
    /// A proxy asks a gateway that has no rules for it.
    NoRules: "no_rules", Cluster, Share;
    ConnectionLimit: "connection_limit", Cluster, Any;
    /// A memory budget of a shard is full.
    TableFull: "table_full", Cluster, Any;
    Overloaded: "overloaded", Cluster, Share;
    /// The deadline passed before the call was proposed.
    Deadline: "deadline", Cluster, Share;
    /// The call was proposed, but not committed in time.
    Uncommitted: "uncommitted", Cluster, Share;
    NoLeader: "no_leader", Cluster, Share;
    Unavailable: "unavailable", Cluster, Share;
    Internal: "internal", Cluster, Share;
}

impl Reason {
    /// Returns the reason for a gRPC status, or `None` if the call has succeeded.
    pub fn of_code(code: Code) -> Option<Reason> {
        Some(match code {
            Code::Ok => return None,
            Code::Unimplemented | Code::FailedPrecondition => Reason::Redirect,
            Code::Unauthenticated => Reason::Unauthenticated,
            Code::AlreadyExists | Code::Aborted | Code::Cancelled => Reason::Conflict,
            Code::InvalidArgument | Code::OutOfRange => Reason::Invalid,
            Code::NotFound => Reason::UnknownPolicy,
            Code::PermissionDenied => Reason::Forbidden,
            Code::ResourceExhausted => Reason::Overloaded,
            Code::DeadlineExceeded => Reason::Deadline,
            Code::Unknown => Reason::Uncommitted,
            Code::Unavailable => Reason::Unavailable,
            Code::Internal | Code::DataLoss => Reason::Internal,
        })
    }

    /// Returns the reason for a server's failed TLS handshake. The verifiers of `quorate_tls` report an expiry only if
    /// they trust the issuer.
    pub fn of_handshake(error: &io::Error) -> Reason {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. })) => {
                Reason::CertificateExpired
            }
            _ => Reason::Unauthenticated,
        }
    }

    /// Returns the reason for a failed `accept`, or `None` if the client has merely left.
    pub fn of_accept(error: &io::Error) -> Option<Reason> {
        use rustix::io::Errno;
        let errno = Errno::from_io_error(error)?;
        [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM].contains(&errno).then_some(Reason::ConnectionLimit)
    }
}
