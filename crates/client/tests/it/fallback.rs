//! Tests the `on_unavailable` fallbacks while the cluster is down or slow, and after it recovers.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::{Amounts, Client, DecidedBy, Decision, Error, ErrorKind, Fallback, OnUnavailable, limit};
use quorate_core::{AlgorithmDef, Micros, Mode, PolicyDef, Rate, ShardId};
use quorate_proto::v1::ErrorCode;
use tokio::time::{Instant, sleep};

use crate::fake::{self, Fake, FrameOutcome, check_one};
use crate::wire::{Faults, FaultyWire};

const YEAR: Micros = Micros(366 * 24 * 3_600 * 1_000_000);
const TENTH_SHARE: OnUnavailable = OnUnavailable::Local { share_ppm: Some(100_000) };
const EQUAL_SHARE: OnUnavailable = OnUnavailable::Local { share_ppm: None };

/// Returns the standard policies, plus policies for each `on_unavailable` setting.
fn fallback_policies() -> Vec<PolicyDef> {
    let window =
        |name, limit, fallback| fake::with_fallback(name, AlgorithmDef::FixedWindow { limit, window: YEAR }, fallback);
    let in_mode = |mode, mut policy: PolicyDef| {
        policy.mode = mode;
        policy
    };
    let mut bounded = window("bounded", 40, TENTH_SHARE);
    bounded.max_cost = quorate_core::Cost::new(2);
    let rate = Rate { units: 1, period: Micros(100_000) };
    let mut all = fake::policies();
    all.extend([
        window("open", 10, OnUnavailable::FailOpen),
        window("closed", 10, OnUnavailable::FailClosed),
        window("tenth", 40, TENTH_SHARE),
        window("part", 40, EQUAL_SHARE),
        window("low", 9, TENTH_SHARE),
        in_mode(Mode::Shadow, window("closed-shadow", 10, OnUnavailable::FailClosed)),
        in_mode(Mode::Disabled, window("closed-off", 10, OnUnavailable::FailClosed)),
        in_mode(Mode::Shadow, window("tenth-shadow", 10, TENTH_SHARE)),
        fake::with_fallback("queue", AlgorithmDef::LeakyBucket { queue: 29, rate }, TENTH_SHARE),
        fake::with_fallback("short-queue", AlgorithmDef::LeakyBucket { queue: 5, rate }, TENTH_SHARE),
        bounded,
    ]);
    all
}

async fn start() -> (Fake, Client) {
    let fake = Fake::new(1);
    fake.apply_defs(fallback_policies());
    let client = connect(&fake, |builder| builder).await;
    check_one(&client, "warm").await.unwrap();
    (fake, client)
}

/// Connects with a deadline of 50 ms, the default for real services.
async fn connect(
    fake: &Fake,
    with: impl FnOnce(quorate_client::ClientBuilder) -> quorate_client::ClientBuilder,
) -> Client {
    let builder = with(fake.builder().deadline(Duration::from_millis(50)));
    builder.connect_over(fake.wire(), 1).await.unwrap()
}

async fn ask(client: &Client, policy: &str, key: &str) -> Result<Decision, Error> {
    client.check(policy, key).await
}

