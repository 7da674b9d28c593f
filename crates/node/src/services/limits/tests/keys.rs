//! Idempotency keys on calls that concern one shard, and invalid requests.

use std::sync::Arc;

use quorate_core::Bounds;

use super::cluster::{Delivery, PROMPT};
use super::*;
use crate::services::forward::errors::may_have_charged;

/// Returns keys of which some have each shard as their home.
fn idempotency_keys() -> impl Iterator<Item = String> {
    (0..8).map(|number| format!("request-{number}"))
}

#[tokio::test(start_paused = true)]
async fn repeat_gets_the_first_answer_until_its_key_expires() {
    for key in idempotency_keys() {
        let (cluster, limits) = (MemoryCluster::new(), [limit("api", "alice", 3)]);
        let first = cluster.check(&limits, &key).await.unwrap();
        cluster.advance(599);
        assert_eq!((cluster.check(&limits, &key).await.unwrap(), cluster.used("api", "alice")), (first, 3));
        cluster.advance(1);
        cluster.check(&limits, &key).await.unwrap();
        assert_eq!(cluster.used("api", "alice"), 6);
    }
}

#[tokio::test(start_paused = true)]
async fn key_with_other_content_is_refused_on_any_shard_and_by_any_call() {
    for key in idempotency_keys() {
        let cluster = MemoryCluster::new();
        let [a, b] = cluster.keys();
        cluster.check(&[limit("api", &a, 1)], &key).await.unwrap();
        let default_cost = CallerLimit { cost: None, ..limit("api", &a, 1) };
        cluster.check(&[default_cost], &key).await.unwrap();
        for other in
            [vec![limit("api", &a, 2)], vec![limit("api", &b, 1)], vec![limit("api", &a, 1), limit("api", &b, 1)]]
        {
            assert_eq!(reason(cluster.check(&other, &key).await), "key_reused");
        }
        let adjust = v1::LimitsAdjustRequest {
            window_us: None,
            policy: "api".into(),
            key: b.clone(),
            units: 1,
            idempotency_key: key,
        };
        assert_eq!(reason(cluster.service().adjust(Request::new(adjust)).await), "key_reused");
        assert_eq!((cluster.used("api", &a), cluster.used("api", &b)), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_reply_is_retried_only_under_a_key() {
    let cluster = MemoryCluster::new();
    let adjust = |key: &str| {
        let mut is_first = true;
        cluster.set_network(move |_, command| match command.command {
            Some(_) if std::mem::take(&mut is_first) => Delivery::ReplyLost,
            _ => PROMPT,
        });
        let (policy, idempotency_key) = ("api".into(), key.to_owned());
        Request::new(v1::LimitsAdjustRequest {
            window_us: None,
            policy,
            key: "alice".into(),
            units: 4,
            idempotency_key,
        })
    };
    assert_eq!(cluster.service().adjust(adjust("once")).await.unwrap().get_ref().remaining, 6);
    assert!(may_have_charged(&cluster.service().adjust(adjust("")).await.unwrap_err()));
    assert_eq!(cluster.used("api", "alice"), 8);
}

#[tokio::test(start_paused = true)]
async fn peek_caller_limits_duplicates_and_max_delay_work() {
    let cluster = MemoryCluster::new();
    let limits =
        [CallerLimit { limit: Some(50), ..limit("plan", "a", 20) }, limit("off", "a", 1), limit("api", "a", 2)];
    let limits = [&limits[..], &limits[2..]].concat();
    let peeked = cluster.send(v1::LimitsCheckRequest { peek: true, ..request(&limits, "k") }).await.unwrap();
    assert!(is_allowed(&peeked) && peeked.refund_handle.is_none() && cluster.used("api", "a") == 0);
    let reported = cluster.check(&limits, "k").await.unwrap().decision.unwrap().limits;
    let reported: Vec<_> = reported.iter().map(|one| (&*one.policy, one.cost, one.remaining)).collect();
    assert_eq!(reported, [("plan", 20, 30), ("api", 4, 6)]);

    let queued = |max_delay_us| v1::LimitsCheckRequest { max_delay_us, ..request(&[limit("queue", "a", 1)], "") };
    assert!(is_allowed(&cluster.send(queued(Some(0))).await.unwrap()));
    assert!(!is_allowed(&cluster.send(queued(Some(0))).await.unwrap()));
    assert_eq!(cluster.send(queued(Some(u64::MAX))).await.unwrap().decision.unwrap().delay_us, Some(3_600_000_000));
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_say_why_and_leave_their_key_unused() {
    let (cluster, valid) = (MemoryCluster::new(), [limit("api", "a", 1)]);
    let many: Vec<_> = (0..17).map(|key| limit("api", &key.to_string(), 1)).collect();
    for limits in [&[][..], &many, &[limit("api", "", 1)], &[limit("api", "a", u64::MAX), limit("api", "a", 2)]] {
        assert_eq!(reason(cluster.check(limits, "k").await), "InvalidArgument");
    }
    assert_eq!(reason(cluster.check(&valid, &"k".repeat(256)).await), "InvalidArgument");
    assert_eq!(reason(cluster.check(&[limit("missing", "a", 1)], "k").await), "NotFound");
    assert_eq!(reason(cluster.check(&[limit("api", "a", 21)], "").await), "cost_above_max");
    let permit = v1::LimitsCheckRequest { require_permit: true, ..request(&valid, "k") };
    assert_eq!(reason(cluster.send(permit).await), "InvalidArgument");
    assert!(is_allowed(&cluster.check(&valid, "k").await.unwrap()) && cluster.used("api", "a") == 1);

    Arc::make_mut(&mut cluster.world().state).cluster_version = 7;
    assert_eq!(reason(cluster.check(&valid, "").await), "Unavailable");
    assert_eq!(reason(cluster.service().refund(Request::new(v1::HandleRequest::default())).await), "Unavailable");
}

#[tokio::test(start_paused = true)]
async fn full_memory_refuses_new_keys_but_not_repeats_or_releases() {
    let (cluster, limits) = (MemoryCluster::new(), [limit("jobs", "a", 1)]);
    let first = cluster.check(&limits, "old").await.unwrap();
    cluster.set_bounds(Bounds { session_bytes: 0, ..Bounds::default() });
    assert_eq!(reason(cluster.check(&[limit("api", "a", 1)], "new").await), "idempotency_full");
    assert_eq!((cluster.check(&limits, "old").await.unwrap(), cluster.used("api", "a")), (first.clone(), 0));
    let release = v1::HandleRequest { handle: first.permit_handle.unwrap().text, idempotency_key: String::new() };
    assert!(cluster.service().release(Request::new(release)).await.unwrap().get_ref().released);
}

#[tokio::test(start_paused = true)]
async fn joining_node_does_not_refuse_a_call_by_a_state_from_before_its_admission() {
    let cluster = MemoryCluster::new();
    Arc::make_mut(&mut cluster.world().state).last_node.0 -= 1;
    assert_eq!(reason(cluster.check(&[limit("missing", "a", 1)], "k").await), "Unavailable");
}
