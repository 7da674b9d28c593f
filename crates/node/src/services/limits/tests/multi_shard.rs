//! Checks on two shards, interrupted at every step.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate_core::ShardId;
use tokio::time::sleep;

use super::cluster::{Delivery, PROMPT};
use super::*;
use crate::random::{Random as _, SeededRandom};
use crate::services::forward::errors::may_have_charged;

/// Longer than any call and its rollback.
const QUIET: Duration = Duration::from_secs(60);

/// Returns a check of 10 units on shard 1, and of `second_cost` on shard 2, which denies more than 100.
fn two_limits(cluster: &MemoryCluster, second_cost: u64) -> [CallerLimit; 2] {
    let [a, b] = cluster.keys();
    [limit("bucket", &a, 10), limit("bucket", &b, second_cost)]
}

fn used(cluster: &MemoryCluster) -> [u64; 2] {
    cluster.keys().map(|key| cluster.used("bucket", &key))
}

/// Repeats the check on a healthy network, and asserts that it is charged exactly as it says.
async fn assert_converges(cluster: &MemoryCluster, second_cost: u64, earlier: &[v1::LimitsCheckResponse]) {
    sleep(QUIET).await;
    cluster.set_network(|_, _| PROMPT);
    let limits = two_limits(cluster, second_cost);
    let last = cluster.check(&limits, "k").await.unwrap();
    assert_eq!(cluster.check(&limits, "k").await.unwrap(), last);
    assert_eq!(
        (is_allowed(&last), used(cluster)),
        if second_cost > 100 { (false, [0, 0]) } else { (true, [10, second_cost]) }
    );
    assert!(earlier.iter().all(|one| if is_allowed(&last) { *one == last } else { !is_allowed(one) }));
}

