//! Tests request IDs and handles on a `Client`.

use std::future::IntoFuture as _;

use quorate_client::{Amounts, Charge, DecidedBy, EndCause, ErrorKind, Fallback, RequestId, limit};
use tokio::time::{Instant, sleep};

use crate::corrections::{SECOND, apart, start, used};

#[tokio::test(start_paused = true)]
async fn repeats_are_charged_once_and_refunded_once() {
    let (cluster, client) = start().await;
    assert!(client.check("quota", "k").cost(4_000).await.unwrap().allowed);
    let check = || client.check("quota", "k").cost(1_000);
    let first = check().request_id(17).await.unwrap();
    assert!(!check().await.unwrap().allowed);
    let repeat = check().request_id(17).await.unwrap();
    assert_eq!((first.replayed, repeat.replayed, repeat.allowed), (false, true, true), "despite the cached denial");
    assert_eq!(check().cost(1).request_id(17).await.unwrap_err().kind(), ErrorKind::KeyReused);

    assert_eq!([client.refund(first).await.unwrap(), client.refund(repeat).await.unwrap()], [1, 1]);
    assert_eq!(used(&cluster, "k"), 4_000);
    let ended = check().request_id(17).await.unwrap().ended.unwrap();
    assert_eq!((ended.cause, ended.charged), (EndCause::Refunded, vec![0]));
    for replayed in [false, true] {
        let anew = check().request_id(RequestId::from(17).charge_if_refunded()).await.unwrap();
        assert_eq!((anew.allowed, anew.replayed, anew.ended, used(&cluster, "k")), (true, replayed, None, 5_000));
    }
}

#[tokio::test(start_paused = true)]
async fn refund_of_a_unary_decision_works_or_fails() {
    let (cluster, client) = start().await;
    let limits = client.limits().without_generated_keys();
    let refundable = limits.check_refundable(limit("quota", "k")).await.unwrap();
    assert_eq!((client.refund(refundable.decision).await.unwrap(), used(&cluster, "k")), (1, 0));
    let plain = limits.check(limit("quota", "k")).await.unwrap();
    assert_eq!(client.refund(plain.decision).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn own_correction_ends_the_cached_denial_for_any_handle() {
    let (cluster, client) = start().await;
    for (number, reserver) in [client.clone(), cluster.connect().await.unwrap()].into_iter().enumerate() {
        for way in ["settle", "refund", "adjust"] {
            let key = format!("{way}-{number}");
            let reservation = reserver.reserve("quota", &key).cost(5_000).with_handle().await.unwrap();
            let handle = &reservation.handle().unwrap().text;
            assert!(!client.check("quota", &key).await.unwrap().allowed);
            match way {
                "settle" => assert_eq!(client.settle(handle, Amounts::same(1)).await.unwrap(), 1),
                "refund" => assert_eq!(client.refund(Charge::from_handle(handle)).await.unwrap(), 1),
                _ => assert_eq!(client.adjust("quota", &key, -9).request_id("r").await.unwrap().remaining, 9),
            }
            assert!(client.check("quota", &key).await.unwrap().allowed, "{key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn checks_with_request_ids_open_the_breaker_and_obey_it() {
    for shards in [1, 2] {
        let (cluster, client) = start().await;
        let limits = [limit("quota", "k"), limit("quota", apart(&cluster))];
        cluster.hang();
        let mut waits = Vec::new();
        for id in 0..40 {
            let start = Instant::now();
            let check = client.check_all(limits[..shards].to_vec()).request_id(id).on_unavailable(Fallback::FailOpen);
            assert_eq!(check.await.unwrap().decided_by, DecidedBy::FailOpen);
            waits.push(start.elapsed().as_millis());
        }
        assert!(waits.iter().all(|wait| *wait <= 1000) && waits[5..].iter().all(|wait| *wait == 0), "{waits:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_of_a_waiting_call_finds_the_grant_behind_its_stored_denial() {
    let (cluster, client) = start().await;
    let other = apart(&cluster);
    assert!(client.check("tokens", "k").cost(1_000).await.unwrap().allowed);
    let id = || RequestId::new("job").ttl(10 * SECOND);
    let acquire = || client.acquire_all([limit("tokens", "k"), limit("quota", &other)]).cost(900).request_id(id());
    let first = acquire().await.unwrap();
    sleep(5 * SECOND).await;
    let repeat = acquire().await.unwrap();
    assert_eq!([first.allowed, first.replayed, repeat.allowed, repeat.replayed], [true, false, true, true]);
    assert_eq!(used(&cluster, &other), 900);
}

#[tokio::test(start_paused = true)]
async fn waiting_reservation_outlasts_an_outage() {
    let (cluster, client) = start().await;
    cluster.set_unavailable(true);
    let mut waiting = client.reserve("quota", "k").request_id("job").wait(600 * SECOND).into_future();
    tokio::time::timeout(400 * SECOND, &mut waiting).await.unwrap_err();
    cluster.set_unavailable(false);
    assert_eq!((waiting.await.unwrap().allowed(), used(&cluster, "k")), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn repeat_of_a_refunded_late_grant_is_charged_anew() {
    let (cluster, client) = start().await;
    cluster.set_slow(SECOND / 100);
    let check = || client.check("quota", "k").request_id("order-1").refund_if_late();
    let abandoned = || tokio::time::timeout(SECOND / 200, check());
    assert!(matches!(tokio::join!(abandoned(), abandoned()), (Err(_), Err(_))));
    sleep(SECOND).await;
    assert_eq!((cluster.granted("quota", "k"), used(&cluster, "k")), (1, 0));
    for replayed in [false, true] {
        let repeat = check().await.unwrap();
        assert_eq!((repeat.allowed, repeat.replayed, repeat.ended, used(&cluster, "k")), (true, replayed, None, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_an_id_or_a_handle_wait_for_a_node_until_their_deadline() {
    let (cluster, client) = start().await;
    let reserved = client.reserve("quota", "k").cost(4_000).request_id("job").await.unwrap();
    let checked = client.check("quota", "k").cost(500).request_id("order").await.unwrap();
    cluster.set_unavailable(true);
    let long = 30 * SECOND;
    let restart = async {
        sleep(20 * SECOND).await;
        cluster.set_unavailable(false);
    };
    let (settled, refunded, adjusted, repeated, ()) = tokio::join!(
        reserved.settle(10).deadline(long).into_future(),
        client.refund(checked).deadline(long).into_future(),
        client.adjust("quota", "k", 2).request_id("rest").deadline(long).into_future(),
        client.check("quota", "k").request_id(RequestId::new("again").retry(true)).deadline(long),
        restart
    );
    assert!(settled.is_ok() && refunded.is_ok() && adjusted.is_ok() && repeated.is_ok());
    assert_eq!(used(&cluster, "k"), 13);
}