#[tokio::test(start_paused = true)]
async fn each_policy_applies_its_fallback_during_an_outage() {
    let (fake, client) = start().await;
    fake.set_all_down(true);

    let before = Instant::now();
    let closed = ask(&client, "closed", "a").await.unwrap_err();
    assert_eq!((closed.kind(), closed.may_have_charged()), (ErrorKind::Unavailable, false), "{closed}");
    assert!(closed.kind().is_unavailable());
    assert!(before.elapsed() <= Duration::from_millis(50), "{:?}", before.elapsed());

    let open = ask(&client, "open", "a").await.unwrap();
    assert!(open.allowed && open.degraded && open.limits.is_empty());
    assert_eq!((open.decided_by, open.remaining, open.limit), (DecidedBy::FailOpen, u64::MAX, u64::MAX));
    assert_eq!(open.cause().unwrap().kind(), ErrorKind::Unavailable);
    assert_eq!(open.policy_version, client.policy_defs().version());
    assert_eq!(client.refund(open).await.unwrap(), 0, "nothing was charged");

    for left in (0..4).rev() {
        let local = ask(&client, "tenth", "a").await.unwrap();
        assert!(local.allowed && local.degraded);
        assert_eq!((local.decided_by, local.limit, local.remaining), (DecidedBy::Local, 4, left));
        assert_eq!((local.receipt.shard, local.limits[0].key.as_str()), (ShardId(u32::MAX), "a"));
        assert_eq!(local.policy_version, client.policy_defs().version());
    }
    let denied = ask(&client, "tenth", "a").await.unwrap();
    assert!(!denied.allowed && denied.degraded);
    // The local share resets only in a year, but the cluster may recover much sooner, so the wait is capped.
    assert_eq!([denied.retry_after, denied.limits[0].retry_after], [Some(Duration::from_secs(5)); 2]);
    assert!(ask(&client, "tenth", "b").await.unwrap().allowed, "each key has its own share");
    assert_eq!(fake.used("tenth", "a"), 0);
}

#[tokio::test(start_paused = true)]
async fn slow_cluster_triggers_the_fallback_and_may_have_charged() {
    let (fake, client) = start().await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(80))]);
    let before = Instant::now();
    let open = ask(&client, "open", "a").await.unwrap();
    assert_eq!(before.elapsed(), Duration::from_millis(48), "2 ms are reserved for returning to the caller");
    assert_eq!(open.decided_by, DecidedBy::FailOpen);
    let cause = open.cause().unwrap();
    assert_eq!((cause.kind(), cause.may_have_charged()), (ErrorKind::Deadline, true));
    assert_eq!(fake.used("open", "a"), 1);
    sleep(Duration::from_secs(1)).await;
    let back = ask(&client, "open", "a").await.unwrap();
    assert_eq!((back.decided_by, back.degraded, back.remaining), (DecidedBy::Cluster, false, 8));
    assert!(back.cause().is_none());
}

#[tokio::test(start_paused = true)]
async fn fallback_never_replaces_a_denial_or_a_definite_error() {
    let (fake, client) = start().await;
    for _ in 0..10 {
        assert!(ask(&client, "open", "a").await.unwrap().allowed);
    }
    assert!(!ask(&client, "open", "a").await.unwrap().allowed, "fail_open does not override a denial");
    fake.script([FrameOutcome::Refused(ErrorCode::TableFull)]);
    assert_eq!(ask(&client, "open", "b").await.unwrap_err().kind(), ErrorKind::TableFull);
    assert_eq!(ask(&client, "nonesuch", "b").await.unwrap_err().kind(), ErrorKind::UnknownPolicy);
    assert_eq!(ask(&client, "open", "").await.unwrap_err().kind(), ErrorKind::Invalid);
    client.clone().close().await;
    assert_eq!(ask(&client, "open", "b").await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn strictest_fallback_wins_and_local_charges_are_atomic() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    let closed = client.check_all([limit("open", "{a}"), limit("tenth", "{a}"), limit("closed", "{a}")]).await;
    assert!(closed.unwrap_err().kind().is_unavailable());

    let both = client.check_all([limit("open", "{a}"), limit("tenth", "{a}").cost(3)]).await.unwrap();
    assert_eq!((both.allowed, both.decided_by, both.limits.len()), (true, DecidedBy::Local, 1));
    assert_eq!((&*both.limits[0].policy, both.limits[0].cost, both.remaining), ("tenth", 3, 1));

    let denied = client.check_all([limit("part", "{a}"), limit("tenth", "{a}").cost(2)]).await.unwrap();
    assert_eq!((denied.allowed, denied.limits.len()), (false, 2));
    assert!(denied.limits[0].allowed && !denied.limits[0].charged);
    assert_eq!(client.peek("part", "{a}").await.unwrap().remaining, 40, "none was charged");
}

#[tokio::test(start_paused = true)]
async fn shadow_and_disabled_policies_never_fail_closed() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    for policy in ["closed-shadow", "closed-off", "tenth-shadow"] {
        for _ in 0..3 {
            let decision = ask(&client, policy, "a").await.unwrap();
            assert_eq!((decision.allowed, decision.decided_by), (true, DecidedBy::FailOpen), "{policy}");
        }
    }
    let three = [limit("closed-shadow", "{a}"), limit("tenth-shadow", "{a}").cost(5), limit("tenth", "{a}")];
    let decision = client.check_all(three).await.unwrap();
    assert_eq!((decision.allowed, decision.decided_by, decision.limits.len()), (true, DecidedBy::Local, 2));
    assert!(decision.limits[0].shadow && !decision.limits[0].allowed && !decision.limits[0].charged);
    assert_eq!((&*decision.limits[1].policy, decision.remaining), ("tenth", 3));
}

