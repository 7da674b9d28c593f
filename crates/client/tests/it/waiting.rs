//! Tests that waiters take nothing from other callers.

use std::pin::pin;

use futures::future::{join, join_all};
use futures::stream::{self, StreamExt as _};
use quorate_client::limit;
use tokio::time::{Instant, sleep, timeout};

use crate::corrections::{SECOND, apart, start, used};

#[tokio::test(start_paused = true)]
async fn waiter_that_is_not_polled_lets_the_next_pass_and_is_served_later() {
    let (_cluster, client) = start().await;
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let start = Instant::now();
    let mut forgotten = client.acquire("tokens", "k").cost(200).deadline(3 * SECOND).into_future();
    timeout(SECOND / 4, &mut forgotten).await.unwrap_err();
    assert!(client.acquire("tokens", "k").await.unwrap().allowed);
    assert!(start.elapsed() < SECOND / 2, "{:?}", start.elapsed());
    assert!(forgotten.await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn waiters_for_a_settlement_hold_up_no_smaller_cost() {
    let (cluster, client) = start().await;
    let open = cluster.connect().await.unwrap().reserve("quota", "k").cost(4_900).await.unwrap();
    let wait = async |cost, after| {
        sleep(after * SECOND).await;
        let start = Instant::now();
        let decision = client.acquire("quota", "k").cost(cost).wait_for_settlements().await.unwrap();
        (decision.allowed, start.elapsed().as_secs())
    };
    let settle = async {
        sleep(4 * SECOND).await;
        open.settle(4_800).await.unwrap();
    };
    let (results, ()) = join(join_all([wait(500, 0), wait(5, 1), wait(150, 2)]), settle).await;
    assert_eq!(results, [(false, 10), (true, 0), (true, 2)]);
}

#[tokio::test(start_paused = true)]
async fn line_on_several_shards_makes_one_poll_that_charges_nothing() {
    let (cluster, client) = start().await;
    let spent = apart(&cluster);
    assert!(client.check("quota", &spent).cost(5_000).await.unwrap().allowed);
    let reserve = |_| client.reserve_all([limit("quota", "k").fixed(), limit("quota", &spent)]).wait(60 * SECOND);
    let mut waiters = join_all((0..50).map(reserve).map(IntoFuture::into_future));
    timeout(SECOND, &mut waiters).await.unwrap_err();
    let (granted, asked) = (cluster.granted("quota", "k"), cluster.asked("quota", &spent));
    timeout(10 * SECOND, &mut waiters).await.unwrap_err();
    assert!(cluster.asked("quota", &spent) <= asked + 21);
    assert!(waiters.await.into_iter().all(|reservation| !reservation.unwrap().allowed()));
    assert_eq!((cluster.granted("quota", "k"), used(&cluster, "k")), (granted, 0));
}

#[tokio::test(start_paused = true)]
async fn paced_reservation_obeys_its_wait_and_lives_from_its_turn() {
    let (cluster, client) = start().await;
    let start = Instant::now();
    let job = async |_| {
        let limits = [limit("paced", "k").fixed(), limit("quota", "k").cost(100)];
        let reservation = client.reserve_all(limits).wait(5 * SECOND / 2).ttl(SECOND).await.unwrap();
        if reservation.allowed() { reservation.settle(3).await.unwrap() } else { 0 }
    };
    assert_eq!(join_all((0..12).map(job)).await.into_iter().sum::<usize>(), 3);
    assert_eq!((start.elapsed().as_secs(), used(&cluster, "k")), (2, 9));
    assert!(client.peek("paced", "k").await.unwrap().delay <= Some(SECOND), "the denied slots are free");
}

#[tokio::test(start_paused = true)]
async fn wait_above_an_hour_is_not_cut() {
    let (_cluster, client) = start().await;
    assert!(client.check("quota", "k").cost(5_000).await.unwrap().allowed);
    timeout(5 * SECOND, client.acquire("quota", "k").deadline(std::time::Duration::MAX)).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn waiter_holds_its_line_while_its_own_client_could_settle() {
    let (_cluster, client) = start().await;
    let open = client.reserve("quota", "k").cost(4_900).await.unwrap();
    let mut large = client.reserve("quota", "k").cost(500).wait(60 * SECOND).into_future();
    let small = async || client.acquire("quota", "k").deadline(SECOND).await.unwrap().allowed;
    timeout(2 * SECOND, &mut large).await.unwrap_err();
    assert!(!join(small(), timeout(2 * SECOND, &mut large)).await.0);
    drop(open);
    timeout(2 * SECOND, &mut large).await.unwrap_err();
    assert!(join(small(), timeout(2 * SECOND, &mut large)).await.0);
}

#[tokio::test(start_paused = true)]
async fn loop_over_buffered_waiters_that_also_waits_keeps_the_rate() {
    let (_cluster, client) = start().await;
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let turn = || async { client.acquire("tokens", "k").cost(10).await.unwrap().allowed };
    let mut pages = pin!(stream::iter(0..20).map(|_| turn()).buffer_unordered(5));
    let start = Instant::now();
    while let Some(is_allowed) = pages.next().await {
        assert!(is_allowed && turn().await);
    }
    assert!(start.elapsed().as_secs() < 7, "40 calls at 10 a second took {:?}", start.elapsed());
}
