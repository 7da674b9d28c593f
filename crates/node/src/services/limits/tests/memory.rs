//! Corrections while the memory for idempotency records is full, and the rates of calls that it sustains.

use quorate_core::{Bounds, Budget};

use super::cluster::{Delivery, PROMPT};
use super::handles::with;
use super::*;
use crate::services::forward::errors::may_have_charged;

const HOUR_US: u64 = 3_600_000_000;

pub(super) fn no_memory() -> Bounds {
    Bounds { session_bytes: 0, ..Bounds::default() }
}

#[tokio::test(start_paused = true)]
async fn every_handle_works_when_the_memory_has_filled_since_its_grant() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let reservation = cluster.reserve(&[limit("bucket", &a, 90)], Some(HOUR_US)).await.unwrap();
    let both = [limit("api", &a, 3), limit("api", &b, 4)];
    let refundable = cluster.check(&both, "k").await.unwrap().refund_handle.unwrap().text;
    let permit = cluster.check(&[limit("jobs", &a, 1)], "").await.unwrap().permit_handle.unwrap().text;
    cluster.set_bounds(no_memory());
    cluster.advance(599);

    let refused = cluster.reserve(&[limit("bucket", &a, 1)], None).await;
    assert!(!may_have_charged(refused.as_ref().unwrap_err()));
    assert_eq!((reason(refused), cluster.used("bucket", &a)), ("idempotency_full".to_owned(), 90));
    let settle = v1::SettleRequest {
        handle: reservation.clone(),
        actual: vec![1],
        idempotency_key: "settle".into(),
        named: Vec::new(),
    };
    assert_eq!(cluster.service().settle(Request::new(settle)).await.unwrap().get_ref().changed, 1);
    assert_eq!(cluster.service().refund(with(&refundable, "refund")).await.unwrap().get_ref().changed, 2);
    assert!(cluster.renew(&permit, "renew").await.unwrap().held);
    assert!(cluster.service().release(with(&permit, "release")).await.unwrap().get_ref().released);
    assert_eq!(reason(cluster.refund(&reservation).await), "handle_spent");
    let used = [("bucket", &a), ("api", &a), ("api", &b), ("jobs", &a)].map(|(policy, key)| cluster.used(policy, key));
    assert_eq!(used, [1, 0, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn check_on_two_shards_is_all_or_nothing_whenever_the_memory_fills() {
    for (key, second_cost) in [("", 20), ("", 101), ("k", 20), ("k", 101)] {
        let mut results = Vec::new();
        for delivered in 0..6 {
            let cluster = MemoryCluster::new();
            let [a, b] = cluster.keys();
            let (filler, mut sent) = (cluster.clone(), 0);
            cluster.set_network(move |_, _| {
                sent += 1;
                if sent == delivered + 1 {
                    let filler = filler.clone();
                    tokio::spawn(async move { filler.set_bounds(no_memory()) });
                }
                Delivery::After(std::time::Duration::from_millis(sent))
            });
            let result = cluster.check(&[limit("bucket", &a, 10), limit("bucket", &b, second_cost)], key).await;
            let is_granted = result.as_ref().is_ok_and(is_allowed);
            let used = [&a, &b].map(|key| cluster.used("bucket", key));
            assert_eq!(used, if is_granted { [10, 20] } else { [0, 0] }, "{key:?}, {delivered}: {result:?}");
            assert!(!result.as_ref().is_err_and(may_have_charged), "{result:?}");
            results.push(result.map(|response| is_allowed(&response)).map_err(|status| reason::<()>(Err(status))));
            cluster.set_network(|_, _| PROMPT);
        }
        assert_eq!((&results[0], &results[5]), (&Err("idempotency_full".to_owned()), &Ok(second_cost <= 100)));
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_on_two_shards_that_finds_no_memory_charges_nothing() {
    let cluster = MemoryCluster::new();
    cluster.set_bounds(no_memory());
    for key in ["", "k"] {
        let limits = cluster.keys().map(|key| limit("bucket", &key, 10)).into();
        let reserve = v1::ReserveRequest { max_delay_us: None, limits, ttl_us: None, idempotency_key: key.into() };
        assert_eq!(reason(cluster.service().reserve(Request::new(reserve)).await), "idempotency_full");
        assert_eq!(cluster.keys().map(|key| cluster.used("bucket", &key)), [0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn full_shard_is_not_blamed_while_the_shard_with_the_stored_denial_is_silent() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let limits = [limit("bucket", &a, 10), limit("bucket", &b, 101)];
    let silence = |silent| {
        cluster.set_network(move |shard, command| {
            if shard.0 == silent && command.command.is_some() { Delivery::Unreachable } else { PROMPT }
        });
    };
    silence(1);
    assert!(!is_allowed(&cluster.check(&limits, "k").await.unwrap()));
    cluster.set_bounds(no_memory());
    silence(2);
    assert_eq!(reason(cluster.check(&limits, "k").await), "Unavailable");
    cluster.set_network(|_, _| PROMPT);
    assert!(!is_allowed(&cluster.check(&limits, "k").await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn later_round_of_a_check_is_committed_although_the_memory_fills() {
    let cluster = MemoryCluster::new();
    let limits = cluster.keys().map(|key| limit("bucket", &key, 10));
    cluster.set_network(
        |shard, command| if shard.0 == 2 && command.command.is_some() { Delivery::Unreachable } else { PROMPT },
    );
    assert_eq!(reason(cluster.check(&limits, "k").await), "Unavailable");

    let (filler, mut verdicts) = (cluster.clone(), 0);
    cluster.set_network(move |_, command| {
        verdicts += u32::from(command.command.is_none() && command.options.as_ref().unwrap().follows.is_some());
        if verdicts == 2 {
            let filler = filler.clone();
            tokio::spawn(async move { filler.set_bounds(no_memory()) });
        }
        Delivery::After(std::time::Duration::from_millis(1))
    });
    assert!(is_allowed(&cluster.check(&limits, "k").await.unwrap()));
    assert_eq!(reason(cluster.check(&limits, "other").await), "idempotency_full");
    assert_eq!(cluster.keys().map(|key| cluster.used("bucket", &key)), [10, 10]);
    cluster.set_network(|_, _| PROMPT);
}

/// Returns the calls per second that 1 GiB of `memory.state_bytes` sustains for one principal, if each call's records
/// last `seconds`. Fills a cluster with 1/1024 of the bounds that the three default shards can reach at version 5.
async fn sustained_rate(seconds: u64, call: impl AsyncFn(&MemoryCluster, String) -> Result<(), Status>) -> u64 {
    let cluster = MemoryCluster::new();
    let cap = Budget::Handles.cap_at(quorate_core::ShardVersion::V5);
    cluster.set_bounds(Bounds { session_bytes: 3 * cap / 2 / 1024, ..Bounds::default() });
    cluster.age(1 << 32);
    let mut calls = 0_u64;
    loop {
        match call(&cluster, calls.to_string()).await {
            Ok(()) => calls += 1,
            refused => {
                assert_eq!(reason(refused), "idempotency_full");
                return 1024 * calls / seconds;
            }
        }
    }
}

/// `docs/operations/sizing.md` derives its figures for three shards, and for answers with larger numbers.
#[tokio::test(start_paused = true)]
async fn gibibyte_sustains_the_documented_rates() {
    let reservations = sustained_rate(3_600, async |cluster, key| {
        let handle = cluster.reserve(&[limit("bucket", &key, 1)], Some(HOUR_US)).await?;
        cluster.settle(&handle, &[0]).await.map(drop)
    });
    let keyed = sustained_rate(660, async |cluster, key| {
        let check = v1::LimitsCheckRequest { refundable: false, ..request(&[limit("bucket", &key, 1)], &key) };
        cluster.send(check).await.map(drop)
    });
    let requests = sustained_rate(600, async |cluster, key| {
        cluster.request(&[limit("bucket", &key, 1)], super::requests::id(&key)).await.map(drop)
    });
    assert_eq!((requests.await, keyed.await, reservations.await), (13_542, 8_694, 2_752));
}
