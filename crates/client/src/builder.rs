//! [`ClientBuilder`]: validates the client's settings and assembles its parts.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::OnUnavailable;
use quorate_tls::Tls;
use rand::TryRng as _;
use tokio::time::{Instant, timeout};

use crate::address;
use crate::backoff::Jitter;
use crate::caps;
use crate::client::Client;
use crate::dispatch::unary::{Connections, Fake, Unary};
use crate::dispatch::{Deadlines, Dispatcher};
use crate::engine;
use crate::error::{Error, ErrorKind};
use crate::limits::Limits;
use crate::local::denial_cache::DenialCache;
use crate::local::denied_keys::DeniedKeys;
use crate::local::fallback::{FallbackSettings, Fallbacks};
use crate::local::in_flight::InFlightLimit;
use crate::local::policy_file::PolicyFile;
use crate::task::Runtime;
use crate::telemetry::observe;
use crate::transport::grpc::{Grpc, STILL_RESOLVING};
use crate::transport::pool::Pool;
use crate::transport::token::Token;
use crate::transport::wire::{LocalNode, Wire};

/// Configures and connects a [`Client`]. Created by [`Client::builder`].
///
/// Only [`endpoints`](Self::endpoints) is required.
///
/// # Examples
///
/// ```no_run
/// # async fn f() -> Result<(), quorate_client::Error> {
/// use std::time::Duration;
/// let client = quorate_client::Client::builder()
///     .endpoints(["10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"])
///     .deadline(Duration::from_millis(200))
///     .connect()
///     .await?;
/// # drop(client); Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `connect` is awaited"]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    deadlines: Deadlines,
    keeps_policies: bool,
    connect_timeout: Duration,
    remember_denials: Duration,
    lease_lifetime: Duration,
    fallbacks: FallbackSettings,
    max_in_flight: Option<usize>,
    queue: usize,
    grpc: Grpc,
    fake: Fake,
}

impl Client {
    /// Returns a builder for configuring and connecting a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }
}

impl Default for ClientBuilder {
    fn default() -> Self {
        ClientBuilder {
            endpoints: Vec::new(),
            deadlines: Deadlines { with_fallback: caps::DEFAULT_DEADLINE, fail_closed: caps::FAIL_CLOSED_DEADLINE },
            keeps_policies: true,
            connect_timeout: caps::CONNECT_TIMEOUT,
            remember_denials: caps::DENIAL_CACHE_TTL,
            lease_lifetime: caps::LEASE_LIFETIME,
            fallbacks: FallbackSettings::default(),
            max_in_flight: None,
            queue: 0,
            grpc: Grpc::default(),
            fake: Fake::default(),
        }
    }
}

