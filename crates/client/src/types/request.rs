//! [`RequestId`], which makes a call safe to repeat, and [`Ended`], which tells a repeat what became of its grant.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use sha2::{Digest as _, Sha256};

use crate::time::micros;
use crate::{Error, ErrorKind, caps};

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
    pub(crate) origin: Origin,
    pub(crate) ttl: Option<Duration>,
    pub(crate) earlier: Earlier,
    /// `None` keeps the denial of a generated ID, while there is memory for it.
    pub(crate) keeps_denial: Option<bool>,
    pub(crate) charges_if_refunded: bool,
    /// Whether a replayed denial leads to the [`successor`], because the call waits for a grant.
    pub(crate) skips_denials: bool,
    pub(crate) caller: CallerKind,
    /// Set once the call has a number.
    pub(crate) attempt: Option<v1::Attempt>,
}

/// The code that makes a call with a [`RequestId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerKind {
    Application,
    /// Middleware, which moves on from a lapsed denial, and whose handler refunds only its own hold.
    Middleware,
    /// A gateway, whose own caller moves on to successors and gives up the attempts that it has numbered.
    Gateway,
}

/// The attempt of a gateway's caller, and the stored answers from which that moves on. Not part of the stable API.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ForwardedAttempt {
    pub number: u64,
    pub after_refund: bool,
    pub after_denial: bool,
    pub after_lapsed_denial: bool,
}

/// The kind of a [`RequestId`]'s text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Caller,
    IdempotencyKey,
    /// There is no text: each call generates its own, which no other call can repeat.
    Generated,
    /// There is no text, so the call is not safe to repeat.
    Unnamed,
}

/// What may have reached the cluster under an ID before the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Earlier {
    None,
    /// Another call, which may have reached the ID's successors too.
    Call,
    /// Something has, because a frame was refused as a repeat. The attempt may then hold the grant.
    Record,
    /// This call's frame, which has failed with this kind of error.
    Frame(ErrorKind),
}

impl Earlier {
    /// Returns the `error` of an attempt as that of the whole call.
    pub(crate) fn cover(self, error: Error) -> Error {
        match self {
            Earlier::None => error,
            Earlier::Call | Earlier::Record => error.after_earlier_attempt(),
            Earlier::Frame(kind) if error.kind().is_unavailable() => {
                let advice = "it may have been executed; repeat it with the same request ID as a retry";
                Error::new(kind, format!("no node completed the call in time; {advice}")).charged(true)
            }
            Earlier::Frame(_) => error.charged(true),
        }
    }
}

impl RequestId {
    /// Creates an ID whose answer is kept for 10 minutes.
    pub fn new(id: impl Into<String>) -> RequestId {
        RequestId {
            text: id.into().into(),
            origin: Origin::Caller,
            ttl: None,
            earlier: Earlier::None,
            keeps_denial: Some(false),
            charges_if_refunded: false,
            skips_denials: false,
            caller: CallerKind::Application,
            attempt: None,
        }
    }

    /// Creates an idempotency key, which belongs to the principal alone. Prefer
    /// [`new`](Self::new): a key costs another commit, is always kept for 10 minutes, and its check cannot be refunded.
    pub fn idempotency_key(key: impl Into<String>) -> RequestId {
        RequestId { origin: Origin::IdempotencyKey, ..RequestId::new(key) }
    }

    pub(crate) fn generated() -> RequestId {
        RequestId { origin: Origin::Generated, ..RequestId::new("") }
    }

    /// Sets the time for which the answer is kept, from 10 seconds to 24 hours. A call's deadline is at most half of it.
    pub fn ttl(self, ttl: Duration) -> Self {
        RequestId { ttl: Some(ttl), ..self }
    }

    /// Sets whether an earlier call with this ID may have been sent. A denial is then stored, so that the earlier call is
    /// not charged if it arrives late. An error has [`may_have_charged`](crate::Error::may_have_charged), unless the
    /// cluster has found no grant under the ID.
    pub fn retry(self, is_retry: bool) -> Self {
        RequestId { earlier: if is_retry { Earlier::Call } else { Earlier::None }, ..self }
    }

    /// Sets whether a denial is stored even without [`retry`](Self::retry). Use it behind a proxy that resends calls.
    pub fn keep_denial(self, keeps_denial: bool) -> Self {
        RequestId { keeps_denial: Some(keeps_denial), ..self }
    }

