//! Refunds, settlements and permits through their handles.

use std::time::Duration;

use super::cluster::{Delivery, PROMPT};
use super::*;

pub(super) fn with(handle: &str, idempotency_key: &str) -> Request<v1::HandleRequest> {
    Request::new(v1::HandleRequest { handle: handle.into(), idempotency_key: idempotency_key.into() })
}

impl MemoryCluster {
    pub(super) async fn reserve(&self, limits: &[CallerLimit], ttl_us: Option<u64>) -> Result<String, Status> {
        let request =
            v1::ReserveRequest { max_delay_us: None, limits: limits.to_vec(), ttl_us, idempotency_key: String::new() };
        Ok(self.service().reserve(Request::new(request)).await?.into_inner().handle.unwrap().text)
    }

    pub(super) async fn refund(&self, handle: &str) -> Result<u32, Status> {
        Ok(self.service().refund(with(handle, "")).await?.get_ref().changed)
    }

    pub(super) async fn settle(&self, handle: &str, actual: &[u64]) -> Result<u32, Status> {
        let request = v1::SettleRequest { handle: handle.into(), actual: actual.to_vec(), ..Default::default() };
        Ok(self.service().settle(Request::new(request)).await?.get_ref().changed)
    }

    pub(super) async fn renew(&self, handle: &str, idempotency_key: &str) -> Result<v1::RenewResponse, Status> {
        self.service().renew(with(handle, idempotency_key)).await.map(Response::into_inner)
    }

    pub(super) async fn release(&self, handle: &str) -> bool {
        self.service().release(with(handle, "")).await.unwrap().get_ref().released
    }
}

#[tokio::test(start_paused = true)]
async fn refund_on_two_shards_works_once_and_only_until_its_expiry() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let limits = [limit("bucket", &a, 30), limit("bucket", &b, 20)];
    let first = cluster.check(&limits, "").await.unwrap().refund_handle.unwrap().text;
    let second = cluster.check(&limits, "").await.unwrap().refund_handle.unwrap().text;
    assert_eq!(reason(cluster.settle(&first, &[1]).await), "invalid_handle");
    for seconds in [599, 1] {
        assert_eq!(cluster.refund(&first).await.unwrap(), 2);
        cluster.advance(seconds);
    }
    assert_eq!([reason(cluster.refund(&first).await), reason(cluster.refund(&second).await)], ["handle_expired"; 2]);
    assert_eq!((cluster.used("bucket", &a), cluster.used("bucket", &b)), (30, 20));
}

#[tokio::test(start_paused = true)]
async fn settlement_and_refund_exclude_each_other() {
    let cluster = MemoryCluster::new();
    let limits = [limit("off", "a", 1), limit("bucket", "a", 40), limit("api", "a", 4)];
    let (settled, refunded) =
        (cluster.reserve(&limits, None).await.unwrap(), cluster.reserve(&limits, None).await.unwrap());
    for invalid in [&[][..], &[1, 2, 3, 4], &[u64::MAX]] {
        assert_eq!(reason(cluster.settle(&settled, invalid).await), "InvalidArgument");
    }
    for _ in 0..2 {
        assert_eq!(
            (cluster.settle(&settled, &[45, 1]).await.unwrap(), cluster.refund(&refunded).await.unwrap()),
            (2, 2)
        );
    }
    assert_eq!(reason(cluster.settle(&settled, &[45, 2]).await), "handle_spent");
    assert_eq!(reason(cluster.refund(&settled).await), "handle_spent");
    assert_eq!(reason(cluster.settle(&refunded, &[0]).await), "handle_spent");
    assert_eq!((cluster.used("bucket", "a"), cluster.used("api", "a")), (45, 1));
}

