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

use quorate_core::{NodeId, Span, Stamp};

use super::{Monotonic, Wall};
use crate::caps;

/// One reading of a voter's wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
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

    fn round_trip(&self) -> Span {
        self.answered.since(self.asked)
    }
}

/// One node's estimate of the cluster clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The cluster clock minus the local monotonic clock, in microseconds.
    pub offset: i64,
    /// True once a majority of clocks has been sampled. Until then the estimate is this node's own wall clock, which
    /// may be wrong.
    pub trusted: bool,
    /// The uncertainty: the width of the range that must contain the median. Zero if the median is known exactly.
    pub doubt: Span,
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
    pub fn at(&self, now: Monotonic) -> Stamp {
        Stamp(now.0.saturating_add(self.offset).clamp(0, quorate_core::caps::LONGEST_US))
    }
}

/// Computes an [`Estimate`] from samples of the voters' clocks.
#[derive(Clone, Debug)]
pub struct Estimator {
    me: NodeId,
    voters: BTreeSet<NodeId>,
    /// Nodes that are about to become voters.
    coming: BTreeSet<NodeId>,
    heard: BTreeMap<NodeId, Sample>,
    /// The time of each node's latest response, including responses too slow to serve as samples.
    answered: BTreeMap<NodeId, Monotonic>,
    estimate: Estimate,
    /// True once a majority of clocks has agreed. From then on the previous offset is worth keeping.
    settled: bool,
    /// The largest offset implied by a stamp in a shard's log: a lower bound for the true offset.
    stamped: i64,
    /// The last time at which a majority was reachable, or no voters were known.
    reached: Monotonic,
}

impl Estimator {
    /// Creates an estimator with no known voters. The initial estimate is this node's own wall clock.
    pub fn new(me: NodeId, now: Monotonic, wall: Wall) -> Estimator {
        let estimate = Estimate { offset: wall.0.saturating_sub(now.0), ..Estimate::default() };
        let (voters, coming, heard, answered) = Default::default();
        Estimator { me, voters, coming, heard, answered, estimate, settled: false, stamped: i64::MIN, reached: now }
    }

    /// Sets the voters of the control group.
    pub fn set_voters(&mut self, voters: Vec<NodeId>) {
        self.voters = voters.into_iter().collect();
    }

    /// Sets the nodes that are about to become voters. Each counts as soon as its clock has been sampled.
    pub fn set_coming(&mut self, coming: BTreeSet<NodeId>) {
        self.coming = coming;
    }

    /// Returns the most recent estimate.
    pub fn current(&self) -> Estimate {
        self.estimate
    }

