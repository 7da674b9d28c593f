//! Retries of commands that were certainly not executed: after the routes change, or after a backoff if the shard was
//! overloaded.
//!
//! An overloaded shard rejects commands immediately, and the client normally passes that error straight to the caller,
//! because retries would prolong the overload. Only two kinds of call retry, with exponential backoff and full jitter:
//! checks whose own deadline leaves more time than the slow-call threshold, and calls that no request is blocked on, such as
//! refunds.

use std::sync::PoisonError;
use std::time::Duration;

use quorate_core::CommandResult;
use tokio::time::{Instant, sleep};

use super::Dispatcher;
use crate::error::Error;
use crate::queue::outcome::{Failure, Outcome};
use crate::telemetry::observe;
use crate::types::check_spec::CheckSpec;

/// The retry state of one call.
pub(crate) struct RetryState<'a> {
    dispatcher: &'a Dispatcher,
    deadline: Instant,
    /// An overload rejection is not retried if no more than this much time is left.
    fail_fast_margin: Duration,
    rejections: u32,
    /// The routes version at the start of the last attempt.
    routes_version: u64,
}

impl<'a> RetryState<'a> {
    /// Returns the state for a check, which retries an overload rejection only while it has more time left than the
    /// slow-call threshold, and never under a default deadline.
    pub(crate) fn for_check(dispatcher: &'a Dispatcher, spec: &CheckSpec<'_>, deadline: Instant) -> RetryState<'a> {
        let fail_fast_margin =
            if spec.outwaits_election { Duration::MAX } else { dispatcher.engine.slow_call_threshold.get() };
        RetryState { fail_fast_margin, ..RetryState::for_operation(dispatcher, deadline) }
    }

    /// Returns the state for a call that no request is blocked on. It retries overload rejections until its deadline.
    pub(crate) fn for_operation(dispatcher: &'a Dispatcher, deadline: Instant) -> RetryState<'a> {
        RetryState { dispatcher, deadline, fail_fast_margin: Duration::ZERO, rejections: 0, routes_version: 0 }
    }

    /// Records the current routes version. Call this before each attempt.
    pub(crate) fn start_attempt(&mut self) {
        self.routes_version = self.dispatcher.routes_version();
    }

    /// Waits until the next attempt may start, or returns the call's final error.
    pub(crate) async fn wait_for_retry(&mut self, failure: Failure) -> Result<(), Error> {
        if let Some(backoff) = self.plan_retry(failure).await? {
            sleep(backoff).await;
        }
        Ok(())
    }

    /// Waits until it is certain that there will be another attempt, and returns the backoff, if any, that the caller
    /// must sleep first. Returns the call's final error if there will be none.
    pub(crate) async fn plan_retry(&mut self, failure: Failure) -> Result<Option<Duration>, Error> {
        let backoff = match failure {
            Failure::Final(error) => return Err(error),
            Failure::StaleRoute(error) => {
                self.dispatcher.wait_for_new_routes(self.routes_version, self.deadline, error).await?;
                None
            }
            Failure::Overloaded(error) => Some(self.overload_backoff(error)?),
        };
        observe::retried();
        Ok(backoff)
    }

    fn overload_backoff(&mut self, error: Error) -> Result<Duration, Error> {
        self.rejections = self.rejections.saturating_add(1);
        let backoff = self.dispatcher.backoff(self.rejections);
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left <= self.fail_fast_margin.max(backoff) { Err(error) } else { Ok(backoff) }
    }
}

impl Dispatcher {
    /// Returns a random backoff after `failures` consecutive failures.
    pub(crate) fn backoff(&self, failures: u32) -> Duration {
        self.engine.jitter.lock().unwrap_or_else(PoisonError::into_inner).backoff(failures)
    }

    /// Returns `Ok` with the final error if a check should give up after `failure`, and gives `failure` back if the
    /// check should retry.
    pub(crate) fn give_up_or_retry(
        &self,
        spec: &CheckSpec<'_>,
        deadline: Instant,
        failure: Failure,
    ) -> Result<Error, Failure> {
        match failure {
            Failure::Final(error) => Ok(error),
            Failure::Overloaded(error) if spec.outwaits_election || !self.has_long_deadline(deadline) => Ok(error),
            retryable => Err(retryable),
        }
    }

    /// Returns whether `deadline` is further away than the slow-call threshold. Such a check retries overload
    /// rejections and is queued even while the circuit breaker is open.
    pub(crate) fn has_long_deadline(&self, deadline: Instant) -> bool {
        deadline > Instant::now() + self.engine.slow_call_threshold.get()
    }
}

/// Calls `submit` repeatedly, as `retry` allows, until there is a response or a final error.
pub(super) async fn retry_until_final<F: Future<Output = Outcome>>(
    mut retry: RetryState<'_>,
    mut submit: impl FnMut() -> Result<F, Failure>,
) -> Result<CommandResult, Error> {
    loop {
        retry.start_attempt();
        let outcome = match submit() {
            Ok(outcome) => outcome.await,
            Err(failure) => Err(failure),
        };
        match outcome {
            Ok(answer) => return Ok(*answer),
            Err(failure) => retry.wait_for_retry(failure).await?,
        }
    }
}
