//! [`Reset`] and [`Refund`]: the calls that return units to a limit.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_core::Answer;

use crate::dispatch::Dispatcher;
use crate::error::{Error, unexpected_response};
use crate::queue::frame::Operation;
use crate::telemetry::observe;
use crate::types::charge::Charge;
use crate::types::check_spec::{CheckSpec, Limit};

/// A call that clears a key's usage. Created by [`Client::reset`](crate::Client::reset); nothing is sent until it is
/// awaited.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// client.reset("per-user", "alice").deadline(std::time::Duration::from_secs(5)).await?;
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a reset does nothing until it is awaited"]
pub struct Reset<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    limit: Limit<'a>,
    deadline: Option<Duration>,
}

impl<'a> Reset<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, limit: Limit<'a>) -> Self {
        Reset { dispatcher, limit, deadline: None }
    }

    /// Sets how long to wait for the reset, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(self) -> Result<(), Error> {
        let deadline = self.dispatcher.operation_deadline(self.deadline);
        let mut spec = CheckSpec::from(self.limit);
        spec.validate()?;
        match self.dispatcher.reset(&mut spec, deadline).await?.answer {
            Answer::Done => Ok(()),
            other => Err(unexpected_response(&other)),
        }
    }
}

impl<'a> IntoFuture for Reset<'a> {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("reset", Some(self.limit.policy), self.run())
    }
}

/// A call that returns a charge, and resolves to the number of limits that changed. Created by
/// [`Client::refund`](crate::Client::refund); nothing is sent until it is awaited.
///
/// A charge on several shards is refunded on all of them concurrently. If the refund fails or is canceled, some or all
/// of the charge may remain, which errs on the side of allowing less.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let mut decision = client.check("per-user", "alice").await?;
/// if let Some(charge) = decision.take_charge() {
///     client.refund(charge).deadline(std::time::Duration::from_secs(5)).await?;
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a refund does nothing until it is awaited"]
pub struct Refund<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    charge: Charge,
    deadline: Option<Duration>,
}

impl<'a> Refund<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, charge: Charge) -> Self {
        Refund { dispatcher, charge, deadline: None }
    }

    /// Sets how long to wait for the refund, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(self) -> Result<usize, Error> {
        let dispatcher = self.dispatcher;
        let deadline = dispatcher.operation_deadline(self.deadline);
        let refund =
            async |part| undone(dispatcher.adjust_charge(part, deadline, Operation::Refund(part)).await?.answer);
        // Refund on all shards concurrently, so that an unavailable shard does not block the others.
        let (mut changed, mut failed) = (0, None::<Error>);
        for result in join_all(self.charge.parts.iter().map(refund)).await {
            match (result, &failed) {
                (Ok(more), _) => changed += more,
                (Err(error), Some(first)) if first.may_have_charged() || !error.may_have_charged() => {}
                (Err(error), _) => failed = Some(error),
            }
        }
        match failed {
            Some(error) if changed > 0 => Err(error.charged(true)),
            Some(error) => Err(error),
            None => Ok(changed),
        }
    }
}

impl<'a> IntoFuture for Refund<'a> {
    /// The number of limits that the refund changed.
    type Output = Result<usize, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("refund", None, self.run())
    }
}

/// Returns the number of limits that a refund or settlement changed, according to its response.
pub(crate) fn undone(answer: Answer) -> Result<usize, Error> {
    if quorate_core::planted!(RefundOvertold) && matches!(answer, Answer::Undone(0)) {
        return Ok(1);
    }
    match answer {
        Answer::Undone(changed) => Ok(usize::from(changed)),
        other => Err(unexpected_response(&other)),
    }
}
