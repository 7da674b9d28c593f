//! Injects one fault at a time. An executed check must be charged exactly once, and an unknown outcome must be reported
//! as such.

use std::future::IntoFuture;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::{Client, DecidedBy, Error, ErrorKind, Fallback, limit};
use quorate_core::{AlgorithmDef, Micros, PolicyDef};
use quorate_proto::v1::{self, ErrorCode};
use tokio::time::{Instant, sleep};

use crate::fake::{self, Fake, FrameOutcome, Nodes, check_one};
use crate::wire::{Faults, FaultyWire};

/// Returns a cluster with one shard, and a client that has a session on it.
async fn start() -> (Fake, Client) {
    let fake = Fake::new(1);
    let client = fake.connect().await;
    check_one(&client, "warm").await.unwrap();
    (fake, client)
}

#[tokio::test(start_paused = true)]
async fn cluster_that_takes_seconds_to_commit_is_slow_but_usable() {
    let policy = "[[policy]]\nname = \"p\"\nalgorithm = \"fixed_window\"\nlimit = 9\nwindow = \"1h\"\n";
    let cluster = quorate_client::testing::FakeCluster::from_toml(policy).unwrap();
    cluster.set_slow(Duration::from_millis(2_500));
    let client = cluster.connect_with(Client::builder().deadline(Duration::from_secs(10))).await.unwrap();
    for _ in 0..3 {
        assert!(client.check("p", "alice").await.unwrap().allowed);
    }
    assert_eq!(cluster.remaining("p", "alice"), Some(6));
}

