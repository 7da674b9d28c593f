//! Tests of gaining and losing the leadership, and of stopping.

use std::collections::BTreeMap;

use super::*;

#[tokio::test(start_paused = true)]
async fn lost_leadership_fails_proposed_and_queued_frames_differently() {
    let mut harness = harness(LARGE_QUEUE);
    harness.submit(9, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (9, Failure::NotLeader { leader: None }));
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..4 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    // The first frame commits just before the leadership changes, and must still get its answer.
    assert!(harness.fake.commit());
    harness.fake.lead(2, OTHER);
    harness.settle().await;
    let mut failures = BTreeMap::new();
    for _ in 0..4 {
        let reply = harness.reply().await;
        failures.insert(reply.tag, reply.outcome.err());
    }
    let not_leader = Some(Failure::NotLeader { leader: Some(OTHER) });
    assert_eq!(failures, [(0, None), (1, Some(Failure::Unknown)), (2, Some(Failure::Unknown)), (3, not_leader)].into());
    harness.submit(5, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (5, Failure::NotLeader { leader: Some(OTHER) }));
}

#[tokio::test(start_paused = true)]
async fn rejected_proposal_closes_the_queue_until_the_next_term() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.fake.inner().refuse = true;
    harness.submit(1, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (1, Failure::NotLeader { leader: None }));
    harness.settle().await;
    harness.submit(2, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::NotLeader { leader: None }));
    harness.fake.inner().refuse = false;
    harness.fake.lead(3, ME);
    harness.settle().await;
    harness.submit(3, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert!(harness.reply().await.outcome.is_ok());
}

#[tokio::test(start_paused = true)]
async fn frames_are_rejected_until_the_clock_is_trusted() {
    let time = ManualClock::at(Wall(START));
    let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
    clock.set_voters(vec![ME, OTHER, NodeId(3)]);
    let mut harness = harness_with(LARGE_QUEUE, clock.clone(), time);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 1, LONG_TIMEOUT);
    assert!(matches!(harness.failure().await, (1, Failure::NotLeader { .. })));
    clock.set_voters(vec![ME]);
    harness.settle().await;
    harness.submit(2, 1, LONG_TIMEOUT);
    harness.settle().await;
    assert_eq!(harness.waiting(), 1);
}

#[tokio::test(start_paused = true)]
async fn task_ends_when_the_shard_stops() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
    let leadership = harness.fake.inner().leadership.take().unwrap();
    leadership.send_replace(Leadership::default());
    drop(leadership);
    (&mut harness.task).await.unwrap();
    assert_eq!(harness.failure().await, (1, Failure::Unknown));
    harness.submit(2, 1, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::Stopped));
}

/// Reports an election in `term` that has no result yet, or that `winner` has won without having applied an entry.
async fn report_election(harness: &Harness, term: u64, winner: Option<NodeId>) {
    let now = Leadership { term: Term(term), leader: winner, is_self: false };
    harness.fake.inner().leadership.as_ref().unwrap().send_replace(now);
    harness.settle().await;
}

#[tokio::test(start_paused = true)]
async fn frames_that_arrive_during_an_election_are_proposed_by_its_winner() {
    let mut harness = harness(LARGE_QUEUE);
    for (tag, winner) in [(1, None), (2, Some(ME))] {
        report_election(&harness, 2, winner).await;
        assert_eq!((harness.sequencer.accepts(), harness.sequencer.leads()), (Ok(()), Err(winner)));
        harness.submit(tag, 1, LONG_TIMEOUT);
    }
    harness.settle().await;
    assert!(harness.replies.is_empty() && harness.waiting() == 0);
    harness.fake.lead(2, ME);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!(tags(&harness.fake.inner().log[0]), [1, 2]);
    assert!(harness.reply().await.outcome.is_ok() && harness.reply().await.outcome.is_ok());
}

#[tokio::test(start_paused = true)]
async fn frames_that_arrive_during_an_election_are_redirected_to_its_winner() {
    let (mut harness, began) = (harness(LARGE_QUEUE), tokio::time::Instant::now());
    report_election(&harness, 2, None).await;
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.fake.lead(2, OTHER);
    assert_eq!(harness.failure().await, (1, Failure::NotLeader { leader: Some(OTHER) }));
    assert_eq!((harness.sequencer.accepts(), began.elapsed()), (Err(Some(OTHER)), std::time::Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn frames_are_rejected_once_an_election_takes_too_long() {
    let (mut harness, began) = (harness(LARGE_QUEUE), tokio::time::Instant::now());
    report_election(&harness, 2, None).await;
    for tag in [1, 2] {
        harness.submit(tag, 1, LONG_TIMEOUT);
        assert_eq!(harness.failure().await, (tag, Failure::NotLeader { leader: None }));
        assert_eq!(began.elapsed(), crate::caps::ELECTION_HOLD_TIMEOUT);
    }
}

#[tokio::test(start_paused = true)]
async fn winner_without_a_trusted_clock_rejects_the_frames_that_it_held() {
    let time = ManualClock::at(Wall(START));
    let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
    clock.set_voters(vec![ME, OTHER, NodeId(3)]);
    let mut harness = harness_with(LARGE_QUEUE, clock, time);
    report_election(&harness, 1, Some(ME)).await;
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.fake.lead(1, ME);
    assert_eq!(harness.failure().await, (1, Failure::NotLeader { leader: Some(ME) }));
}

#[tokio::test(start_paused = true)]
async fn idle_time_counts_toward_the_correction_of_a_drift_but_not_of_a_step() {
    const SECOND: i64 = 1_000_000;
    // In a minute of the monotonic clock, the wall clock gains or loses 3 s: gradually, or at once.
    for (samples, gain, expected) in [(60, 3, 63), (60, -3, 57), (1, 3, 60), (1, -3, 60)] {
        let time = ManualClock::at(Wall(START));
        let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
        clock.set_voters(vec![ME]);
        let harness = harness_with(LARGE_QUEUE, clock.clone(), time.clone());
        harness.fake.lead(1, ME);
        harness.settle().await;
        for _ in 0..samples {
            time.advance(quorate_core::Micros(60 * SECOND / samples));
            time.set_wall(Wall(time.wall().0 + gain * SECOND / samples));
            clock.set_voters(vec![ME]);
        }
        assert_eq!(
            harness.sequencer.time().unwrap().stamp.0 - START,
            expected * SECOND,
            "{gain} s in {samples} samples"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pause_of_the_machine_does_not_set_the_time_back() {
    const PAUSE: i64 = 30_000_000;
    for leads_before_noticing in [true, false] {
        let (time, peers) = (ManualClock::at(Wall(START)), ManualClock::at(Wall(START)));
        let clock = ClusterClock::new(ME, std::sync::Arc::new(time.clone()));
        clock.set_voters(vec![ME, OTHER, NodeId(3)]);
        let theirs = peers.clone();
        let query =
            clock.query(move |_, _| Box::pin(std::future::ready(Some(crate::clock::both_clocks_to_wire(&theirs)))));
        clock.sample(&*query).await;
        let harness = harness_with(LARGE_QUEUE, clock.clone(), time);
        if leads_before_noticing {
            harness.fake.lead(1, ME);
            harness.settle().await;
        }
        peers.advance(quorate_core::Micros(PAUSE));
        clock.sample(&*query).await;
        if !leads_before_noticing {
            harness.fake.lead(1, ME);
            harness.settle().await;
        }
        let time = harness.sequencer.time().unwrap();
        assert_eq!((time.stamp.0 - START, time.behind.0), (PAUSE, 0), "{leads_before_noticing}");
    }
}
