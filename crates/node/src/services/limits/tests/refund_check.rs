//! Refunds of checks by their request IDs.

use futures::StreamExt as _;
use quorate_core::{Bounds, ShardVersion, Stamp};
use quorate_proto::v1::ended::Cause;
use quorate_proto::v1::limits_batches_server::LimitsBatches as _;
use quorate_proto::v1::requests_server::Requests;
use quorate_proto::v1::{self, CallerLimit};
use quorate_tls::{Identity, Role};
use tonic::{Code, Request, Status};

use super::cluster::MemoryCluster;
use super::ended::{ended, keys_of_halves};
use super::memory::no_memory;
use super::requests::{id, lasting};
use super::{is_allowed, limit, reason};
use crate::auth::{AuthMode, Gate};

/// Returns a check whose request ID lasts an hour.
fn message(limits: &[CallerLimit], refundable: bool) -> v1::CheckWithId {
    let call = v1::LimitsCheckRequest { limits: limits.to_vec(), refundable, ..Default::default() };
    v1::CheckWithId { request: Some(lasting(3_600)), call: Some(call) }
}

async fn check(cluster: &MemoryCluster, message: &v1::CheckWithId) -> v1::LimitsCheckResponse {
    cluster.service().check(Request::new(message.clone())).await.unwrap().into_inner()
}

async fn refund(cluster: &MemoryCluster, message: &v1::CheckWithId) -> Result<u32, Status> {
    Ok(cluster.service().refund_check(Request::new(message.clone())).await?.get_ref().changed)
}

fn used(cluster: &MemoryCluster, limits: &[CallerLimit]) -> Vec<u64> {
    limits.iter().map(|limit| cluster.used(&limit.policy, &limit.key)).collect()
}

