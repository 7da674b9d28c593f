//! Stored answers after something has changed: a restore, an upgrade, a permit's end or a policy's removal.

use quorate_core::ShardVersion;

use super::handles::with;
use super::*;

fn is_replayed<T>(response: &Response<T>) -> bool {
    response.metadata().get(trailers::REPLAYED).is_some_and(|value| value == "true")
}

impl MemoryCluster {
    async fn reserve_once(&self, cost: u64, idempotency_key: &str) -> Response<v1::ReserveResponse> {
        let (limits, idempotency_key) = (vec![limit("bucket", "a", cost)], idempotency_key.to_owned());
        self.service()
            .reserve(Request::new(v1::ReserveRequest { max_delay_us: None, limits, ttl_us: None, idempotency_key }))
            .await
            .unwrap()
    }

    async fn handle_of(&self, cost: u64, idempotency_key: &str) -> String {
        self.reserve_once(cost, idempotency_key).await.into_inner().handle.unwrap().text
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_stored_answer_is_marked_as_replayed() {
    for key in (0..8).map(|number| format!("request-{number}")) {
        let cluster = MemoryCluster::new();
        let (service, limits) = (cluster.service(), cluster.keys().map(|key| limit("api", &key, 1)));
        let adjust = v1::LimitsAdjustRequest {
            window_us: None,
            policy: "api".into(),
            key: "b".into(),
            units: 1,
            idempotency_key: format!("{key}+"),
        };
        for is_repeat in [false, true] {
            let reserved = cluster.reserve_once(5, &key).await;
            let checked = service.check(Request::new(request(&limits, &format!("{key}?")))).await.unwrap();
            let adjusted = service.adjust(Request::new(adjust.clone())).await.unwrap();
            let refunded = service.refund(with(&reserved.get_ref().handle.as_ref().unwrap().text, "")).await.unwrap();
            let marks = [is_replayed(&reserved), is_replayed(&checked), is_replayed(&adjusted), is_replayed(&refunded)];
            assert_eq!(marks, [is_repeat; 4]);
            assert!(!is_replayed(&service.check(Request::new(request(&limits, ""))).await.unwrap()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn spent_handle_stays_spent_through_restores_and_an_upgrade() {
    for (version, upgrades) in [(ShardVersion::V5, true), (ShardVersion::NEWEST, false)] {
        let cluster = MemoryCluster::at(version);
        let (spent, unspent) = (cluster.handle_of(90, "spent").await, cluster.handle_of(10, "unspent").await);
        cluster.settle(&spent, &[1]).await.unwrap();
        assert!(is_allowed(&cluster.check(&[limit("api", "b", 1), limit("bucket", "a", 89)], "").await.unwrap()));
        if upgrades {
            cluster.upgrade_shards();
            assert_eq!(reason(cluster.refund(&spent).await), "handle_spent");
        }
        for _ in 0..2 {
            cluster.restore();
            assert_eq!(reason(cluster.refund(&unspent).await), "invalid_handle");
            let again = cluster.handle_of(90, "spent").await;
            assert_eq!(cluster.settle(&again, &[1]).await.unwrap(), 1);
            assert_eq!(reason(cluster.refund(&again).await), "handle_spent");
            assert_eq!(cluster.settle(&cluster.handle_of(10, "unspent").await, &[4]).await.unwrap(), 1);
            assert_eq!(cluster.used("bucket", "a"), 94);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn permit_is_replayed_as_a_grant_only_while_it_counts() {
    for version in [ShardVersion::V5, ShardVersion::NEWEST] {
        for (shards, is_released) in [(1, false), (1, true), (2, false), (2, true)] {
            let cluster = MemoryCluster::at(version);
            let keys = cluster.keys();
            let limits = [limit("api", &keys[shards - 1], 1), limit("brief", &keys[0], 1)];
            let first = cluster.check(&limits, "k").await.unwrap();
            let permit = &first.permit_handle.as_ref().unwrap().text;
            cluster.advance(2);
            assert!(cluster.renew(permit, "").await.unwrap().held);
            cluster.advance(2);
            assert_eq!(cluster.check(&limits, "k").await.unwrap(), first);
            if is_released {
                assert!(cluster.release(permit).await)
            } else {
                cluster.advance(1)
            }
            assert!(is_allowed(&cluster.check(&limits[1..], "").await.unwrap()), "another caller takes the permit");

            let v1::LimitsCheckResponse { decision, refund_handle, permit_handle, .. } =
                cluster.check(&limits, "k").await.unwrap();
            let decision = decision.unwrap();
            assert_eq!(
                (decision.allowed, decision.retry_after_us, refund_handle, permit_handle),
                (false, None, None, None)
            );
            let verdicts: Vec<_> = decision.limits.iter().map(|one| (one.allowed, one.charged)).collect();
            assert_eq!(verdicts, [(true, true), (false, false)]);
            assert_eq!((cluster.used("api", &keys[shards - 1]), cluster.used("brief", &keys[0])), (1, 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_lacks_a_new_policy_does_not_replay_its_permit() {
    let cluster = MemoryCluster::new();
    let limits = [limit("brief", "a", 1)];
    let first = cluster.check(&limits, "k").await.unwrap();
    let current = std::sync::Arc::clone(&cluster.world().state);
    let mut behind = crate::control::ControlState::clone(&current);
    behind.replace_policies(Default::default());

    cluster.world().state = behind.into();
    let status = cluster.check(&limits, "k").await.unwrap_err();
    assert!(status.message().contains("has not yet received the policies"), "{status}");
    assert_eq!(
        (status.code(), crate::services::forward::errors::may_have_charged(&status)),
        (tonic::Code::Unavailable, true)
    );
    cluster.world().state = current;
    assert_eq!(cluster.check(&limits, "k").await.unwrap(), first);
}

#[tokio::test(start_paused = true)]
async fn node_that_lacks_a_new_algorithm_issues_no_wrong_permit_handle() {
    for (policy, algorithm, has_permit) in
        [("api", "'concurrency', ttl = '1h'", true), ("jobs", "'sliding_log', window = '1h'", false)]
    {
        let cluster = MemoryCluster::new();
        let (limits, behind) = ([limit(policy, "a", 1)], std::sync::Arc::clone(&cluster.world().state));
        cluster.apply_policies(&format!("policy = [{{ name = '{policy}', limit = 1, algorithm = {algorithm} }}]"));
        let current = std::mem::replace(&mut cluster.world().state, behind);
        let status = cluster.check(&limits, "k").await.unwrap_err();
        assert!(status.message().contains("has not yet received the policies"), "{status}");
        assert!(is_allowed(&cluster.check(&[limit("bucket", "a", 1)], "").await.unwrap()), "other policies work");

        cluster.world().state = current;
        let repeat = cluster.check(&limits, "k").await.unwrap();
        assert_eq!((is_allowed(&repeat), repeat.permit_handle.is_some()), (true, has_permit));
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_gets_its_answer_after_its_policy_is_removed() {
    for key in (0..4).map(|number| format!("request-{number}")) {
        let cluster = MemoryCluster::new();
        let [a, b] = cluster.keys();
        let (one, two) = ([limit("api", &a, 3)], [limit("api", &a, 2), limit("bucket", &b, 7)]);
        let adjust = |key: &str| {
            let request = v1::LimitsAdjustRequest {
                window_us: None,
                policy: "api".into(),
                key: a.clone(),
                units: 1,
                idempotency_key: key.into(),
            };
            async { cluster.service().adjust(Request::new(request)).await.map(Response::into_inner) }
        };
        let (second, third) = (format!("{key}-2"), format!("{key}-3"));
        let checked = (cluster.check(&one, &key).await.unwrap(), cluster.check(&two, &second).await.unwrap());
        let adjusted = adjust(&third).await.unwrap();
        cluster.remove_policy("api");

        let again = (cluster.check(&one, &key).await.unwrap(), cluster.check(&two, &second).await.unwrap());
        assert_eq!(again, checked);
        assert_eq!(adjust(&third).await.unwrap(), adjusted);
        for refused in [cluster.check(&two, "new").await.map(drop), adjust("new").await.map(drop)] {
            assert!(refused.unwrap_err().message().starts_with("no policy is named \"api\""));
        }
        assert_eq!(cluster.used("bucket", &b), 7);
        assert_eq!(cluster.refund(&again.1.refund_handle.unwrap().text).await.unwrap(), 1);
        assert_eq!(cluster.used("bucket", &b), 0);
    }
}