#[tokio::test(start_paused = true)]
async fn a_share_of_less_than_one_unit_grants_nothing() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    for policy in ["low", "short-queue"] {
        let denied = ask(&client, policy, "a").await.unwrap();
        assert!(!denied.allowed && denied.degraded, "{policy}");
        assert_eq!((denied.limit, denied.remaining, denied.retry_after), (0, 0, None), "{policy}");
        assert!(client.check(policy, "a").cost(0).await.unwrap().allowed, "{policy}: cost 0 is always granted");
    }
    let with_other = client.check_all([limit("tenth", "{a}"), limit("short-queue", "{a}")]).await.unwrap();
    assert!(!with_other.allowed && with_other.retry_after.is_none());
    assert!(with_other.limits[0].allowed && !with_other.limits[0].charged && !with_other.limits[1].allowed);
    assert_eq!(client.peek("tenth", "{a}").await.unwrap().remaining, 4);
}

#[tokio::test(start_paused = true)]
async fn default_share_is_the_limit_divided_by_the_live_clients() {
    let (fake, client) = start().await;
    let remaining = async |key| client.peek("part", key).await.unwrap().remaining;
    fake.set_live_clients(5);
    sleep(Duration::from_millis(10)).await;
    assert_eq!(client.topology().live_clients, 5);
    fake.set_all_down(true);
    assert_eq!(remaining("a").await, 8);
    assert!(client.check("part", "a").cost(6).await.unwrap().allowed);

    fake.set_all_down(false);
    fake.set_live_clients(10);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(remaining("a").await, 40, "local charges are not sent to the cluster");
    fake.set_all_down(true);
    assert_eq!(remaining("b").await, 4);
    assert_eq!(remaining("a").await, 0, "local charges persist between outages");
}

