//! Policy settings beyond those of [`Policy`], whose fields are frozen, and the types that carry both.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::calendar::WEEKDAYS;
use super::{Algorithm, Calendar, Period, Policy, PolicySet};
use crate::ids::PolicyId;
use crate::units::{Micros, Stamp};

/// A part of a policy's limit: a number of units, or a fraction of the limit.
///
/// ```
/// use quorate_core::Portion;
/// assert_eq!(Portion::Ppm(10_000).of(250), 3);
/// assert_eq!(Portion::Units(20).of(5), 20);
/// assert_eq!(Portion::Ppm(25_000).to_string(), "2.5%");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Portion {
    /// A number of units. It may exceed the limit.
    Units(u64),
    /// Parts per million of the limit, rounded up to a whole unit.
    Ppm(u32),
}

impl Portion {
    /// Returns whether the portion is 0, which turns its option off.
    pub fn is_zero(self) -> bool {
        matches!(self, Portion::Units(0) | Portion::Ppm(0))
    }

    /// Returns the number of units that this portion is of `limit`.
    pub fn of(self, limit: u64) -> u64 {
        match self {
            Portion::Units(units) => units,
            Portion::Ppm(ppm) => {
                u64::try_from((u128::from(limit) * u128::from(ppm)).div_ceil(1_000_000)).unwrap_or(u64::MAX)
            }
        }
    }
}

impl fmt::Display for Portion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Portion::Units(units) => write!(f, "{units}"),
            Portion::Ppm(ppm) => {
                let percent = format!("{}.{:04}", ppm / 10_000, ppm % 10_000);
                write!(f, "{}%", percent.trim_end_matches('0').trim_end_matches('.'))
            }
        }
    }
}

/// The settings of a policy that need cluster version 3. The default sets none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyOptions {
    /// The most units of one key that a leader may grant before they are committed.
    pub escrow: Option<Portion>,
    /// The most units of one key that one client may hold and spend locally.
    pub lease: Option<Portion>,
    /// The calendar that a fixed window follows instead of its `window`.
    pub calendar: Option<Calendar>,
    /// Whether a check may bring its own limit.
    pub caller_limit: bool,
    /// The time for which a key is locked out after a denial.
    pub block_for: Option<Micros>,
    /// Whether a sliding log is a concurrency limit: its grants are permits, and its window is their time to live.
    pub concurrency: bool,
    /// Whether nodes leave the policy's keys out of their tracking of the busiest keys.
    pub untracked: bool,
}

impl PolicyOptions {
    /// The options that set nothing.
    pub const NONE: &'static PolicyOptions = &PolicyOptions {
        escrow: None,
        lease: None,
        calendar: None,
        caller_limit: false,
        block_for: None,
        concurrency: false,
        untracked: false,
    };

    /// Returns whether no option is set.
    pub fn is_empty(&self) -> bool {
        self == Self::NONE
    }

    /// Returns the options that are set, except `concurrency`, each with its name and value in a policy file.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = Vec::new();
        if let Some(calendar) = &self.calendar {
            settings.push(("calendar", calendar.period().name().to_owned()));
            settings.push(("timezone", calendar.timezone().to_owned()));
            settings.extend(match calendar.period() {
                Period::Week { starts_on } => Some(("starts_on", WEEKDAYS[usize::from(starts_on) - 1].to_owned())),
                Period::Month { starts_on } => Some(("starts_on", starts_on.to_string())),
                Period::Day | Period::Year => None,
            });
        }
        settings.extend(self.fields().map(|(name, portion)| (name, portion.to_string())));
        settings.extend(self.caller_limit.then(|| ("caller_limit", "true".to_owned())));
        settings.extend(self.block_for.map(|span| ("block_for", span.to_string())));
        settings.extend(self.untracked.then(|| ("track_keys", "false".to_owned())));
        settings
    }

    /// Returns the name in a policy file of `algorithm` under these options.
    pub(crate) fn algorithm_name(&self, algorithm: &Algorithm) -> &'static str {
        if self.concurrency { "concurrency" } else { algorithm.name() }
    }

    /// Returns `escrow` and `lease` if they are set, each with its name in a policy file.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, Portion)> + use<> {
        [("escrow", self.escrow), ("lease", self.lease)]
            .into_iter()
            .filter_map(|(name, portion)| Some((name, portion.filter(|portion| !portion.is_zero())?)))
    }

    /// Returns the escrow per key in units under `algorithm`, or 0 if there is none.
    pub fn escrow_units(&self, algorithm: &Algorithm) -> u64 {
        units(self.escrow, algorithm)
    }

    /// Returns the largest lease in units under `algorithm`, or 0 if leases are off.
    pub fn lease_units(&self, algorithm: &Algorithm) -> u64 {
        units(self.lease, algorithm)
    }
}

