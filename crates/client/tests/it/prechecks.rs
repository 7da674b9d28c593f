//! Tests that a call on several shards peeks first after a denial, and what that costs.

use std::time::Duration;

use quorate_client::testing::FakeCluster;
use quorate_client::{CheckSpec, Client, DenialReason, Fallback, Limit, limit};
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(10);
const POLICIES: &str = "policy = [
    { name = 'user', algorithm = 'sliding_log', limit = 2, window = '1m' },
    { name = 'login', algorithm = 'sliding_log', limit = 2, window = '1h', block_for = '10s' },
    { name = 'shared', algorithm = 'token_bucket', capacity = 1000, refill = '100/s' },
]";

struct Service {
    cluster: FakeCluster,
    client: Client,
    user: String,
}

impl Service {
    /// Starts with a user who has one unit left, on another shard than the shared bucket.
    async fn start() -> Service {
        let cluster = FakeCluster::builder().toml(POLICIES).shards(2).follow_tokio_time().build().unwrap();
        let builder = Client::builder().remember_denials(Duration::ZERO).deadline(ROUND_TRIP * 5);
        let client = cluster.connect_with(builder).await.unwrap();
        let user = (0..).map(|number| format!("user-{number}")).find(|key| !cluster.on_one_shard(key, "api")).unwrap();
        let first = [limit("user", &user), limit("login", &user), limit("shared", "api").cost(500)];
        assert!(client.check_all(first).await.unwrap().allowed);
        cluster.set_slow(ROUND_TRIP);
        Service { cluster, client, user }
    }

    fn limits(&self, policy: &'static str, cost: u64) -> [Limit<'static>; 2] {
        [limit(policy, &self.user).cost(cost), limit("shared", "api")]
    }

    /// Returns the verdict of a check, and the number of its round trips.
    async fn check(&self, policy: &'static str, cost: u64) -> (bool, u128) {
        let start = Instant::now();
        let decision = self.client.check_all(self.limits(policy, cost)).await.unwrap();
        let charged = Vec::from_iter(decision.limits.iter().map(|limit| limit.charged));
        assert_eq!(charged, [decision.allowed && cost > 0, decision.allowed]);
        (decision.allowed, start.elapsed().as_millis() / ROUND_TRIP.as_millis())
    }

