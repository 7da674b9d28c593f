//! The stored form of a policy: the fields of release 0.1.0, and options beside them.
//!
//! Logs, snapshots and the wire protocol have this shape, and earlier releases offer these types in their API. Only
//! encodings and released signatures use them. The conversions from and to [`PolicyDef`] lose nothing of a valid policy.

#![allow(deprecated, missing_docs)]

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use super::compatibility::unsupported;
use super::{
    AlgorithmDef, Calendar, FieldProblem, Mode, OnFull, OnUnavailable, PlanLimit, PolicyDef, PolicyProblems, Portion,
};
use crate::ids::{PolicyId, PolicyVersion};
use crate::units::{Cost, Micros, Rate};
use crate::version::ShardVersion;

#[deprecated(note = "use `AlgorithmDef`, which includes calendars and concurrency limits")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    FixedWindow { limit: u64, window: Micros },
    SlidingLog { limit: u64, window: Micros },
    SlidingCounter { limit: u64, window: Micros },
    TokenBucket { capacity: u64, refill: Rate },
    LeakyBucket { queue: u64, rate: Rate },
}

#[deprecated(note = "use `PolicyDef`, which has all settings")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    pub id: PolicyId,
    pub name: String,
    pub algorithm: Algorithm,
    pub mode: Mode,
    pub max_cost: Option<Cost>,
    pub on_unavailable: OnUnavailable,
    pub on_full: OnFull,
    pub description: String,
}

#[deprecated(note = "use the fields of `PolicyDef`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyOptions {
    pub escrow: Option<Portion>,
    pub lease: Option<Portion>,
    /// Turns a fixed window into a calendar window.
    pub calendar: Option<Calendar>,
    pub caller_limit: bool,
    pub block_for: Option<Micros>,
    /// Turns a sliding log into a concurrency limit, whose time to live is the window.
    pub concurrency: bool,
    pub untracked: bool,
    pub record_usage: bool,
    pub final_after: Option<Micros>,
    pub credits: bool,
    pub keep_usage: Option<Micros>,
    /// Makes a fixed window start at a key's first use.
    pub first_use: bool,
    pub caller_window: bool,
    pub plans: Vec<PlanLimit>,
}

impl PolicyOptions {
    pub const NONE: &'static PolicyOptions = &PolicyOptions {
        escrow: None,
        lease: None,
        calendar: None,
        caller_limit: false,
        block_for: None,
        concurrency: false,
        untracked: false,
        record_usage: false,
        final_after: None,
        credits: false,
        keep_usage: None,
        first_use: false,
        caller_window: false,
        plans: Vec::new(),
    };

    /// Returns whether any option, or their combination, needs shard version 4.
    pub(crate) fn needs_version_4(&self) -> bool {
        self.calendar.as_ref().is_some_and(Calendar::needs_version_4)
            || self.record_usage
            || self.first_use
            || !self.plans.is_empty()
            || (self.caller_limit && self.escrow.is_some())
    }

    /// Returns the lowest shard version that can store the options.
    pub(crate) fn min_version(&self) -> ShardVersion {
        if self.credits || self.keep_usage.is_some() {
            ShardVersion::CREDITS
        } else if self.final_after.is_some() || (self.caller_window && !self.first_use) {
            ShardVersion::SUBSCRIPTIONS
        } else if self.needs_version_4() {
            ShardVersion::SHARES
        } else {
            ShardVersion::ESCROW
        }
    }

    pub fn is_empty(&self) -> bool {
        self == Self::NONE
    }
}

#[deprecated(note = "use `PolicyDef`")]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicySpec {
    pub policy: Policy,
    pub options: PolicyOptions,
}

impl From<&PolicyDef> for PolicySpec {
    fn from(policy: &PolicyDef) -> Self {
        let PolicyDef { id, ref algorithm, mode, max_cost, on_unavailable, on_full, .. } = *policy;
        let options = PolicyOptions {
            escrow: policy.escrow,
            lease: policy.lease,
            calendar: algorithm.calendar().cloned(),
            caller_limit: policy.caller_limit,
            block_for: policy.block_for,
            concurrency: algorithm.is_concurrency(),
            untracked: !policy.track_keys,
            record_usage: policy.record_usage,
            final_after: policy.final_after,
            credits: policy.credits,
            keep_usage: policy.keep_usage,
            first_use: algorithm.is_first_use(),
            caller_window: policy.caller_window,
            plans: policy.plans.clone(),
        };
        let (name, algorithm, description) = (policy.name.clone(), algorithm.into(), policy.description.clone());
        let policy = Policy { id, name, algorithm, mode, max_cost, on_unavailable, on_full, description };
        PolicySpec { policy, options }
    }
}