#[tokio::test(start_paused = true)]
async fn check_and_builder_override_the_policy_fallback() {
    let fake = Fake::new(1);
    fake.apply_defs(fallback_policies());
    let fifth = OnUnavailable::Local { share_ppm: Some(200_000) };
    let client =
        connect(&fake, |b| b.on_unavailable("closed", fifth).on_unavailable("open", OnUnavailable::FailClosed)).await;
    check_one(&client, "warm").await.unwrap();
    fake.set_all_down(true);
    assert_eq!(ask(&client, "closed", "a").await.unwrap().limit, 2, "the builder overrides the policy");
    assert!(ask(&client, "open", "a").await.is_err());
    let open = client.check("open", "a").on_unavailable(Fallback::FailOpen).await.unwrap();
    assert_eq!(open.decided_by, DecidedBy::FailOpen, "the check overrides the builder");
    assert!(client.check("closed", "a").on_unavailable(Fallback::FailClosed).await.is_err());
    let many = [limit("open", "a"), limit("closed", "a")];
    for result in client.check_many(many).on_unavailable(Fallback::Local).await {
        assert_eq!(result.unwrap().decided_by, DecidedBy::Local);
    }
    let builder = fake.builder().on_unavailable("p", OnUnavailable::Local { share_ppm: Some(0) });
    assert_eq!(builder.connect_over(fake.wire(), 1).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn check_many_applies_the_fallback_of_each_policy() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    let specs = (0..30).map(|i| limit(["open", "closed", "tenth"][i % 3], "same"));
    for (i, result) in client.check_many(specs).await.into_iter().enumerate() {
        match (i % 3, result) {
            (0, Ok(decision)) => assert_eq!(decision.decided_by, DecidedBy::FailOpen),
            (1, Err(error)) => assert!(error.kind().is_unavailable()),
            (2, Ok(decision)) => assert_eq!((decision.decided_by, decision.allowed), (DecidedBy::Local, i / 3 < 4)),
            (_, other) => panic!("{i}: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn local_grants_are_refunded_and_settled_locally() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    let remaining = async || client.peek("tenth", "a").await.unwrap().remaining;
    let decision = client.check("tenth", "a").cost(3).await.unwrap();
    let reservation = client.reserve("tenth", "b").cost(4).await.unwrap();
    assert!(reservation.allowed() && reservation.decision().degraded);
    let open = client.reserve_all([limit("open", "{c}"), limit("open", "{c}/2")]).cost(9).await.unwrap();
    assert_eq!((open.allowed(), open.decision().decided_by), (true, DecidedBy::FailOpen));
    assert!(client.reserve("closed", "a").await.unwrap_err().kind().is_unavailable());
    assert_eq!(
        client.reserve("queue", "a").await.unwrap_err().kind(),
        ErrorKind::Invalid,
        "leaky buckets cannot be reserved"
    );

    // Local corrections work both during the outage and after it.
    assert_eq!(client.refund(decision).await.unwrap(), 1);
    assert_eq!(remaining().await, 4);
    assert_eq!(open.settle_with(Amounts::list(&[1, 2])).await.unwrap(), 0, "a fail-open reservation charged nothing");
    fake.set_all_down(false);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(reservation.settle(1).await.unwrap(), 1);
    assert_eq!((fake.used("tenth", "a"), fake.used("tenth", "b")), (0, 0), "nothing is sent to the cluster");
    fake.set_all_down(true);
    assert_eq!(client.peek("tenth", "b").await.unwrap().remaining, 3);
}

#[tokio::test(start_paused = true)]
async fn local_fallback_enforces_max_cost_and_max_delay() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    let error = client.check("bounded", "a").cost(3).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CostAboveMax);
    let paced = client.check("queue", "a").cost(2).await.unwrap();
    assert_eq!((paced.allowed, paced.limit, paced.delay), (true, 3, Some(Duration::ZERO)));
    let decided = Instant::now();
    let later = client.check("queue", "a").await.unwrap();
    assert_eq!(
        later.delay,
        Some(Duration::from_secs(2) - decided.elapsed()),
        "the local rate is a tenth of the policy's"
    );
    assert!(!client.check("queue", "a").max_delay(Duration::from_millis(1)).await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn local_windows_align_with_the_cluster_clock() {
    let (fake, client) = start().await;
    let cluster = client.peek("tenth", "a").await.unwrap();
    assert!(client.check("tenth", "a").await.unwrap().allowed);
    let before = client.check("tenth", "a").await.unwrap();
    let at = Instant::now();
    fake.set_all_down(true);
    let local = ask(&client, "tenth", "a").await.unwrap();
    assert_eq!(local.decided_by, DecidedBy::Local);
    assert_eq!(local.reset_after + at.elapsed(), before.reset_after, "both windows end at the same time");
    assert_eq!(local.receipt.stamp.0 - cluster.receipt.stamp.0, at.elapsed().as_micros() as i64);
}

#[tokio::test(start_paused = true)]
async fn local_windows_align_even_if_the_first_response_was_late() {
    let fake = Fake::new(1);
    fake.apply_defs(fallback_policies());
    let client = connect(&fake, |builder| builder).await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(80))]);
    assert_eq!(ask(&client, "tenth", "a").await.unwrap().decided_by, DecidedBy::Local);
    sleep(Duration::from_secs(1)).await;
    let cluster = ask(&client, "tenth", "b").await.unwrap();
    assert_eq!(cluster.decided_by, DecidedBy::Cluster);
    let at = Instant::now();
    fake.set_all_down(true);
    let local = ask(&client, "tenth", "b").await.unwrap();
    assert_eq!(local.decided_by, DecidedBy::Local);
    assert_eq!(local.reset_after + at.elapsed(), cluster.reset_after);
}

#[tokio::test(start_paused = true)]
async fn check_with_a_long_deadline_waits_for_the_cluster_to_recover() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    for i in 0..20 {
        assert!(ask(&client, "closed", &i.to_string()).await.is_err());
    }
    let long_deadline = client.check("closed", "worker").deadline(Duration::from_secs(30)).into_future();
    let back = async {
        sleep(Duration::from_secs(5)).await;
        fake.set_all_down(false);
        Instant::now()
    };
    let (decision, back) = tokio::join!(long_deadline, back);
    assert_eq!(decision.unwrap().decided_by, DecidedBy::Cluster);
    assert!(back.elapsed() < Duration::from_secs(2), "{:?}", back.elapsed());
}

