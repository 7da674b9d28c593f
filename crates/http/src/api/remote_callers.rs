//! [`RemoteCallers`]: the terms on which a caller on another machine may use the API.
//!
//! Invariant: such a caller gets only what it has authenticated for, unless the operator has said `insecure`. A node with
//! certificates verifies every token, and one without ignores them all. So the terms follow from the settings alone.

use std::net::IpAddr;

use http::header::AUTHORIZATION;
use http::request::Parts;
use quorate_client::identity::Peer;

use super::problem::{Code, Problem};

/// The callers on other machines that may use the API. Callers on loopback are left to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteCallers {
    /// None, because their tokens would cross the network in plaintext.
    NoneInPlaintext,
    /// None, because a cluster that is reached in plaintext cannot be relied on to verify tokens.
    NoneUnverified,
    /// Those with a token, which the cluster verifies.
    WithToken,
    /// All that can connect: the listener requires a client certificate, or the operator has said `insecure`.
    All,
}

impl RemoteCallers {
    /// Returns the reason why all callers on other machines are refused, with the remedy, or `None` if some are served.
    pub fn refusal(self) -> Option<&'static str> {
        match self {
            RemoteCallers::NoneInPlaintext => Some(
                "this gateway serves /v1 only on loopback, because it has no TLS; set QUORATE_GATEWAY_TLS_CERT, \
                 QUORATE_GATEWAY_TLS_KEY and QUORATE_TLS_CA and send a token, or open it to the whole network with \
                 QUORATE_GATEWAY_INSECURE=true",
            ),
            RemoteCallers::NoneUnverified => Some(
                "this gateway serves /v1 only on loopback, because it reaches the cluster without TLS and so cannot verify \
                 tokens; give the nodes certificates and set QUORATE_TLS_CA, or open it to the whole network with \
                 QUORATE_GATEWAY_INSECURE=true",
            ),
            RemoteCallers::WithToken | RemoteCallers::All => None,
        }
    }

    /// Returns the address of `request`'s caller and the answer to it, if that caller is refused.
    pub(super) fn refuse(self, request: &Parts) -> Option<(IpAddr, Problem)> {
        let from = request.extensions.get::<Peer>()?.0.ip().to_canonical();
        if from.is_loopback() || self == RemoteCallers::All {
            return None;
        }
        match self.refusal() {
            Some(reason) => Some((from, Problem::new(Code::Unprotected, reason))),
            None if request.headers.contains_key(AUTHORIZATION) => None,
            None => Some((from, Problem::no_token())),
        }
    }
}
