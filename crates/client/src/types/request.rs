//! [`RequestId`], which makes a call safe to repeat, and [`Ended`], which tells a repeat what became of its grant.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use sha2::{Digest as _, Sha256};

use crate::caps;
use crate::time::micros;

/// Identifies one call, so that any process can repeat it and it is charged once.
///
/// An ID has 1 to 255 bytes. It belongs to the caller's principal, and to the key of the call's first limit or that key's
/// `{tag}`. A repeat gets the first answer, with [`replayed`](crate::Decision::replayed) set; after a denial it may be
/// decided anew. A different call with the same ID fails with [`KeyReused`](crate::ErrorKind::KeyReused).
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::RequestId;
/// let first = client.check("per-user", "alice").request_id("order-17").await?;
/// let again = client.check("per-user", "alice").request_id(RequestId::new("order-17").retry(true)).await?;
/// assert!(again.replayed && again.remaining == first.remaining);
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Debug)]
#[must_use]
#[non_exhaustive]
pub struct RequestId {
    pub(crate) text: Arc<str>,
    pub(crate) identity: Identity,
    pub(crate) ttl: Option<Duration>,
    /// Whether an earlier call may have reached the ID and its successors.
    pub(crate) is_retry: bool,
    pub(crate) keeps_denial: bool,
    pub(crate) charges_if_refunded: bool,
    /// Whether a replayed denial leads to the [`successor`], because the call waits for a grant.
    pub(crate) skips_denials: bool,
}

/// The kind of name that a call has, and the code that has chosen it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Identity {
    /// An application's request ID.
    Application,
    /// The request ID of middleware, which moves on from a lapsed denial, and whose handler refunds only its own hold.
    Middleware,
    /// The request ID of a gateway's caller, and the caller's attempt, if any. That caller moves on to successors.
    Gateway(Option<v1::Attempt>),
    /// An idempotency key.
    Key,
    /// A request ID that the client generates, so that a reservation gets a handle.
    ForHandle,
    /// A request ID that `Limits` generates, so that it can resend the call.
    ForResends {
        /// Whether a proxy may deliver a copy of the call later.
        may_be_proxied: bool,
    },
    /// No name, so the call is not safe to repeat.
    Unnamed,
}

impl Identity {
    /// Returns whether the caller has supplied a request ID.
    pub(crate) fn is_supplied_id(self) -> bool {
        matches!(self, Identity::Application | Identity::Middleware | Identity::Gateway(_))
    }

    /// Returns whether each call generates its own request ID, which no other call can repeat.
    pub(crate) fn is_generated(self) -> bool {
        matches!(self, Identity::ForHandle | Identity::ForResends { .. })
    }

    /// Returns the attempt that a gateway forwards.
    pub(crate) fn forwarded_attempt(self) -> Option<v1::Attempt> {
        if let Identity::Gateway(attempt) = self { attempt } else { None }
    }
}

/// The attempt of a gateway's caller, and the stored answers from which that moves on.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ForwardedAttempt {
    pub number: u64,
    pub after_refund: bool,
    pub after_denial: bool,
    pub after_lapsed_denial: bool,
}

impl RequestId {
    /// Creates an ID whose answer is kept for 10 minutes.
    pub fn new(id: impl Into<String>) -> RequestId {
        RequestId {
            text: id.into().into(),
            identity: Identity::Application,
            ttl: None,
            is_retry: false,
            keeps_denial: false,
            charges_if_refunded: false,
            skips_denials: false,
        }
    }

    /// Creates an idempotency key, which belongs to the principal alone. Prefer
    /// [`new`](Self::new): a key costs another commit, is always kept for 10 minutes, and its check cannot be refunded.
    pub fn idempotency_key(key: impl Into<String>) -> RequestId {
        RequestId { identity: Identity::Key, ..RequestId::new(key) }
    }

    /// Returns the ID's text.
    #[doc(hidden)]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Creates an ID without a text.
    pub(crate) fn without_text(identity: Identity) -> RequestId {
        RequestId { identity, ..RequestId::new("") }
    }

    /// Sets the time for which the answer is kept, from 10 seconds to 24 hours. A call's deadline is at most half of it.
    pub fn ttl(self, ttl: Duration) -> Self {
        RequestId { ttl: Some(ttl), ..self }
    }

    /// Sets whether an earlier call with this ID may have been sent. A denial is then stored, so that the earlier call is
    /// not charged if it arrives late. An error has [`may_have_charged`](crate::Error::may_have_charged), unless the
    /// cluster has found no grant under the ID.
    pub fn retry(self, is_retry: bool) -> Self {
        RequestId { is_retry, ..self }
    }