impl ClientBuilder {
    /// Adds the addresses (`host:port`) from which the client first fetches the topology, at most 64.
    ///
    /// One reachable endpoint is enough, because the client discovers the other nodes from it. List several so that the
    /// client can start while one of them is down. They are dialed concurrently, at most 100 ms apart.
    ///
    /// Each string may be a comma-separated [list](crate::address::endpoints), as for the `quorate` tool: `a:7600,7601`
    /// names two nodes on one host. If one starts with `https://`, the client uses [TLS](Self::tls), and by default
    /// trusts the system's CAs.
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints.extend(endpoints.into_iter().take(caps::ENDPOINTS + 1).map(Into::into));
        self.grpc.credentials.is_https = self.endpoints.iter().any(|list| address::is_https(list));
        self
    }

    /// Connects to every node over TLS, whatever the scheme of the endpoints. `tls` has the CAs to trust, and may have
    /// a client certificate. If it was loaded from files, the client follows their changes.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn f() -> Result<(), Box<dyn std::error::Error>> {
    /// use quorate_client::{Client, Tls, Token};
    /// let client = Client::builder()
    ///     .endpoints(["a.internal:7600", "b.internal:7600", "c.internal:7600"])
    ///     .tls(Tls::from_ca_file("/etc/quorate/ca.crt")?)
    ///     .token(Token::from_file("/run/secrets/quorate-token")?)
    ///     .connect()
    ///     .await?;
    /// # drop(client); Ok(()) }
    /// ```
    pub fn tls(mut self, tls: Tls) -> Self {
        (self.grpc.credentials.tls, self.grpc.credentials.may_fall_back) = (Some(tls), false);
        self
    }

    /// Like [`tls`](Self::tls), but uses plaintext with a node that does not speak TLS. For the client inside a node
    /// whose cluster is migrating.
    #[doc(hidden)]
    pub fn tls_or_plaintext(mut self, tls: Tls) -> Self {
        (self.grpc.credentials.tls, self.grpc.credentials.may_fall_back) = (Some(tls), true);
        self
    }

    /// Authenticates with a bearer token: a string, or a [`Token`] that can be rotated. It requires TLS, and takes
    /// precedence over a client certificate.
    pub fn token(mut self, token: impl Into<Token>) -> Self {
        self.grpc.credentials.token = Some(token.into());
        self
    }

    /// Sets whether the token may be sent without TLS, for example to a proxy on the same host. The default is false.
    pub fn allow_plaintext_token(mut self, allow: bool) -> Self {
        self.grpc.credentials.allows_plaintext_token = allow;
        self
    }

    /// Sets the time that each check waits for its decision, at most one hour.
    ///
    /// By default, a check that fails closed waits 3 s, which outlasts the election of a leader. One that a fallback can
    /// decide waits 1 s. Once an outage has lasted that long, checks no longer wait.
    ///
    /// The deadline covers everything: queueing, connecting, finding a new leader, retries, and waking the caller, for
    /// which up to 2 ms are set aside. If it passes without a response, the policy's `on_unavailable` setting decides
    /// the outcome. Choose several times the normal latency of a check (`quorate bench` shows the percentiles); a lower
    /// value abandons checks that the cluster is about to answer.
    ///
    /// Refunds, settlements and resets wait for at least three seconds by default, because no request is blocked on
    /// them.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadlines = Deadlines { with_fallback: deadline, fail_closed: deadline };
        self
    }

    /// Passes the frames for `node` to it directly.
    #[doc(hidden)]
    pub fn local_node(mut self, node: Arc<dyn LocalNode>) -> Self {
        self.grpc.local_node = Some(node);
        self
    }

    /// Keeps the policies in no file. For a client that is only created while the cluster answers.
    #[doc(hidden)]
    pub fn without_policy_file(self) -> Self {
        ClientBuilder { keeps_policies: false, ..self }
    }

    /// Overrides the `on_unavailable` setting of `policy` for this client: the outcome of a check that the cluster does
    /// not answer in time. At most 4,096 policies can be overridden.
    /// [`Check::on_unavailable`](crate::Check::on_unavailable) takes precedence for a single check.
    ///
    /// A local share belongs to a client, not to a process, and every new client starts with a full share. Create one
    /// client at startup and clone it.
    ///
    /// # Examples
    ///
    /// ```
    /// use quorate_client::{Client, OnUnavailable};
    /// let builder = Client::builder()
    ///     .on_unavailable("per-user", OnUnavailable::FailOpen)
    ///     // 200,000 parts per million: this client takes a fifth of the limit.
    ///     .on_unavailable("exports", OnUnavailable::Local { share_ppm: Some(200_000) });
    /// # let _ = builder;
    /// ```
    pub fn on_unavailable(mut self, policy: impl Into<String>, setting: OnUnavailable) -> Self {
        if self.fallbacks.overrides.len() <= caps::FALLBACK_OVERRIDES {
            self.fallbacks.overrides.insert(policy.into(), setting);
        }
        self
    }

    /// Makes `policies` fail open on a machine that has never reached the cluster, so that a new one that
    /// [starts during an outage](Self::connect_lazily) serves its requests. A mistyped endpoint then switches these limits
    /// off. Once a policy is known, its own `on_unavailable` decides.
    ///
    /// # Examples
    ///
    /// ```
    /// let builder = quorate_client::Client::builder().fail_open_until_connected(["per-user", "global"]);
    /// # let _ = builder;
    /// ```
    pub fn fail_open_until_connected(mut self, policies: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let policies = policies.into_iter().take(caps::FALLBACK_OVERRIDES + 1);
        self.fallbacks.open_until_connected.extend(policies.map(Into::into));
        self
    }

    /// Limits the number of concurrent checks, peeks and reservations, regardless of the cluster's decisions. The range
    /// is 1 to 1,048,576; by default there is no limit. A `check_many` counts as one call.
    ///
    /// A call over the limit waits if the [`queue`](Self::queue) has space. Otherwise it fails immediately with
    /// [`ErrorKind::Ceiling`], which no fallback turns into an allowed request.
    pub fn max_in_flight(mut self, calls: usize) -> Self {
        self.max_in_flight = Some(calls);
        self
    }

    /// Sets how many calls may wait, within their deadlines, for a slot under [`max_in_flight`](Self::max_in_flight).
    /// The default is 0 and the maximum is 1,048,576. It has no effect without `max_in_flight`.
    pub fn queue(mut self, calls: usize) -> Self {
        self.queue = calls;
        self
    }

    /// Sets how long [`connect`](Self::connect) tries to reach a node, name lookups included. The default is 5 s. Allow
    /// more to start while a name server is down, because the system's resolver typically waits 5 s for it.
    ///
    /// After [`connect_lazily`](Self::connect_lazily), this is the period during which calls wait for the first
    /// connection instead of failing immediately.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the longest time that a denial is cached. The default is 1 s, the maximum is one hour, and zero disables
    /// the cache.
    ///
    /// A repeat of a denied check is answered from the cache until its [`retry_after`](crate::Decision::retry_after)
    /// has passed or this time is up, whichever comes first: see [`Decision::remembered`](crate::Decision::remembered).
    /// This client's own refunds, settlements and resets of a key invalidate the cached denial. Those of other clients
    /// do not, so the units that they return can go unnoticed for up to this long.
    pub fn remember_denials(mut self, ttl: Duration) -> Self {
        self.remember_denials = ttl;
        self
    }

    /// Sets the longest time that this client grants checks from one reservation, under policies with a `lease`. The
    /// default is 1 s, the maximum is one minute, and zero disables leases.
    ///
    /// A longer lifetime needs fewer renewals. But another client's reset of a key can go unnoticed for this long, as
    /// can a policy change while this client is disconnected. See [`DecidedBy::Lease`](crate::DecidedBy::Lease).
    pub fn lease_lifetime(mut self, lifetime: Duration) -> Self {
        self.lease_lifetime = lifetime;
        self
    }

    /// Sets whether checks always travel over gRPC. The default is false.
    ///
    /// By default, the client moves its checks to a cheaper protocol on the same port if a node offers it, and stays on
    /// gRPC if that connection fails. Set this if a proxy in between should not see such attempts.
    pub fn grpc_only(mut self, grpc_only: bool) -> Self {
        self.grpc.grpc_only = grpc_only;
        self
    }

    /// Connects to the cluster, and returns the client once it has received the topology. Connections to shard leaders
    /// are opened on demand.
    ///
    /// Must be called within a tokio runtime, which then runs the client's background tasks.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if an endpoint or the token is malformed, a setting is out of range, or there is a
    ///   token and no TLS.
    /// - [`ErrorKind::Forbidden`] if the nodes refuse this client, or it cannot verify them. It is returned as soon as
    ///   every endpoint has been tried, unless only a minority has failed the TLS handshake.
    /// - [`ErrorKind::Unavailable`] if no node sent a topology within the [`connect_timeout`](Self::connect_timeout).
    ///   The message lists the error of each node.
    pub async fn connect(self) -> Result<Client, Error> {
        let grpc = Arc::new(self.grpc.clone());
        self.connect_with(grpc, None, seed()).await
    }

    /// Returns a client immediately and connects in the background, so that a service can start while the cluster is
    /// unreachable.
    ///
    /// Must be called within a tokio runtime.
    ///
    /// Until the first topology arrives, calls wait for it within their deadlines. Once the
    /// [`connect_timeout`](Self::connect_timeout) has passed, they stop waiting, and each policy's `on_unavailable` decides.
    /// For that, the client keeps the policies in a private file under `$XDG_CACHE_HOME/quorate`, by default in `~/.cache`.
    ///
    /// On a machine that has never reached the cluster, a check is allowed only if the check itself, [`on_unavailable`](Self::on_unavailable)
    /// or [`fail_open_until_connected`](Self::fail_open_until_connected) opens all of its policies. Otherwise it fails with
    /// [`ErrorKind::Unavailable`]. While the nodes refuse this client, every call fails with [`ErrorKind::Forbidden`].
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Invalid`] if an endpoint is malformed or a setting is out of range.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn f() -> Result<(), quorate_client::Error> {
    /// let client = quorate_client::Client::builder()
    ///     .endpoints(["10.0.0.1:7600", "10.0.0.2:7600", "10.0.0.3:7600"])
    ///     .connect_lazily()?;
    /// # drop(client); Ok(()) }
    /// ```
    pub fn connect_lazily(mut self) -> Result<Client, Error> {
        let (grpc, endpoints) = (Arc::new(self.grpc.clone()), address::endpoints(&self.endpoints)?);
        let file = self.keeps_policies.then(|| PolicyFile::of(endpoints)).flatten();
        self.fallbacks.remembered = file.as_ref().and_then(PolicyFile::read).map(Arc::new);
        let client = self.start(grpc, None, seed())?;
        if let Some(file) = file {
            file.follow(&client.dispatcher.engine, seed());
        }
        Ok(client)
    }

    /// Creates a client for [calls with idempotency keys and handles](crate::limits). It uses only this builder's
    /// endpoints, TLS settings and token, and connects at its first call.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::Invalid`] if the endpoints or the credentials are invalid.
    #[doc(hidden)]
    pub fn limits(&self) -> Result<Limits, Error> {
        let endpoints = address::endpoints(&self.endpoints)?;
        self.grpc.credentials.validate()?;
        let pool = Pool::new(endpoints, self.grpc.credentials.clone(), Runtime::default(), seed());
        Ok(Limits::new(Unary::new(Connections::new(pool, self.fake.0.clone(), None))))
    }

    /// Sends the unary calls to `nodes`.
    #[cfg(feature = "testing")]
    pub(crate) fn fake(self, nodes: impl crate::dispatch::unary::FakeNodes + 'static) -> Self {
        ClientBuilder { fake: Fake(Some(Arc::new(nodes))), ..self }
    }

    /// Like [`connect`](Self::connect), with a custom transport and random seed. Used by the simulator.
    #[doc(hidden)]
    pub async fn connect_over(self, wire: Arc<dyn Wire>, seed: u64) -> Result<Client, Error> {
        self.connect_with(Arc::clone(&wire), Some(wire), seed).await
    }

    async fn connect_with(self, wire: Arc<dyn Wire>, unary: Option<Arc<dyn Wire>>, seed: u64) -> Result<Client, Error> {
        let (endpoints, within) = (self.endpoints.clone(), self.connect_timeout);
        let client = self.start(wire, unary, seed)?;
        let engine = &client.dispatcher.engine;
        match timeout(within, engine.routes_after(0)).await {
            Ok(Ok(())) => {
                client.dispatcher.warn_about_unknown_overrides();
                Ok(client)
            }
            _ if engine.endpoint_errors.has_refusal() => {
                let text = format!("cannot connect to the cluster: {}", engine.endpoint_errors.grouped());
                Err(Error::new(ErrorKind::Forbidden, text))
            }
            _ => {
                let addresses = address::endpoints(&endpoints)?;
                for address in addresses.iter().filter(|address| client.dispatcher.wire.is_resolving(address)) {
                    engine.endpoint_errors.record(address, STILL_RESOLVING);
                }
                Err(connect_error(&endpoints, within, &engine.endpoint_errors.summary()))
            }
        }
    }

    /// Like [`connect_lazily`](Self::connect_lazily), with a custom transport and random seed. Unary calls are offered to
    /// `unary` first.
    pub(crate) fn start(self, wire: Arc<dyn Wire>, unary: Option<Arc<dyn Wire>>, seed: u64) -> Result<Client, Error> {
        let endpoints = address::endpoints(&self.endpoints)?;
        let deadlines = self.deadlines.response_timeouts();
        let in_flight_limit = self.max_in_flight.map(|calls| InFlightLimit::new(calls, self.queue)).transpose()?;
        validate_fallbacks(&self.fallbacks)?;
        self.grpc.credentials.validate()?;
        observe::describe();
        let fallbacks = Fallbacks::new(self.fallbacks, Jitter::seeded(!seed));
        let denial_cache = DenialCache::new(self.remember_denials, seed, Arc::clone(&wire));
        let engine =
            engine::start(Arc::clone(&wire), endpoints.clone(), seed, deadlines.with_fallback, self.connect_timeout);
        let pool = Pool::new(endpoints, self.grpc.credentials, Runtime::current(engine.changes.clone()), seed);
        // All clients of a fake cluster have one seed, but their attempts must differ.
        let attempt_seed = if self.fake.0.is_some() { self::seed() } else { seed.rotate_left(32) ^ 1 };
        let connections = Connections::new(pool, self.fake.0, unary);
        let connect_deadline = Instant::now() + self.connect_timeout.min(caps::DEADLINE_MAX);
        let dispatcher = Dispatcher::new(
            engine,
            (wire, connections, Jitter::seeded(attempt_seed)),
            deadlines,
            (denial_cache, DeniedKeys::new(seed)),
            fallbacks,
            in_flight_limit,
            connect_deadline,
        );
        Ok(Client { dispatcher: Arc::new(dispatcher.with_leases(self.lease_lifetime, seed)) })
    }
}