/// Ignores a calendar, an alignment or permits that do not suit the algorithm. [`PolicySpec::validate`] reports them.
impl From<PolicySpec> for PolicyDef {
    fn from(PolicySpec { policy, options }: PolicySpec) -> Self {
        let Policy { id, name, algorithm, mode, max_cost, on_unavailable, on_full, description } = policy;
        let algorithm = match (algorithm, options.calendar) {
            (Algorithm::FixedWindow { limit, window }, Some(calendar)) => {
                AlgorithmDef::CalendarWindow { limit, calendar, nominal_window: window }
            }
            (Algorithm::FixedWindow { limit, window }, None) if options.first_use => {
                AlgorithmDef::FirstUseWindow { limit, window }
            }
            (Algorithm::SlidingLog { limit, window }, _) if options.concurrency => {
                AlgorithmDef::Concurrency { limit, ttl: window }
            }
            (algorithm, _) => algorithm.into(),
        };
        PolicyDef {
            id,
            name,
            algorithm,
            mode,
            max_cost,
            on_unavailable,
            on_full,
            description,
            escrow: options.escrow,
            lease: options.lease,
            caller_limit: options.caller_limit,
            caller_window: options.caller_window,
            block_for: options.block_for,
            track_keys: !options.untracked,
            record_usage: options.record_usage,
            final_after: options.final_after,
            credits: options.credits,
            keep_usage: options.keep_usage,
            plans: options.plans,
        }
    }
}

impl From<&AlgorithmDef> for Algorithm {
    fn from(algorithm: &AlgorithmDef) -> Self {
        match *algorithm {
            AlgorithmDef::FixedWindow { limit, window }
            | AlgorithmDef::FirstUseWindow { limit, window }
            | AlgorithmDef::CalendarWindow { limit, nominal_window: window, .. } => Self::FixedWindow { limit, window },
            AlgorithmDef::SlidingLog { limit, window } | AlgorithmDef::Concurrency { limit, ttl: window } => {
                Self::SlidingLog { limit, window }
            }
            AlgorithmDef::SlidingCounter { limit, window } => Self::SlidingCounter { limit, window },
            AlgorithmDef::TokenBucket { capacity, refill } => Self::TokenBucket { capacity, refill },
            AlgorithmDef::LeakyBucket { queue, rate } => Self::LeakyBucket { queue, rate },
        }
    }
}

impl From<Algorithm> for AlgorithmDef {
    fn from(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::FixedWindow { limit, window } => Self::FixedWindow { limit, window },
            Algorithm::SlidingLog { limit, window } => Self::SlidingLog { limit, window },
            Algorithm::SlidingCounter { limit, window } => Self::SlidingCounter { limit, window },
            Algorithm::TokenBucket { capacity, refill } => Self::TokenBucket { capacity, refill },
            Algorithm::LeakyBucket { queue, rate } => Self::LeakyBucket { queue, rate },
        }
    }
}

impl From<Policy> for PolicySpec {
    fn from(policy: Policy) -> Self {
        PolicySpec::new(policy, PolicyOptions::default())
    }
}

impl From<Policy> for PolicyDef {
    fn from(policy: Policy) -> Self {
        PolicySpec::from(policy).into()
    }
}

impl PolicySpec {
    pub fn new(policy: Policy, options: PolicyOptions) -> Self {
        PolicySpec { policy, options }
    }