    fn rollbacks(&self) -> u64 {
        self.cluster.corrected("shared", "api")
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_grant_that_follows_a_denial_takes_a_second_round_trip() {
    let service = Service::start().await;
    assert_eq!(service.check("user", 0).await, (true, 1));
    assert_eq!(service.check("user", 2).await, (false, 2));
    sleep(Duration::from_secs(30)).await;
    assert_eq!(service.check("user", 2).await, (false, 1));
    assert_eq!((service.rollbacks(), service.cluster.denied("user", &service.user)), (1, 2));
    assert_eq!(service.check("user", 1).await, (true, 2));
    assert_eq!(service.check("user", 0).await, (true, 1), "a grant ends the prechecks");
    assert_eq!(service.check("user", 1).await, (false, 2));
    sleep(Duration::from_secs(30)).await;
    assert_eq!(service.check("user", 1).await, (true, 1), "so does the end of the wait");
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_check_or_a_fixed_part_returns_the_refill() {
    for is_reservation in [false, true] {
        let service = Service::start().await;
        let full_at = async || {
            let peeked = service.client.peek("shared", "api").await.unwrap();
            peeked.receipt.stamp.0 + peeked.reset_after.as_micros() as i64
        };
        let before = full_at().await;
        for _ in 0..3 {
            let [user, shared] = service.limits("user", 2);
            if is_reservation {
                assert!(!service.client.reserve_all([user, shared.fixed()]).await.unwrap().decision().allowed);
            } else {
                assert!(!service.client.check_all([user, shared]).await.unwrap().allowed);
            }
        }
        assert_eq!((full_at().await, service.rollbacks()), (before, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn denial_after_a_precheck_starts_the_next_block() {
    let service = Service::start().await;
    assert_eq!(service.check("login", 2).await, (false, 3), "a peek, the check that blocks, and the rollback");
    assert_eq!(service.check("login", 1).await, (false, 1), "the peek of a blocked key is the answer");
    assert_eq!(service.check("login", 2).await, (false, 1));
    sleep(Duration::from_secs(11)).await;
    assert_eq!(service.check("login", 2).await, (false, 2));
    assert_eq!(service.client.peek("login", &service.user).await.unwrap().reason(), Some(DenialReason::Block));
    assert_eq!(service.rollbacks(), 1);
}

#[tokio::test(start_paused = true)]
async fn repeat_of_a_request_id_finds_its_grant_after_a_denial() {
    let service = Service::start().await;
    let order = async || service.client.check_all(service.limits("user", 1)).request_id("order-1").await.unwrap();
    assert!(order().await.allowed);
    assert!(!service.check("user", 1).await.0);
    assert!(order().await.allowed);
}

#[tokio::test(start_paused = true)]
async fn slow_cluster_does_not_turn_a_denial_into_a_fallback() {
    for fallback in [Fallback::FailOpen, Fallback::FailClosed] {
        let service = Service::start().await;
        assert!(!service.check("user", 2).await.0);
        service.cluster.set_slow(ROUND_TRIP * 3);
        for _ in 0..4 {
            let decision = service.client.check_all(service.limits("user", 2)).on_unavailable(fallback).await;
            assert!(!decision.unwrap().allowed, "{fallback:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn distant_cluster_gets_no_prechecks() {
    let service = Service::start().await;
    service.cluster.set_slow(ROUND_TRIP * 3);
    assert!(!service.client.check_all(service.limits("user", 2)).await.unwrap().allowed);
    assert_eq!(service.check("user", 1).await, (true, 3));
}

#[tokio::test(start_paused = true)]
async fn call_peeks_first_only_if_its_own_deadline_allows_two_round_trips() {
    let (short, long) = (ROUND_TRIP * 3 / 2, ROUND_TRIP * 10);
    for kind in ["frames", "generated ID", "handle"] {
        for (first, second, round_trips) in [(short, short, 1), (long, short, 1), (long, long, 2)] {
            let service = Service::start().await;
            let is_allowed = async |cost, deadline| {
                let (client, limits) = (&service.client, service.limits("user", cost));
                match kind {
                    "frames" => client.check_all(limits).deadline(deadline).await.map(|it| it.allowed),
                    "handle" => {
                        client.reserve_all(limits).with_handle().deadline(deadline).await.map(|it| it.allowed())
                    }
                    _ => client
                        .limits()
                        .deadline(deadline)
                        .check(CheckSpec::from_iter(limits))
                        .await
                        .map(|it| it.decision.allowed),
                }
            };
            let case = format!("{kind}: denied within {first:?}, repeated within {second:?}");
            assert!(!is_allowed(2, first).await.expect(&case), "{case}");
            sleep(long).await;
            let start = Instant::now();
            assert!(is_allowed(1, second).await.expect(&case), "{case}");
            assert_eq!(start.elapsed(), ROUND_TRIP * round_trips, "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn limit_with_block_for_is_charged_last_only_if_two_round_trips_fit() {
    let service = Service::start().await;
    let round_trips = async |round_trip: Duration| {
        service.cluster.set_slow(round_trip);
        service.client.reset("login", &service.user).await.unwrap();
        let start = Instant::now();
        let allowed = service.client.check_all(service.limits("login", 1)).await.is_ok_and(|it| it.allowed);
        allowed.then(|| start.elapsed().as_millis() / round_trip.as_millis())
    };
    assert_eq!(round_trips(ROUND_TRIP).await, Some(2));
    assert_eq!(round_trips(ROUND_TRIP * 3).await, None, "this call finds out that the cluster is far away");
    for _ in 0..3 {
        assert_eq!(round_trips(ROUND_TRIP * 3).await, Some(1));
    }
    assert_eq!(round_trips(ROUND_TRIP).await, Some(1));
    assert_eq!(round_trips(ROUND_TRIP).await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn second_round_trip_turns_no_denial_into_a_fallback() {
    for is_blocked in [false, true] {
        let service = Service::start().await;
        if is_blocked {
            service.client.block("login", &service.user, Duration::from_secs(60)).await.unwrap();
        }
        service.cluster.set_slow(ROUND_TRIP * 3);
        let check = service.client.check_all(service.limits("login", 2)).on_unavailable(Fallback::FailOpen);
        assert!(!check.await.unwrap().allowed, "blocked: {is_blocked}");
    }
}
