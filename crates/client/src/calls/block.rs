//! [`Block`]: locks a key out for a time.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::caps::SPAN_MAX_US;
use quorate_core::{Answer, Micros};

use crate::dispatch::Dispatcher;
use crate::dispatch::adjust::KeyChange;
use crate::error::{Error, unexpected_response};
use crate::telemetry::observe;
use crate::time::{to_duration, to_micros};
use crate::types::check_spec::{CheckSpec, Limit};

/// A call that blocks a key, and resolves to the time until its block ends. That is zero if the policy is not enforced.
/// Created by [`Client::block`](crate::Client::block); nothing is sent until it is awaited.
#[derive(Debug)]
#[must_use = "a block does nothing until it is awaited"]
pub struct Block<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    limit: Limit<'a>,
    duration: Duration,
    deadline: Option<Duration>,
}

impl<'a> Block<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, limit: Limit<'a>, duration: Duration) -> Self {
        Block { dispatcher, limit, duration, deadline: None }
    }

    /// Sets how long to wait for the response, counted from when the call is awaited. The default is three seconds, or
    /// the client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(self) -> Result<Duration, Error> {
        let (duration, deadline) = (block_length(self.duration)?, self.dispatcher.operation_deadline(self.deadline));
        let mut spec = CheckSpec::from(self.limit);
        spec.validate()?;
        if let Some(error) = self.dispatcher.operation_outage([spec.limits[0].key.as_bytes()], self.deadline) {
            return Err(error);
        }
        let answer = self.dispatcher.change_key(&mut spec, KeyChange::Block(duration), deadline).await?.answer;
        let Answer::Decision(decision) = &answer else { return Err(unexpected_response(&answer)) };
        let Some(rest) = decision.limits.first().and_then(|limit| limit.retry_after) else { return Ok(Duration::ZERO) };
        self.dispatcher.lock_out(&spec.limits[0], to_duration(rest));
        Ok(to_duration(rest))
    }
}

impl<'a> IntoFuture for Block<'a> {
    type Output = Result<Duration, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("block", Some(self.limit.policy), self.run())
    }
}

/// Validates the length of a block.
pub(crate) fn block_length(duration: Duration) -> Result<Micros, Error> {
    let length = Some(to_micros(duration)).filter(|length| length.0 <= SPAN_MAX_US);
    length.ok_or_else(|| Error::invalid(format!("cannot block a key for {duration:?}: the maximum is 366 days")))
}
