//! [`Reset`] and [`Refund`]: the calls that return units to a limit.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::Answer;
use smallvec::SmallVec;

use crate::dispatch::Dispatcher;
use crate::dispatch::adjust::KeyChange;
use crate::error::{Error, unexpected_response};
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
    force: bool,
    deadline: Option<Duration>,
}

impl<'a> Reset<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, limit: Limit<'a>) -> Self {
        Reset { dispatcher, limit, force: false, deadline: None }
    }

    /// Sets whether recorded usage is cleared too, which takes it off the invoice. By default, the reset of a key that has
    /// any fails with [`NeedsForce`](crate::ErrorKind::NeedsForce).
    pub fn force(mut self, force: bool) -> Self {
        self.force = force;
        self
    }

    /// Sets how long to wait for the reset, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Runs the reset, and resolves to whether the key had any usage or a block. If it had none, the key is often
    /// spelled differently from the one that is being denied. The result is `None` if the node does not tell.
    ///
    /// # Errors
    /// Same as awaiting the reset itself.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// assert_eq!(client.reset("per-user", "nobody").had_state().await?, Some(false));
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub async fn had_state(self) -> Result<Option<bool>, Error> {
        Ok(self.outcome().await?.had_state)
    }

    /// Runs the reset, and resolves to what it has discarded.
    ///
    /// # Errors
    /// Same as awaiting the reset itself.
    pub async fn outcome(self) -> Result<ResetOutcome, Error> {
        self.start().await
    }

    /// Keeps the call from being compiled in each crate that awaits it.
    #[inline(never)]
    fn start(self) -> BoxFuture<'a, Result<ResetOutcome, Error>> {
        observe::call("reset", Some(self.limit.policy), self.run())
    }

    async fn run(self) -> Result<ResetOutcome, Error> {
        let deadline = self.dispatcher.operation_deadline(self.deadline);
        let mut spec = CheckSpec::from(self.limit);
        spec.validate()?;
        let answer =
            self.dispatcher.change_key(&mut spec, KeyChange::Reset { force: self.force }, deadline).await?.answer;
        let had_state = match answer {
            Answer::Decision(_) => Some(true),
            Answer::Undone(changed) => Some(changed > 0),
            Answer::Done => None,
            other => return Err(unexpected_response(&other)),
        };
        Ok(ResetOutcome { had_state, cleared: answer.cleared() })
    }
}

/// The result of [`Reset::outcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResetOutcome {
    /// The result of [`Reset::had_state`].
    pub had_state: Option<bool>,
    /// The recorded total that was cleared, and that no invoice will have. `None` if there was none.
    pub cleared: Option<u64>,
}

impl<'a> IntoFuture for Reset<'a> {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.start().await.map(drop) })
    }
}

/// A call that returns a charge, and resolves to the number of limits that changed. Created by
/// [`Client::refund`](crate::Client::refund); nothing is sent until it is awaited.
///
/// A charge on several shards is refunded on all of them concurrently. If the refund fails, some or all of the
/// charge may remain, which errs on the side of allowing less. Once it has started, dropping the future does not stop it.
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
    is_rollback: bool,
}

impl<'a> Refund<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, charge: Charge) -> Self {
        Refund { dispatcher, charge, deadline: None, is_rollback: false }
    }

    /// Makes this the rollback of a request that was not admitted.
    #[doc(hidden)]
    pub fn rollback(mut self) -> Self {
        self.is_rollback = true;
        self
    }

    /// Sets how long to wait for the refund, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn run(self) -> Result<usize, Error> {
        let Refund { dispatcher, charge, deadline, is_rollback } = self;
        let keys: SmallVec<_> = charge.parts.iter().map(|part| part.key().into()).collect();
        let start = |deadline| {
            let dispatcher = Arc::clone(dispatcher);
            let refund = async move {
                match &charge.stored {
                    Some(stored) => dispatcher.refund_stored(stored, deadline).await,
                    None => dispatcher.refund(&charge, is_rollback, dispatcher.operation_deadline(deadline)).await,
                }
            };
            observe::call("refund", None, refund)
        };
        if deadline.is_some() || keys.is_empty() {
            return dispatcher.background_refunds.complete(start(deadline)).await;
        }
        dispatcher.complete_correction(keys, |time| start(Some(time))).await
    }
}

impl<'a> IntoFuture for Refund<'a> {
    /// The number of limits that the refund changed.
    type Output = Result<usize, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
