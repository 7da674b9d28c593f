//! Tests of the cluster clock estimate with wrong, slow and silent voters.

use proptest::prelude::*;

use super::*;

const HOUR: i64 = 3_600_000_000;
/// The time that a correct wall clock shows at monotonic time 0.
const TRUE_TIME: i64 = 1_000 * HOUR;

/// Returns the estimator of node 1 among `voters` voters. That node's wall clock is off by `own`.
fn estimator(voters: u64, own: i64) -> Estimator {
    let mut estimator = Estimator::new(NodeId(1), Monotonic(0), Wall(TRUE_TIME + own));
    estimator.set_voters((1..=voters).map(NodeId).collect());
    estimator
}

/// Records one sample per peer, off by the given amount. A peer with `None` does not respond.
fn sample_at(estimator: &mut Estimator, now: i64, others: &[Option<i64>]) {
    for (at, off) in others.iter().enumerate() {
        if let Some(off) = off {
            let sample = Sample { asked: Monotonic(now), answered: Monotonic(now), wall: Wall(TRUE_TIME + now + off) };
            estimator.record_sample(NodeId(at as u64 + 2), sample);
        }
    }
}

/// Returns the estimate's error at time `now`, with the local wall clock off by `own`.
fn error_at(estimator: &mut Estimator, now: i64, own: i64) -> i64 {
    estimator.estimate(Monotonic(now), Wall(TRUE_TIME + now + own)).offset - TRUE_TIME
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
        sample_at(&mut right, 0, &[Some(3), Some(-3)]);
        assert_eq!(error_at(&mut right, 0, 0), 0);
        sample_at(&mut right, 1, &[Some(3), Some(wrong)]);
        assert!(error_at(&mut right, 1, 0).abs() <= 3, "a peer is wrong by {wrong}");

        let mut own = estimator(3, wrong);
        sample_at(&mut own, 0, &[Some(3), Some(-3)]);
        assert!(error_at(&mut own, 0, wrong).abs() <= 3, "the local clock is wrong by {wrong}");
        assert!(error_at(&mut own, 1, -wrong).abs() <= 3, "the local clock jumps to {wrong}");
    }
}

#[test]
fn previous_offset_is_clamped_to_the_two_samples_if_one_voter_is_silent() {
    let mut two_of_three = estimator(3, 0);
    sample_at(&mut two_of_three, 0, &[Some(0), Some(0)]);
    assert_eq!(error_at(&mut two_of_three, 0, 0), 0);
    let late = caps::CLOCK_SAMPLE_TTL.0 + 1;
    // Node 3 is silent. Node 2 being an hour ahead is indistinguishable from this node being an hour behind.
    sample_at(&mut two_of_three, late, &[Some(HOUR), None]);
    assert_eq!(error_at(&mut two_of_three, late, 0), 0);
    assert_eq!(two_of_three.estimate.doubt, Micros(HOUR));
    // Both clocks are off in the same direction: the offset moves only as far as the nearer one.
    sample_at(&mut two_of_three, late, &[Some(50), None]);
    assert_eq!(error_at(&mut two_of_three, late, 20), 20);
}

#[test]
fn starting_node_continues_from_the_last_stamp_while_clocks_disagree() {
    const DOWN: i64 = 5_000_000;
    for (own, other) in [(HOUR, 0), (-HOUR, 0), (0, HOUR), (0, -HOUR)] {
        let mut fresh = estimator(3, own);
        sample_at(&mut fresh, 0, &[Some(other), None]);
        assert_eq!(error_at(&mut fresh, 0, own), own.min(other), "without a stamp, the earlier clock wins");
        fresh.observe_stamp(Monotonic(0), Stamp(TRUE_TIME - DOWN));
        let error = if own.min(other) < 0 { -DOWN } else { 0 };
        assert_eq!(error_at(&mut fresh, 0, own), error);
        // Time advances from that stamp, and a later stamp from another shard raises the lower bound.
        assert_eq!(error_at(&mut fresh, 7, own), error);
        fresh.observe_stamp(Monotonic(10), Stamp(TRUE_TIME + 10 - DOWN / 2));
        assert_eq!(error_at(&mut fresh, 10, own), error / 2);
        // A sample from node 3 makes the median known, and the estimate keeps it from then on.
        sample_at(&mut fresh, 20, &[Some(other), Some(0)]);
        assert_eq!(error_at(&mut fresh, 20, own), 0);
        let late = 20 + caps::CLOCK_SAMPLE_TTL.0 + 1;
        sample_at(&mut fresh, late, &[Some(other), None]);
        assert_eq!(error_at(&mut fresh, late, own), 0);
    }
}

