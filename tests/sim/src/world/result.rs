//! The result of a run. A child process sends it to its parent as JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::common::coverage::Coverage;

/// The result of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResult {
    /// The seed of the run.
    pub seed: u64,
    /// The number of calls that the cluster decided.
    pub decisions: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The CPU time that the run's process used.
    pub cpu: Duration,
    /// The invariant violations and other failures. Empty if the run passed.
    pub violations: Vec<String>,
    /// The hash of the trace, if the options requested one.
    pub hash: Option<u64>,
    /// The number of times that each kind of fault occurred.
    pub coverage: Coverage,
    /// The numbers of the strikes that were injected.
    pub injected: Vec<u32>,
    /// The lines of the trace, if the options requested them.
    #[serde(skip)]
    pub trace: Vec<String>,
}

impl RunResult {
    /// Returns the result of a run that could not be completed because of `problem`.
    pub fn failed(seed: u64, problem: String) -> RunResult {
        RunResult {
            seed,
            decisions: 0,
            simulated: Duration::ZERO,
            cpu: Duration::ZERO,
            violations: vec![problem],
            hash: None,
            coverage: Coverage::default(),
            injected: Vec::new(),
            trace: Vec::new(),
        }
    }
}
