//! Names from release 0.1.0.

renamed! {
    super::DurationHistogram as Durations;
    super::ShardMetrics as Tally;
}
