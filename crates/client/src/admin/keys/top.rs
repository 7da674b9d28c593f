//! The keys with the most checks or denials.

use std::time::Duration;

use quorate_core::Micros;
use quorate_proto::{rpc, v1};

use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::error::Error;
use crate::time::{to_duration, to_micros};

/// The question for [`Admin::keys_top`]. The default asks for the ten keys with the most checks in the last minute.
///
/// ```no_run
/// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
/// let mut query = quorate_client::admin::TopQuery::default();
/// query.denied = true;
/// for key in admin.keys_top(query).await?.keys {
///     println!("{} {:?}: {} denials", key.policy, key.key, key.denials);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopQuery {
    /// If set, only the keys of this policy are reported.
    pub policy: Option<String>,
    /// Ranks by denials instead of checks, and leaves out keys without any.
    pub denied: bool,
    /// How far to look back, up to an hour.
    pub window: Option<Duration>,
    /// The most keys to return, up to 100.
    pub count: Option<u32>,
}

/// The most active keys of a cluster.
///
/// The counts include only what reached a node: not peeks, and not what a client decided from a lease, a cached denial
/// or its fallback. A limit in shadow mode that would have denied counts as a denial.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopKeys {
    /// The keys, the highest count first.
    pub keys: Vec<TopKey>,
    /// The time that the counts cover, which can start a little before the requested window.
    pub window: Duration,
    /// The exact number of checks of all tracked keys in that time.
    pub checks: u64,
    /// How many of `checks` were denials.
    pub denials: u64,
    /// An estimate of the highest count that a key can have without any node noticing it.
    pub unnoticed: u64,
    /// The addresses of the nodes that did not answer. Their counts are missing.
    pub unreachable: Vec<String>,
    /// The requested policies whose keys are not tracked.
    pub untracked: Vec<String>,
}

/// One of the most active keys. Its counts are never too high.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopKey {
    /// The name of the policy.
    pub policy: String,
    /// The key. Callers choose this text, so escape it before you display it.
    pub key: String,
    /// The number of checks.
    pub checks: u64,
    /// An estimate of how much too low `checks` may be, or 0 if it is exact.
    pub checks_error: u64,
    /// The number of denials.
    pub denials: u64,
    /// An estimate of how much too low `denials` may be, or 0 if it is exact.
    pub denials_error: u64,
}

impl Admin {
    /// Returns the keys with the most checks or denials in the whole cluster.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the policy does not exist, and
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the window or the count is out of range.
    pub async fn keys_top(&self, query: TopQuery) -> Result<TopKeys, Error> {
        let request = v1::TopRequest {
            policy: query.policy.unwrap_or_default(),
            denied: query.denied,
            window_us: query.window.map_or(0, |window| to_micros(window).0),
            count: query.count.unwrap_or(0),
        };
        let top = self.call(Idempotency::ReadOnly, request, rpc::keys::TOP).await?;
        Ok(TopKeys::from_proto(top))
    }
}

impl TopKeys {
    /// Converts a node's response. Not part of the public API: it exists for this repository's own tools.
    #[doc(hidden)]
    pub fn from_proto(top: v1::TopResponse) -> TopKeys {
        let key = |v1::TopKey { policy, key, checks, checks_error, denials, denials_error }| TopKey {
            policy,
            key,
            checks,
            checks_error,
            denials,
            denials_error,
        };
        TopKeys {
            keys: top.keys.into_iter().map(key).collect(),
            window: to_duration(Micros(top.window_us)),
            checks: top.checks,
            denials: top.denials,
            unnoticed: top.unnoticed,
            unreachable: top.unreachable,
            untracked: top.untracked,
        }
    }
}
