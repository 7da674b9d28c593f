//! Decision latency: the time from a frame's arrival at its leader until its answers are ready, by policy.
//!
//! All decisions of a frame have the same latency, so a frame costs one reading of the clock and one short lock.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use quorate_core::{Answer, CommandList, CommandResult, Micros, PolicyDefs, PolicyId, SessionId, ShardCommand};

use super::deadlines::{DeadlineWindow, Misses, Outcome};
use super::per_policy::PerPolicy;
use crate::caps;
use crate::clock::{Clock, Monotonic};
use crate::mutex::locked;

/// The bounds of the buckets from 10 µs to 100 µs. Each further power of ten has the same steps.
const STEPS_US: [u64; 6] = [10, 15, 20, 30, 50, 70];

/// The inclusive upper bounds of the buckets, from 10 µs to 10 s.
pub(super) const BOUNDS_US: [u64; 37] = {
    let (mut bounds, mut at) = ([0; 37], 0);
    while at < bounds.len() {
        bounds[at] = STEPS_US[at % STEPS_US.len()] * 10_u64.pow((at / STEPS_US.len()) as u32);
        at += 1;
    }
    bounds
};

/// A count for each of the [`BOUNDS_US`], and one for the latencies above them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Buckets(pub(super) [u64; BOUNDS_US.len() + 1]);

impl Default for Buckets {
    fn default() -> Self {
        Buckets([0; BOUNDS_US.len() + 1])
    }
}

/// The latencies of all decisions, each counted once however many policies it has.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TotalLatency {
    buckets: Buckets,
    sum_us: u64,
}

/// The latencies of the decisions that a node has answered as leader, including peeks and resent checks.
#[derive(Debug)]
pub(crate) struct DecisionLatency {
    clock: Arc<dyn Clock>,
    counts: Mutex<(TotalLatency, PerPolicy<Buckets>, DeadlineWindow)>,
}

/// Measures the latency of one frame.
#[derive(Debug)]
pub(crate) struct DecisionTimer {
    latency: Arc<DecisionLatency>,
    arrived: Monotonic,
    in_force: PolicyDefs,
    /// The frame's number of commands and their deadline, which a probe lacks. `None` if no caller depends on the frame.
    callers: Option<(u64, Option<Duration>)>,
}

impl DecisionLatency {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<DecisionLatency> {
        Arc::new(DecisionLatency { clock, counts: Mutex::default() })
    }

    /// Starts to time a frame for a shard whose policies are `in_force`.
    pub(crate) fn start(self: &Arc<Self>, arrived: Monotonic, in_force: PolicyDefs) -> DecisionTimer {
        DecisionTimer { latency: Arc::clone(self), arrived, in_force, callers: None }
    }

    pub(crate) fn total(&self) -> TotalLatency {
        locked(&self.counts).0
    }

    /// Returns the deadlines that this node keeps missing, if it does.
    pub(crate) fn lasting_misses(&self) -> Option<Misses> {
        locked(&self.counts).2.lasting_misses(self.clock.monotonic())
    }

    /// Forgets the misses so far, because an outage explains them.
    pub(crate) fn forget_misses(&self) {
        locked(&self.counts).2.forget_misses();
    }

    /// Returns the deadline that recent callers usually had.
    pub(crate) fn usual_deadline(&self) -> Option<Duration> {
        locked(&self.counts).2.usual_deadline(self.clock.monotonic())
    }

    /// Returns a copy of each policy's buckets, sorted by policy ID.
    pub(super) fn by_policy(&self) -> Vec<(PolicyId, Buckets)> {
        locked(&self.counts).1.entries().to_vec()
    }
}

impl DecisionTimer {
    /// Also records whether a frame with these `commands` is answered within `timeout`.
    pub(crate) fn with_deadline(self, commands: &CommandList, timeout: Micros) -> DecisionTimer {
        use ShardCommand::{CloseSession, OpenNextSession, OpenSession};
        if quorate_core::planted!(LateAnswerNotCounted) {
            return self;
        }
        let callers = match &commands.commands[..] {
            // Clients of all releases probe a shard by closing no session.
            [(_, CloseSession(SessionId(0)))] => Some((1, None)),
            [(_, CloseSession(_) | OpenNextSession | OpenSession)] => None,
            all => Some((all.len() as u64, Some(Duration::from_micros(timeout.0.unsigned_abs())))),
        };
        DecisionTimer { callers, ..self }
    }

    /// Records a frame that has failed. It counts only if it was shed or is late: otherwise its callers can still be
    /// answered by a resend.
    pub(crate) fn fail(self, is_shed: bool) {
        let Some((commands, deadline)) = self.callers else { return };
        let now = self.latency.clock.monotonic();
        let elapsed = Duration::from_micros(now.since(self.arrived).0.unsigned_abs());
        if is_shed || elapsed > deadline.unwrap_or(caps::ASSUMED_DEADLINE) {
            let latency = (!is_shed).then_some(elapsed);
            locked(&self.latency.counts).2.record(Outcome { commands, deadline, latency }, now);
        }
    }

    /// Records the time until now for each decision in `answers`.
    pub(crate) fn stop(self, answers: &[CommandResult]) {
        let now = self.latency.clock.monotonic();
        let elapsed_us = now.since(self.arrived).0.unsigned_abs();
        let bucket = BOUNDS_US.partition_point(|bound| *bound < elapsed_us);
        let (total, by_policy, deadlines) = &mut *locked(&self.latency.counts);
        if let Some((commands, deadline)) = self.callers {
            deadlines.record(Outcome { commands, deadline, latency: Some(Duration::from_micros(elapsed_us)) }, now);
        }
        for result in answers {
            let Answer::Decision(decision) = &result.answer else { continue };
            total.buckets.0[bucket] += 1;
            total.sum_us = total.sum_us.wrapping_add(elapsed_us);
            for limit in &decision.limits {
                by_policy.entry(limit.policy, |id| self.in_force.get(id).is_some()).0[bucket] += 1;
            }
        }
    }
}

impl TotalLatency {
    /// Returns the number of decisions.
    pub(crate) fn count(&self) -> u64 {
        self.buckets.0.iter().sum()
    }
}

impl EncodeMetric for TotalLatency {
    /// Merges the buckets in pairs, so that their bounds are 1, 2 and 5 times a power of ten.
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let counts = &self.buckets.0;
        let merged = |at: usize| (BOUNDS_US[at] as f64 / 1e6, counts[at.saturating_sub(1)..=at].iter().sum());
        let above = (f64::INFINITY, counts[BOUNDS_US.len()]);
        let buckets: Vec<(f64, u64)> = (0..BOUNDS_US.len()).step_by(2).map(merged).chain([above]).collect();
        encoder.encode_histogram::<NoLabelSet>(self.sum_us as f64 / 1e6, self.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
