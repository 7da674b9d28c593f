//! The state that all parts of a leader's term share: the shard, the queue, and the source of stamps.

use std::sync::Arc;

use quorate_core::{Micros, PolicyDefs, Receipt, Stamp, Term, TimeLag};
use tokio::sync::watch;

use super::proposer::Proposer;
use super::queue::Queue;
use crate::caps;
use crate::clock::{ClusterClock, Estimate, Monotonic, Stamper, lag};

/// A leader's access to its shard and its clock in one term.
pub(super) struct Context<S> {
    pub(super) shard: Arc<S>,
    pub(super) clock: ClusterClock,
    pub(super) queue: Arc<Queue>,
    pub(super) term: Term,
    /// The shard's applied policies, as of the last completed policy change.
    pub(super) policies: PolicyDefs,
    stamper: Stamper,
    /// The estimate by which the latest stamp was made.
    estimate: Estimate,
    /// The length of this machine's pauses that `stamper` and `estimate` include.
    paused: Micros,
    /// Tells a step of the clocks from the drift that adds up while the shard is idle.
    steps: watch::Receiver<TimeLag>,
    /// The latest stamp that was handed out.
    last_stamp: Stamp,
    /// The earliest stamp that may be handed out next.
    min_stamp: Stamp,
    /// The number of answers in this term that were given without the log. It makes their receipts distinct.
    unlogged_answers: u32,
}

impl<S: Proposer> Context<S> {
    /// Starts `term`. The cluster clock must be trusted.
    pub(super) fn new(shard: Arc<S>, clock: ClusterClock, queue: Arc<Queue>, term: Term) -> Self {
        let last_stamp = shard.stamp();
        let logged = shard.read(|shard, _| shard.time_lag()).unwrap_or_default();
        clock.observe_stamp(lag::clock_at(logged, last_stamp));
        let steps = clock.steps();
        let (now, estimate, paused) = clock.read_with_pauses();
        let behind = lag::inherited(logged, last_stamp, *steps.borrow(), estimate.at(now));
        let start = Estimate { offset: estimate.offset.saturating_sub(behind.0), ..estimate };
        let (stamper, policies) = (Stamper::new(&start, now, last_stamp), shard.policy_defs());
        Context {
            shard,
            clock,
            queue,
            term,
            policies,
            stamper,
            estimate,
            paused,
            steps,
            last_stamp,
            min_stamp: last_stamp,
            unlogged_answers: 0,
        }
    }

    /// Returns the node's monotonic time.
    pub(super) fn now(&self) -> Monotonic {
        self.clock.read().0
    }

    /// Returns the node's monotonic time and the stamp for it, which is never earlier than a previous stamp.
    pub(super) fn stamp(&mut self) -> (Monotonic, Stamp) {
        let (now, estimate, paused) = self.clock.read_with_pauses();
        if paused != self.paused {
            let pause = Micros(paused.0 - self.paused.0);
            self.stamper.add_pause(pause);
            self.estimate.offset = self.estimate.offset.saturating_add(pause.0);
            self.paused = paused;
        }
        if estimate.offset.abs_diff(self.estimate.offset) > caps::CLOCK_STEP_THRESHOLD.0.unsigned_abs()
            && self.clock.has_stepped(&mut self.steps)
        {
            // The time before a step must not count toward its correction, or an idle shard would get ahead of the others.
            self.stamper.stamp(&self.estimate, now);
        }
        self.estimate = estimate;
        self.last_stamp = self.stamper.stamp(&estimate, now).max(self.min_stamp);
        (now, self.last_stamp)
    }

    /// Returns the shard's current time, and its distance from the cluster clock.
    pub(super) fn lag(&mut self) -> TimeLag {
        let (now, stamp) = self.stamp();
        TimeLag::between(stamp, self.estimate.at(now))
    }

    /// Makes the time jump forward to the cluster clock.
    pub(super) fn end_lag(&mut self) {
        let (now, stamp) = self.stamp();
        self.stamper = Stamper::new(&self.estimate, now, stamp);
    }

    /// Makes all future stamps strictly later than all past ones.
    pub(super) fn separate_stamps(&mut self) {
        self.min_stamp = Stamp(self.last_stamp.0.saturating_add(1));
    }

    /// Returns the place for the receipt of the next answer that is given without the log.
    pub(super) fn next_unlogged_place(&mut self) -> u32 {
        let place = Receipt::UNLOGGED | self.unlogged_answers;
        self.unlogged_answers = self.unlogged_answers.wrapping_add(1) & !Receipt::UNLOGGED;
        place
    }
}
