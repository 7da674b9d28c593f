//! The division of a policy into its basic fields and its options, and the shard version that each option needs.
//!
//! Logs and snapshots store the two parts separately. A calendar, the alignment at first use and permits count as
//! options of the nearest basic algorithm.

use std::collections::BTreeMap;

use super::def::{DEFAULTS, option_fields};
use super::{AlgorithmDef, PolicyDef, PolicyDefs};
use crate::ids::PolicyId;
use crate::units::Micros;
use crate::version::ShardVersion;

/// The options of a policy, as a policy whose basic fields have their defaults. Its algorithm has no numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Options(pub(crate) PolicyDef);

impl Default for Options {
    fn default() -> Self {
        Options(DEFAULTS)
    }
}

impl Options {
    pub(crate) fn of(policy: &PolicyDef) -> Options {
        let (limit, window) = (0, Micros(0));
        let algorithm = match &policy.algorithm {
            AlgorithmDef::CalendarWindow { calendar, .. } => {
                AlgorithmDef::CalendarWindow { limit, calendar: calendar.clone(), nominal_window: window }
            }
            AlgorithmDef::FirstUseWindow { .. } => AlgorithmDef::FirstUseWindow { limit, window },
            AlgorithmDef::Concurrency { .. } => AlgorithmDef::Concurrency { limit, ttl: window },
            _ => DEFAULTS.algorithm,
        };
        Options(combine(&DEFAULTS, algorithm, policy.clone()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0 == DEFAULTS
    }

    /// Returns `policy` with these options in place of its own, or `None` if they need another algorithm.
    pub(crate) fn attach(&self, policy: &PolicyDef) -> Option<PolicyDef> {
        use AlgorithmDef::{CalendarWindow, Concurrency, FirstUseWindow, FixedWindow, SlidingLog};
        let algorithm = match (policy.algorithm.basic(), &self.0.algorithm) {
            (FixedWindow { limit, window }, CalendarWindow { calendar, .. }) => {
                CalendarWindow { limit, calendar: calendar.clone(), nominal_window: window }
            }
            (FixedWindow { limit, window }, FirstUseWindow { .. }) => FirstUseWindow { limit, window },
            (SlidingLog { limit, window }, Concurrency { .. }) => Concurrency { limit, ttl: window },
            (basic, FixedWindow { .. }) => basic,
            _ => return None,
        };
        Some(combine(policy, algorithm, self.0.clone()))
    }

    /// Returns the lowest shard version that can store the options.
    pub(crate) fn min_version(&self) -> ShardVersion {
        let mut versions = (ShardVersion::V3.get()..ShardVersion::NEWEST.get()).map(ShardVersion::for_cluster);
        versions.find(|version| self.0.at_version(*version) == self.0).unwrap_or(ShardVersion::NEWEST)
    }
}

/// Returns a policy with the basic fields of `basic`, and the other fields of `options`.
fn combine(basic: &PolicyDef, algorithm: AlgorithmDef, options: PolicyDef) -> PolicyDef {
    let PolicyDef { id, mode, max_cost, on_unavailable, on_full, .. } = *basic;
    let (name, description) = (basic.name.clone(), basic.description.clone());
    PolicyDef { id, name, algorithm, mode, max_cost, on_unavailable, on_full, description, ..options }
}

impl AlgorithmDef {
    /// Returns the algorithm without its calendar, its alignment or its permits.
    #[must_use]
    pub fn basic(&self) -> AlgorithmDef {
        match *self {
            Self::FirstUseWindow { limit, window } | Self::CalendarWindow { limit, nominal_window: window, .. } => {
                Self::FixedWindow { limit, window }
            }
            Self::Concurrency { limit, ttl } => Self::SlidingLog { limit, window: ttl },
            _ => self.clone(),
        }
    }
}

impl PolicyDef {
    /// Returns the policy without its options.
    #[must_use]
    pub fn basic(&self) -> PolicyDef {
        combine(self, self.algorithm.basic(), DEFAULTS)
    }

    /// Returns the policy without the options that are newer than `version`. Each version's section of a snapshot has
    /// this form.
    pub(crate) fn at_version(&self, version: ShardVersion) -> PolicyDef {
        let mut policy = self.clone();
        for field in option_fields().filter(|field| field.since > version.get()) {
            field.slot.reset(&mut policy);
        }
        if version < ShardVersion::V5 {
            policy.caller_window &= policy.algorithm.is_first_use();
        }
        if version < ShardVersion::V4 {
            policy.plans.clear();
            policy.escrow.take_if(|_| self.caller_limit);
            match &mut policy.algorithm {
                AlgorithmDef::CalendarWindow { calendar, .. } => *calendar = calendar.at_version_3(),
                algorithm @ AlgorithmDef::FirstUseWindow { .. } => *algorithm = algorithm.basic(),
                _ => {}
            }
        }
        policy
    }
}

impl PolicyDefs {
    /// Returns the policies with these options in place of their own, or `None` if some do not suit their policy.
    pub(crate) fn with_options(&self, options: &BTreeMap<PolicyId, Options>) -> Option<PolicyDefs> {
        let none = Options::default();
        let policies = self.iter().map(|policy| options.get(&policy.id).unwrap_or(&none).attach(policy));
        Some(PolicyDefs::in_stored_order(self.version(), policies.collect::<Option<_>>()?))
    }
}
