//! The one loop in which unary calls fail over. It tries the endpoints in rounds; the [`Attempts`] of each kind of call
//! say how to reach them.
//!
//! Invariant: a call that is not idempotent is never sent again after an attempt that may have been executed.

use std::time::Duration;

use rand::TryRng as _;
use rand::rngs::SysRng;
use tokio::time::{Instant, sleep_until};

use crate::backoff::Jitter;
use crate::caps;
use crate::error::Error;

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
}

/// The outcome of one step of a call, other than a final error.
pub(crate) enum Step<T> {
    Answered(T),
    /// An attempt has failed, and another endpoint may succeed.
    Failed,
    /// Every endpoint has failed. The next step starts another round.
    RoundEnded {
        /// If false, the call ends after a few rounds instead of at its deadline, so that a wrong endpoint fails quickly.
        is_worth_waiting: bool,
    },
}

/// The attempts of one call.
pub(crate) trait Attempts {
    type Answer;

    fn failover(&mut self) -> &mut Failover;

    /// Waits for the next attempt to finish. Fails if the call must end.
    fn step(&mut self) -> impl Future<Output = Result<Step<Self::Answer>, Error>> + Send;

    /// Returns the error of a call that no endpoint has completed.
    fn error(&self) -> Error;

    /// Returns a random backoff after `failures` consecutive failures.
    fn backoff(&self, failures: u32) -> Duration {
        random_backoff(failures)
    }
}

/// Makes attempts until one succeeds, an error is final, a repeat is not safe, or the deadline passes.
pub(crate) async fn fail_over<A: Attempts>(attempts: &mut A) -> Result<A::Answer, Error> {
    loop {
        let is_worth_waiting = match attempts.step().await? {
            Step::Answered(answer) => return Ok(answer),
            Step::Failed if attempts.failover().may_retry() => continue,
            Step::Failed => return Err(attempts.error()),
            Step::RoundEnded { is_worth_waiting } => is_worth_waiting,
        };
        attempts.failover().rounds += 1;
        let Failover { rounds, deadline, .. } = *attempts.failover();
        let retry_at = Instant::now() + attempts.backoff(rounds + 3);
        if retry_at >= deadline || (!is_worth_waiting && rounds >= caps::UNANSWERED_ROUNDS) {
            return Err(attempts.error());
        }
        sleep_until(retry_at).await;
    }
}

pub(crate) fn random_backoff(failures: u32) -> Duration {
    Jitter::seeded(SysRng.try_next_u64().unwrap_or_default()).backoff(failures)
}

/// Returns an idempotency key that no other call has.
pub(crate) fn random_key() -> Result<String, Error> {
    let mut bytes = [0; 16];
    SysRng.try_fill_bytes(&mut bytes).map_err(|why| {
        Error::invalid(format!("cannot generate an idempotency key ({why}); nothing was changed; pass a key"))
    })?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}
