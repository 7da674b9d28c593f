//! Tests the client's in-flight limit, which applies regardless of the cluster's state and the policies' fallbacks.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{Client, ErrorKind, Fallback, InFlightLimit, limit};
use tokio::time::Instant;

use crate::fake::{Fake, FrameOutcome, assert_yields, check_one};

async fn start(calls: usize, queue: usize) -> (Fake, Client) {
    let fake = Fake::new(1);
    let builder = fake.builder().max_in_flight(calls).queue(queue);
    let client = builder.connect_over(fake.wire(), 1).await.unwrap();
    check_one(&client, "warm").await.unwrap();
    (fake, client)
}

fn is_limit_error<T: std::fmt::Debug>(result: Option<Result<T, quorate_client::Error>>) -> bool {
    result.is_some_and(|result| result.unwrap_err().kind() == ErrorKind::Ceiling)
}

#[tokio::test(start_paused = true)]
async fn excess_call_is_rejected_immediately_even_if_fail_open() {
    let (fake, client) = start(2, 1).await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(200))]);
    let check = |key: &'static str| client.check("ten", key).on_unavailable(Fallback::FailOpen).into_future();
    let (mut first, mut second, mut waits) = (check("a"), check("b"), check("c"));
    assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
    assert!((&mut waits).now_or_never().is_none());
    let error = check("d").now_or_never().unwrap().unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Ceiling, false));
    assert!(error.kind().is_transient() && !error.kind().is_unavailable());
    assert!(error.to_string().contains("2 in flight and 1 waiting"), "{error}");
    assert!(is_limit_error(client.reserve("ten", "d").into_future().now_or_never()));
    let many = client.check_many([limit("ten", "d"), limit("ten", "e")]).into_future().now_or_never().unwrap();
    assert!(many.len() == 2 && many.into_iter().all(|one| is_limit_error(Some(one))));
    assert_eq!(fake.used("ten", "d"), 0);

    let (first, second, waits) = tokio::join!(first, second, waits);
    assert!(first.unwrap().allowed && second.unwrap().allowed && waits.unwrap().allowed);
    assert!(check("d").await.unwrap().allowed, "all permits were released");
}

#[tokio::test(start_paused = true)]
async fn permit_is_released_if_its_check_is_dropped_or_fails() {
    let (fake, client) = start(1, 0).await;
    for outcome in [FrameOutcome::Swallowed, FrameOutcome::Lost] {
        fake.script([outcome]);
        let (mut dropped, before) = (client.check("ten", "a").into_future(), fake.frames().len());
        assert!((&mut dropped).now_or_never().is_none());
        while fake.frames().len() == before {
            tokio::task::yield_now().await;
        }
        assert!(is_limit_error(client.peek("ten", "a").into_future().now_or_never()));
        drop(dropped);
        assert!(client.peek("plenty", "b").await.is_ok());
        fake.script([outcome]);
        assert!(client.check("ten", "a").deadline(Duration::from_millis(10)).await.is_err());
        fake.script([]);
        assert!(client.peek("plenty", "b").await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_permit_is_bounded_by_the_deadline() {
    let (fake, client) = start(1, 5).await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(500))]);
    let mut first = client.check("ten", "a").into_future();
    assert!((&mut first).now_or_never().is_none());
    let before = Instant::now();
    let error = client.check("ten", "b").deadline(Duration::from_millis(20)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Ceiling && before.elapsed() <= Duration::from_millis(20), "{error}");
    assert!(first.await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_for_a_permit_for_its_whole_deadline() {
    let (fake, client) = start(1, 1).await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(1_200))]);
    let turn = |key: &'static str| client.acquire("ten", key).into_future();
    let (first, second) = tokio::join!(turn("a"), turn("b"));
    assert!(first.unwrap().allowed && second.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn rejected_calls_yield_to_other_tasks() {
    let in_flight = InFlightLimit::new(1, 0).unwrap();
    let _permit = in_flight.enter(Duration::ZERO).await.unwrap();
    assert_yields(async || assert!(in_flight.enter(Duration::ZERO).await.is_err())).await;
}

#[tokio::test(start_paused = true)]
async fn zero_in_flight_limit_is_invalid() {
    let fake = Fake::new(1);
    let connect = fake.builder().max_in_flight(0).connect_over(fake.wire(), 1);
    assert_eq!(connect.await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn cached_denial_that_expires_while_waiting_for_a_permit_is_not_used() {
    let (fake, client) = start(1, 1).await;
    assert!(client.check("bucket", "a").cost(10).await.unwrap().allowed);
    assert!(!client.check("bucket", "a").await.unwrap().allowed, "the bucket is empty for one second");
    let max_wait = Duration::from_secs(5);
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(1_200))]);
    let first = client.check("ten", "a").deadline(max_wait).into_future();
    let many = client.check_many([limit("bucket", "a")]).deadline(max_wait).into_future();
    let (first, many) = tokio::join!(first, many);
    assert!(first.unwrap().allowed);
    assert!(many.into_iter().all(|one| one.unwrap().allowed));
}