#[tokio::test(start_paused = true)]
async fn local_grant_cannot_be_refunded_through_another_client() {
    let (fake, client) = start().await;
    let builder = fake.builder().deadline(Duration::from_millis(50));
    let other = builder.connect_over(fake.wire(), 2).await.unwrap();
    assert!(other.check("tenth", "a").cost(20).await.unwrap().allowed);
    fake.set_all_down(true);
    let granted = [ask(&client, "tenth", "a").await.unwrap(), ask(&client, "tenth", "a").await.unwrap()];
    // Give the other client local state of its own.
    assert_eq!(ask(&other, "tenth", "a").await.unwrap().remaining, 3);
    fake.set_all_down(false);
    sleep(Duration::from_secs(2)).await;
    for decision in granted {
        assert_eq!((decision.allowed, decision.decided_by), (true, DecidedBy::Local));
        assert_eq!(other.refund(decision).await.unwrap(), 0);
    }
    assert_eq!(client.peek("tenth", "a").await.unwrap().remaining, 20, "the cluster refunded nothing");
    fake.set_all_down(true);
    assert_eq!(other.peek("tenth", "a").await.unwrap().remaining, 3, "the other client's share is unchanged");
}

#[tokio::test(start_paused = true)]
async fn lost_policy_follows_its_fallback_and_a_misspelled_one_stays_an_error() {
    let window = || AlgorithmDef::FixedWindow { limit: 1, window: Micros(3_600_000_000) };
    let open = || fake::with_fallback("open", window(), OnUnavailable::FailOpen);
    let closed = || fake::with_fallback("closed", window(), OnUnavailable::FailClosed);
    let (unknown, unavailable) = (Err(ErrorKind::UnknownPolicy), Err(ErrorKind::Unavailable));
    let (fake, other) = (Fake::new(1), Fake::new(1));
    fake.apply_defs(vec![open(), closed()]);
    other.set_cluster(7);
    let wire = FaultyWire::new(&fake, Faults::default());
    let client = fake.builder().connect_over(wire.clone(), 1).await.unwrap();
    let outcomes = || {
        let checks = [client.check("open", "k"), client.check("closed", "k")];
        let checks = checks.into_iter().chain([client.check("opne", "k").on_unavailable(Fallback::FailOpen)]);
        futures::future::join_all(
            checks.map(|check| async { check.await.map(|it| it.decided_by).map_err(|it| it.kind()) }),
        )
    };
    wire.faults().other_cluster = Some((fake::Nodes::clone(&other), 3));
    fake.set_all_down(true);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(outcomes().await, [Ok(DecidedBy::FailOpen), unavailable, unknown]);
    for (policies, of_open) in [(vec![open(), closed()], Ok(DecidedBy::Cluster)), (vec![closed()], unknown)] {
        other.apply_defs(policies);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(outcomes().await, [of_open, Ok(DecidedBy::Cluster), unknown]);
    }
    other.apply_defs(Vec::new());
    sleep(Duration::from_secs(1)).await;
    assert_eq!(outcomes().await, [unknown; 3]);
}