#[tokio::test(start_paused = true)]
async fn reservation_on_two_shards_has_one_handle_that_settles_each_part_once() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let limits = [limit("bucket", &a, 30), limit("bucket", &b, 60), limit("api", &a, 4)];
    let used = || [cluster.used("bucket", &a), cluster.used("bucket", &b), cluster.used("api", &a)];
    let handle = cluster.reserve(&limits, None).await.unwrap();
    assert_eq!(used(), [30, 60, 4]);

    let request = v1::ReserveRequest { limits: limits.to_vec(), ..Default::default() };
    let denied = cluster.service().reserve(Request::new(request)).await.unwrap().into_inner();
    assert_eq!((denied.decision.unwrap().allowed, denied.handle, used()), (false, None, [30, 60, 4]));

    for _ in 0..2 {
        assert_eq!((cluster.settle(&handle, &[10, 65, 1]).await.unwrap(), used()), (3, [10, 65, 1]));
    }
    assert_eq!(reason(cluster.settle(&handle, &[1, 2, 3]).await), "handle_spent");
    assert_eq!(reason(cluster.refund(&handle).await), "handle_spent");
    assert_eq!(used(), [10, 65, 1]);
}

#[tokio::test(start_paused = true)]
async fn one_amount_settles_only_equal_costs_and_a_refusal_keeps_the_handle() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let used = || [cluster.used("bucket", &a), cluster.used("api", &b)];
    let different = [limit("bucket", &a, 40), limit("api", &b, 1)];
    let handle = cluster.reserve(&different, None).await.unwrap();
    let refused = cluster.settle(&handle, &[12]).await;
    assert_eq!((reason(refused), used()), ("InvalidArgument".to_owned(), [40, 1]));
    assert_eq!((cluster.settle(&handle, &[12, 1]).await.map(drop).ok(), used()), (Some(()), [12, 1]));

    let unused = cluster.reserve(&different, None).await.unwrap();
    assert_eq!((cluster.settle(&unused, &[0]).await.unwrap(), used()), (2, [12, 1]));
    let equal = cluster.reserve(&[limit("bucket", &a, 3), limit("api", &b, 3)], None).await.unwrap();
    assert_eq!((cluster.settle(&equal, &[2]).await.unwrap(), used()), (2, [14, 3]));
}

#[tokio::test(start_paused = true)]
async fn reservation_handle_ends_with_its_ttl() {
    let cluster = MemoryCluster::new();
    let limits = cluster.keys().map(|key| limit("bucket", &key, 5));
    for ttl_us in [0, 3_600_000_001] {
        assert_eq!(reason(cluster.reserve(&limits[..1], Some(ttl_us)).await), "InvalidArgument");
    }
    let handle = cluster.reserve(&limits[..1], Some(5_000_000)).await.unwrap();
    cluster.advance(5);
    assert_eq!(reason(cluster.settle(&handle, &[1]).await), "handle_expired");
}

