//! Refunds, settlements and permits through their handles.

use super::*;

pub(super) fn with(handle: &str, idempotency_key: &str) -> Request<v1::HandleRequest> {
    Request::new(v1::HandleRequest { handle: handle.into(), idempotency_key: idempotency_key.into() })
}

impl MemoryCluster {
    pub(super) async fn reserve(&self, limits: &[CallerLimit], ttl_us: Option<u64>) -> Result<String, Status> {
        let request = v1::ReserveRequest { limits: limits.to_vec(), ttl_us, idempotency_key: String::new() };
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
    for invalid in [&[][..], &[1, 2, 3], &[u64::MAX]] {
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
