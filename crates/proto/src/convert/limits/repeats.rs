//! Decides whether the repeat of a request ID gets its stored answer, or moves on to the ID's successor.
//!
//! Invariant: a repeat moves on only from an answer that charges nothing, and never will.

use quorate_core::{Decision, Receipt, Stamp};

use crate::v1;
use crate::v1::ended::Cause;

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
        /// Whether each denied part [has lapsed](has_lapsed).
        has_lapsed: bool,
    },
}

/// Returns whether `attempt` moves on from `stored`.
pub fn moves_on(attempt: v1::Attempt, stored: StoredAnswer<'_>) -> bool {
    attempt.moves_on
        && match stored {
            StoredAnswer::Grant { ended, is_abandoned } => {
                ended.is_some_and(v1::Ended::is_refunded_in_full) && (is_abandoned || attempt.after_refund)
            }
            StoredAnswer::Denial { is_finished, has_lapsed } => {
                is_finished && (attempt.after_denial || (attempt.after_lapsed_denial && has_lapsed))
            }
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

/// Returns whether the `retry_after` of one shard's `denial` has passed at that shard's time `now`.
pub fn has_lapsed(denial: &Decision, receipt: &Receipt, now: Stamp) -> bool {
    denial.retry_after.is_some_and(|wait| receipt.stamp.saturating_add(wait) <= now)
}
