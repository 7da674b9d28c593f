//! Permits: places under a concurrency limit, which are held while work is in progress.

use std::future::{IntoFuture, pending};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::Floor;

use super::acquire::Acquire;
use super::check::Check;
use crate::dispatch::Dispatcher;
use crate::dispatch::permits::{HeldPermits, Stopwatch};
use crate::error::Error;
use crate::local::fallback::Fallback;
use crate::telemetry::observe;
use crate::types::charge::Charge;
use crate::types::check_spec::CheckSpec;
use crate::types::decision::Decision;

/// A call that resolves to a [`Permit`]. Created by [`Client::permit`](crate::Client::permit) and
/// [`Client::permit_all`](crate::Client::permit_all); nothing is sent until it is awaited.
///
/// # Cancellation
///
/// If the cluster grants the permit after the future was dropped or has timed out, the client releases it.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let permit = client.permit("exports", "acme").wait(std::time::Duration::from_secs(5)).await?;
/// assert!(permit.allowed());
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "no permit is taken until the call is awaited"]
pub struct TakePermit<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    spec: CheckSpec<'a>,
    deadline: Option<Duration>,
    wait: Option<Duration>,
    fallback: Option<Fallback>,
}

impl<'a> TakePermit<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, spec: CheckSpec<'a>) -> Self {
        TakePermit { dispatcher, spec, deadline: None, wait: None, fallback: None }
    }

    /// Sets the units to take under every limit. The default is 1.
    pub fn cost(mut self, units: u64) -> Self {
        self.spec.limits.iter_mut().for_each(|limit| limit.cost = units);
        self
    }

    /// Sets a floor for every limit of this call. See [`Limit::leave`](crate::Limit::leave).
    pub fn leave(mut self, floor: impl Into<Floor>) -> Self {
        self.spec.set_floor(floor.into());
        self
    }

    /// Sets how long to wait for the decision, as [`Check::deadline`] does. It has no effect with [`wait`](Self::wait).
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Waits up to `longest` for a free permit instead of returning a denial, as
    /// [`Client::acquire`](crate::Client::acquire) does.
    pub fn wait(mut self, longest: Duration) -> Self {
        self.wait = Some(longest);
        self
    }

    /// Overrides the fallback for this call. See [`Check::on_unavailable`].
    ///
    /// A permit that failed open holds nothing. One from the local share is renewed and released locally.
    pub fn on_unavailable(mut self, fallback: Fallback) -> Self {
        self.fallback = Some(fallback);
        self
    }

    async fn run(self) -> Result<Permit, Error> {
        let dispatcher = self.dispatcher;
        let (mut decision, asked) = match self.wait {
            Some(longest) => {
                let mut acquire = Acquire::new(dispatcher, self.spec).deadline(longest);
                if let Some(fallback) = self.fallback {
                    acquire = acquire.on_unavailable(fallback);
                }
                acquire.run().await?
            }
            None => {
                let (mut check, asked) = (Check::new(dispatcher, self.spec), Stopwatch::start(dispatcher));
                if let Some(deadline) = self.deadline {
                    check = check.deadline(deadline);
                }
                if let Some(fallback) = self.fallback {
                    check = check.on_unavailable(fallback);
                }
                (check.await?, asked)
            }
        };
        Ok(Permit { held: HeldPermits::take(dispatcher, &mut decision, || asked), decision })
    }
}

impl<'a> IntoFuture for TakePermit<'a> {
    type Output = Result<Permit, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let policy = self.spec.limits.first().map(|limit| limit.policy);
        observe::call("permit", policy, self.run())
    }
}

/// The result of [`Client::permit`](crate::Client::permit): a place under a concurrency limit, or a denial. Look at
/// [`allowed`](Self::allowed) before doing the work.
///
/// A background task renews the permit three times per `ttl`, and releases it when this value is dropped. The same
/// client's next permit is not denied because of that one. If the process dies, the permit ends after its `ttl`. Under a
/// policy that is not a concurrency limit, nothing is held and the charge stays.
///
/// # Examples
///
/// Stop the work if the permit is lost, so that the limit holds through an outage:
///
/// ```
/// # async fn export() {}
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// let permit = client.permit("exports", "acme").await?;
/// if permit.allowed() {
///     tokio::select! {
///         () = export() => {}
///         () = permit.lost() => eprintln!("the export was stopped"),
///     }
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a permit is released when it is dropped; look at `allowed`, and keep it during the work"]
pub struct Permit {
    decision: Decision,
    held: Option<HeldPermits>,
}

