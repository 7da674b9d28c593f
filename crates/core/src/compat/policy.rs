//! The released functions that take or return policies in their [stored form](crate::policy::stored).

use std::sync::Arc;

use crate::caps;
use crate::policy::fields::{Field, Mistake, Target, read_def, read_with_literals};
use crate::policy::file::{Problem, parse_into, write};
use crate::policy::{Algorithm, AlgorithmDef, Override, PolicyDef, PolicyProblems, Portion};
use crate::policy::{Policy, PolicyCatalog, PolicyOptions, PolicySet, PolicySpec};
use crate::shard::Shard;
use crate::units::{Micros, Stamp};

fn def(policy: &Policy, options: &PolicyOptions) -> PolicyDef {
    PolicySpec::new(policy.clone(), options.clone()).into()
}

impl Algorithm {
    pub fn name(&self) -> &'static str {
        AlgorithmDef::from(*self).name()
    }
}

impl Policy {
    pub fn new(name: impl Into<String>, algorithm: Algorithm) -> Self {
        PolicySpec::from(&PolicyDef::new(name, algorithm.into())).policy
    }

    pub fn validate(&self) -> Result<(), PolicyProblems> {
        self.validate_up_to(caps::UNITS)
    }

    pub fn validate_up_to(&self, units: u64) -> Result<(), PolicyProblems> {
        PolicyDef::from(self.clone()).validate_up_to(units)
    }

    pub fn change_warning(&self, old: &Policy) -> Option<String> {
        PolicyDef::from(self.clone()).change_warning(&old.clone().into())
    }

    pub fn warning_over(&self, old: &Policy) -> Option<String> {
        self.change_warning(old)
    }
}

impl PolicyOptions {
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let policy = def(&Policy::new("", Algorithm::FixedWindow { limit: 0, window: Micros(0) }), self);
        let calendar = policy.settings().filter(|(name, _)| ["calendar", "timezone", "starts_on"].contains(name));
        let calendar = calendar.filter_map(|(name, value)| Some((name, value?)));
        calendar.chain(policy.options()).map(|(name, value)| (name, value.to_string())).collect()
    }

    pub fn fields(&self) -> impl Iterator<Item = (&'static str, Portion)> + use<> {
        [("escrow", self.escrow), ("lease", self.lease)]
            .into_iter()
            .filter_map(|(name, portion)| Some((name, portion.filter(|portion| !portion.is_zero())?)))
    }

    pub fn escrow_units(&self, algorithm: &Algorithm) -> u64 {
        units(self.escrow, algorithm)
    }

    pub fn lease_units(&self, algorithm: &Algorithm) -> u64 {
        units(self.lease, algorithm)
    }

    pub fn is_valid_for(&self, algorithm: &Algorithm) -> bool {
        let problems = |options| {
            PolicySpec::new(Policy::new("p", *algorithm), options).validate().map_or_else(|found| found.0.len(), |()| 0)
        };
        problems(self.clone()) == problems(PolicyOptions::default())
    }
}

fn units(portion: Option<Portion>, algorithm: &Algorithm) -> u64 {
    let portion = portion.filter(|_| !matches!(algorithm, Algorithm::LeakyBucket { .. }));
    portion.map_or(0, |portion| portion.of(AlgorithmDef::from(*algorithm).size()))
}

impl PolicySpec {
    pub fn algorithm_name(&self) -> &'static str {
        if self.options.concurrency { "concurrency" } else { self.algorithm.name() }
    }

    pub fn next_reset(&self, t: Stamp) -> Option<Stamp> {
        def(self, &self.options).algorithm.next_reset(t)
    }

    pub fn validate(&self) -> Result<(), PolicyProblems> {
        self.validate_up_to(caps::UNITS)
    }

    pub fn change_warnings(&self, old: &PolicySpec) -> Vec<String> {
        let warning = def(self, &self.options).change_warning(&def(old, &old.options));
        let has_permits = self.options.concurrency || old.options.concurrency;
        Vec::from_iter(match (old.algorithm, self.algorithm) {
            (Algorithm::TokenBucket { capacity: small, .. }, Algorithm::TokenBucket { capacity, refill })
                if small < capacity =>
            {
                Some(format!(
                    "policy {:?} raises its capacity from {small} to {capacity}, which adds no tokens: buckets that are \
                     not full keep their level, and fill up at the refill rate ({refill})",
                    self.name
                ))
            }
            (old, new) if old.name() != new.name() && !has_permits => {
                warning.map(|text| text + "; so are its overrides")
            }
            _ => warning,
        })
    }
}

impl Override {
    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmDef::overridden`")]
    pub fn apply_to(&self, algorithm: &Algorithm) -> Algorithm {
        Algorithm::from(&AlgorithmDef::from(*algorithm).overridden(self))
    }

    #[doc(hidden)]
    #[deprecated(note = "use `PolicyDef::validate_override`")]
    pub fn validate(&self, policy: &Policy, options: &PolicyOptions) -> Result<(), PolicyProblems> {
        def(policy, options).validate_override(self)
    }
}

impl Shard {
    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn policies(&self) -> &Arc<PolicySet> {
        self.catalog().set()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `policy_defs`")]
    pub fn catalog(&self) -> &PolicyCatalog {
        self.policy_defs().stored()
    }
}

#[doc(hidden)]
#[deprecated(note = "use `read_def`")]
pub fn read(fields: &[Field<'_>], units: u64) -> Result<Policy, Vec<Mistake>> {
    let policy = read_with_literals(fields, &[], units, Target::Policy { instead: "policy::fields::read_spec" })?;
    Ok(PolicySpec::from(&policy).policy)
}

#[doc(hidden)]
#[deprecated(note = "use `read_def`")]
pub fn read_spec(fields: &[Field<'_>], units: u64) -> Result<PolicySpec, Vec<Mistake>> {
    read_def(fields, units).map(|policy| PolicySpec::from(&policy))
}

#[doc(hidden)]
#[deprecated(note = "use `parse_file`")]
pub fn parse(text: &str, file_name: &str) -> Result<Vec<Policy>, Vec<Problem>> {
    let file = parse_into(Target::Policy { instead: "policy::file::parse_specs" }, false, text, file_name)?;
    Ok(file.policies.into_iter().map(|spec| spec.policy).collect())
}

#[doc(hidden)]
#[deprecated(note = "use `parse_file`")]
pub fn parse_specs(text: &str, file_name: &str) -> Result<Vec<PolicySpec>, Vec<Problem>> {
    Ok(parse_into(Target::Def, false, text, file_name)?.policies)
}

#[doc(hidden)]
#[deprecated(note = "use `write`")]
pub fn to_toml(policies: &[Policy]) -> String {
    write(&policies.iter().cloned().map(PolicyDef::from).collect::<Vec<_>>())
}

#[doc(hidden)]
#[deprecated(note = "use `write`")]
pub fn specs_to_toml(specs: &[PolicySpec]) -> String {
    write(&specs.iter().cloned().map(PolicyDef::from).collect::<Vec<_>>())
}
