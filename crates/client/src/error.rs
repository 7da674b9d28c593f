//! The client's error type, with a few kinds that each tell the caller what to do.
//!
//! A denial is not an error: it is a [`Decision`](crate::Decision). An error means that the client has no decision, and
//! it says whether something may have been charged anyway.

use std::borrow::Cow;
use std::fmt;

use quorate_core::Answer;

/// The category of an [`Error`], which determines how to handle it.
///
/// # Examples
///
/// ```
/// use quorate_client::ErrorKind;
/// assert!(ErrorKind::Overloaded.is_transient());
/// assert!(!ErrorKind::Invalid.is_transient());
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is invalid. Fix the call; retrying it unchanged fails again.
    Invalid,
    /// The cost exceeds the policy's `max_cost`. The check can never be allowed, so reject the request.
    CostAboveMax,
    /// The cluster has no policy with this name. Apply the policy, or correct the name.
    UnknownPolicy,
    /// The admin call names something that does not exist.
    NotFound,
    /// The admin call conflicts with the cluster's current state. Read the state and try again.
    Conflict,
    /// The caller is refused: a certificate or token was rejected, the two sides disagree about using TLS, or the
    /// caller's role does not permit the call. The message names the cause. This is not an outage, so no fallback
    /// applies. A client recovers by itself once its credentials are valid.
    Forbidden,
    /// The shard's key table is full. An operator has to add capacity.
    TableFull,
    /// The cluster or this client has more calls than it can answer in time. The error is returned immediately, and
    /// only calls with a longer deadline than the client's are retried automatically. Shed load, and retry with
    /// backoff.
    Overloaded,
    /// This process's [`InFlightLimit`](crate::InFlightLimit) is reached, so the cluster was not contacted. Shed load.
    /// No fallback turns this error into an allowed request.
    Ceiling,
    /// No node was reachable and serving. Check the endpoints and the network.
    Unavailable,
    /// The shard currently has no leader. Retry in a second. If the error persists, a majority of the shard's replicas
    /// is down.
    NoLeader,
    /// The deadline passed before a response arrived.
    Deadline,
    /// The admin call was committed but has not taken effect everywhere yet. The cluster keeps working on it; repeat
    /// the call to wait for it.
    Unfinished,
    /// The call may or may not have been executed, and the client can no longer find out.
    Unknown,
    /// The client was closed.
    Closed,
    /// The node violated the protocol. Either the versions are incompatible, or this is a bug worth reporting.
    Protocol,
    /// A unary call has no credentials, or its token is invalid, revoked or expired.
    Unauthenticated,
    /// The idempotency key was already used for a different request. Use a new key for each request.
    KeyReused,
    /// The handle is damaged, of another kind, or not the caller's.
    InvalidHandle,
    /// The handle has expired, so its grant can no longer be corrected.
    HandleExpired,
    /// The handle was already used for a different request, such as a settlement before a refund.
    HandleSpent,
    /// The shard cannot remember another idempotency key or handle until older ones expire. Retry later.
    IdempotencyFull,
    /// The nodes or the cluster version are too old for the call. Upgrade the cluster.
    Unsupported,
    /// The revision of a sync is out of date. Get a new one, read the subscription again, and repeat the sync.
    StaleRevision,
    /// The key that is to be erased or reset has recorded totals or a balance. Invoice them, and then use force.
    NeedsForce,
    /// The call must be sent with its request ID's successor. Only a gateway that forwards its caller's attempt gets this.
    #[doc(hidden)]
    Superseded,
}

impl ErrorKind {
    /// Returns whether the same call may succeed if it is retried later.
    pub fn is_transient(self) -> bool {
        self.is_unavailable() || matches!(self, Self::Ceiling | Self::Unfinished | Self::IdempotencyFull)
    }

    /// Returns whether the cluster failed to decide in time, the case that a policy's
    /// [`on_unavailable`](quorate_core::PolicyDef::on_unavailable) setting covers.
    ///
    /// A check returns such an error if its fallback is `fail_closed`. Reject the request as temporarily unavailable
    /// (HTTP 503), not as rate limited (HTTP 429).
    ///
    /// # Examples
    ///
    /// ```
    /// use quorate_client::ErrorKind;
    /// assert!(ErrorKind::Deadline.is_unavailable());
    /// assert!(!ErrorKind::Ceiling.is_unavailable());
    /// ```
    pub fn is_unavailable(self) -> bool {
        matches!(self, Self::Overloaded | Self::Unavailable | Self::NoLeader | Self::Deadline | Self::Unknown)
    }