#[test]
fn previous_offset_is_kept_without_a_majority() {
    let mut alone = estimator(3, HOUR);
    assert_eq!(error_at(&mut alone, 0, HOUR), HOUR);
    assert!(!alone.estimate.trusted);
    sample_at(&mut alone, 0, &[Some(0), Some(0)]);
    assert_eq!(error_at(&mut alone, 0, HOUR), 0);
    let late = caps::CLOCK_SAMPLE_TTL.0 + 1;
    assert_eq!(error_at(&mut alone, late, HOUR), 0);
    assert_eq!((alone.estimate.heard, alone.estimate.trusted), (1, true));
    assert_eq!(alone.estimate.at(Monotonic(late)), Stamp(TRUE_TIME + late));
}

#[test]
fn slow_samples_and_samples_from_non_voters_are_ignored() {
    let mut three = estimator(3, 0);
    let slow = Monotonic(caps::CLOCK_MAX_ROUND_TRIP.0 + 1);
    three.record_sample(NodeId(2), Sample { asked: Monotonic(0), answered: slow, wall: Wall(TRUE_TIME) });
    three.record_sample(NodeId(9), Sample { asked: Monotonic(0), answered: Monotonic(0), wall: Wall(TRUE_TIME) });
    assert_eq!(three.estimate(slow, Wall(TRUE_TIME)).heard, 1);
}

#[test]
fn slow_responses_prevent_cut_off_only_once_the_estimate_is_trusted() {
    const SECOND: i64 = 1_000_000;
    let sample_slowly = |estimator: &mut Estimator| {
        for now in (1..=20).map(|second| second * SECOND) {
            let asked = Monotonic(now - caps::CLOCK_MAX_ROUND_TRIP.0 - 1);
            estimator.record_sample(NodeId(2), Sample { asked, answered: Monotonic(now), wall: Wall(TRUE_TIME + now) });
            estimator.estimate(Monotonic(now), Wall(TRUE_TIME + now));
        }
        estimator.current()
    };
    let mut three = estimator(3, 0);
    sample_at(&mut three, 0, &[Some(0), None]);
    assert!(three.estimate(Monotonic(0), Wall(TRUE_TIME)).trusted);
    let slow = sample_slowly(&mut three);
    assert_eq!((slow.heard, slow.is_cut_off), (1, false));
    let late = 20 * SECOND + caps::CLOCK_SAMPLE_TTL.0 + caps::ISOLATION_TIMEOUT.0 + 1;
    assert!(three.estimate(Monotonic(late), Wall(TRUE_TIME + late)).is_cut_off, "no peer responds anymore");

    let fresh = sample_slowly(&mut estimator(3, 0));
    assert!(fresh.is_cut_off && !fresh.trusted, "a node without a trusted time cannot lead");
}

#[test]
fn incoming_voter_counts_once_it_is_sampled() {
    let incoming = || BTreeSet::from([2, 3].map(NodeId));
    let mut first = estimator(1, 0);
    first.set_incoming_voters(incoming());
    assert_eq!(error_at(&mut first, 0, 0), 0);
    assert!(first.estimate.trusted, "the only voter does not wait for incoming voters");
    sample_at(&mut first, 1, &[Some(0), Some(0)]);
    assert_eq!(error_at(&mut first, 1, HOUR), 0, "the two incoming voters outvote the wrong local clock");
    // The incoming voters stop responding.
    let late = caps::CLOCK_SAMPLE_TTL.0 + caps::ISOLATION_TIMEOUT.0 + 2;
    first.estimate(Monotonic(late), Wall(TRUE_TIME + late));
    assert_eq!((first.estimate.heard, first.estimate.voters, first.estimate.is_cut_off), (1, 1, false));

    let mut starts = estimator(0, HOUR);
    starts.set_incoming_voters(incoming());
    sample_at(&mut starts, 0, &[Some(0), Some(0)]);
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
        sample_at(&mut estimator, 0, &vec![Some(0); voters as usize - 1]);
        prop_assert_eq!(error_at(&mut estimator, 0, 0), 0);
        let mut now = 0;
        for (first_wrong, first_silent, by) in rounds {
            now += caps::CLOCK_SAMPLE_TTL.0 + 1;
            let (n, off) = (voters as usize, |at: usize, from: u64, count: usize| {
                (at + voters as usize - (from % voters) as usize) % voters as usize >= voters as usize - count
            });
            // Correct clocks are off by at most a millisecond.
            let errors: Vec<i64> =
                (0..n).map(|at| if off(at, first_wrong, minority) { by[at] } else { by[at] % 1000 }).collect();
            let heard: Vec<_> =
                (1..n).map(|at| (!off(at, first_silent, minority)).then_some(errors[at])).collect();
            sample_at(&mut estimator, now, &heard);
            let error = error_at(&mut estimator, now, errors[0]);
            prop_assert!(error.abs() < 1000, "off by {} with samples {:?} of the clock errors {:?}", error, heard, errors);
        }
    }
}
