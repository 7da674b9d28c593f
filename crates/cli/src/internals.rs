//! The entry points for the workspace's tests, fuzz targets and benchmarks. They have no stable API.

use std::time::Duration;

use quorate_client::admin::ClusterStatus;

pub use crate::backtest::fuzzing::{Request, TraceEvent, assignments, requests, trace_event};
use crate::bench::cpu;
pub use crate::books::fuzzing::{export, sums};
pub use crate::recovery::fuzzing::{Found, changes};
use crate::views::cluster::StatusView;
use crate::views::health::HealthView;

/// Returns the code and the text of each problem that `quorate cluster health` would report.
pub fn health_problems(status: ClusterStatus) -> Vec<(String, String)> {
    let health = HealthView::from(&StatusView::from(status));
    health.problems.into_iter().map(|one| (one.code, one.problem)).collect()
}

/// Returns the CPU time of this process.
pub fn own_cpu_time() -> Duration {
    cpu::own()
}

/// Returns the CPU time of the local process `pid`, or `None` if there is no such process.
pub fn cpu_time(pid: u32) -> Option<Duration> {
    cpu::of(pid)
}
