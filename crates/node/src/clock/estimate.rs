//! What the cluster's clock says, from the voters' wall clocks: the median of their offsets to one's own monotonic clock.
//!
//! The median of all n voters' offsets cannot be moved beyond the right ones by fewer than half of them that are wrong. When
//! only r of them were heard (a majority), the median of all is not known, but it lies between two of the r: whatever the
//! n - r silent ones would say, at most n - r places lower or higher. So there is one rule for all cases:
//!
//! ```text
//! heard offsets, ascending:   s[0]  …  s[(n-1)/2 - (n-r)]  ……  s[n/2]  …  s[r-1]
//!                                      └──────── the new offset lies here ┘
//! ```
//!
//! With all n heard and n odd that is one value, the median. Otherwise the previous offset is kept as far as it lies between
//! the two, else the nearer one is taken. Where no majority was heard, nothing changes, and the old offset runs on.
//!
//! The voters are those that the control group has now. Who is to vote there next counts once it is heard, and is not missed while it is
//! silent: it may never come. So a cluster that grows from one node soon has more clocks to go by, and needs nobody who has only arrived.
//!
//! A node that has just started has no previous offset: its own wall clock may be the wrong one. Until the clocks that it
//! hears agree once, what a shard's log says takes its place: it is at least as late as the last stamp. So, of three, one
//! wrong clock and one lost node together never make time run ahead, and make it late by no more than the shard stood still.
//!
//! Pure: fed with samples and moments, it reads no clock.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{NodeId, Span, Stamp};

use super::{Monotonic, Wall};
use crate::caps;

/// What a voter's wall clock said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// When it was asked, by one's own clock.
    pub asked: Monotonic,
    /// When its answer came.
    pub answered: Monotonic,
    /// What it said.
    pub wall: Wall,
}

impl Sample {
    /// Its wall clock less one's own monotonic clock, taking the answer for given half way.
    fn offset(&self) -> i64 {
        self.wall.0.saturating_sub(self.asked.0.saturating_add(self.round_trip().0 / 2))
    }

    fn round_trip(&self) -> Span {
        self.answered.since(self.asked)
    }
}

/// The cluster's clock as one node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The cluster's clock less one's own monotonic clock, in microseconds.
    pub offset: i64,
    /// Whether a majority's clocks were ever heard. Before, it is one's own wall clock, which may be the wrong one.
    pub trusted: bool,
    /// How far apart the two values are between which the offset lies: 0 when the median is known.
    pub doubt: Span,
    /// Clocks that were heard lately, one's own included.
    pub heard: usize,
    /// These, and those of voters that are silent.
    pub voters: usize,
    /// Whether this node has asked for a while, and no majority answers it; or, as long as it does not know how late it is, none soon enough
    /// to tell it.
    pub is_cut_off: bool,
}

impl Estimate {
    /// What the cluster's clock says at that moment of one's own.
    pub fn at(&self, now: Monotonic) -> Stamp {
        Stamp(now.0.saturating_add(self.offset).clamp(0, quorate_core::caps::LONGEST_US))
    }
}

/// Makes the estimate.
#[derive(Clone, Debug)]
pub struct Estimator {
    me: NodeId,
    voters: BTreeSet<NodeId>,
    /// Who is to vote next.
    coming: BTreeSet<NodeId>,
    heard: BTreeMap<NodeId, Sample>,
    /// When each last answered, however long that took.
    answered: BTreeMap<NodeId, Monotonic>,
    estimate: Estimate,
    /// Whether the clocks of a majority ever agreed: then the previous offset is worth keeping.
    settled: bool,
    /// The latest that a stamp says it is, as an offset.
    stamped: i64,
    /// When last a majority counted as reached, or there was nobody to reach.
    reached: Monotonic,
}

impl Estimator {
    /// Knows of no voters yet, and says what the node's own wall clock says.
    pub fn new(me: NodeId, now: Monotonic, wall: Wall) -> Estimator {
        let estimate = Estimate { offset: wall.0.saturating_sub(now.0), ..Estimate::default() };
        let (voters, coming, heard, answered) = Default::default();
        Estimator { me, voters, coming, heard, answered, estimate, settled: false, stamped: i64::MIN, reached: now }
    }

    /// Who votes in the control group.
    pub fn set_voters(&mut self, voters: Vec<NodeId>) {
        self.voters = voters.into_iter().collect();
    }

    /// Who is to vote there next: each has a say as soon as it is heard.
    pub fn set_coming(&mut self, coming: BTreeSet<NodeId>) {
        self.coming = coming;
    }