impl Permit {
    /// Returns a permit that only keeps `held`.
    #[cfg(feature = "tower")]
    pub(crate) fn holding(held: HeldPermits) -> Permit {
        Permit { decision: Decision { allowed: true, ..Decision::default() }, held: Some(held) }
    }

    /// Returns whether the permit was granted.
    pub fn allowed(&self) -> bool {
        self.decision.allowed
    }

    /// Returns the full decision. For a denial, `retry_after` is the time until enough permits expire, and a release
    /// can help sooner.
    pub fn decision(&self) -> &Decision {
        &self.decision
    }

    /// Returns whether there is anything to release: the call was granted under a concurrency limit.
    pub fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Returns whether the cluster may have stopped counting the permit, so that another caller can get its place.
    ///
    /// That happens if no renewal succeeded for a whole `ttl`. It also happens if the key was reset or the policy was
    /// replaced, which the next renewal finds out. A permit that holds nothing is never lost.
    pub fn is_lost(&self) -> bool {
        self.held.as_ref().is_some_and(HeldPermits::is_lost)
    }

    /// Resolves once the permit [is lost](Self::is_lost).
    pub async fn lost(&self) {
        match &self.held {
            Some(held) => held.lost().await,
            None => pending().await,
        }
    }

    /// Releases the permit like dropping it does, but lets the caller wait for the result.
    pub fn release(self) -> Release {
        Release { held: self.held, deadline: None }
    }

    /// Like [`release`](Self::release), but does not wait through a known outage.
    ///
    /// # Errors
    /// Fails if the release has failed, or goes on in the background.
    #[doc(hidden)]
    pub async fn release_or_detach(self) -> Result<usize, Error> {
        match self.held {
            Some(held) => held.release_or_detach().await,
            None => Ok(0),
        }
    }
}

/// A call that releases a permit, and resolves to the number of its limits that still counted it. Created by
/// [`Permit::release`]. If it is dropped, the permit is released in the background.
#[derive(Debug)]
#[must_use = "await the release to learn its result, or drop the permit instead"]
pub struct Release {
    held: Option<HeldPermits>,
    deadline: Option<Duration>,
}

impl Release {
    /// Sets how long to wait for the release, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl IntoFuture for Release {
    type Output = Result<usize, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        observe::call("release", None, async move {
            match self.held {
                Some(held) => held.release(self.deadline).await,
                None => Ok(0),
            }
        })
    }
}

/// A call that renews the permits of a [`Charge`], and resolves to the number of them that still counted. Created by
/// [`Client::renew`](crate::Client::renew); nothing is sent until it is awaited.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// if let Some(charge) = client.check("exports", "acme").await?.take_charge() {
///     assert_eq!(client.renew(&charge).await?, 1);
///     client.refund(charge).await?;
/// }
/// # Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Debug)]
#[must_use = "a renewal does nothing until it is awaited"]
pub struct Renew<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    charge: &'a Charge,
    deadline: Option<Duration>,
}

impl<'a> Renew<'a> {
    pub(crate) fn new(dispatcher: &'a Arc<Dispatcher>, charge: &'a Charge) -> Self {
        Renew { dispatcher, charge, deadline: None }
    }

    /// Sets how long to wait for the renewal, counted from when it is awaited. The default is three seconds, or the
    /// client's deadline if that is longer.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }
}

impl<'a> IntoFuture for Renew<'a> {
    type Output = Result<usize, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Renew { dispatcher, charge, deadline } = self;
        observe::call(
            "renew",
            None,
            async move { dispatcher.renew(charge, dispatcher.operation_deadline(deadline)).await },
        )
    }
}
