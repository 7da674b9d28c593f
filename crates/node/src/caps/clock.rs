//! Limits and intervals of the cluster clock.

use std::time::Duration;

use quorate_core::Micros;

use super::placement::LEADER_MIN_UPTIME;

/// Interval at which a node polls the clocks of the control group's voters.
pub(crate) const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Shorter clock poll interval, used until a majority of the voters has responded once.
pub(crate) const CLOCK_INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longest round trip of a precise clock sample. Slower ones count only if the Raft settings are made for that distance.
pub(crate) const CLOCK_MAX_ROUND_TRIP: Micros = Micros(250_000);
/// Time for which a voter's clock sample stays valid, and for which its response shows that the voter is reachable.
pub const CLOCK_SAMPLE_TTL: Micros = Micros(10_000_000);
/// A node that cannot reach a majority of the voters for this long considers itself isolated. The delay gives the other
/// nodes time to start.
pub(crate) const ISOLATION_TIMEOUT: Micros = Micros(3_000_000);
/// A node warns if the voters' clock samples leave its estimate of cluster time more uncertain than this.
pub const CLOCK_MAX_UNCERTAINTY: Micros = Micros(500_000);
/// A node warns if its system clock differs from the cluster clock by more than this.
pub(crate) const CLOCK_SKEW_THRESHOLD: Micros = Micros(2_000_000);
/// A change of the cluster clock by more than this is a step, and a leader logs a change of its shard's lag by more.
pub(crate) const CLOCK_STEP_THRESHOLD: Micros = Micros(1_000_000);
/// A node warns if a shard's time is ahead of the cluster clock by more than this.
pub(crate) const TIME_AHEAD_THRESHOLD: Micros = Micros(60_000_000);
/// A shard's time that is behind the cluster clock by more than this makes the cluster unhealthy.
pub(crate) const TIME_BEHIND_THRESHOLD: Micros = Micros(3_600_000_000);

const _: () = assert!(CLOCK_SAMPLE_TTL.0 as u128 >= 3 * CLOCK_POLL_INTERVAL.as_micros());
// An isolated node must report its isolation before it becomes eligible for leadership transfers, which it could not
// complete.
const _: () = assert!((ISOLATION_TIMEOUT.0 as u128) < LEADER_MIN_UPTIME.as_micros());
