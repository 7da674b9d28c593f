//! Tests checks that span several shards. Unless all shards grant, the charges are refunded, even if the caller cancels
//! or a response is lost.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::{CheckSpec, Client, DecidedBy, Decision, ErrorKind, Fallback, limit};
use quorate_core::Mode;
use quorate_proto::v1::ErrorCode;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{self, Fake, FrameOutcome};

const SHORT: Duration = Duration::from_millis(100);

/// Returns a cluster, a client, and two keys on different shards. The client has a session on both shards.
async fn start() -> (Fake, Client, String, String) {
    let fake = Fake::new(12);
    let client = fake.connect().await;
    let (one, other) = fake.keys_on_different_shards();
    for key in [&one, &other] {
        fake::check_one(&client, key).await.unwrap();
    }
    (fake, client, one, other)
}

#[tokio::test(start_paused = true)]
async fn all_shards_grant_or_nothing_stays_charged() {
    let (fake, client, one, other) = start().await;
    let ask = |cost| client.check_all([limit("bucket", &one), limit("ten", &other).cost(cost), limit("plenty", &one)]);
    let granted = ask(4).await.unwrap();
    assert!(granted.allowed && granted.limits.iter().all(|limit| limit.charged));
    let named: Vec<_> = granted.limits.iter().map(|limit| (&*limit.policy, &*limit.key)).collect();
    assert_eq!(named, [("bucket", &*one), ("ten", &*other), ("plenty", &*one)], "the limits keep the caller's order");
    assert_eq!((granted.limit, granted.remaining), (10, 6), "the totals come from the tightest limit");
    let shards: Vec<_> = granted.receipts().map(|receipt| receipt.shard.0).collect();
    assert_eq!(shards, [fake.shard_of(&one), fake.shard_of(&other)]);
    assert_eq!(granted.receipt.shard.0, fake.shard_of(&one));
    assert_eq!(granted.limits[0].receipt, granted.limits[2].receipt, "limits on one shard share a command");
    assert_ne!(granted.limits[0].receipt, granted.limits[1].receipt);
    assert_eq!(client.refund(granted).await.unwrap(), 3, "the refund covers all three limits");
    assert_eq!((fake.used("ten", &other), fake.used("bucket", &one), fake.used("plenty", &one)), (0, 0, 1));

    let denied = ask(11).await.unwrap();
    assert!(!denied.allowed && denied.retry_after.is_none());
    assert_eq!(denied.receipt.shard.0, fake.shard_of(&other), "the receipt is from the shard that denied");
    let reported: Vec<_> = denied.limits.iter().map(|limit| (limit.allowed, limit.charged, limit.remaining)).collect();
    assert_eq!(reported, [(true, false, 10), (false, false, 10), (true, false, 999_999_999)]);
    assert_eq!(
        (fake.used("bucket", &one), fake.used("plenty", &one)),
        (0, 1),
        "refunds finish before the denial returns"
    );
    assert_eq!(client.refund(denied).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn shadow_limits_never_deny_and_disabled_limits_are_omitted() {
    let (fake, client, one, other) = start().await;
    let ask = |cost| client.check_all([limit("ten", &one).cost(cost), limit("shadowed", &other), limit("off", &other)]);
    let first = ask(1).await.unwrap();
    assert!(first.allowed && first.limits.len() == 2);
    let second = ask(1).await.unwrap();
    assert!(second.allowed && !second.shadow_denied && second.limits[1].shadow && !second.limits[1].allowed);
    client.reset("shadowed", &other).await.unwrap();
    assert!(!ask(11).await.unwrap().allowed);
    assert_eq!(
        (fake.used("ten", &one), fake.used("shadowed", &other)),
        (2, 0),
        "a denial also refunds the shadow limit"
    );
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_the_longest_wait_of_all_limits() {
    let (_fake, client, one, other) = start().await;
    assert!(client.check("bucket", &one).cost(10).await.unwrap().allowed);
    assert!(client.check("paced", &other).cost(6).await.unwrap().allowed);
    let denied = client.check_all([limit("bucket", &one).cost(3), limit("paced", &other)]).await.unwrap();
    let waits: Vec<_> = denied.limits.iter().map(|limit| limit.retry_after.unwrap()).collect();
    assert_eq!(denied.retry_after, Some(waits[0]));
    assert!(waits[0] > waits[1]);
    let paced =
        client.check_all([limit("bucket", "fresh"), limit("paced", "other"), limit("paced", &one)]).await.unwrap();
    assert_eq!(paced.delay, Some(Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn check_many_and_peeks_can_span_shards() {
    let (fake, client, one, other) = start().await;
    let both = |cost| [limit("ten", &*one).cost(cost), limit("ten", &*other).cost(cost)];
    let specs = [
        CheckSpec::from(both(6)),
        CheckSpec::from(limit("ten", "alone")),
        CheckSpec::from(both(6)).peek(),
        CheckSpec::from(both(11)),
    ];
    let results: Vec<_> = client.check_many(specs).await.into_iter().map(|result| result.unwrap()).collect();
    assert_eq!(results[0].limits.len(), 2);
    assert!(results[0].allowed && results[1].allowed && !results[3].allowed);
    assert!(results[2].limits.iter().all(|limit| !limit.charged));
    assert_eq!((fake.used("ten", &one), fake.used("ten", &other)), (6, 6));
    let denied = client.check_all(both(6)).await.unwrap();
    let again = client.check_all(both(6)).await.unwrap();
    assert!(!denied.remembered && again.remembered && again.limits.len() == 2);
}

#[tokio::test(start_paused = true)]
async fn canceled_check_leaves_nothing_charged() {
    let (fake, client, one, other) = start().await;
    for wait in 0..8 {
        // A key that was denied before would only be peeked at.
        let other = format!("{{{other}}}{wait}");
        // Each response takes 30 ms, so the cancellation falls before the responses, at them, or during the refund.
        fake.set_slow(Duration::from_millis(30));
        let check = client.check_all([limit("ten", &one).cost(3), limit("ten", &other).cost(11)]);
        let gone = timeout(Duration::from_millis(10 * wait), check.into_future()).await;
        assert_eq!(gone.is_err(), wait <= 6, "{wait}");
        fake.set_slow(Duration::ZERO);
        sleep(Duration::from_secs(3)).await;
        assert_eq!((fake.used("ten", &one), fake.used("ten", &other)), (0, 0), "after {wait}");
    }
}

/// Simulates a competing caller, which takes a queue slot while the first responses are in flight.
async fn next(client: &Client, key: &str) -> Decision {
    sleep(Duration::from_millis(10)).await;
    client.check("paced", key).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn check_denied_by_another_shard_takes_no_queue_slot() {
    let (fake, client, one, other) = start().await;
    assert!(client.check("ten", &other).cost(10).await.unwrap().allowed);
    // A competing caller takes a queue slot before the denial arrives.
    fake.set_slow(Duration::from_millis(20));
    let both = client.check_all([limit("paced", &*one), limit("ten", &*other)]);
    let (denied, next) = tokio::join!(both, next(&client, &one));
    let denied = denied.unwrap();
    let reported: Vec<_> = denied.limits.iter().map(|limit| (limit.allowed, limit.charged, limit.remaining)).collect();
    assert_eq!((denied.allowed, reported), (false, vec![(true, false, 6), (false, false, 0)]));
    assert!(denied.limits.iter().all(|limit| limit.delay.is_none()));
    assert_eq!(next.delay, Some(Duration::ZERO), "the queue was empty");
    assert!(client.peek("paced", &one).await.unwrap().delay.unwrap() <= Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn queue_slot_is_taken_after_all_other_limits_grant() {
    let (fake, client, one, other) = start().await;
    let granted = client.check_all([limit("paced", &*one), limit("ten", &*other).cost(3)]).await.unwrap();
    assert!(granted.allowed && granted.limits.iter().all(|limit| limit.charged));
    assert_eq!((granted.receipt.shard.0, granted.delay), (fake.shard_of(&one), Some(Duration::ZERO)));
    assert_eq!(client.refund(granted).await.unwrap(), 2);

    // If the queue has filled up in the meantime, the other limits are refunded.
    fake.set_slow(Duration::from_millis(20));
    let both = client.check_all([limit("ten", &*other).cost(3), limit("paced", &*one).cost(6)]);
    let (denied, next) = tokio::join!(both, next(&client, &one));
    let denied = denied.unwrap();
    assert!(next.allowed && !denied.allowed && denied.limits.iter().all(|limit| !limit.charged));
    assert_eq!((denied.receipt.shard.0, fake.used("ten", &other)), (fake.shard_of(&one), 0));
}

#[tokio::test(start_paused = true)]
async fn queue_slot_with_a_successor_stays_charged_and_is_reported() {
    let (fake, client, one, other) = start().await;
    fake.set_slow(Duration::from_millis(20));
    // Both queues would grant. Then one competitor takes space in the second queue, and another queues behind this
    // check in the first.
    let others = async {
        let second = next(&client, &other).await;
        let first = client.check("paced", &one).await.unwrap();
        second.allowed && first.delay.is_some_and(|delay| !delay.is_zero())
    };
    let both = client.check_all([limit("paced", &*one), limit("paced", &*other).cost(6)]);
    let (denied, others) = tokio::join!(both, others);
    let mut denied = denied.unwrap();
    assert!(others && !denied.allowed && denied.take_charge().is_none());
    let reported: Vec<_> = denied.limits.iter().map(|limit| (limit.allowed, limit.charged, limit.remaining)).collect();
    assert_eq!(reported, [(true, true, 5), (false, false, 5)]);
}

#[tokio::test(start_paused = true)]
async fn canceled_check_leaves_no_queue_slot_taken() {
    let (fake, client, one, other) = start().await;
    for wait in 0..=6 {
        // The peek is answered after 30 ms, and the charge 30 ms later.
        fake.set_slow(Duration::from_millis(30));
        let check = client.check_all([limit("paced", &*one), limit("ten", &*other).cost(3)]);
        assert!(timeout(Duration::from_millis(10 * wait), check).await.is_err(), "{wait}");
        fake.set_slow(Duration::ZERO);
        sleep(Duration::from_millis(200)).await;
        let next = client.peek("paced", &one).await.unwrap();
        assert_eq!((next.delay, fake.used("ten", &other)), (Some(Duration::ZERO), 0), "after {wait}");
    }
}

#[tokio::test(start_paused = true)]
async fn denial_returns_by_the_deadline_even_if_the_refund_is_slower() {
    let (fake, client, one, other) = start().await;
    fake.set_slow(Duration::from_millis(60));
    let check = client.check_all([limit("ten", &one).cost(3), limit("ten", &other).cost(11)]).deadline(SHORT);
    let mut denied = check.await.unwrap();
    assert!(!denied.allowed && denied.limits[0].charged, "the refund is not confirmed yet");
    assert!(denied.take_charge().is_none(), "the caller cannot refund it a second time");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fake.used("ten", &one), 0);
}

#[tokio::test(start_paused = true)]
async fn other_shards_are_refunded_if_one_does_not_respond() {
    let (fake, client, one, other) = start().await;
    let both = || client.check_all([limit("ten", &*one).cost(3), limit("ten", &*other).cost(3)]).deadline(SHORT);
    // The leaderless shard charges nothing, and the other shard's charge is refunded.
    fake.elect(fake.shard_of(&other), 0);
    let error = both().await.unwrap_err();
    assert!(error.kind().is_transient());
    sleep(Duration::from_secs(2)).await;
    assert_eq!((fake.used("ten", &one), fake.used("ten", &other)), (0, 0));

    fake.elect(fake.shard_of(&other), u64::from(fake.shard_of(&other) - 1) % 3 + 1);
    fake.publish();
    fake::check_one(&client, &other).await.unwrap();
    fake.script([FrameOutcome::Swallowed, FrameOutcome::Served]);
    let error = both().await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, true));
    sleep(Duration::from_secs(2)).await;
    let used = [fake.used("ten", &one), fake.used("ten", &other)];
    assert_eq!(used.iter().sum::<u64>(), 3, "only the charge whose response was lost remains: {used:?}");
}

#[tokio::test(start_paused = true)]
async fn refund_reaches_every_available_shard() {
    let (fake, client, one, other) = start().await;
    for away in [&one, &other] {
        let granted = client.check_all([limit("ten", &one).cost(3), limit("ten", &other).cost(3)]).await.unwrap();
        let (shard, leader) = (fake.shard_of(away), u64::from(fake.shard_of(away) - 1) % 3 + 1);
        fake.elect(shard, 0);
        let error = client.refund(granted).deadline(SHORT).await.unwrap_err();
        assert!(error.kind().is_transient() && error.may_have_charged(), "one shard was refunded: {error:?}");
        assert_eq!((fake.used("ten", &one) + fake.used("ten", &other), fake.used("ten", away)), (3, 3));
        fake.elect(shard, leader);
        fake.publish();
        fake::check_one(&client, away).await.unwrap();
        client.reset("ten", away).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn retried_parts_and_refunds_apply_once() {
    let outcomes = [
        FrameOutcome::BrokenAfter,
        FrameOutcome::BrokenBefore,
        FrameOutcome::Twice,
        FrameOutcome::Denounced(ErrorCode::Unknown),
        FrameOutcome::Refused(ErrorCode::Overloaded),
        FrameOutcome::AnsweredLate(Duration::from_millis(300)),
    ];
    for outcome in outcomes {
        let (fake, client, one, other) = start().await;
        assert!(client.check("ten", &one).cost(2).await.unwrap().allowed);
        fake.script([outcome; 4]);
        let ask = |cost| client.check_all([limit("ten", &*one).cost(3), limit("ten", &*other).cost(cost)]);
        let denied = ask(11).deadline(Duration::from_secs(20)).await.unwrap();
        assert!(!denied.allowed, "{outcome:?}");
        assert_eq!((fake.used("ten", &one), fake.used("ten", &other)), (2, 0), "{outcome:?}");
        fake.script([outcome; 4]);
        assert!(ask(3).deadline(Duration::from_secs(20)).await.unwrap().allowed, "{outcome:?}");
        assert_eq!((fake.used("ten", &one), fake.used("ten", &other)), (5, 3), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_policy_charges_nothing() {
    let (fake, client, one, other) = start().await;
    let error = client.check_all([limit("ten", &one), limit("nonesuch", &other)]).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::UnknownPolicy, false));
    assert_eq!(fake.used("ten", &one), 0);
}

/// Like `start`, but the second key's shard has no leader.
async fn start_with_leaderless_shard() -> (Fake, Client, String, String) {
    let (fake, client, one, other) = start().await;
    fake.elect(fake.shard_of(&other), 0);
    (fake, client, one, other)
}

#[tokio::test(start_paused = true)]
async fn fallback_for_one_shard_does_not_override_a_denial_by_another() {
    let (fake, client, one, other) = start_with_leaderless_shard().await;
    assert!(client.check("ten", &one).cost(10).await.unwrap().allowed);
    for fallback in [Fallback::FailOpen, Fallback::Local, Fallback::FailClosed] {
        let both = client.check_all([limit("ten", &*one), limit("plenty", &*other)]).deadline(SHORT);
        let denied = both.on_unavailable(fallback).await.unwrap();
        assert_eq!((denied.allowed, denied.decided_by, denied.degraded), (false, DecidedBy::Cluster, false));
        assert_eq!(denied.limits.len(), 1, "{fallback:?}");
    }
    assert_eq!(fake.used("ten", &one), 10);
}

#[tokio::test(start_paused = true)]
async fn only_the_unavailable_shard_uses_the_fallback() {
    let (fake, client, one, other) = start_with_leaderless_shard().await;
    let both = || client.check_all([limit("ten", &*one).cost(3), limit("bucket", &*other)]).deadline(SHORT);
    let open = both().on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!((open.allowed, open.decided_by, open.degraded, open.limits.len()), (true, DecidedBy::FailOpen, true, 1));
    assert_eq!((open.remaining, fake.used("ten", &one)), (7, 3));
    let local = both().on_unavailable(Fallback::Local).await.unwrap();
    assert_eq!((local.allowed, local.decided_by, local.limits.len()), (true, DecidedBy::Local, 2));
    assert_eq!(fake.used("ten", &one), 6);
    assert_eq!(client.refund(local).await.unwrap(), 2, "one refund in the cluster and one locally");
    assert_eq!(fake.used("ten", &one), 3);
    assert!(both().await.unwrap_err().kind().is_unavailable());
    sleep(Duration::from_secs(2)).await;
    assert_eq!(fake.used("ten", &one), 3, "the fail-closed check was refunded");
}

#[tokio::test(start_paused = true)]
async fn unavailable_shard_of_an_unenforced_limit_does_not_fail_the_check() {
    let (fake, client, one, other) = start_with_leaderless_shard().await;
    let mut policies = fake::policies();
    let mut queue = policies.iter().find(|policy| policy.name == "paced").unwrap().clone();
    (queue.name, queue.mode) = ("shadow-queue".into(), Mode::Shadow);
    policies.push(queue);
    fake.apply_defs(policies);
    assert!(client.peek("shadow-queue", &one).await.unwrap().allowed, "the client knows the new policy");
    for silent in ["shadowed", "off", "shadow-queue"] {
        // A leaky bucket is charged last, but must still get enough of the deadline.
        for asked in ["ten", "paced"] {
            let both = client.check_all([limit(asked, &*one), limit(silent, &*other)]).deadline(SHORT).await.unwrap();
            assert!(both.allowed && both.limits.iter().any(|limit| limit.charged), "{asked} {silent}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unavailable_queue_does_not_prevent_charging_another() {
    let (fake, client, one, other) = start_with_leaderless_shard().await;
    let ask = async |keys: [&String; 2], deadline| {
        let both = client.check_all(keys.map(|key| limit("paced", key))).deadline(deadline);
        let decision = both.on_unavailable(Fallback::FailOpen).await.unwrap();
        assert!(decision.allowed && decision.limits.iter().all(|limit| limit.charged));
        (decision.decided_by, decision.limits.into_iter().map(|limit| limit.key).collect::<Vec<_>>())
    };
    for keys in [[&one, &other], [&other, &one]] {
        assert_eq!(ask(keys, SHORT).await, (DecidedBy::FailOpen, vec![one.clone()]));
    }
    // A shard that recovers before the deadline is charged too.
    let comes_back = async {
        sleep(SHORT * 7).await;
        fake.elect(fake.shard_of(&other), 1);
        fake.publish();
    };
    let (decided, ()) = tokio::join!(ask([&one, &other], SHORT * 10), comes_back);
    assert_eq!(decided, (DecidedBy::Cluster, vec![one.clone(), other.clone()]));
}

#[tokio::test(start_paused = true)]
async fn timed_out_peeks_open_the_breaker() {
    let (_fake, client, one, other) = start_with_leaderless_shard().await;
    for _ in 0..6 {
        let both = client.check_all([limit("paced", &*one), limit("paced", &*other)]);
        assert!(both.on_unavailable(Fallback::FailOpen).await.unwrap().allowed);
    }
    let before = Instant::now();
    assert_eq!(client.check("ten", &other).await.unwrap_err().kind(), ErrorKind::NoLeader);
    assert_eq!(before.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn fallback_grant_reports_a_possible_charge_on_any_shard() {
    let (fake, client, one, other) = start().await;
    // One shard has no leader and charges nothing. The other charges, but its response is lost.
    fake.elect(fake.shard_of(&one), 0);
    fake.script([FrameOutcome::Swallowed]);
    let both = client.check_all([limit("ten", &*one), limit("ten", &*other)]).deadline(SHORT);
    let granted = both.on_unavailable(Fallback::FailOpen).await.unwrap();
    assert!(granted.allowed && granted.cause().unwrap().may_have_charged());
    assert_eq!(fake.used("ten", &other), 1);
}

#[tokio::test(start_paused = true)]
async fn cluster_denial_is_not_degraded_even_if_another_shard_fell_back() {
    let (fake, client, one, other) = start().await;
    fake.set_overloaded(fake.shard_of(&other));
    // The queue fills up between the peek and the charge.
    fake.set_slow(Duration::from_millis(20));
    let both = client.check_all([limit("plenty", &*other), limit("paced", &*one).cost(6)]);
    let (denied, next) = tokio::join!(both.on_unavailable(Fallback::FailOpen), next(&client, &one));
    let denied = denied.unwrap();
    assert!(next.allowed && denied.cause().is_some());
    assert_eq!((denied.allowed, denied.decided_by, denied.degraded), (false, DecidedBy::Cluster, false));
}

#[tokio::test(start_paused = true)]
async fn denial_is_cached_although_another_limit_is_refunded() {
    let (fake, client, one, other) = start().await;
    assert!(client.check("ten", &one).cost(10).await.unwrap().allowed);
    let both = || client.check_all([limit("ten", &*one), limit("plenty", &*other)]);
    assert!(!both().await.unwrap().remembered);
    let frames = fake.frames().len();
    for _ in 0..100 {
        let denied = both().await.unwrap();
        assert!(denied.remembered && !denied.allowed && denied.limits.iter().all(|limit| !limit.charged));
    }
    assert_eq!(fake.frames().len(), frames);
    // Resetting the limit that denied invalidates the cached denial.
    client.reset("ten", &one).await.unwrap();
    assert!(both().await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn overloaded_shard_does_not_discard_the_grant_of_another() {
    let (fake, _client, one, other) = start().await;
    fake.set_overloaded(fake.shard_of(&other));
    let before = fake.used("plenty", &one);
    for seed in 0..20 {
        let builder = fake.builder().deadline(Duration::from_millis(50));
        let client = builder.connect_over(fake.wire(), seed).await.unwrap();
        // The deadline allows several attempts, and then leaves no time for the next.
        let both = client.check_all([limit("plenty", &*one), limit("ten", &*other)]).deadline(SHORT * 3);
        let decision = both.on_unavailable(Fallback::FailOpen).await.unwrap();
        assert_eq!((decision.allowed, decision.decided_by), (true, DecidedBy::FailOpen), "seed {seed}");
        assert_eq!(fake.used("plenty", &one), before + seed + 1, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_shard_error_does_not_discard_the_grant_of_another() {
    let (fake, client, one, other) = start().await;
    fake.script([FrameOutcome::Served, FrameOutcome::Refused(ErrorCode::WrongShard)]);
    let both = client.check_all([limit("ten", &*one), limit("ten", &*other)]).deadline(SHORT);
    let decision = both.on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!((decision.allowed, decision.decided_by, decision.limits.len()), (true, DecidedBy::FailOpen, 1));
    assert_eq!(fake.used("ten", &one) + fake.used("ten", &other), 1);
}