#[tokio::test(start_paused = true)]
async fn check_is_refunded_once_for_as_long_as_its_answer_lasts() {
    for keys in [MemoryCluster::new().keys(), keys_of_halves()] {
        for (refundable, splits_at) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
            let cluster = MemoryCluster::new();
            let limits = keys.each_ref().map(|key| limit("api", key, 3));
            let message = message(&limits, refundable);
            cluster.check(&limits, "").await.unwrap();
            let first = check(&cluster, &message).await;
            let expected = v1::LimitsCheckResponse { ended: ended(Cause::Refunded, &[0, 0]), ..first };
            for (step, seconds) in [700, 0, 2_899].into_iter().enumerate() {
                if step == splits_at {
                    cluster.split();
                }
                cluster.advance(seconds);
                cluster.reload();
                let brief = v1::CheckWithId { request: Some(lasting(10)), ..message.clone() };
                assert_eq!(refund(&cluster, &brief).await.unwrap(), 2);
                assert_eq!(check(&cluster, &message).await, expected);
                assert_eq!(used(&cluster, &limits), [3, 3]);
            }
            cluster.restore();
            assert_eq!(refund(&cluster, &message).await.unwrap(), 2);
            cluster.advance(1);
            assert_eq!(reason(refund(&cluster, &message).await), "handle_expired");
            assert_eq!(used(&cluster, &limits), [3, 3]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handle_and_request_id_share_one_refund_that_needs_no_memory() {
    for (shards, handle_first) in [(1, false), (1, true), (2, false), (2, true)] {
        let cluster = MemoryCluster::new();
        let limits = &cluster.keys().map(|key| limit("api", &key, 3))[..shards];
        let message = message(limits, true);
        cluster.check(limits, "").await.unwrap();
        let handle = check(&cluster, &message).await.refund_handle.unwrap().text;
        cluster.set_bounds(no_memory());
        for by_handle in [handle_first, !handle_first] {
            let changed = if by_handle { cluster.refund(&handle).await } else { refund(&cluster, &message).await };
            assert_eq!((changed.unwrap(), used(&cluster, limits)), (shards as u32, vec![3; shards]));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn attempt_that_arrives_after_its_refund_is_not_charged() {
    for shards in [1, 2] {
        let cluster = MemoryCluster::new();
        let limits = &cluster.keys().map(|key| limit("api", &key, 3))[..shards];
        let message = message(limits, false);
        assert_eq!(reason(refund(&cluster, &message).await), "handle_expired");
        cluster.advance(3_599);
        assert_eq!(check(&cluster, &message).await.ended, ended(Cause::Refunded, &vec![0; shards]));
        assert_eq!(used(&cluster, limits), vec![0; shards]);
    }
}

#[tokio::test(start_paused = true)]
async fn denial_and_unlimited_key_have_nothing_to_refund() {
    for shards in [1, 2] {
        let cluster = MemoryCluster::new();
        let [a, b] = cluster.keys();
        let limits = [limit("brief", &a, 1), limit("api", &b, 1)];
        cluster.request(&limits[..1], id("holder")).await.unwrap();
        let denied = message(&limits[..shards], false);
        assert_eq!(reason(refund(&cluster, &denied).await), "handle_expired");
        cluster.advance(3);
        assert_eq!(refund(&cluster, &denied).await.unwrap(), 0);
        let late = check(&cluster, &denied).await;
        assert_eq!((is_allowed(&late), late.ended, used(&cluster, &limits)), (false, None, vec![0, 0]));

        cluster.set_unlimited("api", &b);
        let free = message(&limits[1..], false);
        let first = check(&cluster, &free).await;
        assert_eq!((refund(&cluster, &free).await.unwrap(), check(&cluster, &free).await), (0, first));
    }
}

#[tokio::test(start_paused = true)]
async fn refund_that_finds_no_memory_or_is_invalid_changes_nothing() {
    let cluster = MemoryCluster::new();
    let limits = [limit("api", "k", 3)];
    let sent = message(&limits, false);
    let first = check(&cluster, &sent).await;
    cluster.set_bounds(no_memory());
    let peek = v1::LimitsCheckRequest { peek: true, ..sent.call.clone().unwrap() };
    for (message, expected) in [
        (sent.clone(), "idempotency_full"),
        (v1::CheckWithId { request: Some(id("new")), ..sent.clone() }, "idempotency_full"),
        (message(&[limit("api", "k", 4)], false), "key_reused"),
        (v1::CheckWithId { request: None, ..sent.clone() }, "InvalidArgument"),
        (v1::CheckWithId { call: Some(peek), ..sent.clone() }, "InvalidArgument"),
        (message(&[], false), "InvalidArgument"),
    ] {
        assert_eq!(reason(refund(&cluster, &message).await), expected);
    }
    assert_eq!((check(&cluster, &sent).await, cluster.used("api", "k")), (first, 3));
    cluster.set_bounds(Bounds::default());
    assert_eq!((refund(&cluster, &sent).await.unwrap(), cluster.used("api", "k")), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn batched_refund_needs_the_principal_of_the_check_and_its_right() {
    fn sent_by<T>(name: &str, role: Role, message: T) -> Request<T> {
        let gate = Gate::new(AuthMode::Required, || None, || Stamp(0));
        let mut request = Request::new(message);
        request.extensions_mut().insert(gate.certified(&Identity::new(name, role)));
        request
    }
    let cluster = MemoryCluster::new();
    let (service, message) = (cluster.service(), message(&[limit("api", "k", 3)], false));
    service.check(sent_by("shop", Role::Client, message.clone())).await.unwrap();
    let method = Some(v1::batched_call::Method::RefundCheck(message));
    let batch = v1::LimitsBatch { calls: vec![v1::BatchedCall { timeout_us: 1_000_000, method }] };
    for (name, role, code, used) in [
        ("other", Role::Client, Code::FailedPrecondition, 3),
        ("shop", Role::Viewer, Code::PermissionDenied, 3),
        ("shop", Role::Client, Code::Ok, 0),
    ] {
        let mut results = service.run(sent_by(name, role, batch.clone())).await.unwrap().into_inner();
        assert_eq!((results.next().await.unwrap().unwrap().code, cluster.used("api", "k")), (code.into(), used));
    }
}

#[tokio::test(start_paused = true)]
async fn refund_that_a_shard_forgot_below_version_6_is_not_made_again() {
    let cluster = MemoryCluster::at(ShardVersion::V5);
    let limits = [limit("api", "k", 3)];
    let message = message(&limits, true);
    cluster.check(&limits, "").await.unwrap();
    let handle = check(&cluster, &message).await.refund_handle.unwrap().text;
    cluster.refund(&handle).await.unwrap();
    cluster.upgrade_shards();
    assert_eq!(refund(&cluster, &message).await.unwrap(), 1);
    cluster.advance(600);
    assert_eq!(reason(refund(&cluster, &message).await), "handle_expired");
    assert_eq!(cluster.used("api", "k"), 3);
}
