//! The node's Prometheus metrics: their names and help texts, and the counters that exist only for them.
//!
//! ```text
//!  counted continuously:  verdicts (once per batch), refusals, durations ─┐
//!  read on each scrape:   status, current policies, free disk space ──────┴► Reading ─► OpenMetrics text
//! ```
//!
//! Invariant: callers cannot create series. Label values are current policies, shards on this node and protocol
//! constants, so the number of series is bounded. A removed policy or shard has no series.

mod counters;
mod escrow;
mod format;
mod render;
mod security;
#[cfg(test)]
mod tests;

pub use counters::{DurationHistogram, Refusals, ShardMetrics};
pub(crate) use escrow::Wait;
pub(crate) use format::{Format, to_prometheus};
pub use render::{MemberReading, Reading, text, text_with};
pub use security::{AccessCounts, SecurityReading};

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `DurationHistogram`")]
pub use counters::DurationHistogram as Durations;
#[doc(hidden)]
#[deprecated(note = "renamed to `ShardMetrics`")]
pub use counters::ShardMetrics as Tally;
