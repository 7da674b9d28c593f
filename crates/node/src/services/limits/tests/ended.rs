//! Repeats of grants that have been refunded or settled, or have expired.

use quorate_core::ShardVersion;
use quorate_proto::v1::ended::Cause;

use super::cluster::{Delivery, PROMPT};
use super::memory::no_memory;
use super::requests::lasting;
use super::*;

pub(super) fn ended(cause: Cause, charged: &[u64]) -> Option<v1::Ended> {
    Some(v1::Ended { cause: cause.into(), charged: charged.to_vec() })
}

/// Returns two keys of shard 1 that [`MemoryCluster::split`] separates.
pub(super) fn keys_of_halves() -> [String; 2] {
    let cluster = MemoryCluster::new();
    cluster.split();
    cluster.keys()
}

/// Reserves for a minute, under the idempotency `key`, or else under a request ID that lasts an hour.
async fn reserve(cluster: &MemoryCluster, limits: &[CallerLimit], key: &str) -> v1::ReserveResponse {
    let call = Some(v1::ReserveRequest {
        max_delay_us: None,
        limits: limits.to_vec(),
        ttl_us: None,
        idempotency_key: key.into(),
    });
    let request = Request::new(v1::ReserveWithId { request: key.is_empty().then(|| lasting(3_600)), call });
    v1::requests_server::Requests::reserve(&cluster.service(), request).await.unwrap().into_inner()
}

/// Ends a reservation of two limits that cost 30 and 4, and returns what its repeats must say.
async fn end(cluster: &MemoryCluster, reserved: &v1::ReserveResponse, cause: Cause) -> v1::ReserveResponse {
    let handle = &reserved.handle.as_ref().unwrap().text;
    let charged = match cause {
        Cause::Refunded => cluster.refund(handle).await.map(|_| [0, 0]).unwrap(),
        Cause::Settled => cluster.settle(handle, &[45, 1]).await.map(|_| [45, 1]).unwrap(),
        _ => {
            cluster.advance(60);
            [30, 4]
        }
    };
    v1::ReserveResponse { ended: ended(cause, &charged), ..reserved.clone() }
}

const CAUSES: [Cause; 3] = [Cause::Refunded, Cause::Settled, Cause::Expired];

