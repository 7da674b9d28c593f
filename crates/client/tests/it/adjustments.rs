//! Tests adjustments, resets that report, and refusals of single commands.

use std::time::Duration;

use quorate_client::{ErrorKind, Fallback};
use quorate_proto::v1::ErrorCode;

use crate::fake::{Fake, FrameOutcome};

#[tokio::test(start_paused = true)]
async fn adjustment_can_pass_the_limit_and_giving_back_helps_this_client_at_once() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let debt = client.adjust("bucket", "acme", 14).await.unwrap();
    assert_eq!((debt.limit, debt.remaining, debt.reset_after), (10, 0, Duration::from_secs(14)));
    assert_eq!(client.check("bucket", "acme").await.unwrap().retry_after, Some(Duration::from_secs(5)));
    assert!(client.check("bucket", "acme").await.unwrap().remembered);

    assert_eq!(client.adjust("bucket", "acme", -6).await.unwrap().remaining, 2);
    assert!(client.check("bucket", "acme").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn adjustment_is_applied_once_if_its_frame_is_resent() {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    fake.script([FrameOutcome::BrokenAfter, FrameOutcome::Twice]);
    assert_eq!(client.adjust("ten", "acme", 3).await.unwrap().remaining, 7);
    assert_eq!(fake.used("ten", "acme"), 3);
}

#[tokio::test(start_paused = true)]
async fn invalid_adjustments_change_nothing() {
    let client = Fake::new(1).connect().await;
    for (policy, key, units) in [("paced", "a", 1), ("ten", "", 1), ("ten", "a", i64::MIN), ("ten", "a", 1 << 40)] {
        let error = client.adjust(policy, key, units).await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Invalid, false), "{error}");
    }
    assert_eq!(client.adjust("nope", "a", 1).await.unwrap_err().kind(), ErrorKind::UnknownPolicy);
}

#[tokio::test(start_paused = true)]
async fn reset_tells_whether_the_key_had_state() {
    let client = Fake::new(3).connect().await;
    assert!(client.check("ten", "{acme}|alice").await.unwrap().allowed);
    assert_eq!(client.reset("ten", "alice").had_state().await.unwrap(), Some(false));
    assert_eq!(client.reset("ten", "{acme}|alice").had_state().await.unwrap(), Some(true));
    assert_eq!(client.reset("ten", "{acme}|alice").had_state().await.unwrap(), Some(false));
}

#[tokio::test(start_paused = true)]
async fn refused_commands_reach_neither_a_fallback_nor_the_breaker() {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    fake.script([FrameOutcome::Refused(ErrorCode::Forbidden); 30]);
    for fallback in [Fallback::FailOpen, Fallback::Local].repeat(5) {
        let check = client.check("ten", "a").on_unavailable(fallback).await.unwrap_err();
        let acquire = client.acquire("ten", "a").on_unavailable(fallback).await.unwrap_err();
        let reserve = client.reserve("ten", "a").on_unavailable(fallback).await.unwrap_err();
        for error in [check, acquire, reserve] {
            assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Forbidden, false));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let decision = client.check("ten", "a").on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!((decision.degraded, decision.remaining), (false, 9));
}

#[tokio::test(start_paused = true)]
async fn refusal_of_a_retry_admits_that_the_first_attempt_may_have_charged() {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    fake.script([FrameOutcome::BrokenAfter, FrameOutcome::Refused(ErrorCode::Forbidden)]);
    let error = client.check("ten", "a").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged(), fake.used("ten", "a")), (ErrorKind::Forbidden, true, 1));
}
