//! Tests of the queue's capacity and the admission limit.

use super::*;

#[tokio::test(start_paused = true)]
async fn frames_over_the_admission_limit_are_rejected_immediately() {
    let (mut harness, second) = (harness(LARGE_QUEUE), 1_000_000);
    harness.fake.lead(1, ME);
    harness.settle().await;
    for _ in 0..2 {
        harness.submit(1, 1_000, second);
        harness.settle().await;
        harness.time.advance(Micros(2 * second));
        assert!(harness.fake.commit());
        assert_eq!(harness.reply().await.tag, 1);
    }
    // 1,000 commands repeatedly took 2 s, so the limit is 350: the number answered within 70% of the 1 s timeout.
    harness.submit(2, 250, second);
    harness.submit(3, 101, second);
    assert_eq!(harness.failure().await, (3, Failure::Overloaded));
    harness.submit(4, 100, second);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (2, 4));
    // That batch was on time and a frame had been rejected, so the limit has grown.
    harness.submit(5, 250, second);
    harness.submit(6, 101, second);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (5, 6));
}

#[tokio::test(start_paused = true)]
async fn timeouts_below_the_baseline_latency_do_not_lower_the_limit() {
    for (short_commands, long_commands) in [(1, 4), (4, 1)] {
        let mut harness = harness(LARGE_QUEUE);
        harness.fake.lead(1, ME);
        harness.settle().await;
        for _ in 0..40 {
            harness.submit(1, short_commands, 10_000);
            harness.submit(2, long_commands, 1_000_000);
            harness.settle().await;
            // The log takes 50 ms regardless of the batch size.
            harness.time.advance(Micros(50_000));
            assert!(harness.fake.commit());
            assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (1, 2));
        }
        harness.submit(3, 100, LONG_TIMEOUT);
        harness.submit(4, 1_000, LONG_TIMEOUT);
        harness.settle().await;
        assert!(harness.fake.commit());
        for tag in [3, 4] {
            let reply = harness.reply().await;
            assert!(reply.tag == tag && reply.outcome.is_ok(), "{reply:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_immediately() {
    let mut harness = harness(QueueCaps { commands: 5, bytes: 1 << 20 });
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness.submit(1, 3, LONG_TIMEOUT);
    harness.submit(2, 3, LONG_TIMEOUT);
    harness.submit(3, 2, LONG_TIMEOUT);
    assert_eq!(harness.failure().await, (2, Failure::Overloaded));
    harness.settle().await;
    assert!(harness.fake.commit());
    assert_eq!((harness.reply().await.tag, harness.reply().await.tag), (1, 3));
    // Dequeuing frames frees their capacity.
    harness.submit(4, 5, LONG_TIMEOUT);
    harness.settle().await;
    assert!(harness.fake.commit());
    assert!(harness.reply().await.outcome.is_ok());

    let mut bytes = self::harness(QueueCaps { commands: 1_000, bytes: 100 });
    bytes.fake.lead(1, ME);
    bytes.settle().await;
    bytes.submit(1, 10, LONG_TIMEOUT);
    assert_eq!(bytes.failure().await, (1, Failure::Overloaded));
}

#[tokio::test(start_paused = true)]
async fn one_address_cannot_fill_the_queue_with_many_sessions() {
    // Each frame has a session of its own, since a client can claim any number of them.
    let frame_id = |tag: u64| {
        let (session, sequence) = (SessionId(tag + 1), Sequence(1));
        Some(FrameId { session, sequence, lowest_unanswered: sequence })
    };
    let [busy, other]: [Option<IpAddr>; 2] = ["192.0.2.1", "192.0.2.2"].map(|address| address.parse().ok());
    // Capacity for 90 frames of 10 commands, limited first by commands and then by bytes.
    for caps in [QueueCaps { commands: 900, ..LARGE_QUEUE }, QueueCaps { bytes: 90 * (32 + 10 * 48), ..LARGE_QUEUE }] {
        let mut harness = harness(caps);
        harness.fake.lead(1, ME);
        harness.settle().await;
        (0..100).for_each(|tag| harness.submit_from(busy, frame_id(tag), tag, 10, LONG_TIMEOUT));
        for tag in 80..100 {
            assert_eq!(harness.failure().await, (tag, Failure::Overloaded));
        }
        harness.submit_from(other, frame_id(100), 100, 10, LONG_TIMEOUT);
        harness.submit_from(busy, frame_id(101), 101, 10, LONG_TIMEOUT);
        assert_eq!(harness.failure().await, (101, Failure::Overloaded));
        harness.settle().await;
        while harness.fake.commit() {
            harness.settle().await;
        }
        for tag in (0..80).chain([100]) {
            let reply = harness.reply().await;
            assert!(reply.tag == tag && reply.outcome.is_ok(), "{reply:?}");
        }
        // Answered frames no longer count against their sender.
        harness.submit_from(busy, frame_id(102), 102, 800, LONG_TIMEOUT);
        harness.settle().await;
        assert!(harness.fake.commit());
        assert!(harness.reply().await.outcome.is_ok());
    }
}