#[tokio::test(start_paused = true)]
async fn end_is_reported_as_long_as_the_answer_without_more_memory_or_entries() {
    for cause in CAUSES {
        for (shards, key, ttl) in [(1, "", 3_600), (2, "", 3_600), (1, "k", 600), (1, "l", 600), (2, "k", 600)] {
            let cluster = MemoryCluster::new();
            let keys = cluster.keys();
            let limits = [limit("bucket", &keys[0], 30), limit("api", &keys[shards - 1], 4)];
            let before = cluster.entries();
            let first = reserve(&cluster, &limits, key).await;
            let entries = cluster.entries() - before;
            assert!(first.ended.is_none() && (entries == 1 || (shards, key) != (1, "")));
            cluster.set_bounds(no_memory());
            let expected = end(&cluster, &first, cause).await;
            for seconds in [0, ttl - if cause == Cause::Expired { 61 } else { 1 }] {
                cluster.advance(seconds);
                cluster.reload();
                let before = cluster.entries();
                assert_eq!(reserve(&cluster, &limits, key).await, expected, "{shards} {key:?} {seconds}");
                assert_eq!(cluster.entries() - before, entries);
            }
            cluster.restore();
            assert_eq!(reserve(&cluster, &limits, key).await.ended, expected.ended);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn end_is_reported_across_a_split_before_or_after_it() {
    let [a, b] = keys_of_halves();
    for cause in CAUSES {
        for (home, first, second) in [(&a, &a, &b), (&a, &b, &a), (&a, &b, &b), (&b, &a, &a), (&b, &b, &a)] {
            for splits_first in [false, true] {
                let cluster = MemoryCluster::new();
                let limits = [limit("off", home, 1), limit("bucket", first, 30), limit("api", second, 4)];
                let reserved = reserve(&cluster, &limits, "").await;
                if splits_first {
                    cluster.split();
                }
                assert_eq!(reserve(&cluster, &limits, "").await, reserved);
                let expected = end(&cluster, &reserved, cause).await;
                if !splits_first {
                    cluster.split();
                }
                for seconds in [0, 3_000] {
                    cluster.advance(seconds);
                    assert_eq!(reserve(&cluster, &limits, "").await, expected, "{limits:?} {splits_first}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn amounts_follow_the_decision_with_fixed_parts_and_unlimited_keys() {
    for (cause, charged) in [(Cause::Settled, [2, 0]), (Cause::Refunded, [0, 0])] {
        let cluster = MemoryCluster::new();
        let [a, b] = cluster.keys();
        cluster.set_unlimited("bucket", &a);
        let limits = [limit("bucket", &a, 9), CallerLimit { fixed: true, ..limit("api", &b, 2) }, limit("api", &a, 5)];
        let handle = reserve(&cluster, &limits, "").await.handle.unwrap().text;
        cluster.advance(59);
        assert_eq!(reserve(&cluster, &limits, "").await.ended, None);
        match cause {
            Cause::Settled => cluster.settle(&handle, &[0]).await.unwrap(),
            _ => cluster.refund(&handle).await.unwrap(),
        };
        assert_eq!(reserve(&cluster, &limits, "").await.ended, ended(cause, &charged));

        let free = reserve(&cluster, &limits[..1], "k").await;
        cluster.settle(&free.handle.as_ref().unwrap().text, &[1]).await.unwrap();
        cluster.advance(60);
        assert_eq!(reserve(&cluster, &limits[..1], "k").await, free);
    }
}

#[tokio::test(start_paused = true)]
async fn part_that_an_interrupted_settlement_missed_keeps_its_estimate() {
    let cluster = MemoryCluster::new();
    let limits = cluster.keys().map(|key| limit("bucket", &key, 30));
    let handle = reserve(&cluster, &limits, "").await.handle.unwrap().text;
    cluster.set_network(|shard, _| if shard.0 == 2 { Delivery::Unreachable } else { PROMPT });
    assert_eq!(reason(cluster.settle(&handle, &[7]).await), "Unavailable");
    cluster.set_network(|_, _| PROMPT);
    cluster.advance(60);
    assert_eq!(reserve(&cluster, &limits, "").await.ended, ended(Cause::Settled, &[7, 30]));
}

#[tokio::test(start_paused = true)]
async fn settlement_that_a_backup_holds_in_part_is_not_reported_as_an_expiry() {
    let settled = ended(Cause::Settled, &[30, 7]);
    for (version, expected) in [(ShardVersion::NEWEST, settled), (ShardVersion::V5, None)] {
        let cluster = MemoryCluster::at(version);
        let limits = cluster.keys().map(|key| limit("bucket", &key, 30));
        let handle = reserve(&cluster, &limits, "").await.handle.unwrap().text;
        let restore = cluster.start_backup();
        cluster.settle(&handle, &[7]).await.unwrap();
        restore();
        cluster.upgrade_shards();
        cluster.advance(60);
        assert_eq!(reserve(&cluster, &limits, "").await.ended, expected, "{version:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn overrun_without_memory_is_reported_once_it_is_charged() {
    let cluster = MemoryCluster::new();
    cluster.apply_policies("policy = [{ name = 'second', algorithm = 'sliding_log', limit = 9, window = '1s' }]");
    let [a, b] = cluster.keys();
    let limits = [limit("second", &a, 1), limit("bucket", &b, 30)];
    let handle = reserve(&cluster, &limits, "").await.handle.unwrap().text;
    cluster.advance(30);
    cluster.set_bounds(quorate_core::Bounds { keys: 0, ..Default::default() });
    assert_eq!(reason(cluster.settle(&handle, &[5, 7]).await), "table_full");
    assert_eq!(reserve(&cluster, &limits, "").await.ended, ended(Cause::Settled, &[1, 7]));
    cluster.set_bounds(Default::default());
    cluster.settle(&handle, &[5, 7]).await.unwrap();
    cluster.advance(3_000);
    assert_eq!(reserve(&cluster, &limits, "").await.ended, ended(Cause::Settled, &[5, 7]));
}

#[tokio::test(start_paused = true)]
async fn final_total_keeps_its_units_after_a_correction() {
    let cluster = MemoryCluster::new();
    cluster.apply_policies(
        "policy = [{ name = 'paid', algorithm = 'fixed_window', limit = 99, window = '1s', record_usage = true }]",
    );
    let [a, _] = cluster.keys();
    let limits = [limit("paid", &a, 5), limit("bucket", &a, 5)];
    let checked = cluster.check(&limits, "k").await.unwrap().refund_handle.unwrap().text;
    let reserved = reserve(&cluster, &limits, "").await.handle.unwrap().text;
    cluster.advance(1);
    cluster.refund(&checked).await.unwrap();
    cluster.settle(&reserved, &[2]).await.unwrap();
    assert_eq!(cluster.totals("paid", &a), [10, 0]);
    assert_eq!(cluster.check(&limits, "k").await.unwrap().ended, ended(Cause::Refunded, &[5, 0]));
    assert_eq!(reserve(&cluster, &limits, "").await.ended, ended(Cause::Settled, &[5, 2]));
}

#[tokio::test(start_paused = true)]
async fn settlement_from_below_version_6_is_never_reported_as_an_expiry() {
    for shards in [1, 2] {
        let cluster = MemoryCluster::at(ShardVersion::V5);
        let limits = &cluster.keys().map(|key| limit("bucket", &key, 30))[..shards];
        let first = reserve(&cluster, limits, "").await;
        cluster.settle(&first.handle.as_ref().unwrap().text, &[7]).await.unwrap();
        cluster.reload();
        assert_eq!(reserve(&cluster, limits, "").await, first);
        cluster.upgrade_shards();
        cluster.advance(60);
        assert_eq!(reserve(&cluster, limits, "").await, first);
    }
}
