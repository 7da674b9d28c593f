//! Calls that run at once, so that they meet each other's units in flight, against a limit with `block_for`.

use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, DenialReason};

use super::{Coordinator, Service, with_cluster};

const POLICIES: &str = "policy = [
    { name = 'user', algorithm = 'token_bucket', capacity = 4, refill = '1/h' },
    { name = 'office', algorithm = 'token_bucket', capacity = 20, refill = '1/h', block_for = '10m' },
    { name = 'address', algorithm = 'sliding_log', limit = 3, window = '1h' },
    { name = 'account', algorithm = 'sliding_log', limit = 5, window = '1h', block_for = '2h' },
]";

/// Two limits, of which the second has `block_for`.
struct Pair<'a> {
    service: &'a Service,
    by: Coordinator,
    policies: [&'static str; 2],
    shards: [u32; 2],
}

impl Pair<'_> {
    fn key(&self, at: usize, name: &str) -> String {
        self.service.key_on(self.shards[at], &format!("{:?}/{:?}/{name}", self.by, self.shards))
    }

    /// Sends `calls` checks of the keys `names` at once, and returns how many were granted.
    async fn burst(&self, names: [&str; 2], calls: usize) -> usize {
        let keys = [self.key(0, names[0]), self.key(1, names[1])];
        let limits = [(self.policies[0], &*keys[0]), (self.policies[1], &*keys[1])];
        let checks = (0..calls).map(|number| self.service.check(self.by, limits, 1, format!("{keys:?}/{number}")));
        let answers = join_all(checks).await.into_iter().map(Result::unwrap);
        answers.filter(|limits| limits.iter().all(|limit| limit.allowed)).count()
    }

    /// Returns the units that are left under the second limit for `name`, or `None` if it is blocked.
    async fn left(&self, name: &str) -> Option<u64> {
        let peeked = self.service.client.peek(self.policies[1], self.key(1, name)).await.unwrap();
        (peeked.reason() != Some(DenialReason::Block)).then_some(peeked.remaining)
    }
}

/// Runs `test` under each coordinator, with both keys on one shard and on two.
fn in_each_placement(policies: [&'static str; 2], test: fn(Pair<'_>) -> futures::future::BoxFuture<'_, ()>) {
    let builder = Client::builder().remember_denials(Duration::ZERO).deadline(Duration::from_secs(2));
    with_cluster(3, POLICIES, builder, |world, service| {
        world.finish(async move {
            for by in [Coordinator::Client, Coordinator::Node, Coordinator::NodeWithRequestId] {
                for shards in [[1, 1], [1, 2], [2, 1]] {
                    test(Pair { service: &service, by, policies, shards }).await;
                }
            }
        });
    });
}

#[test]
fn denied_burst_of_one_user_blocks_no_colleague() {
    in_each_placement(["user", "office"], |pair| {
        Box::pin(async move {
            let case = (pair.by, pair.shards);
            assert_eq!(pair.burst(["script", "office"], 60).await, 4, "{case:?}");
            assert_eq!(pair.left("office").await, Some(16), "{case:?}");
            assert_eq!(pair.burst(["colleague", "office"], 2).await, 2, "{case:?}");
        })
    });
}

#[test]
fn attempts_of_an_exhausted_address_lock_no_account() {
    in_each_placement(["address", "account"], |pair| {
        Box::pin(async move {
            let case = (pair.by, pair.shards);
            assert_eq!(pair.burst(["guesser", "first"], 3).await, 3, "{case:?}");
            assert_eq!(pair.burst(["guesser", "second"], 8).await, 0, "{case:?}");
            assert_eq!(pair.left("second").await, Some(5), "{case:?}");
        })
    });
}

#[test]
fn burst_that_exceeds_the_limit_starts_its_block() {
    in_each_placement(["address", "account"], |pair| {
        Box::pin(async move {
            let case = (pair.by, pair.shards);
            let guessers = ["a", "b", "c", "d"].map(|address| pair.burst([address, "target"], 2));
            assert_eq!(join_all(guessers).await.into_iter().sum::<usize>(), 5, "{case:?}");
            assert_eq!(pair.left("target").await, None, "{case:?}");
        })
    });
}

#[test]
fn call_that_both_limits_deny_starts_the_block() {
    in_each_placement(["address", "account"], |pair| {
        Box::pin(async move {
            let case = (pair.by, pair.shards);
            assert_eq!(pair.burst(["a", "other"], 3).await, 3, "{case:?}");
            assert_eq!(pair.burst(["b", "target"], 3).await + pair.burst(["c", "target"], 2).await, 5, "{case:?}");
            assert_eq!(pair.left("target").await, Some(0), "{case:?}");
            assert_eq!(pair.burst(["a", "target"], 1).await, 0, "{case:?}");
            assert_eq!(pair.left("target").await, None, "{case:?}");
        })
    });
}
