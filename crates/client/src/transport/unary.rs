//! The failover of a unary call. The call tries its endpoints in rounds, and [`Failover`] decides whether it goes on.

use std::time::Duration;

use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::time::{Instant, sleep_until};

use crate::backoff::Jitter;
use crate::caps;

/// The effect of executing a call twice, which determines whether it may be hedged or retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// The call changes nothing.
    ReadOnly,
    /// Executing the call twice has the same effect as executing it once.
    Idempotent,
    /// A second execution fails or has a different effect.
    NonIdempotent,
}

/// The retry state of one call.
pub(crate) struct Failover {
    pub(crate) idempotency: Idempotency,
    pub(crate) deadline: Instant,
    /// Whether an attempt may have taken effect even though it failed.
    pub(crate) may_have_run: bool,
    rounds: u32,
}

impl Failover {
    pub(crate) fn new(idempotency: Idempotency, timeout: Duration) -> Failover {
        Failover { idempotency, deadline: Instant::now() + timeout, may_have_run: false, rounds: 0 }
    }

    /// Records a failed attempt that the node may have executed.
    pub(crate) fn record_unknown_outcome(&mut self) {
        self.may_have_run |= self.idempotency != Idempotency::ReadOnly;
    }

    /// Returns whether the call may be sent again.
    pub(crate) fn may_retry(&self) -> bool {
        !(self.may_have_run && self.idempotency == Idempotency::NonIdempotent)
    }

    /// Backs off after a failed round, or returns false if the call must give up. If no node responds, that is after a
    /// few rounds instead of at the deadline, so that the caller learns it quickly.
    pub(crate) async fn next_round(&mut self, any_node_responded: bool) -> bool {
        self.rounds += 1;
        let backoff = Jitter::seeded(SysRng.try_next_u64().unwrap_or_default()).backoff(self.rounds + 3);
        let retry_at = Instant::now() + backoff;
        if retry_at >= self.deadline || (!any_node_responded && self.rounds >= caps::UNANSWERED_ROUNDS) {
            return false;
        }
        sleep_until(retry_at).await;
        true
    }
}
