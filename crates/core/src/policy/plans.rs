//! Plans, which give other numbers to the keys that are assigned to them.
//!
//! A plan is stored in parts: each policy that it names holds the plan's numbers for that policy. So plans are versioned,
//! compared, rolled back, limited to teams and migrated exactly as policies are. A plan exists while a policy names it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{AlgorithmDef, Anchor, Override, PolicyDef, PolicyDefs};

/// The numbers that one plan gives under one policy.
///
/// ```
/// use quorate_core::{AlgorithmDef, Assignment, Micros, Override, PlanLimit, PolicyDef};
/// let mut policy = PolicyDef::new("api", AlgorithmDef::FixedWindow { limit: 100, window: Micros(1_000_000) });
/// let mut numbers = Override::default();
/// numbers.limit = Some(1_000);
/// policy.set_plan(PlanLimit::new("pro", numbers));
/// assert_eq!(policy.algorithm_for(&Assignment::new("acme", "pro")).size(), 1_000);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanLimit {
    /// The plan's name: 1 to 128 bytes of ASCII letters, digits and `- _ . /`.
    pub plan: String,
    /// The numbers that replace the policy's. There may be none. The key, the end and the reason must be empty.
    pub numbers: Override,
}

impl PlanLimit {
    /// Creates the numbers of `plan`.
    pub fn new(plan: impl Into<String>, numbers: Override) -> Self {
        PlanLimit { plan: plan.into(), numbers }
    }
}

/// A key's membership of a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Assignment {
    /// The key's text.
    pub key: Box<str>,
    /// The plan's name.
    pub plan: Arc<str>,
    /// The key's anchor under each calendar policy that the plan names.
    pub anchor: Option<Anchor>,
}

impl Assignment {
    /// Creates an assignment without an anchor.
    pub fn new(key: impl Into<Box<str>>, plan: impl Into<Arc<str>>) -> Self {
        Assignment { key: key.into(), plan: plan.into(), anchor: None }
    }

    /// Returns the assignment with this anchor.
    #[must_use]
    pub fn with_anchor(self, anchor: Option<Anchor>) -> Self {
        Assignment { anchor, ..self }
    }
}

impl PolicyDef {
    /// Copies from `old` its limits under those of `plans` that this policy has none for.
    pub fn keep_plans(&mut self, old: &PolicyDef, plans: &[String]) {
        for limit in old.plans.iter().filter(|limit| plans.contains(&limit.plan)) {
            if self.plan(&limit.plan).is_none() {
                self.set_plan(limit.clone());
            }
        }
    }

    /// Returns the numbers of the plan called `name`, if it names this policy.
    pub fn plan(&self, name: &str) -> Option<&Override> {
        self.plan_index(name).ok().map(|at| &self.plans[at].numbers)
    }

    /// Adds or replaces the numbers of a plan.
    pub fn set_plan(&mut self, limit: PlanLimit) {
        match self.plan_index(&limit.plan) {
            Ok(at) => self.plans[at] = limit,
            Err(at) => self.plans.insert(at, limit),
        }
    }

    /// Returns the numbers of an assigned key without an override.
    pub fn algorithm_for(&self, assignment: &Assignment) -> AlgorithmDef {
        self.planned(self.algorithm.clone(), assignment)
    }

    /// Returns `algorithm` with the numbers and the anchor of `assignment`, if its plan names this policy.
    pub(crate) fn planned(&self, algorithm: AlgorithmDef, assignment: &Assignment) -> AlgorithmDef {
        match self.plan(&assignment.plan) {
            Some(numbers) => algorithm.overridden(numbers).anchored(assignment.anchor),
            None => algorithm,
        }
    }

    fn plan_index(&self, name: &str) -> Result<usize, usize> {
        self.plans.binary_search_by(|limit| limit.plan.as_str().cmp(name))
    }
}

impl PolicyDefs {
    /// Returns the names of all plans.
    pub fn plans(&self) -> BTreeSet<&str> {
        self.iter().flat_map(|policy| &policy.plans).map(|limit| limit.plan.as_str()).collect()
    }

    /// Returns the policies that the plan called `name` names, each with its numbers. It is empty for an unknown plan.
    pub fn plan(&self, name: &str) -> impl Iterator<Item = (&PolicyDef, &Override)> {
        self.iter().filter_map(move |policy| Some((policy, policy.plan(name)?)))
    }

    /// Returns the sum, over all plans, of the policies that each names.
    pub fn plan_limits(&self) -> usize {
        self.iter().map(|policy| policy.plans.len()).sum()
    }
}