#[tokio::test(start_paused = true)]
async fn permit_handle_outlasts_renewals_and_releases_only_its_own_permit() {
    let (cluster, limits) = (MemoryCluster::new(), [limit("jobs", "a", 1), limit("api", "a", 1)]);
    let original = cluster.check(&limits, "").await.unwrap().permit_handle.unwrap().text;
    assert_eq!(reason(cluster.refund(&original).await), "invalid_handle");
    let mut latest = original.clone();
    for _ in 0..49 {
        cluster.advance(1_800);
        latest = cluster.renew(&original, "").await.unwrap().handle.unwrap().text;
    }
    cluster.advance(1_800);
    assert_eq!(reason(cluster.renew(&original, "").await), "handle_expired");
    let renewed = cluster.renew(&latest, "renewal").await.unwrap();
    let denied = cluster.check(&limits, "").await.unwrap();
    assert!(renewed.held && !is_allowed(&denied) && denied.permit_handle.is_none());

    assert!(cluster.release(&latest).await && is_allowed(&cluster.check(&limits, "").await.unwrap()));
    assert!(cluster.release(&latest).await, "a repeat gets the first answer");
    assert_eq!(cluster.renew(&latest, "renewal").await.unwrap(), renewed);
    assert_eq!(cluster.renew(&latest, "").await.unwrap(), v1::RenewResponse { held: false, handle: None });
    cluster.advance(600);
    assert!(!cluster.release(&latest).await);
    assert_eq!((cluster.used("jobs", "a"), cluster.used("api", "a")), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn racing_settlement_and_refund_reach_one_verdict_on_both_shards() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let handle = cluster.reserve(&[limit("api", &a, 10), limit("api", &b, 10)], None).await.unwrap();
    // Shard 1 would hear of the settlement first, and shard 2 of the refund.
    cluster.set_network(|shard, command| {
        let is_refund = matches!(&command.command, Some(v1::node_command::Command::Settle(it)) if it.actual == [0]);
        if is_refund == (shard.0 == 1) { Delivery::After(Duration::from_millis(5)) } else { PROMPT }
    });
    let (settled, refunded) = tokio::join!(cluster.settle(&handle, &[6]), cluster.refund(&handle));
    assert_eq!([cluster.used("api", &a), cluster.used("api", &b)], [6, 6]);
    assert_eq!((settled.unwrap(), &*reason(refunded)), (2, "handle_spent"));
}

#[tokio::test(start_paused = true)]
async fn interrupted_settlement_can_be_finished_but_not_refunded() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    let handle = cluster.reserve(&[limit("api", &a, 10), limit("api", &b, 10)], None).await.unwrap();
    cluster.set_network(|shard, _| if shard.0 == 2 { Delivery::Unreachable } else { PROMPT });
    assert!(cluster.settle(&handle, &[6]).await.unwrap_err().metadata().contains_key(trailers::MAY_HAVE_CHARGED));
    cluster.set_network(|_, _| PROMPT);
    assert_eq!(reason(cluster.refund(&handle).await), "handle_spent");
    assert_eq!(cluster.settle(&handle, &[6]).await.unwrap(), 2);
    assert_eq!([cluster.used("api", &a), cluster.used("api", &b)], [6, 6]);
}

#[tokio::test(start_paused = true)]
async fn reservation_with_a_slow_shard_expires_with_its_first_part() {
    for (seconds_later, used) in [(5, [1, 1]), (6, [9, 9])] {
        let cluster = MemoryCluster::new();
        let [a, b] = cluster.keys();
        cluster.set_network(|shard, _| if shard.0 == 1 { Delivery::After(Duration::from_millis(20)) } else { PROMPT });
        let limits = [limit("api", &a, 9), limit("api", &b, 9)];
        let (handle, ()) = tokio::join!(cluster.reserve(&limits, Some(10_000_000)), async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            cluster.advance(4);
        });
        cluster.advance(seconds_later);
        let settled = cluster.settle(&handle.unwrap(), &[1]).await;
        assert_eq!([cluster.used("api", &a), cluster.used("api", &b)], used);
        assert_eq!(settled.is_ok(), used == [1, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn ambiguous_list_keeps_the_handle_for_a_settlement_by_name() {
    let cluster = MemoryCluster::new();
    let limits =
        vec![limit("off", "a", 900), limit("bucket", "a", 10), CallerLimit { fixed: true, ..limit("api", "a", 1) }];
    let request = v1::ReserveWithId { call: Some(v1::ReserveRequest { limits, ..Default::default() }), request: None };
    let reserved = v1::requests_server::Requests::reserve(&cluster.service(), Request::new(request)).await;
    let handle = reserved.unwrap().into_inner().handle.unwrap().text;
    assert_eq!(reason(cluster.settle(&handle, &[800, 1]).await), "InvalidArgument");

    cluster.remove_policy("off");
    let named = [("off", 800), ("bucket", 1)].map(|(policy, units)| v1::NamedAmount { policy: policy.into(), units });
    let request = v1::SettleRequest { handle: handle.clone(), named: named.into(), ..Default::default() };
    assert_eq!(cluster.service().settle(Request::new(request)).await.unwrap().get_ref().changed, 1);
    assert_eq!(
        cluster.settle(&handle, &[800, 1, 1]).await.unwrap(),
        1,
        "the same amounts in another form are a repeat"
    );
    assert_eq!([cluster.used("bucket", "a"), cluster.used("api", "a")], [1, 1]);
}
