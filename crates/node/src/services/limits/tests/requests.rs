//! Request IDs, and the quota that keeps denials from crowding out grants.

use std::time::Duration;

use futures::StreamExt as _;
use quorate_core::Bounds;
use quorate_proto::trailers;
use quorate_proto::v1::limits_batches_server::LimitsBatches as _;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::v1::{self, CallerLimit};
use tonic::{Code, Request, Response, Status};

use super::cluster::{Delivery, MemoryCluster, PROMPT};
use super::handles::with;
use super::{is_allowed, limit, reason};
use crate::services::forward::errors::may_have_charged;

pub(super) fn id(id: &str) -> v1::RequestId {
    v1::RequestId { id: id.to_owned(), ..Default::default() }
}

pub(super) fn lasting(seconds: u64) -> v1::RequestId {
    v1::RequestId { ttl_us: Some(seconds * 1_000_000), ..id("r") }
}

impl MemoryCluster {
    pub(super) async fn request(
        &self,
        limits: &[CallerLimit],
        request: v1::RequestId,
    ) -> Result<v1::LimitsCheckResponse, Status> {
        let call = v1::LimitsCheckRequest { limits: limits.to_vec(), ..Default::default() };
        let message = v1::CheckWithId { request: Some(request), call: Some(call) };
        self.service().check(Request::new(message)).await.map(Response::into_inner)
    }
}