    /// Decides the call anew, again only once, if its stored grant has been refunded in full. By default a repeat gets that
    /// grant, with [`ended`](crate::Decision::ended) set.
    pub fn charge_if_refunded(self) -> Self {
        RequestId { charges_if_refunded: true, ..self }
    }

    /// Returns the ID for middleware, whose check must also refund late grants. A refund of the decision then never takes
    /// back what another request was served on. Not part of the stable API.
    #[doc(hidden)]
    pub fn for_middleware(self) -> Self {
        RequestId { caller: CallerKind::Middleware, ..self.charge_if_refunded() }
    }

    /// Returns the ID for a gateway, which forwards its caller's `attempt`, if any. Not part of the stable API.
    #[doc(hidden)]
    pub fn on_behalf(self, attempt: Option<ForwardedAttempt>) -> Self {
        let attempt = attempt.map(|ForwardedAttempt { number, after_refund, after_denial, after_lapsed_denial }| {
            v1::Attempt { number, moves_on: true, after_refund, after_denial, after_lapsed_denial }
        });
        RequestId { caller: CallerKind::Gateway, attempt, ..self }
    }

    /// Gives the call its attempt `number`.
    pub(crate) fn number(&mut self, number: u64) {
        self.attempt = Some(v1::Attempt {
            number,
            moves_on: self.caller != CallerKind::Gateway,
            after_refund: self.charges_if_refunded,
            after_denial: self.skips_denials,
            after_lapsed_denial: self.caller == CallerKind::Middleware,
        });
    }

    /// Returns the ID for a call that waits up to `wait`. Its first denial must be kept as long as its eventual grant.
    pub(crate) fn waiting(self, wait: Duration) -> Self {
        let ttl = self.ttl.unwrap_or(caps::REQUEST_TTL);
        let extended = ttl.saturating_add(wait).min(caps::REQUEST_TTL_MAX);
        RequestId { ttl: Some(extended.max(ttl)), skips_denials: true, ..self }
    }

    /// Returns the message for an attempt under `text`. With `retry`, the cluster stores a denial.
    pub(crate) fn to_wire(&self, text: &str, retry: bool) -> v1::RequestId {
        v1::RequestId { id: text.to_owned(), ttl_us: self.ttl.map(micros), retry, attempt: self.attempt }
    }

    /// Returns the ID to send for text that a visitor has chosen, or `None` if that is empty. Different texts get different
    /// IDs, and none is a successor: text that is too long, or looks like a derived ID, is replaced by its hash.
    #[cfg(feature = "tower")]
    pub(crate) fn escaped(self) -> Option<Self> {
        if quorate_core::planted!(SuppliedIdReachesSuccessor) && self.text.starts_with("after:") {
            return Some(self);
        }
        if quorate_core::planted!(SuppliedIdReachesHash) && self.text.starts_with("sha256:") {
            return Some(self);
        }
        let hash = self.text.strip_prefix("after:").or(self.text.strip_prefix("sha256:")).unwrap_or_default();
        let is_derived = hash.len() == 64 && hash.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        match self.text.len() {
            0 => None,
            1..=quorate_proto::IDEMPOTENCY_KEY_BYTES if !is_derived => Some(self),
            _ => Some(RequestId { text: hashed("sha256", &self.text), ..self }),
        }
    }
}

/// Returns the ID that follows `text` once its stored answer will never charge anything. All languages derive the same one.
pub(crate) fn successor(text: &str) -> Arc<str> {
    hashed("after", text)
}

fn hashed(prefix: &str, text: &str) -> Arc<str> {
    let hash: String = Sha256::digest(text.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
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

    #[cfg(feature = "tower")]
    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(32))]

        /// The customer also supplies every ID that the middleware has derived from its earlier ones.
        #[test]
        fn different_supplied_ids_never_meet(
            mut supplied in proptest::collection::vec("(after:|sha256:)?([0-9a-f]{63,65}|.{1,300})", 1..4),
        ) {
            let mut owners = std::collections::HashMap::new();
            for at in 0..200 {
                let mut id = RequestId::new(&supplied[at]).escaped().unwrap();
                for _ in 0..64 {
                    let owner = owners.entry(Arc::clone(&id.text)).or_insert_with(|| supplied[at].clone());
                    proptest::prop_assert_eq!(&*owner, &supplied[at], "both reach {}", id.text);
                    supplied.push(id.text.to_string());
                    id.text = successor(&id.text);
                }
            }
        }
    }
}