/// After each of these faults, the check is still granted within its deadline and charged once.
#[tokio::test(start_paused = true)]
async fn recoverable_faults_charge_exactly_once() {
    let outcomes = [
        FrameOutcome::Served,
        FrameOutcome::BrokenBefore,
        FrameOutcome::BrokenAfter,
        FrameOutcome::Refused(ErrorCode::PoliciesBehind),
        FrameOutcome::Refused(ErrorCode::Unavailable),
        FrameOutcome::Refused(ErrorCode::Deadline),
        FrameOutcome::Refused(ErrorCode::SessionSpan),
        FrameOutcome::Refused(ErrorCode::Unknown),
        FrameOutcome::Denounced(ErrorCode::Unknown),
        FrameOutcome::Delayed(Duration::from_millis(700)),
        FrameOutcome::AnsweredLate(Duration::from_millis(700)),
        FrameOutcome::Twice,
        FrameOutcome::Halves(Duration::from_millis(50)),
        FrameOutcome::HalfThenBroken,
    ];
    for outcome in outcomes {
        let (fake, client) = start().await;
        fake.script([outcome]);
        let decision =
            client.check("ten", "alice").cost(3).await.unwrap_or_else(|error| panic!("{outcome:?}: {error}"));
        fake.assert_matches_log(&decision);
        assert!(decision.allowed, "{outcome:?}");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(fake.used("ten", "alice"), 3, "{outcome:?}");

        fake.script([outcome, outcome, outcome, outcome]);
        let results = client.check_many((0..100).map(|i| limit("ten", format!("k{i}")))).await;
        for (i, result) in results.into_iter().enumerate() {
            fake.assert_matches_log(&result.unwrap_or_else(|error| panic!("{outcome:?} {i}: {error}")));
            assert_eq!(fake.used("ten", &format!("k{i}")), 1, "{outcome:?} {i}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_follows_a_leader_hint_immediately() {
    let (fake, client) = start().await;
    fake.elect(1, 3);
    let before = Instant::now();
    assert!(check_one(&client, "a").await.unwrap());
    assert!(before.elapsed() < Duration::from_millis(5), "the old leader names the new one: {:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn retry_after_failover_charges_once() {
    let (fake, client) = start().await;
    fake.script([FrameOutcome::Swallowed]);
    let check = tokio::spawn({
        let client = client.clone();
        async move { client.check("ten", "alice").cost(3).deadline(Duration::from_secs(5)).await }
    });
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(fake.used("ten", "alice"), 3);
    fake.set_down(1, true);
    tokio::time::sleep(Duration::from_millis(600)).await;
    fake.elect(1, 2);
    fake.publish();
    let decision = check.await.unwrap().unwrap();
    assert!(decision.allowed);
    fake.assert_matches_log(&decision);
    assert_eq!(fake.used("ten", "alice"), 3, "the new leader returns the original decision");
}

#[tokio::test(start_paused = true)]
async fn unlogged_denial_is_ignored_after_the_frame_was_resent() {
    let (fake, client) = start().await;
    // The old leader's denial arrives after the new leader has granted the check, but before that grant arrives.
    fake.script([
        FrameOutcome::DeniedLate(Duration::from_millis(300)),
        FrameOutcome::AnsweredLate(Duration::from_secs(1)),
    ]);
    let check = tokio::spawn(async move { client.check("ten", "alice").deadline(Duration::from_secs(5)).await });
    tokio::time::sleep(Duration::from_millis(10)).await;
    fake.elect(1, 2);
    fake.publish();
    let decision = check.await.unwrap().unwrap();
    assert_eq!((decision.allowed, fake.used("ten", "alice")), (true, 1));
    fake.assert_matches_log(&decision);
}

#[tokio::test(start_paused = true)]
async fn client_leaves_a_hung_leader_after_a_topology_update() {
    let (fake, client) = start().await;
    fake.set_hung(1);
    fake.elect(1, 2);
    // Delay publishing the new leader, so that the check first goes to the hung node.
    let stale = fake.clone();
    let check = tokio::spawn(async move { client.check("ten", "alice").deadline(Duration::from_secs(10)).await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    stale.publish();
    assert!(check.await.unwrap().unwrap().allowed);
    assert_eq!(fake.used("ten", "alice"), 1);
}

#[tokio::test(start_paused = true)]
async fn new_policy_is_found_if_the_watched_node_is_stale() {
    // Try each node, since the client watches the topology on one of them.
    for cut_off in 1..=3 {
        for asks_more in [true, false] {
            let fake = Fake::new(1);
            let client = fake.connect().await;
            fake.set_stale(cut_off);
            let mut policies = fake::policies();
            policies.push(PolicyDef::new("new", AlgorithmDef::FixedWindow { limit: 1, window: Micros(3_600_000_000) }));
            fake.apply_defs(policies);
            if asks_more {
                // The response carries the newer policy version, which shows the client that it is behind.
                check_one(&client, "a").await.unwrap();
            }
            let (started, most) = (Instant::now(), Duration::from_secs(if asks_more { 2 } else { 10 }));
            while client.check("new", "a").await.is_err() {
                assert!(started.elapsed() < most, "n{cut_off} {asks_more}");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn topology_refreshes_for_an_unknown_policy_back_off() {
    let fake = Fake::new(1);
    let wire = FaultyWire::new(&fake, Faults::default());
    let client = fake.builder().connect_over(wire.clone(), 1).await.unwrap();
    let asked_within = async |seconds| {
        let (before, until) = (wire.watch_requests().len(), Instant::now() + Duration::from_secs(seconds));
        while Instant::now() < until {
            assert!(client.check("unknown", "a").await.is_err());
            sleep(Duration::from_secs(1)).await;
        }
        wire.watch_requests().len() - before
    };
    let times = asked_within(600).await;
    assert!(times < 20, "{times} times in ten minutes");
    // A new policy set might contain the name, so it resets the backoff.
    fake.apply_defs(fake::policies());
    assert!(asked_within(30).await >= 2);
}

#[tokio::test(start_paused = true)]
async fn new_leader_node_is_found_if_the_watched_node_is_stale() {
    for cut_off in 1..=3 {
        let fake = Fake::new(1);
        fake.set_members(2);
        let client = fake.connect().await;
        check_one(&client, "warm").await.unwrap();
        fake.set_stale(cut_off);
        fake.elect(1, 3);
        fake.set_members(3);
        let decision = client.check("ten", "alice").deadline(Duration::from_secs(5)).await;
        assert!(decision.unwrap_or_else(|error| panic!("n{cut_off}: {error}")).allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_connection_does_not_block_finding_the_leader() {
    let (fake, client) = start().await;
    // Node 1 knows no leader and node 2 accepts no connections. Node 3 becomes the leader, but that is not published.
    fake.stall_connections(2);
    fake.elect(1, 0);
    let check = tokio::spawn(async move { client.check("ten", "alice").deadline(Duration::from_millis(250)).await });
    tokio::time::sleep(Duration::from_millis(1)).await;
    fake.elect(1, 3);
    assert!(check.await.unwrap().unwrap().allowed);
    assert_eq!(fake.used("ten", "alice"), 1);
}

#[tokio::test(start_paused = true)]
async fn expired_session_is_replaced_if_the_frame_cannot_have_run() {
    let (fake, client) = start().await;
    fake.expire_sessions(1);
    let results = client.check_many((0..50).map(|i| limit("ten", format!("k{i}")))).await;
    for (i, result) in results.into_iter().enumerate() {
        assert!(result.unwrap().allowed);
        assert_eq!(fake.used("ten", &format!("k{i}")), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_frame_that_may_have_run_in_an_expired_session_is_unknown() {
    for outcome in [FrameOutcome::BrokenAfter, FrameOutcome::BrokenBefore] {
        let (fake, client) = start().await;
        fake.script([outcome]);
        let mut check = client.check("ten", "alice").into_future();
        assert!((&mut check).now_or_never().is_none());
        // Let the frame reach the node, then expire the session before the frame is resent.
        while fake.frames().len() < 3 {
            assert!((&mut check).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        fake.expire_sessions(1);
        let error = check.await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unknown, true), "{error}");
        assert_eq!(fake.used("ten", "alice"), u64::from(outcome == FrameOutcome::BrokenAfter));
        assert!(check_one(&client, "alice").await.unwrap(), "the next check opens another session");
    }
}

#[tokio::test(start_paused = true)]
async fn client_restored_from_an_old_memory_snapshot_opens_a_new_session() {
    let (fake, client) = start().await;
    fake.advance_sessions(1);
    for _ in 0..2 {
        assert!(client.check("ten", "alice").cost(3).await.unwrap().allowed);
    }
    assert_eq!(fake.used("ten", "alice"), 6);
}

fn kind(result: Result<quorate_client::Decision, Error>) -> (ErrorKind, bool, String) {
    let error = result.unwrap_err();
    (error.kind(), error.may_have_charged(), error.to_string())
}

#[tokio::test(start_paused = true)]
async fn errors_report_the_cause_and_whether_it_may_have_charged() {
    let (fake, client) = start().await;
    let before = Instant::now();
    fake.script([FrameOutcome::AnsweredLate(Duration::from_secs(3))]);
    let (what, charged, text) = kind(client.check("ten", "slow").await);
    assert_eq!((what, charged), (ErrorKind::Deadline, true), "{text}");
    assert!(before.elapsed() > Duration::from_millis(990) && before.elapsed() <= Duration::from_secs(1));
    assert_eq!(fake.used("ten", "slow"), 1);
    assert!(check_one(&client, "next").await.unwrap());

    fake.script(std::iter::repeat_n(FrameOutcome::Refused(ErrorCode::Overloaded), 1_000));
    let (before, sent) = (Instant::now(), fake.frames().len());
    let (what, charged, text) = kind(client.check("ten", "much").deadline(Duration::from_millis(300)).await);
    assert_eq!((what, charged), (ErrorKind::Overloaded, false), "{text}");
    assert!(text.contains("node n1"), "{text}");
    assert_eq!(
        (before.elapsed(), fake.frames().len() - sent),
        (Duration::ZERO, 1),
        "the overload is reported immediately, without a retry"
    );
    assert_eq!(fake.used("ten", "much"), 0);

    fake.script([]);
    fake.elect(1, 0);
    let (what, charged, text) = kind(client.check("ten", "headless").await);
    assert_eq!((what, charged), (ErrorKind::NoLeader, false), "{text}");
    fake.set_all_down(true);
    let (what, charged, text) = kind(client.check("ten", "dark").await);
    assert_eq!((what, charged), (ErrorKind::Unavailable, false), "{text}");
    assert!(text.contains("connection refused"), "{text}");
    fake.set_all_down(false);
    fake.elect(1, 2);
    fake.publish();
    assert!(check_one(&client, "back").await.unwrap(), "the client recovers by itself");
}

#[tokio::test(start_paused = true)]
async fn retries_back_off() {
    for code in [ErrorCode::Overloaded, ErrorCode::Unavailable] {
        let (fake, client) = start().await;
        let before = fake.frames().len();
        fake.script(std::iter::repeat_n(FrameOutcome::Refused(code), 100_000));
        let ask = |i| client.check("ten", format!("k{i}")).deadline(Duration::from_secs(10)).into_future();
        for result in futures::future::join_all((0..200).map(ask)).await {
            assert!(matches!(result.unwrap_err().kind(), ErrorKind::Overloaded | ErrorKind::Unavailable));
        }
        let sent = fake.frames().len() - before;
        // The average backoff is 125 ms. Overloaded checks retry individually; checks of an unavailable shard retry in
        // shared frames.
        let most = if code == ErrorCode::Overloaded { 200 * 9_000 / 100 } else { 3 * 200 };
        assert!(sent < most, "{code:?}: {sent} frames in ten seconds");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_long_deadline_retry_an_overloaded_shard() {
    let (fake, client) = start().await;
    let refused = |times| fake.script(std::iter::repeat_n(FrameOutcome::Refused(ErrorCode::Overloaded), times));
    refused(8);
    let decision = client.check("ten", "worker").cost(3).deadline(Duration::from_secs(10)).await.unwrap();
    assert_eq!((decision.allowed, fake.used("ten", "worker")), (true, 3));
    refused(3);
    assert_eq!((client.refund(decision).await.unwrap(), fake.used("ten", "worker")), (1, 0), "refunds retry too");
    refused(3);
    let many = client.check_many([limit("ten", "a"), limit("ten", "b")]).deadline(Duration::from_secs(10)).await;
    assert!(many.into_iter().all(|result| result.unwrap().allowed));
    assert_eq!((fake.used("ten", "a"), fake.used("ten", "b")), (1, 1));

    // A frame that may have been executed is resent even after a rejection, because only its sequence number can reveal
    // the outcome.
    fake.script([FrameOutcome::BrokenAfter, FrameOutcome::Refused(ErrorCode::Overloaded)]);
    let decision = client.check("ten", "once").await.unwrap();
    assert_eq!((decision.allowed, fake.used("ten", "once")), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn overload_retries_wait_before_resending() {
    let mut paused = Duration::ZERO;
    for seed in 0..20 {
        let fake = Fake::new(1);
        let client = fake.builder().connect_over(fake.wire(), seed).await.unwrap();
        check_one(&client, "warm").await.unwrap();
        let (max_wait, before) = (Duration::from_secs(10), Instant::now());
        fake.script([FrameOutcome::Refused(ErrorCode::Overloaded)]);
        assert!(client.check("ten", "a").deadline(max_wait).await.unwrap().allowed);
        fake.script([FrameOutcome::Refused(ErrorCode::Overloaded)]);
        let many = client.check_many([limit("ten", "b")]).deadline(max_wait).await;
        assert!(many.into_iter().all(|one| one.unwrap().allowed));
        paused += before.elapsed();
    }
    // Each of the 40 backoffs is random, up to 5 ms.
    assert!(paused > Duration::from_millis(50), "{paused:?}");
}

#[tokio::test(start_paused = true)]
async fn canceled_checks_are_not_sent() {
    let (fake, client) = start().await;
    fake.script([FrameOutcome::Lost, FrameOutcome::Lost, FrameOutcome::Lost]);
    // Three unanswered frames fill the shard's in-flight window.
    let mut stuck: Vec<_> = Vec::new();
    for i in 0..3 {
        let mut check = client.check("ten", format!("stuck{i}")).deadline(Duration::from_millis(200)).into_future();
        assert!((&mut check).now_or_never().is_none());
        let before = fake.frames().len();
        while fake.frames().len() == before {
            tokio::task::yield_now().await;
        }
        stuck.push(check);
    }
    // These checks are queued behind them. All but the last are canceled.
    let gone: Vec<_> = (0..5)
        .map(|i| {
            let mut check = client.check("ten", format!("gone{i}")).into_future();
            assert!((&mut check).now_or_never().is_none());
            check
        })
        .collect();
    let mut stays = client.check("ten", "stays").into_future();
    assert!((&mut stays).now_or_never().is_none());
    drop((gone, stuck));
    assert!(stays.await.unwrap().allowed, "a frame is abandoned once all its deadlines have passed");
    for i in 0..5 {
        assert_eq!(fake.used("ten", &format!("gone{i}")), 0, "a canceled check is not sent");
    }
    let last = fake.frames().pop().unwrap();
    assert_eq!((last.places.as_slice(), last.keys.as_ref()), (&[5][..], &b"stays"[..]));
    assert_eq!(last.lowest_unanswered, last.sequence, "abandoned frames no longer count as unanswered");
}

#[tokio::test(start_paused = true)]
async fn shard_queue_is_bounded() {
    let (fake, client) = start().await;
    fake.script([FrameOutcome::Lost, FrameOutcome::Lost, FrameOutcome::Lost]);
    fake.set_hung(1);
    let calls = 16 * 1_024 + 3 * 1_024 + 10;
    let mut checks: Vec<_> = Vec::with_capacity(calls);
    let mut refused = 0;
    // Disable tokio's cooperative budget, which would otherwise make later checks return `Pending` before they are
    // queued.
    let ask_all = async {
        for i in 0..calls {
            let mut check = client.check("ten", i.to_string()).into_future();
            match (&mut check).now_or_never() {
                None => checks.push(check),
                Some(result) => {
                    let (what, charged, text) = kind(result);
                    assert_eq!((what, charged), (ErrorKind::Overloaded, false), "{text}");
                    refused += 1;
                }
            }
        }
    };
    tokio::task::unconstrained(ask_all).await;
    assert_eq!(refused, calls - 16 * 1_024, "the engine has not run yet, so nothing has left the queue");
    for check in checks {
        assert!(check.await.is_err());
    }
    assert!(fake.frames().len() < 10);
}

#[tokio::test(start_paused = true)]
async fn client_switches_cluster_only_if_all_nodes_belong_to_the_new_one() {
    let (fake, other) = (Fake::new(1), Fake::new(1));
    other.set_cluster(7);
    // Both clusters have the policy `differs` at the same policy version, but with different limits.
    for (cluster, limit) in [(&fake, 100), (&other, 4)] {
        let window = AlgorithmDef::FixedWindow { limit, window: Micros(3_600_000_000) };
        let mut policies = fake::policies();
        policies.push(PolicyDef::new("differs", window));
        cluster.apply_defs(policies);
    }
    let limit_in_outage = async |cluster: &Fake, client: &Client| {
        cluster.set_all_down(true);
        let decision = client.check("differs", "b").on_unavailable(Fallback::Local).await.unwrap();
        cluster.set_all_down(false);
        (decision.decided_by, decision.limits[0].limit)
    };
    // Make node 3 the leader, because node 1 is the first to be replaced by the other cluster.
    fake.elect(1, 3);
    fake.publish();
    let wire = FaultyWire::new(&fake, Faults::default());
    let client = fake.builder().connect_over(wire.clone(), 1).await.unwrap();
    check_one(&client, "a").await.unwrap();
    let known = client.topology();
    assert_eq!(
        wire.watch_requests().pop().unwrap(),
        v1::WatchTopologyRequest { accepts_differences: true, ..Default::default() },
        "the first request names no cluster"
    );
    assert_eq!(limit_in_outage(&fake, &client).await, (DecidedBy::Local, 100));
    // Open streams still lead to the old nodes, so break them to make the client reconnect.
    let reconnect = async || {
        for node in 1..=3 {
            fake.set_down(node, true);
            fake.set_down(node, false);
            sleep(Duration::from_secs(3)).await;
        }
    };
    wire.faults().other_cluster = Some((Nodes::clone(&other), 1));
    reconnect().await;
    assert_eq!(client.topology().cluster_id, known.cluster_id);
    let knows = v1::WatchTopologyRequest {
        counted_by: known.cluster_id.clone().into(),
        policy_version: client.policy_defs().version().0,
        accepts_differences: true,
    };
    assert_eq!(wire.watch_requests().pop().unwrap(), knows);
    assert!(check_one(&client, "a").await.unwrap());
    assert_eq!(other.used("plenty", "a"), 0);

    let charged = client.check("plenty", "a").await.unwrap();
    wire.faults().other_cluster = Some((Nodes::clone(&other), 3));
    reconnect().await;
    assert_eq!(client.topology().cluster_id, vec![7; 16], "no node of the old cluster is left");
    assert!(check_one(&client, "a").await.unwrap());
    assert_eq!(other.used("plenty", "a"), 1);
    assert_eq!(client.refund(charged).await.unwrap(), 0, "a charge on the old cluster is not refunded on the new one");
    assert_eq!(other.used("plenty", "a"), 1);
    assert_eq!(
        limit_in_outage(&other, &client).await,
        (DecidedBy::Local, 4),
        "the fallback uses the new cluster's policy"
    );
}

#[tokio::test(start_paused = true)]
async fn client_switches_to_a_smaller_restored_cluster_once_the_old_one_is_gone() {
    let (fake, other) = (Fake::new(1), Fake::new(1));
    other.set_cluster(7);
    let wire = FaultyWire::new(&fake, Faults::default());
    let client = fake.builder().connect_over(wire.clone(), 1).await.unwrap();
    check_one(&client, "a").await.unwrap();
    let cluster = || client.topology().cluster_id.clone();

    // Node 1 belongs to the restored cluster, node 2 is down, and node 3 still belongs to the old cluster.
    wire.faults().other_cluster = Some((Nodes::clone(&other), 1));
    fake.set_all_down(true);
    fake.set_down(3, false);
    sleep(Duration::from_secs(120)).await;
    assert_eq!(cluster(), [9; 16]);
    fake.set_down(3, true);
    let before = wire.watch_requests().len();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster(), [9; 16], "a short outage of the old cluster causes no switch");
    let asked = wire.watch_requests().len() - before;
    assert!(asked < 500, "{asked} topology requests");
    sleep(Duration::from_secs(20)).await;
    assert_eq!(cluster(), [7; 16]);
    assert!(check_one(&client, "a").await.unwrap());
    assert_eq!(other.used("plenty", "a"), 1);
}

#[tokio::test(start_paused = true)]
async fn cluster_of_a_low_version_is_refused_until_it_is_raised() {
    let fake = Fake::new(1);
    fake.set_cluster_version(6);
    let connect = || fake.builder().connect_over(fake.wire(), 1);
    let error = connect().await.unwrap_err();
    assert!(error.kind().is_unavailable() && error.to_string().contains("cluster version is too low"), "{error}");
    let raise = async {
        sleep(Duration::from_millis(100)).await;
        fake.set_cluster_version(7);
    };
    tokio::join!(connect(), raise).0.unwrap();
}