fn units(portion: Option<Portion>, algorithm: &Algorithm) -> u64 {
    match *algorithm {
        Algorithm::FixedWindow { limit, .. }
        | Algorithm::SlidingLog { limit, .. }
        | Algorithm::SlidingCounter { limit, .. }
        | Algorithm::TokenBucket { capacity: limit, .. } => portion.map_or(0, |portion| portion.of(limit)),
        Algorithm::LeakyBucket { .. } => 0,
    }
}

/// A policy with its options. Dereferences to the [`Policy`].
///
/// ```
/// use quorate_core::{Algorithm, Micros, Policy, PolicySpec, Portion};
/// let policy = Policy::new("api", Algorithm::FixedWindow { limit: 1_000, window: Micros(1_000_000) });
/// let mut spec = PolicySpec::from(policy);
/// spec.options.escrow = Some(Portion::Ppm(10_000));
/// assert_eq!(spec.options.escrow_units(&spec.algorithm), 10);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicySpec {
    /// The settings that every release understands.
    pub policy: Policy,
    /// The other settings.
    pub options: PolicyOptions,
}

impl PolicySpec {
    /// Combines a policy with its options.
    pub fn new(policy: Policy, options: PolicyOptions) -> Self {
        PolicySpec { policy, options }
    }

    /// Returns the algorithm's name as written in a policy file. Unlike [`Algorithm::name`], it can be `concurrency`.
    pub fn algorithm_name(&self) -> &'static str {
        self.options.algorithm_name(&self.algorithm)
    }

    /// Returns the end of the fixed window that contains `t`, or `None` for another algorithm.
    pub fn next_reset(&self, t: Stamp) -> Option<Stamp> {
        let Algorithm::FixedWindow { window, .. } = self.algorithm else { return None };
        match &self.options.calendar {
            Some(calendar) => Some(calendar.next_reset(t)),
            None => Some(Stamp(t.0.checked_add(window.0 - t.0.checked_rem_euclid(window.0)?)?)),
        }
    }
}

impl From<Policy> for PolicySpec {
    fn from(policy: Policy) -> Self {
        PolicySpec::new(policy, PolicyOptions::default())
    }
}

impl Deref for PolicySpec {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}

/// One version of all policies of a cluster, with their options. Dereferences to the [`PolicySet`]. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyCatalog {
    set: Arc<PolicySet>,
    /// Has no empty options, and no ID that is not in `set`.
    options: Arc<BTreeMap<PolicyId, PolicyOptions>>,
}

impl PolicyCatalog {
    /// Combines a policy set with options. Ignores options for IDs that are not in the set.
    pub fn new(set: impl Into<Arc<PolicySet>>, options: impl IntoIterator<Item = (PolicyId, PolicyOptions)>) -> Self {
        let set = set.into();
        let options = options.into_iter().filter(|(id, options)| !options.is_empty() && set.get(*id).is_some());
        PolicyCatalog { options: Arc::new(options.collect()), set }
    }

    /// Returns the policies without their options.
    pub fn set(&self) -> &Arc<PolicySet> {
        &self.set
    }

    /// Returns the options of a policy. An unknown policy has none.
    pub fn options(&self, id: PolicyId) -> &PolicyOptions {
        self.options.get(&id).unwrap_or(PolicyOptions::NONE)
    }

    /// Returns the options of the policies that have any, in the order of their IDs.
    pub fn all_options(&self) -> impl ExactSizeIterator<Item = (PolicyId, &PolicyOptions)> {
        self.options.iter().map(|(id, options)| (*id, options))
    }

    /// Returns whether any policy has options.
    pub fn has_options(&self) -> bool {
        !self.options.is_empty()
    }

    /// Returns a copy of each policy with its options, in the order of their IDs.
    pub fn specs(&self) -> impl Iterator<Item = PolicySpec> {
        self.set.policies.iter().map(|policy| PolicySpec::new(policy.clone(), self.options(policy.id).clone()))
    }
}

impl From<PolicySet> for PolicyCatalog {
    fn from(set: PolicySet) -> Self {
        PolicyCatalog::new(set, [])
    }
}

impl Deref for PolicyCatalog {
    type Target = PolicySet;

    fn deref(&self) -> &PolicySet {
        &self.set
    }
}
