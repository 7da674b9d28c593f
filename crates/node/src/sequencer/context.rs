//! The state that all parts of a leader's term share: the shard, the queue, and the source of stamps.

use std::sync::Arc;

use quorate_core::{PolicyDefs, Receipt, Stamp, Term};

use super::proposer::Proposer;
use super::queue::Queue;
use crate::clock::{ClusterClock, Monotonic, Stamper};

/// A leader's access to its shard and its clock in one term.
pub(super) struct Context<S> {
    pub(super) shard: Arc<S>,
    pub(super) clock: ClusterClock,
    pub(super) queue: Arc<Queue>,
    pub(super) term: Term,
    /// The shard's applied policies, as of the last completed policy change.
    pub(super) policies: PolicyDefs,
    stamper: Stamper,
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
        clock.observe_stamp(last_stamp);
        let (now, estimate) = clock.read();
        let (stamper, policies) = (Stamper::new(&estimate, now, last_stamp), shard.policy_defs());
        Context { shard, clock, queue, term, policies, stamper, last_stamp, min_stamp: last_stamp, unlogged_answers: 0 }
    }

    /// Returns the node's monotonic time.
    pub(super) fn now(&self) -> Monotonic {
        self.clock.read().0
    }

    /// Returns the node's monotonic time and the stamp for it, which is never earlier than a previous stamp.
    pub(super) fn stamp(&mut self) -> (Monotonic, Stamp) {
        let (now, estimate) = self.clock.read();
        self.last_stamp = self.stamper.stamp(&estimate, now).max(self.min_stamp);
        (now, self.last_stamp)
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
