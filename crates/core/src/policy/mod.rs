//! Policies (named rate limiting rules) and policy sets.
//!
//! A policy that passes [`Policy::validate`] can be evaluated indefinitely without overflow. An out-of-range policy is
//! rejected when it is applied, never later.

pub(crate) mod amendment;
mod calendar;
pub mod fields;
pub mod file;
mod option_fields;
mod options;
mod override_fields;
mod overrides;
mod suggest;
mod validate;
mod values;
mod write;

pub use calendar::{Calendar, Period};
pub use options::{PolicyCatalog, PolicyOptions, PolicySpec, Portion};
pub use overrides::Override;
pub use validate::{FieldProblem, PolicyProblems};

use crate::ids::{PolicyId, PolicyVersion};
use crate::units::{Cost, Micros, Rate};

/// A rate limiting algorithm with its parameters. `docs/semantics.md` defines each one.
///
/// ```
/// use quorate_core::{Algorithm, Rate, Micros};
/// let bucket = Algorithm::TokenBucket { capacity: 200, refill: Rate { units: 100, period: Micros(60_000_000) } };
/// assert_eq!(bucket.name(), "token_bucket");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// Grants at most `limit` units in each window. Windows are aligned to the Unix epoch.
    FixedWindow {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants at most `limit` units in any interval of length `window`, exactly.
    SlidingLog {
        /// The units per window: 0 to 100,000.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants approximately at most `limit` units in any interval of length `window`, estimated from two counters.
    SlidingCounter {
        /// The units per window: 0 to 10^12.
        limit: u64,
        /// The window length: 1 ms to 366 days.
        window: Micros,
    },
    /// Grants from a bucket of `capacity` tokens that refills at a steady rate.
    TokenBucket {
        /// The size of the bucket, which is the largest burst.
        capacity: u64,
        /// The rate at which tokens are added.
        refill: Rate,
    },
    /// Queues requests and serves them at a steady rate, by assigning each a delay.
    LeakyBucket {
        /// The number of units that may wait, in addition to the one being served.
        queue: u64,
        /// The rate at which the queue drains.
        rate: Rate,
    },
}

/// The enforcement mode of a policy.
///
/// ```
/// assert_eq!(quorate_core::Mode::default(), quorate_core::Mode::Enforce);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The policy denies checks that exceed the limit.
    #[default]
    Enforce,
    /// The policy is evaluated and reported, but never denies a check.
    Shadow,
    /// The policy is not evaluated.
    Disabled,
}

/// The client's fallback if the cluster does not respond in time.
///
/// ```
/// assert_eq!(quorate_core::OnUnavailable::default(), quorate_core::OnUnavailable::FailClosed);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnavailable {
    /// Grant the check and mark the decision as degraded.
    FailOpen,
    /// Fail the check with an error, which is distinct from a denial.
    #[default]
    FailClosed,
    /// Decide in the client process, against its share of the limit, and mark the decision as degraded.
    Local {
        /// The share in parts per million, 1 to 1,000,000. `None` divides the limit equally among the live clients.
        share_ppm: Option<u32>,
    },
}

/// The handling of a new key if the shard's table is full and no key of a shadow-mode or disabled policy can be
/// evicted.
///
/// ```
/// assert_eq!(quorate_core::OnFull::default(), quorate_core::OnFull::Refuse);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    /// Fail the check with the error `table_full`.
    #[default]
    Refuse,
    /// Sample a few keys, evict the one closest to full recovery, and mark the decision as degraded.
    Evict,
}

/// A named rate limiting rule.
///
/// ```
/// use quorate_core::{Algorithm, Policy, Micros};
/// let policy = Policy::new("per-user", Algorithm::FixedWindow { limit: 5, window: Micros(1_000_000) });
/// assert_eq!(policy.name, "per-user");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The ID assigned by the control group, or 0 before one is assigned.
    pub id: PolicyId,
    /// The name: 1 to 128 bytes of ASCII letters, digits and `- _ . /`.
    pub name: String,
    /// The algorithm and its parameters.
    pub algorithm: Algorithm,
    /// Whether the policy is enforced, only reported, or disabled.
    pub mode: Mode,
    /// The highest cost of one check. A more expensive check is rejected as invalid.
    pub max_cost: Option<Cost>,
    /// The client's fallback if the cluster is unavailable.
    pub on_unavailable: OnUnavailable,
    /// The handling of a new key if the table is full.
    pub on_full: OnFull,
    /// Free text for operators. It has no effect on decisions.
    pub description: String,
}

/// One version of all policies of a cluster.
///
/// ```
/// use quorate_core::{PolicySet, PolicyVersion};
/// assert_eq!(PolicySet::default().version, PolicyVersion(0));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySet {
    /// The version of the set.
    pub version: PolicyVersion,
    /// The policies, sorted by ID.
    pub policies: Vec<Policy>,
}

impl Policy {
    /// Creates an enforced policy with all other settings at their defaults.
    pub fn new(name: impl Into<String>, algorithm: Algorithm) -> Self {
        Policy {
            id: PolicyId(0),
            name: name.into(),
            algorithm,
            mode: Mode::default(),
            max_cost: None,
            on_unavailable: OnUnavailable::default(),
            on_full: OnFull::default(),
            description: String::new(),
        }
    }
}

impl Algorithm {
    /// Returns the algorithm's name as written in a policy file.
    pub fn name(&self) -> &'static str {
        match self {
            Algorithm::FixedWindow { .. } => "fixed_window",
            Algorithm::SlidingLog { .. } => "sliding_log",
            Algorithm::SlidingCounter { .. } => "sliding_counter",
            Algorithm::TokenBucket { .. } => "token_bucket",
            Algorithm::LeakyBucket { .. } => "leaky_bucket",
        }
    }
}

impl PolicySet {
    /// Returns the policy with this ID, if the set contains it.
    pub fn get(&self, id: PolicyId) -> Option<&Policy> {
        let at = self.policies.binary_search_by_key(&id, |policy| policy.id).ok()?;
        self.policies.get(at)
    }
}
