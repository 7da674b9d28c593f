//! The output of `quorate cluster health`: each problem with its remedy, written for an operator who is on call.

use std::fmt;

use quorate_core::text::escape;
use serde::Serialize;

use crate::human::duration;
use crate::output::{View, columns};

/// The code of the advice that qualifies the verdict.
pub(crate) const NO_FAULT_TOLERANCE: &str = "no_fault_tolerance";

/// The health of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct HealthView {
    /// True if `problems` is empty.
    pub(crate) healthy: bool,
    /// The problems that make the cluster unhealthy.
    pub(crate) problems: Vec<Problem>,
    /// Conditions that need attention eventually, but do not make the cluster unhealthy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) advice: Vec<Problem>,
    /// The result of each shard's probe. Empty without `--probe`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) probes: Vec<ProbeView>,
}

/// The result of sending a zero-cost check to one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ProbeView {
    /// The shard's ID.
    pub(crate) shard: u32,
    /// The latency of a successful probe. It is a new client's first call to the shard, so it includes setup time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) answered_in_us: Option<u64>,
    /// The error kind of a failed probe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<&'static str>,
}

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// A description of the problem.
    pub(crate) problem: String,
    /// The steps that the operator should take.
    pub(crate) what_to_do: String,
    /// A stable identifier for programs, such as `no_leader`. `docs/cli.md` lists the codes.
    pub(crate) code: String,
    /// For a problem with a share of memory: the share.
    #[serde(flatten)]
    pub(crate) share: Option<ShareView>,
}

/// The share of a memory budget that a problem is about. It belongs to a policy or to a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ShareView {
    /// The policy's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) policy: Option<String>,
    /// The principal's name. It is empty for records that were stored without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) principal: Option<String>,
    /// `keys`, `bytes`, `idempotency_keys` or `handles`.
    pub(crate) budget: &'static str,
    /// The shards that are affected.
    pub(crate) shards: Vec<u32>,
}

impl Problem {
    pub(crate) fn new(code: &str, problem: impl Into<String>, what_to_do: impl Into<String>) -> Problem {
        Problem { problem: problem.into(), what_to_do: what_to_do.into(), code: code.to_owned(), share: None }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.problem, self.what_to_do)
    }
}

impl ProbeView {
    fn row(&self) -> [String; 2] {
        let response = match (self.answered_in_us, self.problem) {
            (Some(us), _) => format!("in {}", duration(us)),
            (None, kind) => format!("none: {}", kind.unwrap_or("unknown")),
        };
        [self.shard.to_string(), response]
    }
}

impl View for HealthView {
    fn table(&self) -> String {
        let lines = |one: &Problem| format!("{}\n  → {}\n", escape::line(&one.problem), escape::line(&one.what_to_do));
        let is_fragile = self.advice.iter().any(|advice| advice.code == NO_FAULT_TOLERANCE);
        let verdict = if is_fragile { "serving, but not fault tolerant\n" } else { "healthy\n" };
        let healthy = self.healthy.then(|| verdict.to_owned());
        let probes = (!self.probes.is_empty()).then(|| {
            let rows = self.probes.iter().map(ProbeView::row).collect();
            format!("\n{}", columns(["SHARD", "RESPONSE"], &["SHARD"], rows))
        });
        healthy.into_iter().chain(self.problems.iter().chain(&self.advice).map(lines)).chain(probes).collect()
    }
}