    /// The last estimate.
    pub fn current(&self) -> Estimate {
        self.estimate
    }

    /// Those that have a say, oneself left out.
    pub fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.union(&self.coming).copied().filter(|&node| node != self.me)
    }

    /// How many voters are not among these, oneself left out.
    fn missing<T>(&self, among: &BTreeMap<NodeId, T>) -> usize {
        self.voters.iter().filter(|node| **node != self.me && !among.contains_key(*node)).count()
    }

    /// What a voter said. An answer that took too long says too little of its clock, which is not heard then; but it did answer.
    pub fn hear(&mut self, voter: NodeId, sample: Sample) {
        let answered = self.answered.entry(voter).or_insert(sample.answered);
        *answered = sample.answered.max(*answered);
        if sample.round_trip() <= caps::CLOCK_ROUND_TRIP
            && self.heard.get(&voter).is_none_or(|old| old.answered <= sample.answered)
        {
            self.heard.insert(voter, sample);
        }
    }

    /// A log holds that stamp, so it is at least that late.
    pub fn remember(&mut self, now: Monotonic, stamp: Stamp) {
        if quorate_core::planted!(LastStampForgotten) {
            return;
        }
        let now = if quorate_core::planted!(StampTakenForOffset) { Monotonic(0) } else { now };
        self.stamped = self.stamped.max(stamp.0.saturating_sub(now.0));
    }

    /// Forgets what was heard too long ago, or from who has no say, and makes a new estimate if a majority was heard since.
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
        // Who has yet to learn how late it is can decide nothing, whoever answers it slowly: others are to lead.
        let (reached, away) = match self.estimate.trusted {
            true => (self.answered.len() + usize::from(counts), self.missing(&self.answered)),
            false => (heard, silent),
        };
        // Right after its start a node has yet to read who votes.
        let has_voters = !self.voters.is_empty();
        if reached > away || !has_voters {
            self.reached = now;
        }
        self.estimate.is_cut_off = now.since(self.reached) > caps::CUT_OFF;
        if heard > silent && has_voters {
            // A majority: at most (all - 1) / 2 are silent, so neither index leaves the list.
            let least = offsets[(all - 1) / 2 - (all - heard)];
            let most = offsets[all / 2];
            self.estimate.doubt = Span(most.saturating_sub(least));
            self.settled |= self.estimate.doubt <= caps::CLOCK_DOUBT;
            if quorate_core::planted!(FreshClockTrusted) && !self.settled {
                self.stamped = own.0.saturating_sub(now.0);
            }
            let has_agreed = self.settled && !quorate_core::planted!(AgreedTimeDropped);
            let previous = if has_agreed { self.estimate.offset } else { self.stamped };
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
    /// What right clocks say at moment 0.
    const TRUE: i64 = 1_000 * HOUR;

    /// The node 1 of `voters`, and what each other's clock is off by; those that are `None` are silent.
    fn estimator(voters: u64, own: i64) -> Estimator {
        let mut estimator = Estimator::new(NodeId(1), Monotonic(0), Wall(TRUE + own));
        estimator.set_voters((1..=voters).map(NodeId).collect());
        estimator
    }

    fn hear_at(estimator: &mut Estimator, now: i64, others: &[Option<i64>]) {
        for (at, off) in others.iter().enumerate() {
            if let Some(off) = off {
                let sample = Sample { asked: Monotonic(now), answered: Monotonic(now), wall: Wall(TRUE + now + off) };
                estimator.hear(NodeId(at as u64 + 2), sample);
            }
        }
    }

    /// How far from the truth the estimate is, own clock off by `own`, at the moment `now`.
    fn error_at(estimator: &mut Estimator, now: i64, own: i64) -> i64 {
        estimator.estimate(Monotonic(now), Wall(TRUE + now + own)).offset - TRUE
    }

    #[test]
    fn one_voter_is_its_own_clock() {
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
    fn with_one_voter_silent_the_previous_is_kept_between_the_two_that_are_heard() {
        let mut two_of_three = estimator(3, 0);
        hear_at(&mut two_of_three, 0, &[Some(0), Some(0)]);
        assert_eq!(error_at(&mut two_of_three, 0, 0), 0);
        let late = caps::CLOCK_SAMPLE_LIFE.0 + 1;
        // The third is silent; the second is an hour ahead, or the node itself an hour behind: nobody can tell.
        hear_at(&mut two_of_three, late, &[Some(HOUR), None]);
        assert_eq!(error_at(&mut two_of_three, late, 0), 0);
        assert_eq!(two_of_three.estimate.doubt, Span(HOUR));
        // Both are off the same way: no further from the previous than need be.
        hear_at(&mut two_of_three, late, &[Some(50), None]);
        assert_eq!(error_at(&mut two_of_three, late, 20), 20);
    }

    #[test]
    fn a_node_that_starts_among_doubt_goes_on_from_the_last_stamp() {
        const DOWN: i64 = 5_000_000;
        for (own, other) in [(HOUR, 0), (-HOUR, 0), (0, HOUR), (0, -HOUR)] {
            let mut fresh = estimator(3, own);
            hear_at(&mut fresh, 0, &[Some(other), None]);
            assert_eq!(error_at(&mut fresh, 0, own), own.min(other), "nothing is known: rather late than early");
            fresh.remember(Monotonic(0), Stamp(TRUE - DOWN));
            let error = if own.min(other) < 0 { -DOWN } else { 0 };
            assert_eq!(error_at(&mut fresh, 0, own), error);
            // It goes on from there, and a later stamp of another shard says more.
            assert_eq!(error_at(&mut fresh, 7, own), error);
            fresh.remember(Monotonic(10), Stamp(TRUE + 10 - DOWN / 2));
            assert_eq!(error_at(&mut fresh, 10, own), error / 2);
            // Once the third is heard, the median is known; from then on it is kept.
            hear_at(&mut fresh, 20, &[Some(other), Some(0)]);
            assert_eq!(error_at(&mut fresh, 20, own), 0);
            let late = 20 + caps::CLOCK_SAMPLE_LIFE.0 + 1;
            hear_at(&mut fresh, late, &[Some(other), None]);
            assert_eq!(error_at(&mut fresh, late, own), 0);
        }
    }

    #[test]
    fn without_a_majority_the_old_one_runs_on() {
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
    fn what_took_too_long_or_comes_from_elsewhere_is_not_heard() {
        let mut three = estimator(3, 0);
        let slow = Monotonic(caps::CLOCK_ROUND_TRIP.0 + 1);
        three.hear(NodeId(2), Sample { asked: Monotonic(0), answered: slow, wall: Wall(TRUE) });
        three.hear(NodeId(9), Sample { asked: Monotonic(0), answered: Monotonic(0), wall: Wall(TRUE) });
        assert_eq!(three.estimate(slow, Wall(TRUE)).heard, 1);
    }

    #[test]
    fn who_is_answered_slowly_is_not_cut_off() {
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
        assert!(three.estimate(Monotonic(late), Wall(TRUE + late)).is_cut_off, "nobody answers any more");

        let fresh = ask_for_a_while(&mut estimator(3, 0));
        assert!(fresh.is_cut_off && !fresh.trusted, "it does not know how late it is, and could decide nothing");
    }

    #[test]
    fn who_is_to_vote_counts_once_it_is_heard() {
        let coming = || BTreeSet::from([2, 3].map(NodeId));
        let mut first = estimator(1, 0);
        first.set_coming(coming());
        assert_eq!(error_at(&mut first, 0, 0), 0);
        assert!(first.estimate.trusted, "it votes alone, and the others may never come");
        hear_at(&mut first, 1, &[Some(0), Some(0)]);
        assert_eq!(error_at(&mut first, 1, HOUR), 0, "its clock is one of three");
        // They are dead.
        let late = caps::CLOCK_SAMPLE_LIFE.0 + caps::CUT_OFF.0 + 2;
        first.estimate(Monotonic(late), Wall(TRUE + late));
        assert_eq!((first.estimate.heard, first.estimate.voters, first.estimate.is_cut_off), (1, 1, false));

        let mut starts = estimator(0, HOUR);
        starts.set_coming(coming());
        hear_at(&mut starts, 0, &[Some(0), Some(0)]);
        error_at(&mut starts, 0, HOUR);
        assert!(!starts.estimate.trusted, "it has yet to learn who votes");
    }

    proptest! {
        /// Fewer than half of the voters are wrong, by anything; a majority is heard, whichever: once the estimate was right,
        /// it stays as right as the right clocks are.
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
                // Right clocks are off by at most a millisecond.
                let says: Vec<i64> =
                    (0..n).map(|at| if off(at, first_wrong, minority) { by[at] } else { by[at] % 1000 }).collect();
                let heard: Vec<_> =
                    (1..n).map(|at| (!off(at, first_silent, minority)).then_some(says[at])).collect();
                hear_at(&mut estimator, now, &heard);
                let error = error_at(&mut estimator, now, says[0]);
                prop_assert!(error.abs() < 1000, "off by {} with {:?} heard of {:?}", error, heard, says);
            }
        }
    }
}
