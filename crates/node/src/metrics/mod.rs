//! The node's Prometheus metrics: their names and help texts, and the counters that exist only for them.
//!
//! ```text
//!  counted continuously:  verdicts (once per batch), refusals, durations ─┐
//!  read on each scrape:   status, current policies, free disk space ──────┴► Reading ─► OpenMetrics text
//! ```
//!
//! `quorate top` reads the verdicts and the decision latencies through the `Monitoring` service instead.
//!
//! Invariant: the number of series is bounded. Label values are current policies, shards on this node, protocol
//! constants and a fixed number of principals. A removed policy or shard has no series.

mod activity;
mod counters;
mod deadlines;
mod escrow;
mod format;
mod latency;
mod longest_step;
mod memory;
mod per_policy;
mod process;
mod render;
mod security;
#[cfg(test)]
mod tests;
mod unserved;

pub(crate) use activity::activity;
pub(crate) use counters::{DurationHistogram, Refusals, ShardMetrics};
pub(crate) use deadlines::Misses;
pub(crate) use escrow::Wait;
pub(crate) use format::{Format, to_prometheus};
pub(crate) use latency::{DecisionLatency, DecisionTimer};
pub(crate) use longest_step::measure_steps;
pub(crate) use process::ProcessReading;
pub(crate) use render::page;
pub use render::{MemberReading, Reading, text};
pub(crate) use security::{AccessCounts, SecurityReading};
pub(crate) use unserved::{reason_of_error, reason_of_status};
