//! Tests each client call on a healthy cluster: the results must match the state machine's decisions.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::{Amounts, CheckSpec, Client, ErrorKind, limit};
use tokio::time::sleep;

use crate::fake::{self, Fake, policies};

#[tokio::test(start_paused = true)]
async fn a_check_is_decided_and_charged() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let decision = client.check("ten", "alice").cost(3).await.unwrap();
    fake.assert_matches_log(&decision);
    assert!(decision.allowed && !decision.degraded && !decision.shadow_denied);
    assert_eq!((decision.limit, decision.remaining, decision.retry_after), (10, 7, None));
    assert_eq!((&*decision.limits[0].policy, decision.limits[0].key.as_str()), ("ten", "alice"));
    assert_eq!(decision.receipt.shard.0, fake.shard_of("alice"));
    assert_eq!(client.shard_of("alice"), Some(decision.receipt.shard));
    assert_eq!(decision.policy_version.0, 1);

    let denied = client.check("ten", "alice").cost(8).await.unwrap();
    fake.assert_matches_log(&denied);
    assert!(!denied.allowed && denied.retry_after.is_some());
    assert_eq!(fake.used("ten", "alice"), 3);
    let never = client.check("ten", "alice").cost(11).await.unwrap();
    assert!(!never.allowed && never.retry_after.is_none());
}

#[tokio::test(start_paused = true)]
async fn peek_charges_nothing_and_reset_restores_the_limit() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    assert_eq!(client.peek("ten", "alice").await.unwrap().remaining, 10);
    assert!(client.check("ten", "alice").cost(10).await.unwrap().allowed);
    let mut peeked = client.peek("ten", "alice").await.unwrap();
    assert!(!peeked.allowed && peeked.take_charge().is_none());
    client.reset("ten", "alice").await.unwrap();
    assert_eq!(client.peek("ten", "alice").await.unwrap().remaining, 10);
}

#[tokio::test(start_paused = true)]
async fn check_all_is_atomic_on_one_shard() {
    let fake = Fake::new(12);
    let client = fake.connect().await;
    let limits = [limit("plenty", "{acme}"), limit("ten", "{acme}/7").cost(2), limit("ten", "{acme}/7").cost(3)];
    let decision = client.check_all(limits).await.unwrap();
    fake.assert_matches_log(&decision);
    let seen: Vec<_> = decision.limits.iter().map(|one| (&*one.policy, one.key.as_str(), one.cost)).collect();
    assert_eq!(seen, [("plenty", "{acme}", 1), ("ten", "{acme}/7", 5)]);
    assert_eq!((decision.limit, decision.remaining), (10, 5), "the totals come from the tightest limit");

    let denied = client.check_all([limit("plenty", "{acme}"), limit("ten", "{acme}/7").cost(6)]).await.unwrap();
    assert!(!denied.allowed && denied.limits[0].allowed && !denied.limits[1].allowed);
    assert_eq!(fake.used("plenty", "{acme}"), 1, "all or nothing");
}

