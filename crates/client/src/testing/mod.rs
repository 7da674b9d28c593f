//! An in-memory cluster for testing services that use Quorate. Requires the `testing` feature.
//!
//! [`FakeCluster`] runs the same state machine as real nodes, in this process and without a network. Its clock moves
//! only when the test advances it. It hands out the real [`Client`](crate::Client), so retries, sessions, request IDs,
//! handles, the denial cache and fallbacks behave as in production. Billing and support code gets the real
//! [`Admin`](crate::admin::Admin) from [`FakeCluster::admin`].
//!
//! ```toml
//! [dev-dependencies]
//! quorate-client = { path = "../quorate/crates/client", features = ["testing"] }
//! ```
//!
//! A test can advance the cluster's clock manually, so it never has to sleep:
//!
//! ```
//! use std::time::Duration;
//! use quorate_client::testing::FakeCluster;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), quorate_client::Error> {
//! let cluster = FakeCluster::from_toml(
//!     r#"
//!     [[policy]]
//!     name = "login"
//!     algorithm = "token_bucket"
//!     capacity = 2
//!     refill = "1/m"
//!     "#,
//! )?;
//! let client = cluster.connect().await?;
//! assert!(client.check("login", "alice").cost(2).await?.allowed);
//! let denied = client.check("login", "alice").await?;
//! assert_eq!((denied.allowed, denied.retry_after), (false, Some(Duration::from_secs(60))));
//!
//! cluster.advance(Duration::from_secs(60));
//! assert!(client.check("login", "alice").await?.allowed);
//! assert_eq!(cluster.granted("login", "alice"), 3);
//!
//! cluster.set_unavailable(true);
//! assert!(client.check("login", "bob").deadline(Duration::from_millis(20)).await.is_err());
//! # Ok(()) }
//! ```
//!
//! If the test pauses tokio's clock (`#[tokio::test(start_paused = true)]`, with tokio's `test-util` feature), let the
//! cluster's clock follow it. A sleep in the service then advances the cluster's clock too, and takes no real time.
//!
//! ```
//! use std::time::Duration;
//! use quorate_client::testing::FakeCluster;
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), quorate_client::Error> {
//! let policies = "[[policy]]\nname = \"calls\"\nalgorithm = \"fixed_window\"\nlimit = 1\nwindow = \"1h\"\n";
//! let cluster = FakeCluster::builder().toml(policies).follow_tokio_time().build()?;
//! let client = cluster.connect().await?;
//! assert!(client.check("calls", "alice").await?.allowed);
//! let denied = client.check("calls", "alice").await?;
//! tokio::time::sleep(denied.retry_after.unwrap()).await;
//! assert!(client.check("calls", "alice").await?.allowed);
//! # Ok(()) }
//! ```

mod clock;
mod cluster;
mod example;
mod fake_shard;
#[doc(hidden)]
pub mod nodes;
mod outcome;
#[doc(hidden)]
pub mod topology_view;

pub use cluster::{FakeCluster, FakeClusterBuilder};
#[doc(hidden)]
pub use example::example;