    /// Like [`PolicyDef::validate_up_to`], and also refuses a calendar or permits that do not suit the algorithm.
    pub fn validate_up_to(&self, units: u64) -> Result<(), PolicyProblems> {
        let policy = PolicyDef::from(self.clone());
        let mut found = policy.validate_up_to(units).err().map_or_else(Vec::new, |problems| problems.0);
        if self.options.concurrency && !policy.algorithm.is_concurrency() {
            let message = format!("concurrency is based on a sliding_log, not a {}", policy.algorithm.name());
            found.push(FieldProblem { field: "algorithm", message });
        }
        if self.options.calendar.is_some() && policy.algorithm.calendar().is_none() {
            found.push(unsupported("calendar", &policy.algorithm));
        }
        if self.options.first_use && !policy.algorithm.is_first_use() {
            let message = "align = \"first_use\" needs a fixed_window without a calendar".to_owned();
            found.push(FieldProblem { field: "align", message });
        }
        PolicyProblems::check(found)
    }
}

impl Deref for PolicySpec {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}

impl PolicyDef {
    /// Returns the policy as release 0.1.0 would store it.
    pub(crate) fn without_options(&self) -> PolicyDef {
        PolicySpec::from(self).policy.into()
    }

    /// Returns whether the policy uses anything that needs shard version 4.
    pub(crate) fn needs_version_4(&self) -> bool {
        PolicySpec::from(self).options.needs_version_4()
    }

    /// Returns the policy as release 0.3.0 could store it, so that it can verify a snapshot.
    pub(crate) fn at_version_4(&self) -> PolicyDef {
        PolicyDef {
            final_after: None,
            caller_window: self.caller_window && self.algorithm.is_first_use(),
            ..self.at_version_5()
        }
    }

    /// Returns the policy as release 0.4.0 could store it, so that it can verify a snapshot.
    pub(crate) fn at_version_5(&self) -> PolicyDef {
        PolicyDef { credits: false, keep_usage: None, ..self.clone() }
    }

    /// Returns whether the policy uses anything that needs shard version 6.
    pub(crate) fn needs_version_6(&self) -> bool {
        self.credits || self.keep_usage.is_some()
    }

    /// Returns whether the policy uses anything that needs shard version 5.
    pub(crate) fn needs_version_5(&self) -> bool {
        self.final_after.is_some() || (self.caller_window && !self.algorithm.is_first_use())
    }

    /// Returns the policy as release 0.2.0 could store it, so that it can verify a snapshot.
    pub(crate) fn at_version_3(&self) -> PolicyDef {
        let mut spec = PolicySpec::from(&self.at_version_4());
        spec.options.calendar = spec.options.calendar.map(|calendar| calendar.at_version_3());
        (spec.options.record_usage, spec.options.plans) = (false, Vec::new());
        (spec.options.first_use, spec.options.caller_window) = (false, false);
        spec.options.escrow.take_if(|_| self.caller_limit);
        spec.into()
    }
}

#[deprecated(note = "use `PolicyDefs`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySet {
    pub version: PolicyVersion,
    /// The policies, sorted by ID.
    pub policies: Vec<Policy>,
}

impl PolicySet {
    pub fn get(&self, id: PolicyId) -> Option<&Policy> {
        self.policies.get(self.policies.binary_search_by_key(&id, |policy| policy.id).ok()?)
    }
}

#[deprecated(note = "use `PolicyDefs`")]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyCatalog {
    set: Arc<PolicySet>,
    /// Has no empty options, and no ID that is not in `set`.
    options: Arc<BTreeMap<PolicyId, PolicyOptions>>,
}

impl PolicyCatalog {
    pub fn new(set: impl Into<Arc<PolicySet>>, options: impl IntoIterator<Item = (PolicyId, PolicyOptions)>) -> Self {
        let set = set.into();
        let options = options.into_iter().filter(|(id, options)| !options.is_empty() && set.get(*id).is_some());
        PolicyCatalog { options: Arc::new(options.collect()), set }
    }

    pub fn set(&self) -> &Arc<PolicySet> {
        &self.set
    }

    pub fn options(&self, id: PolicyId) -> &PolicyOptions {
        self.options.get(&id).unwrap_or(PolicyOptions::NONE)
    }

    pub fn all_options(&self) -> impl ExactSizeIterator<Item = (PolicyId, &PolicyOptions)> {
        self.options.iter().map(|(id, options)| (*id, options))
    }

    pub fn has_options(&self) -> bool {
        !self.options.is_empty()
    }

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