#[tokio::test(start_paused = true)]
async fn multi_shard_reservation_charges_and_refunds_every_shard() {
    let fake = Fake::new(12);
    let client = fake.connect().await;
    let (one, other) = fake.keys_on_different_shards();
    let reservation = client.reserve_all([limit("ten", &one).cost(2), limit("ten", &other).cost(3)]).await.unwrap();
    assert_eq!((reservation.allowed(), fake.used("ten", &one), fake.used("ten", &other)), (true, 2, 3));
    assert_eq!((reservation.refund().await.unwrap(), fake.used("ten", &one), fake.used("ten", &other)), (2, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn decisions_report_shadow_mode_disabled_policies_and_delays() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    assert!(client.check("shadowed", "a").await.unwrap().allowed);
    let shadow = client.check("shadowed", "a").await.unwrap();
    assert!(shadow.allowed && shadow.shadow_denied && shadow.limits[0].shadow);

    let off = client.check("off", "a").await.unwrap();
    assert!(off.allowed && off.limits.is_empty());
    assert_eq!((off.limit, off.remaining), (u64::MAX, u64::MAX));

    assert!(client.check("paced", "a").cost(3).await.unwrap().allowed);
    let later = client.check("paced", "a").await.unwrap();
    assert!(later.delay.is_some_and(|delay| delay > Duration::from_secs(2) && delay <= Duration::from_secs(3)));
    let short_max_delay = client.check("paced", "a").max_delay(Duration::from_secs(1)).await.unwrap();
    assert!(!short_max_delay.allowed && short_max_delay.retry_after.is_some());
}

#[tokio::test(start_paused = true)]
async fn charge_is_refunded_once() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let mut decision = client.check("ten", "alice").cost(4).await.unwrap();
    let charge = decision.take_charge().unwrap();
    assert!(decision.take_charge().is_none());
    assert_eq!(client.refund(decision).await.unwrap(), 0, "the charge was already taken from the decision");
    assert_eq!(client.refund(charge).await.unwrap(), 1);
    assert_eq!(fake.used("ten", "alice"), 0);

    let paced = client.check("paced", "a").cost(2).await.unwrap();
    assert_eq!(client.refund(paced).await.unwrap(), 1, "the refund identifies the leaky bucket's queue slot");
    assert_eq!(client.peek("paced", "a").await.unwrap().remaining, 6);

    assert!(client.check("ten", "alice").cost(10).await.unwrap().allowed);
    let denied = client.check("ten", "alice").await.unwrap();
    assert_eq!(client.refund(denied).await.unwrap(), 0);
    assert_eq!(fake.used("ten", "alice"), 10);
}

#[tokio::test(start_paused = true)]
async fn a_reservation_is_settled_once() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let reservation = client.reserve("ten", "alice").cost(8).await.unwrap();
    assert!(reservation.allowed());
    assert_eq!(reservation.decision().remaining, 2);
    assert_eq!(reservation.settle(3).await.unwrap(), 1);
    assert_eq!(fake.used("ten", "alice"), 3);

    client.reserve("ten", "alice").cost(2).await.unwrap().refund().await.unwrap();
    assert_eq!(fake.used("ten", "alice"), 3);
    drop(client.reserve("ten", "alice").cost(2).await.unwrap());
    assert_eq!(fake.used("ten", "alice"), 5, "a dropped reservation stays charged");

    let denied = client.reserve("ten", "alice").cost(9).await.unwrap();
    assert!(!denied.allowed());
    assert_eq!(denied.settle(9).await.unwrap_err().kind(), ErrorKind::Invalid);

    let both = client.reserve_all([limit("bucket", "{a}"), limit("ten", "{a}")]).cost(5).await.unwrap();
    assert_eq!(both.settle_with(Amounts::list(&[1])).await.unwrap_err().kind(), ErrorKind::Invalid);
    let both = client.reserve_all([limit("bucket", "{a}"), limit("ten", "{a}")]).cost(5).await.unwrap();
    assert_eq!(both.settle_with(Amounts::list(&[1, 2])).await.unwrap(), 2);
    assert_eq!(fake.used("ten", "{a}"), 5 + 2);

    let different = client.reserve_all([limit("ten", "{b}/1").cost(8), limit("ten", "{b}/2")]).await.unwrap();
    assert_eq!(different.settle(6).await.unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!((fake.used("ten", "{b}/1"), fake.used("ten", "{b}/2")), (8, 1));
    let equal = client.reserve_all([limit("ten", "{c}/1"), limit("ten", "{c}/2")]).cost(8).await.unwrap();
    assert_eq!((equal.settle(6).await.unwrap(), fake.used("ten", "{c}/2")), (2, 6));

    let paced = client.reserve("paced", "a").await.unwrap_err();
    assert_eq!(paced.kind(), ErrorKind::Invalid);
    let long = client.reserve("ten", "a").ttl(Duration::from_secs(3_601)).await.unwrap_err();
    assert_eq!(long.kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn settle_survives_a_leader_outage() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let reservation = client.reserve("ten", "alice").cost(8).await.unwrap();
    fake.set_leaderless(true);
    let back = async {
        sleep(Duration::from_millis(1_500)).await;
        fake.set_leaderless(false);
    };
    let (settled, ()) = tokio::join!(reservation.settle(3).into_future(), back);
    assert_eq!((settled.unwrap(), fake.used("ten", "alice")), (1, 3));

    let reservation = client.reserve("ten", "alice").cost(5).await.unwrap();
    fake.set_leaderless(true);
    let started = tokio::time::Instant::now();
    let error = reservation.refund().deadline(Duration::from_millis(100)).await.unwrap_err();
    assert!(error.kind().is_transient() && started.elapsed() < Duration::from_secs(1), "{error}");
}

#[tokio::test(start_paused = true)]
async fn check_many_keeps_order_and_batches_frames() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let mut specs: Vec<_> = (0..2_000).map(|i| CheckSpec::from(limit("ten", format!("k{i}")).cost(i % 20))).collect();
    specs[7] = limit("nonesuch", "k").into();
    specs[8] = limit("ten", "").into();
    specs[9] = CheckSpec::from(limit("ten", "k9").cost(4)).peek();
    let results = client.check_many(specs).await;
    assert_eq!(results.len(), 2_000);
    for (i, result) in results.iter().enumerate() {
        match (i, result) {
            (7, Err(error)) => assert_eq!(error.kind(), ErrorKind::UnknownPolicy),
            (8, Err(error)) => assert_eq!(error.kind(), ErrorKind::Invalid),
            (_, Ok(decision)) => {
                fake.assert_matches_log(decision);
                assert_eq!(decision.allowed, i % 20 <= 10);
                assert_eq!(decision.limits[0].key, format!("k{i}"));
            }
            (_, Err(error)) => panic!("{i}: {error}"),
        }
    }
    assert_eq!(fake.used("ten", "k9"), 0);
    assert!(fake.frames().len() <= 12, "2,000 checks took {} frames", fake.frames().len());

    assert!(client.check_many(Vec::<CheckSpec<'_>>::new()).await.is_empty());
    let too_many = client.check_many((0..20_000).map(|i| limit("ten", i.to_string()))).await;
    assert_eq!(too_many[0].as_ref().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn checks_from_many_tasks_are_batched() {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    fake::check_one(&client, "warm").await.unwrap();
    let before = fake.frames().len();
    let tasks: Vec<_> = (0..3_000)
        .map(|i| {
            let client = client.clone();
            tokio::spawn(async move { client.check("ten", format!("k{}", i % 100)).await.unwrap().allowed })
        })
        .collect();
    let mut granted = 0;
    for task in tasks {
        granted += u32::from(task.await.unwrap());
    }
    assert_eq!(granted, 1_000);
    let frames = fake.frames().len() - before;
    assert!(frames <= 10, "3,000 checks took {frames} frames");
}

#[tokio::test(start_paused = true)]
async fn new_policy_is_awaited_and_an_unknown_name_waits_only_once() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let mut more = policies();
    more[0].name = "other".into();
    let later = {
        let fake = fake.clone();
        async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            fake.apply_defs(more);
        }
    };
    let (decision, ()) = tokio::join!(client.check("other", "a").into_future(), later);
    assert!(decision.unwrap().allowed);

    let error = client.check("othre", "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnknownPolicy);
    assert!(error.to_string().contains("did you mean \"other\""), "{error}");
    let before = tokio::time::Instant::now();
    assert!(client.check("othre", "a").await.is_err());
    assert!(
        before.elapsed() <= Duration::from_millis(25),
        "a name already found unknown fails fast: {:?}",
        before.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn client_exposes_topology_and_policies() {
    let fake = Fake::new(4);
    let client = fake.connect().await;
    let topology = client.topology();
    assert_eq!((topology.nodes.len(), topology.shards.len(), topology.cluster_name.as_str()), (3, 4, "fake"));
    assert_eq!(client.policy_defs().as_slice().len(), policies().len());
    assert!(format!("{client:?}").contains("fake"));
}

#[tokio::test(start_paused = true)]
async fn close_ends_sessions_and_rejects_later_calls() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    for i in 0..20 {
        fake::check_one(&client, &format!("k{i}")).await.unwrap();
    }
    assert_eq!(fake.sessions(), 3);
    let clone = client.clone();
    client.close().await;
    assert_eq!(fake.sessions(), 0);
    let error = clone.check("ten", "a").await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Closed, false));
    clone.close().await;

    let client = fake.connect().await;
    fake::check_one(&client, "k").await.unwrap();
    assert_eq!(fake.sessions(), 1);
    drop(client);
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(fake.sessions(), 0, "dropping the client also closes its sessions");
}

#[tokio::test(start_paused = true)]
async fn connect_error_lists_the_failure_of_each_endpoint() {
    let fake = Fake::new(1);
    fake.set_down(1, true);
    fake.set_hung(2);
    fake.set_down(3, true);
    let error = fake.builder().connect_over(fake.wire(), 5).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    for part in ["node-1:7600: connection refused", "node-2:7600: no topology within", "5s"] {
        assert!(error.to_string().contains(part), "{error}");
    }
    assert_eq!(Client::builder().connect().await.unwrap_err().kind(), ErrorKind::Invalid);

    fake.set_down(3, false);
    let client = fake.builder().connect_over(fake.wire(), 5).await.unwrap();
    assert_eq!(client.topology().nodes.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn check_many_retries_its_checks_concurrently() {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    let mut policies = policies();
    let asks = tokio::spawn({
        let client = client.clone();
        async move {
            let keys: Vec<String> = (0..500).map(|key| key.to_string()).collect();
            client.check_many(keys.iter().map(|key| limit("new", key))).deadline(Duration::from_millis(300)).await
        }
    });
    sleep(Duration::from_millis(20)).await;
    fake.set_slow(Duration::from_millis(2));
    policies.push(quorate_client::PolicyDef::new("new", policies[1].algorithm.clone()));
    fake.apply_defs(policies);
    let failed = asks.await.unwrap().into_iter().filter(|result| result.is_err()).count();
    assert_eq!(failed, 0);
}
