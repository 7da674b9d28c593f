//! The repeats of middleware, which move on from a stored denial exactly if a peek grants them.

use std::time::Duration;

use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::{self, CallerLimit};
use tokio::time::Instant;

use super::cluster::{Delivery, MemoryCluster, PROMPT};
use super::holders::{Order, attempt, denied_order, order};
use super::memory::no_memory;
use super::requests::id;
use super::{is_allowed, limit, reason};

const POLICIES: &str = r#"policy = [
    { name = "wallet", algorithm = "fixed_window", limit = 0, window = "366d", record_usage = true, credits = true },
    { name = "minute", algorithm = "sliding_log", limit = 1, window = "1m" },
    { name = "lockout", algorithm = "sliding_log", limit = 1, window = "1m", block_for = "10s" },
    { name = "shadow", algorithm = "sliding_log", limit = 0, window = "1m", mode = "shadow" },
]"#;

fn retry(number: u64) -> v1::RequestId {
    v1::RequestId { retry: true, ..attempt("r", number) }
}

/// Returns checks and reservations on one shard and on two, whose last limit is under `policy` and has been tried once.
async fn orders_under(policy: &str) -> Vec<Order> {
    let mut orders = Vec::new();
    for (shards, is_reservation) in [(1, false), (2, false), (1, true), (2, true)] {
        let keys = MemoryCluster::new().keys();
        let mut order = order(&keys[..1], is_reservation);
        order.cluster.apply_policies(POLICIES);
        order.limits.extend([limit("shadow", &keys[0], 1), limit(policy, &keys[shards - 1], 1)]);
        order.cluster.check(&order.limits[2..], "").await.unwrap();
        orders.push(order);
    }
    orders
}

impl Order {
    async fn denial(&self, request: v1::RequestId) -> v1::CheckResponse {
        let denial = self.send(request).await.unwrap().decision.unwrap();
        assert!(!denial.allowed && denial.limits.iter().all(|limit| !limit.charged), "{denial:?}");
        assert_eq!(denial.limits.len(), self.limits.len(), "a client would give up an incomplete denial");
        denial
    }

    async fn wait_s(&self, request: v1::RequestId) -> u64 {
        self.denial(request).await.retry_after_us.unwrap() / 1_000_000
    }
}

#[tokio::test(start_paused = true)]
async fn top_up_ends_a_denial_however_often_it_was_repeated() {
    for order in orders_under("wallet").await {
        let stored = order.denial(retry(0)).await;
        for number in 1..100 {
            let denial = order.denial(retry(number)).await;
            assert_eq!((denial.retry_after_us, &*denial.limits[2].reason), (None, "credits"));
        }
        order.cluster.split();
        order.cluster.add_credits("wallet", &order.limits[2].key, 1);
        assert_eq!(reason(order.send(retry(100)).await), "superseded");
        assert!(order.is_served(attempt("successor", 100)).await);
        assert_eq!(reason(order.send(retry(101)).await), "superseded", "although the wallet is empty again");
        assert_eq!(order.denial(id("r")).await, stored, "a call without a number keeps its answer");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_gets_the_wait_from_now_on_and_moves_on_after_it() {
    for order in orders_under("minute").await {
        assert_eq!(order.wait_s(retry(1)).await, 60);
        order.cluster.advance(45);
        assert_eq!(order.wait_s(retry(2)).await, 15);
        order.cluster.advance(15);
        assert!(is_allowed(&order.cluster.check(&order.limits[2..], "").await.unwrap()));
        assert_eq!(order.wait_s(retry(3)).await, 60, "another order has taken the unit");
        order.cluster.advance(60);
        assert_eq!(reason(order.send(retry(4)).await), "superseded");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_names_the_limit_that_denies_it_now() {
    for order in orders_under("minute").await {
        order.denial(retry(1)).await;
        order.cluster.advance(60);
        let rest = CallerLimit { cost: Some(9), ..order.limits[0].clone() };
        assert!(is_allowed(&order.cluster.check(&[rest], "").await.unwrap()));
        let limits = order.denial(retry(2)).await.limits;
        assert_eq!((limits[0].allowed, limits[0].remaining, limits[2].allowed), (false, 1, true));
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_starts_no_further_block() {
    for order in orders_under("lockout").await {
        order.denial(retry(1)).await;
        assert_eq!(order.denial(retry(2)).await.limits[2].reason, "block");
        order.cluster.advance(55);
        assert_eq!(order.wait_s(retry(3)).await, 5);
        order.cluster.advance(5);
        assert_eq!(reason(order.send(retry(4)).await), "superseded");
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_takes_no_slot_in_a_queue() {
    let mut order = order(&MemoryCluster::new().keys(), false);
    order.limits[1] = limit("queue", &order.limits[1].key, 1);
    while is_allowed(&order.cluster.check(&order.limits[1..], "").await.unwrap()) {}
    assert_eq!([order.wait_s(retry(1)).await, order.wait_s(retry(2)).await], [3_600; 2]);
    order.cluster.advance(3_600 - 60);
    order.denial(v1::RequestId { id: "later".into(), ..retry(3) }).await;
    order.cluster.advance(60);
    assert_eq!(reason(order.send(v1::RequestId { id: "later".into(), ..retry(4) }).await), "superseded");
    assert!(order.is_served(attempt("successor", 4)).await);
}

#[tokio::test(start_paused = true)]
async fn full_memory_does_not_keep_a_repeat_from_its_peek() {
    for order in orders_under("minute").await {
        order.denial(retry(1)).await;
        order.cluster.set_bounds(no_memory());
        order.cluster.advance(45);
        assert_eq!(order.wait_s(retry(2)).await, 15);
        order.cluster.advance(15);
        assert_eq!(reason(order.send(retry(3)).await), "superseded");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_peek_keeps_the_denial_with_the_rest_of_its_wait() {
    for order in orders_under("minute").await {
        order.denial(retry(1)).await;
        order.cluster.set_network(|_, sent| match (&sent.command, &sent.record) {
            (Some(Command::Frame(_)), None) => Delivery::After(Duration::from_secs(60)),
            _ => PROMPT,
        });
        for (number, seconds, wait_s) in [(2, 45, 15), (3, 45, 1)] {
            order.cluster.advance(seconds);
            let started = Instant::now();
            assert_eq!(order.wait_s(retry(number)).await, wait_s);
            assert!(started.elapsed() < Duration::from_secs(3), "the caller's deadline is 5 s");
        }
        order.cluster.set_network(|_, _| PROMPT);
        assert_eq!(reason(order.send(retry(4)).await), "superseded");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_stays_until_its_rollback_is_finished() {
    let order = denied_order(&MemoryCluster::new().keys()).await;
    order.cluster.set_network(|_, sent| match sent.command {
        Some(Command::Refund(_)) => Delivery::Unreachable,
        _ => PROMPT,
    });
    assert!(!is_allowed(&order.send(retry(1)).await.unwrap()));
    order.cluster.advance(3);
    let denial = order.send(retry(2)).await.unwrap().decision.unwrap();
    assert_eq!((denial.allowed, denial.limits[1].charged, denial.retry_after_us), (false, true, Some(1_000_000)));
    order.cluster.set_network(|_, _| PROMPT);
    assert_eq!(reason(order.send(retry(3)).await), "superseded");
    assert_eq!(order.cluster.used("api", &order.limits[1].key), 0);
}
