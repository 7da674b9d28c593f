//! The results of calls, other than a plain decision.

use std::time::{Duration, SystemTime};

use quorate_core::Receipt;

use super::decision::Decision;

/// The right to correct one grant. Only the principal that got it can use it, from any process.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Handle {
    /// Opaque text of at most 4,096 characters: letters, digits, `-` and `_`.
    pub text: String,
    /// The time, by the cluster's clock, from which the handle is refused.
    pub expires_at: SystemTime,
}

/// The result of a check.
#[derive(Debug)]
#[must_use = "the check may have been denied: look at `decision.allowed`"]
#[non_exhaustive]
pub struct Checked {
    /// The decision. [`Client::refund`](crate::Client::refund) takes it if the check had a request ID or was refundable.
    pub decision: Decision,
    /// The handle for a refund, if the check was refundable and is allowed. It expires after 10 minutes.
    pub refund: Option<Handle>,
    /// The handle of the permits, if the check has a concurrency limit and is allowed. It expires 24 hours after the
    /// permits would without a renewal.
    pub permit: Option<Handle>,
}

/// The result of a reservation.
#[derive(Debug)]
#[must_use = "a reservation that is neither settled nor refunded stays charged"]
#[non_exhaustive]
pub struct Reserved {
    /// The decision.
    pub decision: Decision,
    /// The handle for one settlement or refund, if the reservation is allowed. It expires with the reservation.
    pub handle: Option<Handle>,
}

/// The result of renewing permits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renewed {
    /// Whether all permits of the handle were still held.
    pub held: bool,
    /// If they were, a handle for the same permits that expires later. The previous one stays valid.
    pub handle: Option<Handle>,
}

/// A key's allowance after an [adjustment](crate::Client::adjust).
#[derive(Clone, Copy, Debug, Eq)]
#[non_exhaustive]
pub struct Adjusted {
    /// The size of the key's limit, or [`u64::MAX`] if none applies.
    pub limit: u64,
    /// The units that the key has left, or [`u64::MAX`] if no limit applies. It is 0 for a key in debt.
    pub remaining: u64,
    /// The units that count. See [`LimitDecision::used`](crate::LimitDecision::used).
    pub used: u64,
    /// The key's balance. See [`LimitDecision::credits`](crate::LimitDecision::credits).
    pub credits: Option<i64>,
    /// The units that a negative adjustment has given back. That is less than asked if the key's usage was lower, as after
    /// the end of its window. It is `None` for other adjustments.
    pub given_back: Option<u64>,
    /// The time until the key has fully recovered if nothing else is charged.
    pub reset_after: Duration,
    /// The adjustment's position in the shard's log, and its timestamp.
    pub receipt: Receipt,
    /// Whether this is the stored answer to a [request ID](crate::Adjust::request_id).
    pub replayed: bool,
}

/// A replay equals the first answer.
impl PartialEq for Adjusted {
    fn eq(&self, other: &Self) -> bool {
        let answer = |one: &Adjusted| (one.limit, one.remaining, one.used, one.credits, one.reset_after, one.receipt);
        answer(self) == answer(other) && self.given_back == other.given_back
    }
}

/// The result of [`Settle::outcome`](crate::Settle::outcome). It describes the limit that has the least remaining, and is not fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Settled {
    /// The number of limits that the settlement changed.
    pub changed: usize,
    /// The size of the limit. This and the next two are `None` if no limit applies, or its state could not be read.
    pub limit: Option<u64>,
    /// The units that the key has left.
    pub remaining: Option<u64>,
    /// The units that count. See [`LimitDecision::used`](crate::LimitDecision::used).
    pub used: Option<u64>,
    /// The time until the key has fully recovered if nothing else is charged.
    pub reset_after: Duration,
}

impl Settled {
    /// Adds the state of a limit, whose size is [`u64::MAX`] if the key is only counted.
    pub(crate) fn with_state(self, limit: u64, remaining: u64, used: u64, reset_after: Duration) -> Settled {
        let limit = Some(limit).filter(|limit| *limit != u64::MAX);
        Settled { limit, remaining: limit.and(Some(remaining)), used: Some(used), reset_after, ..self }
    }
}
