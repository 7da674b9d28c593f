//! [`Client`]: the public handle. Its methods build the futures in `calls`, which do their work through the dispatcher.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::{Amounts, PolicyDef, PolicyDefs, ShardId};

use crate::calls::acquire::Acquire;
use crate::calls::adjust::Adjust;
use crate::calls::block::Block;
use crate::calls::check::Check;
use crate::calls::check_many::CheckMany;
use crate::calls::operations::{Refund, Reset};
use crate::calls::permit::{Renew, TakePermit};
use crate::calls::report;
use crate::calls::reservation::Reserve;
use crate::calls::settle::Settle;
use crate::dispatch::Dispatcher;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::local::fallback::FallbackOptions;
use crate::telemetry::observe;
use crate::types::charge::Charge;
use crate::types::check_spec::{CheckSpec, Limit, limit};
use crate::types::decision::Decision;
use crate::types::topology::Topology;

/// A client of a Quorate cluster.
///
/// Create one with [`Client::builder`] when your service starts, and clone it wherever it is needed. Cloning is cheap:
/// clones share their connections, sessions and topology. Concurrent calls are automatically batched into few messages.
///
/// The background tasks stop when any clone is [closed](Self::close), or when the last clone is dropped and its
/// background refunds and leases have finished.
///
/// # Examples
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use quorate_client::Client;
/// let client = Client::builder().endpoints(["127.0.0.1:7600"]).connect().await?;
/// if client.check("per-user", "alice").cost(3).await?.allowed {
///     // serve alice
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) dispatcher: Arc<Dispatcher>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&*self.dispatcher, f)
    }
}

