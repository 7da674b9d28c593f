//! Tests of batching, and of the deadlines of queued and in-flight frames.

use super::*;

#[tokio::test(start_paused = true)]
async fn frame_is_answered_after_it_is_applied() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(7, 2, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    let reply = harness.reply().await;
    let answers = reply.outcome.unwrap();
    assert_eq!((reply.tag, answers.len(), answers[1].place, answers[1].receipt.index), (7, 2, 1, Index(1)));
    assert_eq!(answers[0].receipt.stamp, Stamp(START));
}

#[tokio::test(start_paused = true)]
async fn frames_queued_behind_in_flight_batches_form_one_batch() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..20 {
        harness.submit(tag, 1, LONG_TIMEOUT);
        harness.settle().await;
    }
    assert_eq!(harness.waiting(), crate::caps::PROPOSALS_IN_FLIGHT);
    let mut seen = Vec::new();
    while harness.fake.commit() {
        harness.settle().await;
    }
    for batch in &harness.fake.inner().log {
        seen.push(tags(batch));
    }
    assert_eq!(seen.concat(), (0..20).collect::<Vec<_>>());
    assert_eq!(seen.len(), crate::caps::PROPOSALS_IN_FLIGHT + 1);
    for tag in 0..20 {
        assert_eq!(harness.reply().await.tag, tag);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_frames_are_not_proposed() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..3 {
        harness.submit(tag, 1, 1_000);
        harness.settle().await;
    }
    harness.submit(3, 1, 1_000);
    harness.submit(4, 1, LONG_TIMEOUT);
    harness.time.advance(Micros(1_001));
    assert!(harness.fake.commit());
    harness.settle().await;
    assert_eq!(harness.reply().await.tag, 0);
    assert_eq!(harness.failure().await, (3, Failure::Deadline));
    // Expired frames that are already in flight fail with an unknown outcome.
    assert_eq!(harness.failure().await, (1, Failure::Unknown));
    assert_eq!(harness.failure().await, (2, Failure::Unknown));
    while harness.fake.commit() {
        harness.settle().await;
    }
    assert_eq!(harness.reply().await.tag, 4);
}

#[tokio::test(start_paused = true)]
async fn queued_frames_expire_while_the_log_is_stalled() {
    let mut harness = harness(LARGE_QUEUE);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for tag in 0..4 {
        harness.submit(tag, 1, if tag == 3 { 1_000 } else { LONG_TIMEOUT });
        harness.settle().await;
    }
    harness.time.advance(Micros(1_001));
    assert_eq!(harness.failure().await, (3, Failure::Deadline));
}
