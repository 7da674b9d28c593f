//! Retries of commands that were certainly not executed: after the routes change, or after a backoff if the shard was
//! overloaded.
//!
//! An overloaded shard rejects commands immediately, and the client normally passes that error straight to the caller,
//! because retries would prolong the overload. Only two kinds of call retry, with exponential backoff and full jitter:
//! checks that have more time left than the slow-call threshold, and calls that no request is blocked on, such as
//! refunds.

use std::sync::PoisonError;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::Inner;
use crate::error::Error;
use crate::observe;
use crate::queue::Failure;

/// The retry state of one call.
pub(crate) struct Again<'a> {
    inner: &'a Inner,
    deadline: Instant,
    /// An overload rejection is not retried if no more than this much time is left.
    hurry: Duration,
    refusals: u32,
    /// The routes version at the start of the last attempt.
    seen: u64,
}

impl<'a> Again<'a> {
    /// Returns the state for a check, which retries an overload rejection only while it has more time left than the
    /// slow-call threshold.
    pub(crate) fn check(inner: &'a Inner, deadline: Instant) -> Again<'a> {
        Again { inner, deadline, hurry: inner.shared.patience.get(), refusals: 0, seen: 0 }
    }

    /// Returns the state for a call that no request is blocked on. It retries overload rejections until its deadline.
    pub(crate) fn operation(inner: &'a Inner, deadline: Instant) -> Again<'a> {
        Again { hurry: Duration::ZERO, ..Again::check(inner, deadline) }
    }

    /// Records the current routes version. Call this before each attempt.
    pub(crate) fn attempt(&mut self) {
        self.seen = self.inner.changes();
    }

    /// Waits until the next attempt may start, or returns the call's final error.
    pub(crate) async fn after(&mut self, failure: Failure) -> Result<(), Error> {
        if let Some(pause) = self.next(failure).await? {
            sleep(pause).await;
        }
        Ok(())
    }

    /// Waits until it is certain that there will be another attempt, and returns the backoff, if any, that the caller
    /// must sleep first. Returns the call's final error if there will be none.
    pub(crate) async fn next(&mut self, failure: Failure) -> Result<Option<Duration>, Error> {
        let pause = match failure {
            Failure::Final(error) => return Err(error),
            Failure::Moved(error) => {
                self.inner.changed_since(self.seen, self.deadline, error).await?;
                None
            }
            Failure::Refused(error) => Some(self.pause(error)?),
        };
        observe::asked_again();
        Ok(pause)
    }

    fn pause(&mut self, error: Error) -> Result<Duration, Error> {
        self.refusals = self.refusals.saturating_add(1);
        let chance = &self.inner.shared.chance;
        let pause = chance.lock().unwrap_or_else(PoisonError::into_inner).wait(self.refusals);
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left <= self.hurry.max(pause) { Err(error) } else { Ok(pause) }
    }
}

impl Inner {
    /// Returns `Ok` with the final error if a check should give up after `failure`, and gives `failure` back if the
    /// check should retry.
    pub(crate) fn given_up(&self, deadline: Instant, failure: Failure) -> Result<Error, Failure> {
        match failure {
            Failure::Final(error) => Ok(error),
            Failure::Refused(error) if !self.is_patient(deadline) => Ok(error),
            again => Err(again),
        }
    }

    /// Returns whether `deadline` is further away than the slow-call threshold. Such a check retries overload
    /// rejections and is queued even while the circuit breaker is open.
    pub(crate) fn is_patient(&self, deadline: Instant) -> bool {
        deadline > Instant::now() + self.shared.patience.get()
    }
}