/// Returns a seed for backoff jitter and for hashing keys in the client's own tables. It is 0 if the operating system's
/// random source fails; clients then back off in step, and an attacker who knows that could choose colliding keys.
fn seed() -> u64 {
    rand::rngs::SysRng.try_next_u64().unwrap_or_default()
}

fn connect_error(endpoints: &[String], within: Duration, endpoint_errors: &str) -> Error {
    let endpoint_errors = if endpoint_errors.is_empty() { "no endpoint has responded yet" } else { endpoint_errors };
    let text = format!(
        "cannot connect to the cluster: no topology arrived from {} within {within:?} ({endpoint_errors}); check the \
         endpoints, and that the cluster is running and initialized",
        endpoints.join(", ")
    );
    Error::new(ErrorKind::Unavailable, text)
}

/// Rejects too many overrides, and shares that would be invalid in a policy.
fn validate_fallbacks(
    FallbackSettings { overrides, open_until_connected, .. }: &FallbackSettings,
) -> Result<(), Error> {
    if overrides.len().max(open_until_connected.len()) > caps::FALLBACK_OVERRIDES {
        let text = format!(
            "on_unavailable is set for more than {} policies; set it in the policies themselves",
            caps::FALLBACK_OVERRIDES
        );
        return Err(Error::invalid(text));
    }
    for (policy, setting) in overrides {
        if let OnUnavailable::Local { share_ppm: Some(share) } = setting
            && !(1..=1_000_000).contains(share)
        {
            return Err(Error::invalid(format!(
                "the local share of policy {policy} is {share} parts per million; it must be from 1 to 1000000"
            )));
        }
    }
    Ok(())
}