#[tokio::test(start_paused = true)]
async fn request_takes_one_entry_and_belongs_to_the_route_of_its_first_key() {
    let cluster = MemoryCluster::new();
    for key in cluster.keys() {
        let before = cluster.entries();
        let first = cluster.request(&[limit("api", &key, 2)], id("r")).await.unwrap();
        assert_eq!(cluster.entries(), before + 1);
        cluster.restore();
        assert_eq!(
            cluster.request(&[limit("api", &key, 2)], v1::RequestId { retry: true, ..lasting(10) }).await.unwrap(),
            first
        );
        for other in [limit("api", &key, 3), limit("bucket", &key, 2), limit("api", &format!("{{{key}}}/1"), 2)] {
            assert_eq!(reason(cluster.request(&[other], id("r")).await), "key_reused");
        }
        assert_eq!(cluster.used("api", &key), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn answer_lasts_for_the_first_calls_ttl_on_any_number_of_shards() {
    for (shards, ttl, other_ttl) in [(1, 10, 86_400), (1, 86_400, 10), (2, 10, 86_400), (2, 86_400, 10)] {
        let cluster = MemoryCluster::new();
        let limits = &cluster.keys().map(|key| limit("api", &key, 1))[..shards];
        let first = cluster.request(limits, lasting(ttl)).await.unwrap();
        cluster.advance(ttl as i64 - 1);
        assert_eq!(cluster.request(limits, lasting(other_ttl)).await.unwrap(), first);
        cluster.advance(1);
        assert!(is_allowed(&cluster.request(limits, id("r")).await.unwrap()));
        assert!(limits.iter().all(|limit| cluster.used("api", &limit.key) == 2));
    }
}

#[tokio::test(start_paused = true)]
async fn denial_is_stored_only_if_the_caller_or_the_node_has_resent_the_call() {
    for (retry, mut loses_reply) in [(false, false), (true, false), (false, true)] {
        let (cluster, limits, is_stored) = (MemoryCluster::new(), [limit("brief", "k", 1)], retry || loses_reply);
        cluster.request(&limits, id("holder")).await.unwrap();
        let before = cluster.record_bytes();
        cluster.set_network(move |_, _| if std::mem::take(&mut loses_reply) { Delivery::ReplyLost } else { PROMPT });
        assert!(!is_allowed(&cluster.request(&limits, v1::RequestId { retry, ..id("r") }).await.unwrap()));
        assert_eq!(cluster.record_bytes() != before, is_stored);
        cluster.advance(3);
        assert_eq!(is_allowed(&cluster.request(&limits, id("r")).await.unwrap()), !is_stored);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_request_is_refused() {
    let (cluster, limits) = (MemoryCluster::new(), [limit("api", "k", 1)]);
    for request in [id(""), id(&"x".repeat(256)), lasting(9), lasting(86_401)] {
        assert_eq!(reason(cluster.request(&limits, request).await), "InvalidArgument");
    }
    assert_eq!(cluster.used("api", "k"), 0);
}

#[tokio::test(start_paused = true)]
async fn flood_of_denials_takes_a_quarter_of_the_memory_and_grants_go_on() {
    const QUARTER: u64 = 2_000;
    for (shards, has_key, second) in [(1, true, "api"), (2, true, "api"), (2, false, "api"), (2, true, "queue")] {
        let cluster = MemoryCluster::new();
        cluster.set_bounds(Bounds { session_bytes: 4 * QUARTER / 8 * 9, ..Bounds::default() });
        let [a, b] = cluster.keys();
        let check = async |number: u32, cost| {
            let key = if has_key { number.to_string() } else { String::new() };
            let limits = [limit("bucket", &a, cost), limit(second, &format!("{{{b}}}{number}"), 1)];
            let result = cluster.check(&limits[..shards], &key).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
            assert_eq!(cluster.used(second, &limits[1].key), u64::from(shards == 2 && cost == 1));
            result
        };
        for number in 0..150 {
            assert!(!check(number, 101).await.is_ok_and(|response| is_allowed(&response)));
        }
        match check(150, 101).await {
            result if has_key => assert_eq!(reason(result), "idempotency_full"),
            result => assert!(!is_allowed(&result.unwrap())),
        }
        // The last call's claim and part were each admitted before the other counted.
        assert!(cluster.record_bytes().iter().all(|bytes| *bytes <= QUARTER + 100), "{:?}", cluster.record_bytes());
        for number in 200..210 {
            let granted = check(number, 1).await.unwrap();
            assert!(is_allowed(&granted) && (!has_key || check(number, 1).await.unwrap() == granted));
        }
        assert_eq!(cluster.used("bucket", &a), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn error_of_a_retry_never_denies_an_earlier_attempt() {
    for shards in [1, 2] {
        let cluster = MemoryCluster::new();
        let limits = &cluster.keys().map(|key| limit("api", &key, 1))[..shards];
        let retry = || v1::RequestId { retry: true, ..id("r") };
        cluster.request(limits, id("r")).await.unwrap();
        let reused = cluster.request(&[limit("api", &limits[0].key, 2)], retry()).await;
        assert!(!may_have_charged(&reused.unwrap_err()));

        // A node refuses this reservation before it reads the record.
        for (is_retry, attempt_only, expected) in
            [(true, "false", true), (true, "true", false), (false, "false", false)]
        {
            let call = v1::ReserveRequest { limits: limits.to_vec(), ttl_us: Some(0), ..Default::default() };
            let request = Some(v1::RequestId { retry: is_retry, ..id("r") });
            let mut request = Request::new(v1::ReserveWithId { request, call: Some(call) });
            request.metadata_mut().insert(trailers::ATTEMPT_ONLY, attempt_only.parse().unwrap());
            assert_eq!(may_have_charged(&cluster.service().reserve(request).await.unwrap_err()), expected);
        }

        cluster.set_network(|_, _| Delivery::Unreachable);
        assert!(may_have_charged(&cluster.request(limits, retry()).await.unwrap_err()));
    }
}

#[tokio::test(start_paused = true)]
async fn call_for_another_cluster_is_unavailable_and_charges_nothing() {
    fn meant_for<T>(cluster: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(quorate_proto::CLUSTER, cluster.parse().unwrap());
        request
    }
    let cluster = MemoryCluster::new();
    let service = cluster.service();
    let own = cluster.world().state.cluster().to_string();
    let call = super::request(&[limit("api", "k", 1)], "");
    let with_id = v1::CheckWithId { request: None, call: Some(call.clone()) };
    let method = Some(v1::batched_call::Method::CheckWithId(with_id.clone()));
    let batch = v1::LimitsBatch { calls: vec![v1::BatchedCall { timeout_us: 1_000_000, method }] };
    for (id, code, used) in [("f".repeat(32), Code::Unavailable, 0), (own, Code::Ok, 3)] {
        for error in [
            service.check(meant_for(&id, with_id.clone())).await.err(),
            v1::limits_server::Limits::check(&service, meant_for(&id, call.clone())).await.err(),
            v1::limits_server::Limits::authenticate(&service, meant_for(&id, Default::default())).await.err(),
        ] {
            assert_eq!(error.map_or((Code::Ok, false), |it| (it.code(), may_have_charged(&it))), (code, false));
        }
        let result =
            service.run(meant_for(&id, batch.clone())).await.unwrap().into_inner().next().await.unwrap().unwrap();
        assert_eq!((result.code, result.may_have_charged, cluster.used("api", "k")), (code.into(), false, used));
    }
}

#[tokio::test(start_paused = true)]
async fn service_takes_every_kind_of_handle() {
    let cluster = MemoryCluster::new();
    let service = cluster.service();
    let checked = cluster.check(&[limit("jobs", "k", 1), limit("api", "k", 2)], "").await.unwrap();
    let permit = checked.permit_handle.unwrap().text;
    assert!(service.renew_handle(with(&permit, "")).await.unwrap().get_ref().held);
    assert!(service.release_handle(with(&permit, "")).await.unwrap().get_ref().released);
    service.refund_handle(with(&checked.refund_handle.unwrap().text, "")).await.unwrap();
    let handle = cluster.reserve(&[limit("api", "k", 5)], None).await.unwrap();
    service
        .settle_handle(Request::new(v1::SettleRequest { handle, actual: vec![3], ..Default::default() }))
        .await
        .unwrap();
    assert_eq!([cluster.used("jobs", "k"), cluster.used("api", "k")], [0, 3]);
}