    /// Sets whether a denial is stored even without [`retry`](Self::retry). Use it behind a proxy that resends calls.
    pub fn keep_denial(self, keeps_denial: bool) -> Self {
        RequestId { keeps_denial, ..self }
    }

    /// Decides the call anew, again only once, if its stored grant has been refunded in full. By default a repeat gets that
    /// grant, with [`ended`](crate::Decision::ended) set.
    pub fn charge_if_refunded(self) -> Self {
        RequestId { charges_if_refunded: true, ..self }
    }

    /// Returns the ID for middleware, whose check must also refund late grants. A refund of the decision then never takes
    /// back what another request was served on.
    #[doc(hidden)]
    pub fn for_middleware(self) -> Self {
        self.charge_if_refunded().supplied_by(Identity::Middleware)
    }

    /// Returns the ID for a gateway, which forwards its caller's `attempt`, if any.
    #[doc(hidden)]
    pub fn on_behalf(self, attempt: Option<ForwardedAttempt>) -> Self {
        let attempt = attempt.map(|ForwardedAttempt { number, after_refund, after_denial, after_lapsed_denial }| {
            v1::Attempt { number, moves_on: true, after_refund, after_denial, after_lapsed_denial }
        });
        self.supplied_by(Identity::Gateway(attempt))
    }

    /// Gives a request ID this `identity`. An idempotency key stays one.
    fn supplied_by(self, identity: Identity) -> Self {
        if self.identity == Identity::Key { self } else { RequestId { identity, ..self } }
    }

    /// Returns the ID for a call that waits up to `wait`. Its first denial must be kept as long as its eventual grant.
    pub(crate) fn waiting(self, wait: Duration) -> Self {
        let ttl = self.ttl.unwrap_or(caps::REQUEST_TTL);
        let extended = ttl.saturating_add(wait).min(caps::REQUEST_TTL_MAX);
        RequestId { ttl: Some(extended.max(ttl)), skips_denials: true, ..self }
    }

    /// Returns the message for an attempt under `text`. With `retry`, the cluster stores a denial.
    pub(crate) fn to_wire(&self, text: &str, retry: bool) -> v1::RequestId {
        let attempt = self.identity.forwarded_attempt();
        v1::RequestId { id: text.to_owned(), ttl_us: self.ttl.map(micros), retry, attempt }
    }
}

/// Returns the ID that follows `text` once its stored answer will never charge anything. All languages derive the same one.
pub(crate) fn successor(text: &str) -> Arc<str> {
    prefixed("after", &Sha256::digest(text.as_bytes()))
}

/// Returns `prefix`, a colon, and `hash` in hexadecimal.
pub(crate) fn prefixed(prefix: &str, hash: &[u8]) -> Arc<str> {
    let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{prefix}:{hash}").into()
}

impl From<&str> for RequestId {
    fn from(id: &str) -> Self {
        RequestId::new(id)
    }
}

impl From<String> for RequestId {
    fn from(id: String) -> Self {
        RequestId::new(id)
    }
}

impl From<&String> for RequestId {
    fn from(id: &String) -> Self {
        RequestId::new(id)
    }
}

impl From<u64> for RequestId {
    fn from(id: u64) -> Self {
        RequestId::new(id.to_string())
    }
}

/// The end of a grant that a repeat has found. If the work runs again, [adjust](crate::Client::adjust) each limit by the
/// difference between its use and what stays charged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ended {
    /// The event that ended the grant.
    pub cause: EndCause,
    /// The units that stay charged under each of the decision's [`limits`](crate::Decision::limits).
    pub charged: Vec<u64>,
}

impl Ended {
    /// Returns whether a new charge would bill nothing twice. A refund cannot lower a total that is final.
    pub(crate) fn is_refunded_in_full(&self) -> bool {
        quorate_proto::convert::limits::is_refunded_in_full(self.cause == EndCause::Refunded, &self.charged)
    }
}

/// The event that has [ended](Ended) a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum EndCause {
    /// The check or reservation was refunded.
    Refunded,
    /// The reservation was settled.
    Settled,
    /// The reservation was not settled in time, so its estimate stays charged.
    Expired,
}

impl EndCause {
    /// Returns a stable `snake_case` name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Refunded => "refunded",
            Self::Settled => "settled",
            Self::Expired => "expired",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_that_stays_billed_is_not_refunded_in_full() {
        let is_full = |cause, charged: &[u64]| Ended { cause, charged: charged.to_vec() }.is_refunded_in_full();
        assert!(is_full(EndCause::Refunded, &[0, 0]));
        assert!(!is_full(EndCause::Refunded, &[0, 1]) && !is_full(EndCause::Settled, &[0]));
    }

    #[test]
    fn successor_is_the_documented_hash() {
        assert_eq!(&*successor("abc"), "after:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