impl Client {
    /// Checks `key` against the limit of `policy`, and charges the limit if the request is allowed.
    ///
    /// The key identifies who or what is limited, such as a user ID, and must be 1 to 1024 bytes long. If it contains a
    /// *hash tag* in `{braces}`, only the tag determines the key's shard. The [cost](Check::cost) is 1 unless set.
    ///
    /// A denial is not an error: look at [`Decision::allowed`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").cost(3).await?;
    /// if !decision.allowed {
    ///     println!("too many requests; retry in {:?}", decision.retry_after);
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn check<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Check<'a> {
        Check::new(&self.dispatcher, limit(policy, key).into())
    }

    /// Checks 1 to 16 limits together. Either all of them allow the request and are charged, or none is charged.
    ///
    /// If all keys belong to one shard, the check is a single atomic command. To guarantee that, give the keys a common
    /// hash tag in braces, as in `{acme}` and `{acme}/7`.
    ///
    /// If the keys belong to several shards, the shards are charged concurrently, with leaky buckets last. If one shard
    /// denies, the other charges are refunded before the denial is returned, or in the background if the deadline
    /// passes or the future is dropped first. Until then those charges can cause other checks to be denied, and they
    /// remain if this process dies. No limit is ever exceeded.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::limit;
    /// let decision = client.check_all([limit("tenant", "{acme}"), limit("user", "{acme}/7").cost(2)]).await?;
    /// # drop(decision); Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn check_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> Check<'a> {
        Check::new(&self.dispatcher, limits.into_iter().collect())
    }

    /// Runs many independent checks, at a lower cost than awaiting them one by one. Each is decided separately, and the
    /// results are in the order of `checks`.
    ///
    /// If there are more than 16,384 checks, all of them fail. A check whose shard's queue is full fails as
    /// [overloaded](crate::ErrorKind::Overloaded).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::limit;
    /// for result in client.check_many([limit("per-user", "alice"), limit("per-user", "bob").cost(2)]).await {
    ///     println!("{}", result?.allowed);
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn check_many<'a, Q: Into<CheckSpec<'a>>>(&'a self, checks: impl IntoIterator<Item = Q>) -> CheckMany<'a> {
        CheckMany::new(&self.dispatcher, checks.into_iter().map(Into::into).collect())
    }

    /// Returns what `read` finds in the policy `name`, or `None` if it is not in this client's policy set.
    #[doc(hidden)]
    pub fn with_policy<T>(&self, name: &str, read: impl FnOnce(&PolicyDef) -> T) -> Option<T> {
        self.dispatcher.with_policy(name, read)
    }

    /// Returns whether this machine has kept the policies from an earlier process.
    #[doc(hidden)]
    pub fn has_remembered_policies(&self) -> bool {
        self.dispatcher.fallbacks.has_remembered_policies()
    }

    /// Returns the deadline of a check that sets none, and has a fallback.
    #[doc(hidden)]
    pub fn default_deadline(&self) -> Duration {
        self.dispatcher.deadline
    }

    /// Charges `spec` to this client's local share if it fits. Sends nothing.
    #[doc(hidden)]
    pub fn charge_local_share(&self, spec: CheckSpec<'_>) {
        drop(self.fall_back(spec, Error::new(ErrorKind::Unavailable, "the cluster gave no decision")));
    }

    /// Forgets the cached denials and the lockout of a key that has got credits or been unblocked.
    #[doc(hidden)]
    pub fn forget_denials(&self, policy: &str, key: &str) {
        self.dispatcher.forget_denials(policy, key);
    }

    /// Applies `on_unavailable` to a check that was sent another way and failed with `error`. Sends nothing.
    ///
    /// # Errors
    /// Returns `error` if it is no outage, if the check fails closed, or if the cluster refuses this client.
    #[doc(hidden)]
    pub fn fall_back(&self, mut spec: CheckSpec<'_>, error: Error) -> Result<Decision, Error> {
        // A unary call reports failed TLS handshakes as an outage, but a refusal must not fail open.
        if self.dispatcher.engine.endpoint_errors.is_refused() || spec.validate().is_err() {
            return Err(error);
        }
        self.dispatcher.finish_check(&mut spec, FallbackOptions::default(), observe::start_timer(), Err(error))
    }

    /// Makes one attempt to decide a check with a request ID in a frame, within the client's deadline and `timeout`.
    /// After `None` or an error, only [`Limits`](crate::limits::Limits) can decide it.
    #[doc(hidden)]
    pub async fn try_request(
        &self,
        mut spec: CheckSpec<'_>,
        request: quorate_proto::v1::RequestId,
        timeout: Duration,
    ) -> Option<Result<Decision, Error>> {
        // One invalid command would fail its whole frame.
        spec.validate().ok().zip(request.retention().ok())?;
        self.dispatcher
            .try_request(&mut spec, request, tokio::time::Instant::now() + timeout.min(self.dispatcher.deadline))
            .await
    }

    /// Returns the decision that [`check`](Self::check) would return, without charging anything.
    pub fn peek<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Check<'a> {
        Check::new(&self.dispatcher, CheckSpec::from(limit(policy, key)).peek())
    }

    /// Waits until the limit allows the request, up to a [deadline](Acquire::deadline). Use it for work that should be
    /// delayed rather than rejected.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// if client.acquire("calls-to-partner", "partner-7").await?.allowed {
    ///     // call the partner now
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn acquire<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Acquire<'a> {
        Acquire::new(&self.dispatcher, limit(policy, key).into())
    }

    /// Like [`acquire`](Self::acquire), for 1 to 16 limits that are charged together, as by [`check_all`](Self::check_all).
    pub fn acquire_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> Acquire<'a> {
        Acquire::new(&self.dispatcher, limits.into_iter().collect())
    }

    /// Denies every cost above 0 for `key` under `policy`, for all clients and from now on for `duration`. Use it when an
    /// upstream answers 429. It never shortens a block; [`Admin::unblock`](crate::admin::Admin::unblock) lifts one.
    ///
    /// A block of more than an hour needs the operator role.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.block("llm-tokens", "acme", std::time::Duration::from_secs(20)).await?;
    /// assert!(!client.check("llm-tokens", "acme").await?.allowed);
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn block<'a>(&'a self, policy: &'a str, key: impl Into<String>, duration: Duration) -> Block<'a> {
        Block::new(&self.dispatcher, limit(policy, key), duration)
    }

    /// Reports a denial as a false positive. Operators see the number of reports per policy in `quorate policy get`. A
    /// report changes no limit and refunds nothing; to unblock the key, [`reset`](Self::reset) it.
    ///
    /// The node that receives the report keeps the count until it exits, and logs at most one `note` per second. The
    /// note is free text for operators, up to 1,024 bytes. Each report is a separate RPC, so send one per complaint,
    /// not one per request.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](crate::ErrorKind::Invalid) if no limit of `decision` denied, or if the note is too long.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if no node could be reached.
    /// - [`Deadline`](crate::ErrorKind::Deadline) after 5 s. The report may or may not have been counted.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// if !decision.allowed {
    ///     client.report_false_positive(&decision, "support case 4711: a customer behind a shared address").await?;
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub async fn report_false_positive(&self, decision: &Decision, note: &str) -> Result<(), Error> {
        report::send(&self.dispatcher, decision, note).await
    }

    /// Takes a permit of the concurrency limit `policy`. The [`Permit`](crate::Permit) renews itself, and is released
    /// when it is dropped.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let permit = client.permit("exports", "acme").await?;
    /// if permit.allowed() {
    ///     // run the export
    /// }
    /// drop(permit);
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn permit<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> TakePermit<'a> {
        TakePermit::new(&self.dispatcher, limit(policy, key).into())
    }

    /// Like [`check_all`](Self::check_all), but holds the concurrency limits among `limits` as one
    /// [`Permit`](crate::Permit). The other limits stay charged when the permit is released.
    pub fn permit_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> TakePermit<'a> {
        TakePermit::new(&self.dispatcher, limits.into_iter().collect())
    }

    /// Renews the permits in the charge of a plain [`check`](Self::check), so that they last another `ttl`, and
    /// resolves to the number of them that still counted. [`refund`](Self::refund) releases them. Prefer
    /// [`permit`](Self::permit), which does both for you.
    pub fn renew<'a>(&'a self, charge: &'a Charge) -> Renew<'a> {
        Renew::new(&self.dispatcher, charge)
    }

    /// Records `units` of usage after the fact, or gives usage back if `units` is negative. Nothing is checked, so the
    /// key can end up beyond its limit, and is then denied until it has recovered.
    ///
    /// Leaky buckets and concurrency limits cannot be adjusted. Giving back needs the operator role, or a token that is
    /// allowed to.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let after = client.adjust("llm-tokens", "acme", 1_234).await?;
    /// assert_eq!(after.remaining, after.limit - 1_234);
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn adjust<'a>(&'a self, policy: &'a str, key: impl Into<String>, units: i64) -> Adjust<'a> {
        Adjust::new(&self.dispatcher, limit(policy, key), units)
    }

    /// Resets `key` under `policy`, as if it had never been charged. That lifts a block, and leaves an override in
    /// place. To learn whether there was anything to reset, use [`had_state`](Reset::had_state). Only a
    /// [forced](Reset::force) reset clears recorded usage.
    ///
    /// It needs the operator role, or a token that is allowed to reset.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.reset("per-user", "alice").await?;
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn reset<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Reset<'a> {
        Reset::new(&self.dispatcher, limit(policy, key))
    }

    /// Refunds the charge of a [`Decision`], or a [`Charge`] taken from one, and resolves to the number of limits that
    /// changed.
    ///
    /// Units that the limit has already recovered with time are not returned again. A charge made by another cluster is
    /// not refunded. A [leased](crate::LimitDecision::leased) charge goes back to its lease, if that is still open.
    /// The charge of a [request ID](crate::RequestId) is refunded once, however many repeats have received it.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// let changed = client.refund(decision).await?;
    /// assert!(changed <= 1);
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn refund(&self, charge: impl Into<Charge>) -> Refund<'_> {
        Refund::new(&self.dispatcher, charge.into())
    }

    /// Settles the reservation that has this [`handle`](crate::Reservation::handle), which may come from another process of
    /// the same principal. It is safe to repeat with the same amounts. To refund it, use [`Charge::from_handle`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use quorate_client::Amounts;
    /// let reservation = client.reserve("llm-tokens", "acme").cost(4_000).with_handle().await?;
    /// if let Some(handle) = reservation.handle() {
    ///     client.settle(&handle.text, Amounts::same(2_500)).await?;
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn settle(&self, handle: &str, actual: Amounts) -> Settle {
        Settle::by_handle(&self.dispatcher, handle, Some(actual))
    }

    /// Returns the calls of the gRPC API, on this client's connections and with its topology.
    #[doc(hidden)]
    pub fn limits(&self) -> Limits {
        let mut unary = self.dispatcher.unary(Some(crate::caps::LIMITS_TIMEOUT));
        unary.default_wait = Some(unary.deadline);
        Limits::new(unary)
    }

    /// Like [`check`](Self::check), but the charge can be corrected once, when the actual cost is known: see
    /// [`Reservation`](crate::Reservation). A leaky bucket can only be a [fixed](Limit::fixed) part of one.
    pub fn reserve<'a>(&'a self, policy: &'a str, key: impl Into<String>) -> Reserve<'a> {
        Reserve::new(&self.dispatcher, limit(policy, key).into())
    }

    /// Like [`check_all`](Self::check_all), but the charge can be corrected once, when the actual cost is known. If the
    /// keys belong to several shards, each shard's part is settled at most once.
    pub fn reserve_all<'a>(&'a self, limits: impl IntoIterator<Item = Limit<'a>>) -> Reserve<'a> {
        Reserve::new(&self.dispatcher, limits.into_iter().collect())
    }

    /// Returns the latest policy set that this client has received.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// for policy in &client.policy_defs() {
    ///     println!("{}: {}", policy.name, policy.algorithm.name());
    /// }
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn policy_defs(&self) -> PolicyDefs {
        self.dispatcher.engine.routes.load().as_ref().map(|routes| routes.policies.set.clone()).unwrap_or_default()
    }

    /// Returns the latest topology that this client has received. It is empty until the client has connected.
    pub fn topology(&self) -> Arc<Topology> {
        self.dispatcher.topology()
    }

    /// Returns the reason why the cluster refuses this client's credentials, for as long as it does. Not part of the
    /// public API: it exists for this repository's gateway.
    #[doc(hidden)]
    pub fn refusal(&self) -> Option<String> {
        let errors = &self.dispatcher.engine.endpoint_errors;
        errors.is_refused().then(|| errors.grouped())
    }

    /// Returns the shard that owns `key`, or `None` if this client has not received a topology yet.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let decision = client.check("per-user", "alice").await?;
    /// assert_eq!(client.shard_of("alice"), Some(decision.receipt.shard));
    /// # Ok(()) }
    /// # quorate_client::testing::example(f);
    /// ```
    pub fn shard_of(&self, key: &str) -> Option<ShardId> {
        self.dispatcher.engine.routes.load().as_ref().map(|routes| routes.shard_of(key.as_bytes()))
    }

    /// Closes this client and all its clones, and returns when the shutdown is complete.
    ///
    /// The client first waits up to a second for the settlement of its leases and the background refunds of canceled calls,
    /// dropped permits, and billed requests that have no response yet. It then fails the queued calls, waits up to a second for those in flight, and closes
    /// its sessions. Permits that are still held are no longer renewed, and expire.
    ///
    /// Dropping the last clone closes the client in the background instead, after those have finished. If the cluster
    /// does not respond, each refund waits up to 10 s past its call's deadline for the response, and 10 s more for its
    /// own.
    pub async fn close(self) {
        self.dispatcher.close().await;
    }
}