    /// Returns the current and incoming voters, except this node.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.union(&self.coming).copied().filter(|&node| node != self.me)
    }

    /// Counts the voters, other than this node, that are not keys of `among`.
    fn missing<T>(&self, among: &BTreeMap<NodeId, T>) -> usize {
        self.voters.iter().filter(|node| **node != self.me && !among.contains_key(*node)).count()
    }

    /// Records a voter's response. A response with too long a round trip is too imprecise to use as a sample, but still
    /// shows that the voter is reachable.
    pub fn hear(&mut self, voter: NodeId, sample: Sample) {
        let answered = self.answered.entry(voter).or_insert(sample.answered);
        *answered = sample.answered.max(*answered);
        if sample.round_trip() <= caps::CLOCK_ROUND_TRIP
            && self.heard.get(&voter).is_none_or(|old| old.answered <= sample.answered)
        {
            self.heard.insert(voter, sample);
        }
    }

    /// Records a stamp found in a log: the current time is at least that late.
    pub fn remember(&mut self, now: Monotonic, stamp: Stamp) {
        if quorate_core::planted!(LastStampForgotten) {
            return;
        }
        let mut offset = stamp.0.saturating_sub(now.0);
        if quorate_core::planted!(StampTakenForOffset) {
            offset = stamp.0;
        }
        self.stamped = self.stamped.max(offset);
    }

    /// Discards expired samples and samples from non-voters, then updates the offset if samples from a majority remain.
    pub fn estimate(&mut self, now: Monotonic, own: Wall) -> Estimate {
        let has_say = |node: &NodeId| self.voters.contains(node) || self.coming.contains(node);
        self.heard.retain(|node, sample| has_say(node) && now.since(sample.answered) <= caps::CLOCK_SAMPLE_LIFE);
        self.answered.retain(|node, answered| has_say(node) && now.since(*answered) <= caps::CLOCK_SAMPLE_LIFE);
        let counts = has_say(&self.me);
        let mut offsets: Vec<i64> = self.heard.values().map(Sample::offset).collect();
        if counts {
            offsets.push(own.0.saturating_sub(now.0));
        }
        offsets.sort_unstable();
        let (heard, silent) = (offsets.len(), self.missing(&self.heard));
        let all = heard + silent;
        (self.estimate.heard, self.estimate.voters) = (heard, all);
        // A node without a trusted time cannot decide anything, even if slow responses reach it. It counts as cut off,
        // so that other nodes lead.
        let (reached, away) = match self.estimate.trusted {
            true => (self.answered.len() + usize::from(counts), self.missing(&self.answered)),
            false => (heard, silent),
        };
        // A node that has just started has not loaded the voters yet.
        let has_voters = !self.voters.is_empty();
        if reached > away || !has_voters {
            self.reached = now;
        }
        self.estimate.is_cut_off = now.since(self.reached) > caps::CUT_OFF;
        if heard > silent && has_voters {
            // With a majority sampled, at most (all - 1) / 2 voters are missing, so both indexes are in bounds.
            let least = offsets[(all - 1) / 2 - (all - heard)];
            let most = offsets[all / 2];
            self.estimate.doubt = Span(most.saturating_sub(least));
            self.settled |= self.estimate.doubt <= caps::CLOCK_DOUBT;
            if quorate_core::planted!(FreshClockTrusted) && !self.settled {
                self.stamped = own.0.saturating_sub(now.0);
            }
            let mut previous = if self.settled { self.estimate.offset } else { self.stamped };
            if quorate_core::planted!(AgreedTimeDropped) {
                previous = self.stamped;
            }
            self.estimate.offset = previous.clamp(least, most);
            if quorate_core::planted!(SilentClocksPassedOver) {
                self.estimate.offset = offsets[heard / 2];
            }
            self.estimate.trusted = true;
        }
        if quorate_core::planted!(OwnClock) {
            self.estimate.offset = own.0.saturating_sub(now.0);
        }
        self.estimate
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: i64 = 3_600_000_000;
    /// The time that a correct wall clock shows at monotonic time 0.
    const TRUE: i64 = 1_000 * HOUR;

    /// Returns the estimator of node 1 among `voters` voters. That node's wall clock is off by `own`.
    fn estimator(voters: u64, own: i64) -> Estimator {
        let mut estimator = Estimator::new(NodeId(1), Monotonic(0), Wall(TRUE + own));
        estimator.set_voters((1..=voters).map(NodeId).collect());
        estimator
    }

    /// Records one sample per peer, off by the given amount. A peer with `None` does not respond.
    fn hear_at(estimator: &mut Estimator, now: i64, others: &[Option<i64>]) {
        for (at, off) in others.iter().enumerate() {
            if let Some(off) = off {
                let sample = Sample { asked: Monotonic(now), answered: Monotonic(now), wall: Wall(TRUE + now + off) };
                estimator.hear(NodeId(at as u64 + 2), sample);
            }
        }
    }

    /// Returns the estimate's error at time `now`, with the local wall clock off by `own`.
    fn error_at(estimator: &mut Estimator, now: i64, own: i64) -> i64 {
        estimator.estimate(Monotonic(now), Wall(TRUE + now + own)).offset - TRUE
    }

    #[test]
    fn single_voter_follows_its_own_clock() {
        let mut one = estimator(1, 5);
        assert_eq!(error_at(&mut one, 10, 5), 5);
        assert_eq!(error_at(&mut one, 20, -7), -7);
        assert!(one.estimate.trusted);
    }

    #[test]
    fn one_wrong_clock_of_three_changes_nothing() {
        for wrong in [HOUR, -HOUR] {
            let mut right = estimator(3, 0);
            hear_at(&mut right, 0, &[Some(3), Some(-3)]);
            assert_eq!(error_at(&mut right, 0, 0), 0);
            hear_at(&mut right, 1, &[Some(3), Some(wrong)]);
            assert!(error_at(&mut right, 1, 0).abs() <= 3, "a peer is wrong by {wrong}");

            let mut own = estimator(3, wrong);
            hear_at(&mut own, 0, &[Some(3), Some(-3)]);
            assert!(error_at(&mut own, 0, wrong).abs() <= 3, "the own clock is wrong by {wrong}");
            assert!(error_at(&mut own, 1, -wrong).abs() <= 3, "the own clock jumps to {wrong}");
        }
    }

    #[test]
    fn previous_offset_is_clamped_to_the_two_samples_if_one_voter_is_silent() {
        let mut two_of_three = estimator(3, 0);
        hear_at(&mut two_of_three, 0, &[Some(0), Some(0)]);
        assert_eq!(error_at(&mut two_of_three, 0, 0), 0);
        let late = caps::CLOCK_SAMPLE_LIFE.0 + 1;
        // Node 3 is silent. Node 2 being an hour ahead is indistinguishable from this node being an hour behind.
        hear_at(&mut two_of_three, late, &[Some(HOUR), None]);
        assert_eq!(error_at(&mut two_of_three, late, 0), 0);
        assert_eq!(two_of_three.estimate.doubt, Span(HOUR));
        // Both clocks are off in the same direction: the offset moves only as far as the nearer one.
        hear_at(&mut two_of_three, late, &[Some(50), None]);
        assert_eq!(error_at(&mut two_of_three, late, 20), 20);
    }

    #[test]
    fn starting_node_continues_from_the_last_stamp_while_clocks_disagree() {
        const DOWN: i64 = 5_000_000;
        for (own, other) in [(HOUR, 0), (-HOUR, 0), (0, HOUR), (0, -HOUR)] {
            let mut fresh = estimator(3, own);
            hear_at(&mut fresh, 0, &[Some(other), None]);
            assert_eq!(error_at(&mut fresh, 0, own), own.min(other), "without a stamp, the earlier clock wins");
            fresh.remember(Monotonic(0), Stamp(TRUE - DOWN));
            let error = if own.min(other) < 0 { -DOWN } else { 0 };
            assert_eq!(error_at(&mut fresh, 0, own), error);
            // Time advances from that stamp, and a later stamp from another shard raises the lower bound.
            assert_eq!(error_at(&mut fresh, 7, own), error);
            fresh.remember(Monotonic(10), Stamp(TRUE + 10 - DOWN / 2));
            assert_eq!(error_at(&mut fresh, 10, own), error / 2);
            // A sample from node 3 makes the median known, and the estimate keeps it from then on.
            hear_at(&mut fresh, 20, &[Some(other), Some(0)]);
            assert_eq!(error_at(&mut fresh, 20, own), 0);
            let late = 20 + caps::CLOCK_SAMPLE_LIFE.0 + 1;
            hear_at(&mut fresh, late, &[Some(other), None]);
            assert_eq!(error_at(&mut fresh, late, own), 0);
        }
    }

    #[test]
    fn previous_offset_is_kept_without_a_majority() {
        let mut alone = estimator(3, HOUR);
        assert_eq!(error_at(&mut alone, 0, HOUR), HOUR);
        assert!(!alone.estimate.trusted);
        hear_at(&mut alone, 0, &[Some(0), Some(0)]);
        assert_eq!(error_at(&mut alone, 0, HOUR), 0);
        let late = caps::CLOCK_SAMPLE_LIFE.0 + 1;
        assert_eq!(error_at(&mut alone, late, HOUR), 0);
        assert_eq!((alone.estimate.heard, alone.estimate.trusted), (1, true));
        assert_eq!(alone.estimate.at(Monotonic(late)), Stamp(TRUE + late));
    }

    #[test]
    fn slow_samples_and_samples_from_non_voters_are_ignored() {
        let mut three = estimator(3, 0);
        let slow = Monotonic(caps::CLOCK_ROUND_TRIP.0 + 1);
        three.hear(NodeId(2), Sample { asked: Monotonic(0), answered: slow, wall: Wall(TRUE) });
        three.hear(NodeId(9), Sample { asked: Monotonic(0), answered: Monotonic(0), wall: Wall(TRUE) });
        assert_eq!(three.estimate(slow, Wall(TRUE)).heard, 1);
    }

    #[test]
    fn slow_responses_prevent_cut_off_only_once_the_estimate_is_trusted() {
        const SECOND: i64 = 1_000_000;
        let ask_for_a_while = |estimator: &mut Estimator| {
            for now in (1..=20).map(|second| second * SECOND) {
                let asked = Monotonic(now - caps::CLOCK_ROUND_TRIP.0 - 1);
                estimator.hear(NodeId(2), Sample { asked, answered: Monotonic(now), wall: Wall(TRUE + now) });
                estimator.estimate(Monotonic(now), Wall(TRUE + now));
            }
            estimator.current()
        };
        let mut three = estimator(3, 0);
        hear_at(&mut three, 0, &[Some(0), None]);
        assert!(three.estimate(Monotonic(0), Wall(TRUE)).trusted);
        let slow = ask_for_a_while(&mut three);
        assert_eq!((slow.heard, slow.is_cut_off), (1, false));
        let late = 20 * SECOND + caps::CLOCK_SAMPLE_LIFE.0 + caps::CUT_OFF.0 + 1;
        assert!(three.estimate(Monotonic(late), Wall(TRUE + late)).is_cut_off, "no peer responds anymore");

        let fresh = ask_for_a_while(&mut estimator(3, 0));
        assert!(fresh.is_cut_off && !fresh.trusted, "a node without a trusted time cannot lead");
    }

    #[test]
    fn incoming_voter_counts_once_it_is_sampled() {
        let coming = || BTreeSet::from([2, 3].map(NodeId));
        let mut first = estimator(1, 0);
        first.set_coming(coming());
        assert_eq!(error_at(&mut first, 0, 0), 0);
        assert!(first.estimate.trusted, "the only voter does not wait for incoming voters");
        hear_at(&mut first, 1, &[Some(0), Some(0)]);
        assert_eq!(error_at(&mut first, 1, HOUR), 0, "the two incoming voters outvote the wrong local clock");
        // The incoming voters stop responding.
        let late = caps::CLOCK_SAMPLE_LIFE.0 + caps::CUT_OFF.0 + 2;
        first.estimate(Monotonic(late), Wall(TRUE + late));
        assert_eq!((first.estimate.heard, first.estimate.voters, first.estimate.is_cut_off), (1, 1, false));

        let mut starts = estimator(0, HOUR);
        starts.set_coming(coming());
        hear_at(&mut starts, 0, &[Some(0), Some(0)]);
        error_at(&mut starts, 0, HOUR);
        assert!(!starts.estimate.trusted, "the node does not know the voters yet");
    }

    proptest! {
        /// If fewer than half of the clocks are wrong, by any amount, and any majority responds, a correct estimate
        /// stays as accurate as the correct clocks.
        #[test]
        fn a_minority_of_wrong_clocks_changes_nothing(
            voters in 1..=7_u64,
            rounds in prop::collection::vec((any::<u64>(), any::<u64>(), prop::collection::vec(-HOUR..HOUR, 7)), 1..10),
        ) {
            let minority = (voters as usize - 1) / 2;
            let mut estimator = estimator(voters, 0);
            hear_at(&mut estimator, 0, &vec![Some(0); voters as usize - 1]);
            prop_assert_eq!(error_at(&mut estimator, 0, 0), 0);
            let mut now = 0;
            for (first_wrong, first_silent, by) in rounds {
                now += caps::CLOCK_SAMPLE_LIFE.0 + 1;
                let (n, off) = (voters as usize, |at: usize, from: u64, count: usize| {
                    (at + voters as usize - (from % voters) as usize) % voters as usize >= voters as usize - count
                });
                // Correct clocks are off by at most a millisecond.
                let says: Vec<i64> =
                    (0..n).map(|at| if off(at, first_wrong, minority) { by[at] } else { by[at] % 1000 }).collect();
                let heard: Vec<_> =
                    (1..n).map(|at| (!off(at, first_silent, minority)).then_some(says[at])).collect();
                hear_at(&mut estimator, now, &heard);
                let error = error_at(&mut estimator, now, says[0]);
                prop_assert!(error.abs() < 1000, "off by {} with samples {:?} of the clock errors {:?}", error, heard, says);
            }
        }
    }
}
