//! Estimates the cluster clock as the median of the voters' wall clocks, each expressed as an offset from the local
//! monotonic clock.
//!
//! If fewer than half of the n voters have a wrong clock, the median of all n offsets stays within the range of the
//! correct ones. If only r voters (a majority) responded, the true median is unknown, but it lies between two of the r
//! samples: the n - r missing samples can shift it by at most n - r positions in either direction. One rule therefore
//! covers all cases:
//!
//! ```text
//! sampled offsets, ascending: s[0]  …  s[(n-1)/2 - (n-r)]  ……  s[n/2]  …  s[r-1]
//!                                      └──────── the new offset lies here ┘
//! ```
//!
//! If all n voters responded and n is odd, the range is a single value, the median. Otherwise the previous offset is
//! clamped to the range. Without samples from a majority, the previous offset stays in effect.
//!
//! The voters are the control group's current voters. An incoming voter counts once it has been sampled, but does not
//! count as missing while it is silent, because it may never join. A cluster that grows from one node thus soon has
//! more clocks to compare, and does not depend on a node that has only just arrived.
//!
//! A node that has just started has no previous offset, and its own wall clock may be wrong. Until the sampled clocks
//! have agreed once, the latest stamp in a shard's log stands in for the previous offset, because the time is at least
//! that late. So in a cluster of three, one wrong clock plus one lost node never make time run ahead, and make it lag
//! by no more than the time for which the shard was idle.
//!
//! This module is pure: callers pass in samples and times, and it reads no clock.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{Micros, NodeId, Stamp};

use super::pauses::{Offsets, PauseDetector};
use super::{Monotonic, Wall};
use crate::caps;

/// One reading of a voter's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sample {
    /// The local monotonic time at which the request was sent.
    pub asked: Monotonic,
    /// The local monotonic time at which the response arrived.
    pub answered: Monotonic,
    /// The wall clock time that the voter reported.
    pub wall: Wall,
}

impl Sample {
    /// Returns the voter's wall clock minus the local monotonic clock, assuming that the voter read its clock halfway
    /// through the round trip.
    fn offset(&self) -> i64 {
        self.wall.0.saturating_sub(self.asked.0.saturating_add(self.round_trip().0 / 2))
    }

    fn round_trip(&self) -> Micros {
        self.answered.since(self.asked)
    }
}

/// One node's estimate of the cluster clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// The cluster clock minus the local monotonic clock, in microseconds.
    pub offset: i64,
    /// True once a majority of clocks has been sampled. Until then the estimate is this node's own wall clock, which
    /// may be wrong.
    pub trusted: bool,
    /// The uncertainty: the width of the range that must contain the median. Zero if the median is known exactly.
    pub doubt: Micros,
    /// The number of clocks with a recent sample, including this node's own.
    pub heard: usize,
    /// `heard` plus the number of voters without a recent sample.
    pub voters: usize,
    /// True if no majority has responded to this node for a while. While the estimate is untrusted, only responses fast
    /// enough to serve as samples count.
    pub is_cut_off: bool,
}

impl Estimate {
    /// Converts a local monotonic time to cluster time.
    pub(crate) fn at(&self, now: Monotonic) -> Stamp {
        Stamp(now.0.saturating_add(self.offset).clamp(0, quorate_core::caps::LONGEST_US))
    }
}

/// Computes an [`Estimate`] from samples of the voters' clocks.
#[derive(Clone, Debug)]
pub(crate) struct Estimator {
    me: NodeId,
    voters: BTreeSet<NodeId>,
    /// Nodes that are about to become voters.
    incoming: BTreeSet<NodeId>,
    samples: BTreeMap<NodeId, Sample>,
    /// The time of each node's latest response, including responses too slow to serve as samples.
    last_response: BTreeMap<NodeId, Monotonic>,
    estimate: Estimate,
    /// True once a majority of clocks has agreed. From then on the previous offset is worth keeping.
    has_converged: bool,
    /// The largest offset implied by a stamp in a shard's log: a lower bound for the true offset.
    stamp_offset: i64,
    /// The last time at which a majority was reachable, or no voters were known.
    last_quorum: Monotonic,
    /// The longest round trip of a sample from a voter that has given no precise one.
    max_round_trip: Micros,
    pauses: PauseDetector,
}

impl Estimator {
    /// Creates an estimator with no known voters. The initial estimate is this node's own wall clock.
    pub(crate) fn new(me: NodeId, now: Monotonic, wall: Wall) -> Estimator {
        let estimate = Estimate { offset: wall.0.saturating_sub(now.0), ..Estimate::default() };
        let (voters, incoming, samples, last_response) = Default::default();
        Estimator {
            me,
            voters,
            incoming,
            samples,
            last_response,
            estimate,
            has_converged: false,
            stamp_offset: i64::MIN,
            last_quorum: now,
            max_round_trip: caps::CLOCK_MAX_ROUND_TRIP,
            pauses: PauseDetector::default(),
        }
    }

    /// Raises the longest round trip of a usable sample to `round_trip`.
    pub(super) fn accept_round_trip(&mut self, round_trip: Micros) {
        self.max_round_trip = self.max_round_trip.max(round_trip);
    }

    /// Sets the voters of the control group.
    pub(crate) fn set_voters(&mut self, voters: Vec<NodeId>) {
        self.voters = voters.into_iter().collect();
    }

    /// Sets the nodes that are about to become voters. Each counts as soon as its clock has been sampled.
    pub(crate) fn set_incoming_voters(&mut self, incoming: BTreeSet<NodeId>) {
        self.incoming = incoming;
    }

