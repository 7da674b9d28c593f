//! Decides whether the repeat of a request ID gets its stored answer, or moves on to the ID's successor.
//!
//! Invariants:
//! - A repeat moves on only from an answer that charges nothing, and never will.
//! - Middleware moves on from a denial only if a peek grants the whole call, because it has a bounded number of successors.

use quorate_core::{Micros, Stamp};

use super::to_us;
use crate::v1;
use crate::v1::ended::Cause;

/// The wait to which [`age`] lowers that of a denial, at most. Only a peek can tell whether the denial has lapsed.
const AGED_WAIT_MIN: Micros = Micros(1_000_000);

/// The answer that a repeat has found under its request ID.
#[derive(Clone, Copy, Debug)]
pub enum StoredAnswer<'a> {
    /// A grant.
    Grant {
        /// The grant's end, if it has had one.
        ended: Option<&'a v1::Ended>,
        /// Whether all holders have given it up.
        is_abandoned: bool,
    },
    /// A denial.
    Denial {
        /// Whether no part is charged, or can still be.
        is_finished: bool,
    },
}

/// The treatment of a repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// It gets the stored answer.
    Replay,
    /// It gets the stored denial, with the rest of its wait.
    ReplayAged,
    /// It moves on if a peek grants the whole call, and otherwise gets the peek's denial. If the peek fails, it gets the stored
    /// denial, with the rest of its wait.
    Peek,
    /// It moves on to the ID's successor.
    MoveOn,
}

/// Returns the treatment of an `attempt` that has found `stored`.
pub fn treat_repeat(attempt: v1::Attempt, stored: StoredAnswer<'_>) -> Repeat {
    match stored {
        _ if !attempt.moves_on => Repeat::Replay,
        StoredAnswer::Grant { ended: Some(ended), is_abandoned }
            if ended.is_refunded_in_full() && (is_abandoned || attempt.after_refund) =>
        {
            Repeat::MoveOn
        }
        StoredAnswer::Denial { is_finished: true } if attempt.after_denial => Repeat::MoveOn,
        StoredAnswer::Denial { is_finished: true } if attempt.after_lapsed_denial => Repeat::Peek,
        StoredAnswer::Denial { is_finished: false } if attempt.after_lapsed_denial => Repeat::ReplayAged,
        StoredAnswer::Grant { .. } | StoredAnswer::Denial { .. } => Repeat::Replay,
    }
}

/// Returns whether a new charge would bill nothing twice, after a correction that has left these units `charged`. A refund
/// cannot lower a total that is final.
pub fn is_refunded_in_full(is_refund: bool, charged: &[u64]) -> bool {
    is_refund && charged.iter().all(|units| *units == 0)
}

#[doc(hidden)]
impl v1::Ended {
    /// Returns whether the grant [is refunded in full](is_refunded_in_full).
    pub fn is_refunded_in_full(&self) -> bool {
        is_refunded_in_full(self.cause() == Cause::Refunded, &self.charged)
    }
}

/// Brings a stored `denial` up to date, with the decision of a peek if there is one. Returns whether that has granted the call,
/// which must then move on.
#[must_use]
pub fn refresh_denial(denial: &mut v1::CheckResponse, peeked: Option<v1::CheckResponse>, now: Stamp) -> bool {
    match peeked {
        Some(grant) if grant.allowed => return true,
        Some(current) => *denial = current,
        None => age(denial, now),
    }
    false
}

/// Shortens the waits of a stored `denial` by the time that has passed until `now`.
fn age(denial: &mut v1::CheckResponse, now: Stamp) {
    let elapsed_us =
        |receipt: Option<v1::Receipt>| receipt.map_or(0, |it| to_us(Micros(now.0.saturating_sub(it.stamp_us))));
    let rest = |wait_us: u64, elapsed_us| wait_us.saturating_sub(elapsed_us).max(wait_us.min(to_us(AGED_WAIT_MIN)));
    denial.retry_after_us = denial.retry_after_us.map(|wait_us| rest(wait_us, elapsed_us(denial.receipt)));
    for limit in &mut denial.limits {
        limit.retry_after_us = limit.retry_after_us.map(|wait_us| rest(wait_us, elapsed_us(limit.receipt)));
        limit.reset_after_us = rest(limit.reset_after_us, elapsed_us(limit.receipt));
    }
}