#[tokio::test(start_paused = true)]
async fn denial_refunds_the_other_shard_and_is_replayed() {
    for key in ["", "k"] {
        let cluster = MemoryCluster::new();
        let denied = cluster.check(&two_limits(&cluster, 101), key).await.unwrap();
        let limits = &denied.decision.as_ref().unwrap().limits;
        let limits: Vec<_> = limits.iter().map(|one| (one.allowed, one.charged, one.remaining)).collect();
        assert_eq!((limits, denied.refund_handle), (vec![(true, false, 100), (false, false, 100)], None));
        assert_eq!(used(&cluster), [0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn leaky_bucket_keeps_its_slot_if_another_shard_denies() {
    let cluster = MemoryCluster::new();
    let [a, b] = cluster.keys();
    cluster.set_network(|_, command| {
        assert!(!matches!(command.command, Some(v1::node_command::Command::Refund(_))), "no slot may be taken");
        PROMPT
    });
    for other in [limit("bucket", &b, 101), limit("queue", &b, 3)] {
        assert!(!is_allowed(&cluster.check(&[limit("queue", &a, 1), other], "").await.unwrap()));
    }
    assert!(is_allowed(&cluster.check(&[limit("queue", &a, 1), limit("queue", &b, 1)], "").await.unwrap()));
    assert_eq!((cluster.used("queue", &a), cluster.used("queue", &b)), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn grant_that_was_refunded_after_an_outage_is_not_replayed() {
    let cluster = MemoryCluster::new();
    let limits = two_limits(&cluster, 10);
    cluster.set_network(|shard, command| match command.command {
        Some(_) if shard == ShardId(2) => Delivery::Unreachable,
        _ => PROMPT,
    });
    assert!(!may_have_charged(&cluster.check(&limits, "k").await.unwrap_err()));
    assert_eq!(used(&cluster), [0, 0]);
    cluster.set_network(|_, _| PROMPT);
    assert!(is_allowed(&cluster.check(&[limit("bucket", &limits[0].key, 95)], "").await.unwrap()));
    assert!(!is_allowed(&cluster.check(&limits, "k").await.unwrap()));
    assert_eq!(used(&cluster), [95, 0]);
}

#[tokio::test(start_paused = true)]
async fn part_without_a_reply_is_refunded_in_the_background() {
    for key in ["", "k"] {
        let (cluster, heals_at) = (MemoryCluster::new(), tokio::time::Instant::now() + Duration::from_secs(10));
        cluster.set_network(move |shard, command| match command.command {
            Some(_) if shard == ShardId(2) && tokio::time::Instant::now() < heals_at => Delivery::ReplyLost,
            _ => PROMPT,
        });
        assert!(may_have_charged(&cluster.check(&two_limits(&cluster, 10), key).await.unwrap_err()));
        assert_eq!(used(&cluster), [0, 10]);
        sleep(QUIET).await;
        assert_eq!(used(&cluster), [0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn repeat_finishes_a_call_that_was_cut_off_after_any_message() {
    for second_cost in [20, 101] {
        for delivered in 0..6 {
            let (cluster, mut sent) = (MemoryCluster::new(), 0);
            cluster.set_network(move |_, _| {
                sent += 1;
                match sent.cmp(&(delivered + 1)) {
                    std::cmp::Ordering::Less => PROMPT,
                    std::cmp::Ordering::Equal => Delivery::ReplyLost,
                    std::cmp::Ordering::Greater => Delivery::Unreachable,
                }
            });
            let first = cluster.check(&two_limits(&cluster, second_cost), "k").await;
            assert_converges(&cluster, second_cost, first.as_ref().ok().map_or(&[], std::slice::from_ref)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_repeats_on_a_bad_network_agree() {
    for seed in 0..200 {
        let (cluster, random, second_cost) =
            (MemoryCluster::new(), SeededRandom::new(seed), [20, 20, 101][seed as usize % 3]);
        cluster.set_network(move |_, _| match random.next_u64() % 8 {
            0 => Delivery::Unreachable,
            1 => Delivery::ReplyLost,
            _ => Delivery::After(Duration::from_millis(random.next_u64() % 4_000)),
        });
        let limits = two_limits(&cluster, second_cost);
        let (cluster, limits) = (&cluster, &limits);
        let repeats = (0..6).map(|start| async move {
            sleep(Duration::from_secs(2 * start)).await;
            let mut request = Request::new(request(limits, "k"));
            request.set_timeout(Duration::from_secs(4 + (seed + start) % 6));
            cluster.service().check(request).await.ok().map(Response::into_inner)
        });
        let answers: Vec<_> = join_all(repeats).await.into_iter().flatten().collect();
        assert_converges(cluster, second_cost, &answers).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_with_a_wrong_clock_charges_once_and_refunds_a_denial() {
    for error_seconds in [-3_600, -60, -59, 3_600] {
        let cluster = MemoryCluster::new();
        cluster.world().clock_error_us = error_seconds * 1_000_000;
        for (second_cost, allowed) in [(5, true), (101, false)] {
            let answer = cluster.check(&two_limits(&cluster, second_cost), "").await.unwrap();
            assert_eq!((is_allowed(&answer), used(&cluster)), (allowed, [10, 5]), "off by {error_seconds} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_without_a_key_peeks_first_after_a_denial() {
    let cluster = MemoryCluster::new();
    let (service, commands) = (cluster.service(), Arc::new(AtomicU32::new(0)));
    let counter = Arc::clone(&commands);
    cluster.set_network(move |_, command| {
        counter.fetch_add(command.command.is_some().into(), Ordering::Relaxed);
        PROMPT
    });
    for (cost, expected) in [1, 100, 100, 1, 1].into_iter().zip([2, 3, 2, 4, 2]) {
        let response = service.check(Request::new(request(&two_limits(&cluster, cost), ""))).await.unwrap();
        assert_eq!((is_allowed(response.get_ref()), commands.swap(0, Ordering::Relaxed)), (cost == 1, expected));
    }
    assert_eq!(used(&cluster), [30, 3]);
}

const LOGIN: &str = "[[policy]]\nname = 'login'\nalgorithm = 'sliding_log'\nlimit = 5\nwindow = '366d'\n";

#[tokio::test(start_paused = true)]
async fn repeat_refunds_a_part_that_was_charged_before_its_policy_got_block_for() {
    let cluster = MemoryCluster::new();
    cluster.apply_policies(LOGIN);
    let [a, b] = cluster.keys();
    let limits = [limit("bucket", &a, 101), limit("login", &b, 1)];
    cluster.set_network(|_, command| match command.command {
        Some(v1::node_command::Command::Refund(_)) => Delivery::Unreachable,
        _ => PROMPT,
    });
    assert!(!is_allowed(&cluster.check(&limits, "k").await.unwrap()));
    sleep(QUIET).await;
    assert_eq!(cluster.used("login", &b), 1, "the rollback has failed");

    cluster.apply_policies(&format!("{LOGIN}block_for = '1h'"));
    cluster.set_network(|_, _| PROMPT);
    assert!(!is_allowed(&cluster.check(&limits, "k").await.unwrap()));
    assert_eq!(cluster.used("login", &b), 0);
}

#[tokio::test(start_paused = true)]
async fn repeat_of_a_denial_starts_no_block() {
    let cluster = MemoryCluster::new();
    cluster.apply_policies(&format!("{LOGIN}block_for = '1h'"));
    let [a, b] = cluster.keys();
    let limits = [limit("bucket", &a, 101), limit("login", &b, 1)];
    let denied = cluster.check(&limits, "k").await.unwrap();
    let granted = cluster.check(&[limit("login", &b, 5)], "").await.unwrap();
    assert!(!is_allowed(&denied) && is_allowed(&granted));
    assert_eq!(cluster.check(&limits, "k").await.unwrap(), denied);
    assert!(is_allowed(&cluster.check(&[limit("login", &b, 0)], "").await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn block_starts_while_the_other_shard_is_silent() {
    for key in ["", "k"] {
        let cluster = MemoryCluster::new();
        cluster.apply_policies(&format!("{LOGIN}block_for = '1h'"));
        let [a, b] = cluster.keys();
        assert!(is_allowed(&cluster.check(&[limit("login", &b, 5)], "").await.unwrap()));
        cluster.set_network(|shard, command| match command.command {
            Some(_) if shard == ShardId(1) => Delivery::Unreachable,
            _ => PROMPT,
        });
        let denied = cluster.check(&[limit("bucket", &a, 1), limit("login", &b, 1)], key).await.unwrap();
        let peeked = v1::LimitsCheckRequest { peek: true, ..request(&[limit("login", &b, 1)], "") };
        assert!(!is_allowed(&denied));
        assert_eq!(cluster.send(peeked).await.unwrap().decision.unwrap().limits[0].reason, "block");
    }
}
