//! The Rust client for Quorate, a replicated rate limiter.
//!
//! A Quorate cluster holds named *policies*, such as "100 requests per minute". Before serving a request, your service
//! *checks* a *key*, such as a user ID, against a policy, and gets a [`Decision`].
//!
//! ```no_run
//! use quorate_client::Client;
//!
//! # async fn run() -> Result<(), quorate_client::Error> {
//! let client = Client::builder().endpoints(["127.0.0.1:7600"]).connect().await?;
//! let decision = client.check("per-user", "alice").cost(3).await?;
//! if decision.allowed {
//!     println!("go ahead; {} left", decision.remaining);
//! } else {
//!     println!("too many requests; retry in {:?}", decision.retry_after);
//! }
//! # Ok(()) }
//! ```
//!
//! Create one [`Client`] at startup and clone it wherever it is needed. It requires a tokio runtime.
//!
//! # Calls
//!
//! | To | Use |
//! |---|---|
//! | check and charge one limit | [`Client::check`] |
//! | check several limits, all or nothing | [`Client::check_all`] |
//! | run many independent checks | [`Client::check_many`] |
//! | read a limit without charging it | [`Client::peek`] |
//! | wait until a limit allows the request | [`Client::acquire`] |
//! | charge an estimate and correct it later | [`Client::reserve`], then [`Reservation::settle`] |
//! | hold a place under a concurrency limit | [`Client::permit`] |
//! | record usage afterwards, or give it back | [`Client::adjust`] |
//! | undo a charge | [`Client::refund`] |
//! | clear a key's usage | [`Client::reset`] |
//! | deny a key for a while | [`Client::block`] |
//! | repeat a call without charging twice | [`Check::request_id`] |
//! | settle a reservation in another process | [`Reserve::with_handle`], then [`Client::settle`] |
//! | manage policies, plans, credits, usage and nodes | [`admin::Admin`] |
//!
//! # What the client does for you
//!
//! - **Routing.** It sends each check to the leader of the key's shard, and follows leader changes.
//! - **Batching.** It packs the checks of concurrent tasks into few messages.
//! - **Safe retries.** It retries within the caller's deadline, with jittered backoff. Messages are numbered in
//!   sessions, so a resent check is charged only once. If the client cannot tell whether a check was charged, the error
//!   says so: see [`Error::may_have_charged`].
//! - **Denial caching.** It answers a repeat of a denied check from memory while the denial is still valid, for at most
//!   a second [by default](ClientBuilder::remember_denials).
//! - **Leases.** If a policy has a `lease`, it reserves a slice of each hot key's limit and grants checks from that
//!   without a round trip: see `leases.md` under [Further reading](#further-reading).
//! - **Checks across shards.** It charges the shards concurrently, and refunds the others if one denies: see
//!   [`Client::check_all`].
//!
//! # Decisions and errors
//!
//! A denial is a [`Decision`] whose [`allowed`](Decision::allowed) field is false. An [`Error`] means that there is no
//! decision, and its [`ErrorKind`] says how to handle it.
//!
//! # If the cluster is unavailable
//!
//! A check waits for 1 s, or 3 s if it fails closed, [by default](ClientBuilder::deadline). If the cluster has not responded by then, the
//! policy's [`on_unavailable`](PolicyDef::on_unavailable) setting decides the outcome. You can override it [per
//! client](ClientBuilder::on_unavailable) or [per check](Check::on_unavailable).
//!
//! | `on_unavailable` | Outcome |
//! |---|---|
//! | `fail_closed` | The check returns an error whose kind [is unavailable](ErrorKind::is_unavailable). |
//! | `fail_open` | The request is allowed. |
//! | `local` | This client decides on its own share of the limit. |
//!
//! The last two return a decision that is marked [`degraded`](Decision::degraded) and says [who
//! decided](Decision::decided_by) and [why](Decision::cause). Each shard has a circuit breaker: after repeated
//! timeouts, checks go straight to the fallback until a probe succeeds, so an outage adds almost no latency to a
//! request.
//!
//! # Middleware
//!
//! With the `tower` feature, `layer::RateLimitLayer` checks a limit before a request reaches an axum, tonic or hyper
//! service. It takes the key from an `identity` extractor that callers cannot forge, and responds to denied requests
//! with accurate rate-limit headers.
//!
//! ```no_run
//! # #[cfg(feature = "tower")]
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::Client;
//! use quorate_client::identity::ClientIp;
//! use quorate_client::layer::RateLimitLayer;
//!
//! let client = Client::builder().endpoints(["127.0.0.1:7600"]).connect().await?;
//! let limit = RateLimitLayer::new(client, "per-address")
//!     .key(ClientIp::trusted(["10.0.0.0/8"])?)
//!     // Health checks, over HTTP and gRPC, must pass even if the cluster is down.
//!     .skip(|request| request.uri.path() == "/health")
//!     .skip(|request| request.uri.path().starts_with("/grpc.health.v1.Health/"));
//! // axum: let app = Router::new().route("/", get(handler)).layer(limit);
//! //       axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>())
//! // tonic: Server::builder().layer(limit).add_service(service)
//! # let _ = limit; Ok(()) }
//! ```
//!
//! The layer gets the peer's address from axum with the `axum` feature, if the server uses `with_connect_info` as shown
//! above, and from tonic with the `tonic` feature. For other servers, provide an `identity::Peer`. If the address is
//! unknown, a per-address limit rejects every request as unidentified and logs the reason.
//!
//! # Testing your service
//!
//! With the `testing` feature, `testing::FakeCluster` runs the real decision logic in your test process, with a manual
//! clock and fault injection. Its `admin` method serves your billing code.
//!
//! # Cargo features
//!
//! No feature is enabled by default.
//!
//! | Feature | Enables |
//! |---|---|
//! | `tower` | the `layer` and `identity` modules, for any tower service of HTTP requests |
//! | `axum` | `tower`, peer addresses from axum 0.8, and the decision as an extractor |
//! | `tonic` | `tower`, peer addresses from tonic 0.14, and denials as gRPC statuses with details |
//! | `testing` | the `testing` module: an in-process cluster for your own tests |
//! | `metrics` | client metrics, recorded through the `metrics` crate |
//! | `adaptive` | `InFlightLimit::adaptive`, a concurrency limit that adapts to latency |
//!
//! # Further reading
//!
//! The manual has these pages in `docs/client` of the source, and in `share/doc/quorate/docs/client` of an installation:
//!
//! - `guide.md`: choosing algorithms, keys and failure behavior
//! - `denials.md`: the denial cache
//! - `leases.md`: granting a hot key's units in the client
//! - `several-limits.md`: several limits in one check
//! - `waiting.md`: waiting for a limit
//! - `failure.md`: outages and fallbacks

