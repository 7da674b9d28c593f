//! [`Adjust`]: records usage after the fact, or gives it back.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::{Answer, Cost};

use crate::dispatch::Dispatcher;
use crate::dispatch::adjust::KeyChange;
use crate::dispatch::request::Request;
use crate::error::{Error, unexpected_response};
use crate::telemetry::observe;
use crate::time::to_duration;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::request::RequestId;
use crate::types::results::Adjusted;

/// A call that changes a key's usage without checking its limit. Created by [`Client::adjust`](crate::Client::adjust);
/// nothing is sent until it is awaited.
///
/// The client's retries apply it only once. No fallback applies. After an error that [may have
/// charged](Error::may_have_charged), or after dropping the future, a second call may adjust twice, unless both have
/// one [request ID](Self::request_id).
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// client.adjust("llm-tokens", "acme", -500).deadline(std::time::Duration::from_secs(30)).await?;
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "an adjustment does nothing until it is awaited"]
pub struct Adjust<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    limit: Limit<'a>,
    units: i64,
    deadline: Option<Duration>,
    fails_fast: bool,
    request: Option<RequestId>,
}

impl<'a> Adjust<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, limit: Limit<'a>, units: i64) -> Self {
        Adjust { dispatcher, limit, units, deadline: None, fails_fast: false, request: None }
    }

    /// Sets a caller-supplied window, in case the adjustment starts one. See [`Limit::window`].
    pub fn window(self, length: Duration) -> Self {
        Adjust { limit: self.limit.window(length), ..self }
    }

    /// Sets how long to wait for the adjustment, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer. Once an outage has outlasted the default, calls that have it fail at once.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Makes the adjustment fail at once while its shard's circuit breaker is open, as a check does. Use this if a request
    /// waits for it.
    pub fn fail_fast(self) -> Self {
        Adjust { fails_fast: true, ..self }
    }

    /// Makes the adjustment safe to repeat from any process: see [`RequestId`]. Its default deadline is then five seconds.
    pub fn request_id(self, id: impl Into<RequestId>) -> Self {
        Adjust { request: Some(id.into()), ..self }
    }

    async fn run(self) -> Result<Adjusted, Error> {
        let is_retry = self.request.as_ref().is_some_and(|id| id.is_retry);
        self.send().await.map_err(|error| if is_retry { error.after_earlier_attempt() } else { error })
    }

    async fn send(self) -> Result<Adjusted, Error> {
        let (units, deadline) = (self.units, self.dispatcher.operation_deadline(self.deadline));
        if Cost::new(units.unsigned_abs()).is_none() {
            let text = format!("cannot adjust by {units} units: the maximum is {} in either direction", Cost::MAX);
            return Err(Error::invalid(text));
        }
        let mut spec = CheckSpec::from(self.limit);
        spec.validate()?;
        if self.fails_fast
            && let Some(error) = self.dispatcher.breaker_error(&spec)
        {
            return Err(error);
        }
        if let Some(id) = self.request {
            if self.dispatcher.engine.close.is_closed() {
                return Err(Error::closed());
            }
            return Request::new(self.dispatcher.unary(self.deadline), id).adjust(spec.limits.remove(0), units).await;
        }
        if let Some(error) = self.dispatcher.operation_outage([spec.limits[0].key.as_bytes()], self.deadline) {
            return Err(error);
        }
        let result = self.dispatcher.change_key(&mut spec, KeyChange::Adjust(units), deadline).await?;
        let Answer::Decision(decision) = &result.answer else { return Err(unexpected_response(&result.answer)) };
        let after = decision.limits.first();
        Ok(Adjusted {
            limit: after.map_or(u64::MAX, |after| after.limit),
            remaining: after.map_or(u64::MAX, |after| after.remaining),
            used: after.map_or(0, |after| after.used()),
            credits: after.and_then(|after| after.credits()),
            given_back: decision.given_back(),
            reset_after: after.map_or(Duration::ZERO, |after| to_duration(after.reset_after)),
            receipt: result.receipt,
            replayed: false,
        })
    }
}

impl<'a> IntoFuture for Adjust<'a> {
    type Output = Result<Adjusted, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("adjust", Some(self.limit.policy), self.run())
    }
}