    /// Returns the most recent estimate.
    pub(crate) fn current(&self) -> Estimate {
        self.estimate
    }

    /// Returns whether a majority of clocks has ever agreed. Until then, a change of the estimate is no step of theirs.
    pub(super) fn has_converged(&self) -> bool {
        self.has_converged
    }

    /// Returns the current and incoming voters, except this node.
    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.union(&self.incoming).copied().filter(|&node| node != self.me)
    }

    /// Counts the voters, other than this node, that are not keys of `among`.
    fn missing<T>(&self, among: &BTreeMap<NodeId, T>) -> usize {
        self.voters.iter().filter(|node| **node != self.me && !among.contains_key(*node)).count()
    }

    /// Records a voter's response. A response with too long a round trip is too imprecise to use as a sample, but still
    /// shows that the voter is reachable.
    pub(crate) fn record_sample(&mut self, voter: NodeId, sample: Sample) {
        let answered = self.last_response.entry(voter).or_insert(sample.answered);
        *answered = sample.answered.max(*answered);
        let is_precise = |sample: &Sample| sample.round_trip() <= caps::CLOCK_MAX_ROUND_TRIP;
        let replaces = |old: &Sample| old.answered <= sample.answered && (is_precise(&sample) || !is_precise(old));
        if sample.round_trip() <= self.max_round_trip && self.samples.get(&voter).is_none_or(replaces) {
            self.samples.insert(voter, sample);
        }
    }

    /// Records what a voter's `monotonic` clock showed when it gave `sample`.
    pub(super) fn record_monotonic(&mut self, voter: NodeId, sample: Sample, monotonic: Monotonic) {
        if sample.round_trip() <= self.max_round_trip {
            let wall = sample.offset();
            let monotonic = wall.saturating_add(monotonic.0.saturating_sub(sample.wall.0));
            self.pauses.record(voter, Offsets { wall, monotonic });
        }
    }

    /// Returns the part of the change since the estimate `old` that is due to a pause of this machine. Call it once
    /// after each [`estimate`](Self::estimate).
    pub(super) fn take_pause(&mut self, old: &Estimate) -> Micros {
        self.pauses.retain(|node| self.voters.contains(node) || self.incoming.contains(node));
        self.pauses.follow(old.offset, self.estimate.offset)
    }

    /// Records a stamp found in a log: the current time is at least that late.
    pub(crate) fn observe_stamp(&mut self, now: Monotonic, stamp: Stamp) {
        if quorate_core::planted!(LastStampForgotten) {
            return;
        }
        let mut offset = stamp.0.saturating_sub(now.0);
        if quorate_core::planted!(StampUsedAsOffset) {
            offset = stamp.0;
        }
        self.stamp_offset = self.stamp_offset.max(offset);
    }

    /// Discards expired samples and samples from non-voters, then updates the offset if samples from a majority remain.
    pub(crate) fn estimate(&mut self, now: Monotonic, own: Wall) -> Estimate {
        let is_voter = |node: &NodeId| self.voters.contains(node) || self.incoming.contains(node);
        self.samples.retain(|node, sample| is_voter(node) && now.since(sample.answered) <= caps::CLOCK_SAMPLE_TTL);
        self.last_response.retain(|node, answered| is_voter(node) && now.since(*answered) <= caps::CLOCK_SAMPLE_TTL);
        let counts_self = is_voter(&self.me);
        let mut offsets: Vec<i64> = self.samples.values().map(Sample::offset).collect();
        if counts_self {
            offsets.push(own.0.saturating_sub(now.0));
        }
        offsets.sort_unstable();
        let (heard, silent) = (offsets.len(), self.missing(&self.samples));
        let all = heard + silent;
        (self.estimate.heard, self.estimate.voters) = (heard, all);
        // A node without a trusted time cannot decide anything, even if slow responses reach it. It counts as cut off,
        // so that other nodes lead.
        let (reachable, unreachable) = match self.estimate.trusted {
            true => (self.last_response.len() + usize::from(counts_self), self.missing(&self.last_response)),
            false => (heard, silent),
        };
        // A node that has just started has not loaded the voters yet.
        let has_voters = !self.voters.is_empty();
        if reachable > unreachable || !has_voters {
            self.last_quorum = now;
        }
        self.estimate.is_cut_off = now.since(self.last_quorum) > caps::ISOLATION_TIMEOUT;
        if heard > silent && has_voters {
            // With a majority sampled, at most (all - 1) / 2 voters are missing, so both indexes are in bounds.
            let low = offsets[(all - 1) / 2 - (all - heard)];
            let high = offsets[all / 2];
            self.estimate.doubt = Micros(high.saturating_sub(low));
            self.has_converged |= self.estimate.doubt <= caps::CLOCK_MAX_UNCERTAINTY;
            if quorate_core::planted!(FreshClockTrusted) && !self.has_converged {
                self.stamp_offset = own.0.saturating_sub(now.0);
            }
            let mut previous = if self.has_converged { self.estimate.offset } else { self.stamp_offset };
            if quorate_core::planted!(AgreedTimeDropped) {
                previous = self.stamp_offset;
            }
            self.estimate.offset = previous.clamp(low, high);
            if quorate_core::planted!(MedianIgnoresMissingClocks) {
                self.estimate.offset = offsets[heard / 2];
            }
            self.estimate.trusted = true;
        }
        if quorate_core::planted!(LeaderUsesOwnClock) {
            self.estimate.offset = own.0.saturating_sub(now.0);
        }
        self.estimate
    }
}

#[cfg(test)]
mod tests;