#![cfg_attr(docsrs, feature(doc_cfg))]

// The modules form layers, and each imports only from later lines:
//
//   layer, identity, testing           middleware and the fake cluster
//   admin                              the operator API
//   builder, client, limits            the public handles
//   calls                              the futures that the handle returns
//   dispatch                           routing, retries, multi-shard checks, unary calls and automatic refunds
//   local                              the denial cache, the fallback and the in-flight limit
//   engine                             the background task that sends frames and follows the topology
//   queue                              per-shard queues and circuit breakers, between the callers and the engine
//   telemetry                          metrics and logs
//   types                              checks, decisions, charges, policies and the topology
//   transport                          gRPC, name resolution and the wall clock
//   address, backoff, caps, error, time

pub mod address;
pub mod admin;
mod backoff;
mod builder;
pub mod calls;
mod caps;
mod client;
mod dispatch;
mod engine;
mod error;
#[cfg(feature = "tower")]
pub mod identity;
#[cfg(feature = "tower")]
pub mod layer;
#[doc(hidden)]
pub mod limits;
mod local;
pub mod lockout;
mod queue;
#[doc(hidden)]
pub mod task;
mod telemetry;
#[cfg(feature = "testing")]
pub mod testing;
mod time;
mod transport;
mod types;

pub use builder::ClientBuilder;
pub use calls::permit::Permit;
pub use calls::reservation::Reservation;
pub use client::Client;
pub use error::{Error, ErrorKind};
#[doc(hidden)]
pub use local::denied_keys::DeniedKeys;
pub use local::fallback::Fallback;
#[doc(hidden)]
pub use transport::wire;
pub use types::check_spec::{Limit, limit};
pub use types::decision::Decision;
pub use types::request::RequestId;

// The further types of the signatures. Each glob takes one line on the front page.
#[doc(no_inline)]
pub use self::{calls::*, cluster::*, plans::*, policy::*, results::*};

/// The credentials for a cluster, and its nodes and shards as [`Client::topology`] reports them.
pub mod cluster {
    pub use quorate_core::{Epoch, NodeId, ShardId};
    pub use quorate_tls::{Error as TlsError, Role, Tls};

    pub use crate::transport::token::Token;
    pub use crate::types::topology::{NodeInfo, ShardInfo, Topology};
}

/// The plan, subscription and overrides of a key, which [`Admin`](admin::Admin) reads and changes.
pub mod plans {
    pub use quorate_core::{
        Anchor, Assignment, ChangeTime, InvalidRevision, NextPlan, Override, PlanChange, PlanSync, Revision,
        ScheduledChange, Subscription,
    };
}

/// The definitions of policies: [`PolicyDef`], its settings and their units.
pub mod policy {
    pub use quorate_core::{
        AlgorithmDef, Calendar, Cost, FieldProblem, Micros, Mode, OnFull, OnUnavailable, Period, PlanLimit, PolicyDef,
        PolicyDefs, PolicyId, PolicyProblems, PolicyVersion, Portion, Rate, SettingValue, UnitsError,
    };
}

/// The details of a [`Decision`], and the results of the calls that correct one.
pub mod results {
    pub use quorate_core::{DenialReason, Index, Position, Receipt, Stamp, Term};

    pub use crate::calls::operations::ResetOutcome;
    pub use crate::types::charge::Charge;
    pub use crate::types::decision::{DecidedBy, LimitDecision};
    pub use crate::types::request::{EndCause, Ended};
    pub use crate::types::results::{Adjusted, Handle, Settled};
}

/// Compiles the examples in the README as doctests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
}