    /// Returns a stable `snake_case` name for logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::CostAboveMax => "cost_above_max",
            Self::UnknownPolicy => "unknown_policy",
            Self::NotFound => "not_found",
            Self::Conflict => "conflict",
            Self::Forbidden => "forbidden",
            Self::TableFull => "table_full",
            Self::Overloaded => "overloaded",
            Self::Ceiling => "ceiling",
            Self::Unavailable => "unavailable",
            Self::NoLeader => "no_leader",
            Self::Deadline => "deadline",
            Self::Unfinished => "unfinished",
            Self::Unknown => "unknown",
            Self::Closed => "closed",
            Self::Protocol => "protocol",
            Self::Unauthenticated => "unauthenticated",
            Self::KeyReused => "key_reused",
            Self::InvalidHandle => "invalid_handle",
            Self::HandleExpired => "handle_expired",
            Self::HandleSpent => "handle_spent",
            Self::IdempotencyFull => "idempotency_full",
            Self::Unsupported => "unsupported",
            Self::StaleRevision => "stale_revision",
            Self::NeedsForce => "needs_force",
            Self::Superseded => "superseded",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The error of a call that produced no result. A denied check is not an error but a [`Decision`](crate::Decision).
///
/// The message says what failed, whether something may have been charged, and what to do. Programs should use
/// [`kind`](Self::kind) and [`may_have_charged`](Self::may_have_charged) instead of matching the text.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::ErrorKind;
/// match client.check("per-user", "alice").await {
///     Ok(decision) => println!("{}", if decision.allowed { "go ahead" } else { "too many requests" }),
///     Err(error) if error.kind() == ErrorKind::UnknownPolicy => panic!("{error}"),
///     Err(error) => eprintln!("{error} (charged? {})", if error.may_have_charged() { "perhaps" } else { "no" }),
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
pub struct Error(Box<Inner>);

struct Inner {
    kind: ErrorKind,
    message: Cow<'static, str>,
    may_have_charged: bool,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Error(Box::new(Inner { kind, message: message.into(), may_have_charged: false, source: None }))
    }

    pub(crate) fn invalid(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    #[cfg(feature = "testing")]
    pub(crate) fn unknown_policy(name: &str) -> Self {
        Self::new(ErrorKind::UnknownPolicy, format!("unknown policy {name:?}; apply it first"))
    }

    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the client was closed; create a new client")
    }

    /// Returns the error for a call of a client that the cluster refuses.
    pub(crate) fn refused(why: &str, may_have_charged: bool) -> Self {
        let effect = if may_have_charged { "the call may have been charged or applied" } else { "nothing was charged" };
        Self::new(ErrorKind::Forbidden, format!("{why}; {effect}")).charged(may_have_charged)
    }

    /// Returns the error for a call that was pending when the client was closed or its runtime shut down.
    pub(crate) fn abandoned() -> Self {
        Self::new(
            ErrorKind::Closed,
            "the client was closed before the response arrived; the call may have been charged or applied",
        )
        .charged(true)
    }

    /// Sets whether the failed call may have been executed.
    pub(crate) fn charged(mut self, may_have_charged: bool) -> Self {
        if quorate_core::planted!(ErrorHidesCharge) && may_have_charged {
            return self.charged(false);
        }
        self.0.may_have_charged = may_have_charged;
        self
    }

    /// Returns the error of a retry: unless it shows that no earlier attempt has been granted, the call may have been
    /// charged.
    #[doc(hidden)]
    #[must_use]
    pub fn after_earlier_attempt(mut self) -> Self {
        // These come only after the call's record was read, or from a cluster without such records.
        let is_conclusive = matches!(
            self.kind(),
            ErrorKind::KeyReused
                | ErrorKind::IdempotencyFull
                | ErrorKind::TableFull
                | ErrorKind::CostAboveMax
                | ErrorKind::UnknownPolicy
                | ErrorKind::Unsupported
                | ErrorKind::Superseded
        );
        if is_conclusive || self.may_have_charged() {
            return self;
        }
        self.0.message = quorate_proto::trailers::after_earlier_attempt(&self.0.message).into();
        self.charged(true)
    }

    pub(crate) fn caused_by(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        self.0.source = Some(source.into());
        self
    }

    /// Returns a copy of this error for another call, without the source.
    pub(crate) fn duplicate(&self) -> Self {
        Error::new(self.0.kind, self.0.message.clone()).charged(self.0.may_have_charged)
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns whether the call may have been executed despite the error: a check may have been charged, or a refund or
    /// reset applied. If this is false, nothing changed.
    pub fn may_have_charged(&self) -> bool {
        self.0.may_have_charged
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.0.kind)
            .field("message", &self.0.message)
            .field("may_have_charged", &self.0.may_have_charged)
            .field("source", &self.0.source)
            .finish()
    }
}

/// Lists the errors of some addresses. Each error appears once, after all addresses that have it.
pub(crate) fn group_by_error<'a>(errors: impl Iterator<Item = (&'a String, &'a String)>) -> String {
    let mut groups: Vec<(Vec<&str>, &String)> = Vec::new();
    for (address, error) in errors {
        match groups.iter_mut().find(|(_, other)| *other == error) {
            Some((addresses, _)) => addresses.push(address),
            None => groups.push((vec![address], error)),
        }
    }
    groups.iter().map(|(addresses, error)| format!("{}: {error}", addresses.join(", "))).collect::<Vec<_>>().join("; ")
}

/// Returns the error for a response whose type does not match its command.
pub(crate) fn unexpected_response(answer: &Answer) -> Error {
    let text = format!(
        "the node sent the wrong type of response ({answer:?}); the call may have been executed; check the node's version"
    );
    Error::new(ErrorKind::Protocol, text).charged(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_pointer_sized() {
        assert_eq!(size_of::<Error>(), size_of::<usize>());
    }

    #[test]
    fn kind_displays_its_name_and_error_its_message() {
        let error = Error::new(ErrorKind::NoLeader, "text").charged(true);
        assert_eq!((error.kind().to_string().as_str(), error.to_string().as_str()), ("no_leader", "text"));
        assert!(error.may_have_charged());
    }
}
