//! Tests the circuit breaker: during an outage checks soon fail without waiting, and recovery causes no retry storm.

use std::convert::Infallible;
use std::time::Duration;

use futures::FutureExt as _;
use http::{Request, Response};
use quorate_client::identity::Everyone;
use quorate_client::layer::RateLimitLayer;
use quorate_client::testing::FakeCluster;
use quorate_client::{Client, DecidedBy, ErrorKind, Fallback, limit};
use quorate_proto::v1;
use quorate_proto::v1::ErrorCode;
use std::future::IntoFuture as _;
use tokio::time::{Instant, sleep};
use tower::{Layer as _, ServiceExt as _};

use crate::fake::{Fake, FrameOutcome, assert_yields, check_one};

const DEADLINE: Duration = Duration::from_millis(50);
/// The interval between generated requests. It is much shorter than the deadline, so some request is in flight
/// at all times until the breaker opens.
const PACE: Duration = Duration::from_millis(5);

async fn start(shards: u32) -> (Fake, Client) {
    let fake = Fake::new(shards);
    let client = fake.builder().deadline(DEADLINE).connect_over(fake.wire(), 1).await.unwrap();
    for i in 0..8 * shards {
        check_one(&client, &i.to_string()).await.unwrap();
    }
    (fake, client)
}

/// Sends checks for the given duration, each in its own task. Returns each check's latency and whether it got a
/// decision.
async fn traffic(client: &Client, span: Duration) -> Vec<(Duration, bool)> {
    traffic_of(client, span, |client, key| async move { check_one(&client, &key).await.is_ok() }).await
}

/// Like `traffic`, but sends whichever call `ask` makes for a key.
async fn traffic_of<F>(client: &Client, span: Duration, ask: impl Fn(Client, String) -> F) -> Vec<(Duration, bool)>
where
    F: Future<Output = bool> + Send + 'static,
{
    let until = Instant::now() + span;
    let mut checks = Vec::new();
    while Instant::now() < until {
        let asked = ask(client.clone(), format!("{:?}", Instant::now()));
        checks.push(tokio::spawn(async move {
            let before = Instant::now();
            let answered = asked.await;
            (before.elapsed(), answered)
        }));
        sleep(PACE).await;
    }
    let mut all = Vec::with_capacity(checks.len());
    for check in checks {
        all.push(check.await.unwrap());
    }
    all
}

/// Like `traffic`, but sends HTTP requests through a layer with the given deadline. The flag says whether the response
/// was a success.
async fn requests(client: &Client, deadline: Duration, span: Duration) -> Vec<(Duration, bool)> {
    let layer = RateLimitLayer::new(client.clone(), "plenty").key(Everyone).deadline(deadline);
    // An async closure here can crash the incremental builds of rustc 1.95.
    let handler = |_: Request<()>| std::future::ready(Ok::<_, Infallible>(Response::new(())));
    let service = layer.layer(tower::service_fn(handler));
    let ask = |_: Client, _: String| {
        let answer = service.clone().oneshot(Request::new(()));
        answer.map(|response| response.unwrap().status().is_success())
    };
    traffic_of(client, span, ask).await
}

/// Asserts that no call exceeded the client's deadline, and that only the calls of about the first 160 ms waited at
/// all.
fn assert_fails_fast(asked: &[(Duration, bool)]) {
    assert!(asked.iter().all(|(took, _)| *took <= DEADLINE));
    let waited = asked.iter().filter(|(took, _)| *took > Duration::ZERO).count();
    let first = Duration::from_millis(160).as_millis() / PACE.as_millis();
    assert!(waited as u128 <= first, "{waited} of {} waited", asked.len());
    assert!(asked.iter().rev().take(1_900).all(|(took, _)| took.is_zero()));
}

/// Returns the error of a check that fails immediately, or `None` if the check would wait.
fn immediate_error(client: &Client, key: &str) -> Option<quorate_client::Error> {
    client.check("ten", key).into_future().now_or_never().map(|result| result.unwrap_err())
}

#[tokio::test(start_paused = true)]
async fn checks_fail_fast_shortly_after_an_outage_begins() {
    let (fake, client) = start(1).await;
    fake.set_all_down(true);
    let dead = traffic(&client, Duration::from_secs(10)).await;
    assert!(dead.iter().all(|(_, answered)| !answered));
    assert_fails_fast(&dead);

    let error = immediate_error(&client, "a").unwrap();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, false));
    assert!(error.to_string().contains("connection refused"), "the error names the cause: {error}");
}

#[tokio::test(start_paused = true)]
async fn calls_rejected_by_an_open_breaker_yield_to_other_tasks() {
    let (fake, client) = start(1).await;
    fake.set_all_down(true);
    traffic(&client, Duration::from_secs(1)).await;
    assert!(immediate_error(&client, "a").is_some());
    let is_refused = |error: quorate_client::Error| assert!(error.kind().is_transient(), "{error}");
    assert_yields(async || is_refused(client.reserve("ten", "a").await.unwrap_err())).await;
    assert_yields(async || {
        client.check_many([limit("ten", "a")]).await.into_iter().for_each(|one| is_refused(one.unwrap_err()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn fail_open_acquires_wait_no_longer_than_checks() {
    let faults: [fn(&Fake); 3] = [
        |fake| fake.set_all_down(true),
        |fake| (1..=3).for_each(|node| fake.set_hung(node)),
        |fake| fake.set_slow(DEADLINE + Duration::from_millis(10)),
    ];
    for fault in faults {
        let (fake, client) = start(1).await;
        fault(&fake);
        let turns = traffic_of(&client, Duration::from_secs(10), |client, key| async move {
            let turn = client.acquire("plenty", key).on_unavailable(Fallback::FailOpen).await.unwrap();
            turn.decided_by == DecidedBy::FailOpen
        })
        .await;
        assert!(turns.iter().all(|(_, granted)| *granted));
        assert_fails_fast(&turns);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_calls_that_meet_their_own_deadline_do_not_open_the_breaker() {
    let (fake, client) = start(3).await;
    fake.set_slow(DEADLINE + Duration::from_millis(10));
    let keys = || (0..40).map(|i| i.to_string());
    for key in keys() {
        let both = [limit("plenty", key.clone()), limit("plenty", "all")];
        assert!(client.check_all(both).deadline(4 * DEADLINE).await.unwrap().allowed);
        assert!(client.acquire("plenty", key).await.unwrap().allowed);
    }
    assert!(keys().all(|key| immediate_error(&client, &key).is_none()));
}

#[tokio::test(start_paused = true)]
async fn breaker_closes_within_two_seconds_of_recovery() {
    let (fake, client) = start(3).await;
    for away in [1, 7, 60] {
        fake.set_all_down(true);
        traffic(&client, Duration::from_secs(away)).await;
        fake.set_all_down(false);
        let back = Instant::now();
        let mut seen = traffic(&client, Duration::from_secs(2)).await;
        let last = seen.split_off(seen.len() - 10);
        assert!(
            last.iter().all(|(_, answered)| *answered),
            "checks still fail {:?} after the end of a {away} s outage",
            back.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_causes_no_retry_storm() {
    let fake = Fake::new(4);
    let mut clients = Vec::new();
    for seed in 0..20 {
        let client = fake.builder().deadline(DEADLINE).connect_over(fake.wire(), seed).await.unwrap();
        for i in 0..40 {
            check_one(&client, &i.to_string()).await.unwrap();
        }
        clients.push(client);
    }
    fake.set_all_down(true);
    futures::future::join_all(clients.iter().map(|client| traffic(client, Duration::from_secs(20)))).await;
    let before = fake.frames().len();
    assert!(clients.iter().all(|client| immediate_error(client, "a").is_some()));
    fake.set_all_down(false);
    // No checks are made here, so every frame is background traffic of the clients.
    sleep(Duration::from_secs(2)).await;
    let frames = fake.frames().split_off(before);
    let pairs = clients.len() * 4;
    assert!(
        frames.len() >= pairs && frames.len() <= 3 * pairs,
        "{} frames for {pairs} client-shard pairs",
        frames.len()
    );
    assert!(frames.iter().all(|frame| frame.keys.is_empty()), "no failed check is resent");
    let first = frames.len();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(fake.frames().len() - before, first, "the probes stop after recovery");
    for client in &clients {
        assert!(check_one(client, "again").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn probes_of_a_hung_shard_are_infrequent() {
    let (fake, client) = start(1).await;
    let before = fake.frames().len();
    fake.set_hung(1);
    traffic(&client, Duration::from_secs(10)).await;
    let probes = |frames: Vec<v1::Frame>| frames.into_iter().filter(|frame| frame.keys.is_empty()).count();
    let sent = probes(fake.frames().split_off(before));
    assert!((5..=60).contains(&sent), "{sent} probes in ten seconds");
}

#[tokio::test(start_paused = true)]
async fn breaker_stays_open_until_a_slow_shard_responds_in_time() {
    let (fake, client) = start(1).await;
    let late = FrameOutcome::AnsweredLate(Duration::from_millis(200));
    fake.script(std::iter::repeat_n(late, 100_000));
    traffic(&client, Duration::from_millis(400)).await;
    // The script does not apply to probes, which have no session, so they succeed and close the breaker again. Delay
    // them too.
    fake.set_slow(Duration::from_millis(200));
    traffic(&client, Duration::from_secs(1)).await;
    let slow = traffic(&client, Duration::from_secs(5)).await;
    assert!(
        slow.iter().all(|(took, answered)| took.is_zero() && !answered),
        "late probe responses keep the breaker open"
    );
    fake.set_slow(Duration::ZERO);
    fake.script([]);
    let mut healthy = traffic(&client, Duration::from_secs(2)).await;
    assert!(healthy.split_off(healthy.len() - 100).iter().all(|(_, answered)| *answered));
}

#[tokio::test(start_paused = true)]
async fn breaker_stays_mostly_open_for_a_flapping_shard() {
    let (fake, client) = start(1).await;
    let flaps = tokio::spawn({
        let fake = fake.clone();
        async move {
            loop {
                fake.hold();
                sleep(4 * DEADLINE).await;
                fake.release();
                sleep(DEADLINE / 2).await;
            }
        }
    });
    traffic(&client, Duration::from_secs(1)).await;
    let asked = traffic(&client, Duration::from_secs(9)).await;
    let waited = asked.iter().filter(|(took, _)| !took.is_zero()).count();
    assert!(waited * 10 <= asked.len(), "{waited} of {} waited", asked.len());

    flaps.abort();
    fake.release();
    let mut healthy = traffic(&client, Duration::from_secs(2)).await;
    assert!(
        healthy.split_off(healthy.len() - 100).iter().all(|(_, answered)| *answered),
        "the breaker closes once the shard is stable"
    );
}

#[tokio::test(start_paused = true)]
async fn leaderless_shard_does_not_open_the_breakers_of_other_shards() {
    let (fake, client) = start(3).await;
    let key = |shard| (0..).map(|i| format!("k{i}")).find(|key| fake.shard_of(key) == shard).unwrap();
    fake.elect(1, 0);
    let (leaderless, healthy) = (key(1), key(2));
    for _ in 0..40 {
        let _ = check_one(&client, &leaderless).await;
        assert!(check_one(&client, &healthy).await.unwrap());
    }
    let error = immediate_error(&client, &leaderless).unwrap();
    assert_eq!(error.kind(), ErrorKind::NoLeader, "{error}");
    assert!(check_one(&client, &healthy).await.unwrap());
    fake.elect(1, 2);
    fake.publish();
    sleep(Duration::from_secs(1)).await;
    assert!(check_one(&client, &leaderless).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn one_late_frame_does_not_open_the_breaker() {
    let (fake, client) = start(1).await;
    fake.script([FrameOutcome::Delayed(Duration::from_millis(90))]);
    let results = client.check_many((0..1_000).map(|i| quorate_client::limit("ten", i.to_string()))).await;
    assert!(results.iter().all(|result| result.is_err()));
    assert!(immediate_error(&client, "a").is_none());
    sleep(Duration::from_millis(100)).await;
    assert!(check_one(&client, "a").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn overload_rejections_are_not_retried_and_do_not_open_the_breaker() {
    let (fake, client) = start(1).await;
    fake.script(std::iter::repeat_n(FrameOutcome::Refused(ErrorCode::Overloaded), 10_000));
    let before = fake.frames().len();
    let refused = traffic(&client, Duration::from_secs(1)).await;
    assert!(refused.iter().all(|(took, answered)| took.is_zero() && !answered), "{refused:?}");
    let sent = fake.frames().len() - before;
    assert!(sent <= refused.len(), "rejected checks are not retried: {sent} frames for {} checks", refused.len());
    fake.script([]);
    assert!(check_one(&client, "a").await.unwrap(), "overload rejections do not open the breaker");
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_zero_deadline_do_not_open_the_breaker() {
    let (fake, client) = start(1).await;
    fake.set_slow(Duration::from_millis(20));
    let short_deadline = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                client.check("plenty", "hurried").deadline(Duration::ZERO).await.unwrap_err();
                sleep(Duration::from_millis(2)).await;
            }
        }
    });
    for i in 0..30_u64 {
        sleep(Duration::from_millis(97 + 13 * (i % 7))).await;
        assert!(check_one(&client, "calm").await.unwrap(), "{i}");
    }
    short_deadline.abort();
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_short_deadline_do_not_open_the_breaker_for_others() {
    let (fake, client) = start(1).await;
    fake.set_slow(DEADLINE / 2);
    let short_deadline = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                let client = client.clone();
                tokio::spawn(async move {
                    client.check("plenty", "hurried").deadline(Duration::from_millis(20)).await.unwrap_err()
                });
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    for i in 0..30_u64 {
        sleep(Duration::from_millis(97 + 13 * (i % 7))).await;
        assert!(check_one(&client, "calm").await.unwrap(), "{i}");
    }
    short_deadline.abort();
}

#[tokio::test(start_paused = true)]
async fn calls_with_a_short_deadline_open_the_breaker_during_an_outage() {
    let fake = Fake::new(1);
    let client = fake.builder().deadline(5 * DEADLINE).connect_over(fake.wire(), 1).await.unwrap();
    check_one(&client, "a").await.unwrap();
    fake.set_all_down(true);
    for key in 0..6 {
        client.check("ten", key.to_string()).deadline(2 * DEADLINE).await.unwrap_err();
    }
    assert!(immediate_error(&client, "a").is_some());
}

#[tokio::test(start_paused = true)]
async fn layer_with_a_long_deadline_fails_fast_shortly_after_an_outage_begins() {
    let (fake, client) = start(1).await;
    fake.set_all_down(true);
    let dead = requests(&client, 5 * DEADLINE, Duration::from_secs(10)).await;
    assert!(dead.iter().all(|(took, served)| *took <= 5 * DEADLINE && !served));
    // Only the requests that arrive within about two deadlines of the start of the outage wait.
    let waited = dead.iter().filter(|(took, _)| !took.is_zero()).count();
    assert!(waited < 110, "{waited} of {} waited", dead.len());

    // Responses that miss the client's deadline still meet the layer's.
    fake.set_all_down(false);
    fake.set_slow(DEADLINE + Duration::from_millis(10));
    let mut slow = requests(&client, 5 * DEADLINE, Duration::from_secs(3)).await;
    assert!(slow.split_off(slow.len() - 100).iter().all(|(_, served)| *served));
}

#[tokio::test(start_paused = true)]
async fn layer_with_a_long_deadline_is_served_by_a_slow_shard_while_other_calls_time_out() {
    let (fake, client) = start(1).await;
    fake.set_slow(4 * DEADLINE);
    let span = Duration::from_secs(3);
    let (long_deadline, short_deadline) = tokio::join!(requests(&client, 20 * DEADLINE, span), traffic(&client, span));
    assert!(short_deadline.iter().all(|(_, answered)| !answered));
    let served = long_deadline.iter().filter(|(_, served)| *served).count();
    assert_eq!(served, long_deadline.len());
}

#[tokio::test(start_paused = true)]
async fn a_client_closes_while_its_breaker_is_open() {
    let (fake, client) = start(1).await;
    fake.set_all_down(true);
    traffic(&client, Duration::from_secs(1)).await;
    let before = Instant::now();
    client.close().await;
    assert!(before.elapsed() <= Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn one_long_timeout_opens_the_breakers_of_all_shards_on_the_silent_nodes() {
    const POLICY: &str = "policy = [{ name = 'p', algorithm = 'fixed_window', limit = 99, window = '1h' }]";
    let cluster = FakeCluster::builder().toml(POLICY).shards(3).build().unwrap();
    let client = cluster.connect_lazily_with(Client::builder().deadline(Duration::from_secs(3))).unwrap();
    assert!(client.check("p", "first").await.unwrap().allowed);

    cluster.hang();
    let release = async {
        sleep(Duration::from_millis(2_500)).await;
        cluster.release();
    };
    let (short, long, ()) = tokio::join!(
        client.check("p", "first").deadline(Duration::from_secs(2)),
        async {
            sleep(Duration::from_millis(2_100)).await;
            client.check("p", "first").await
        },
        release
    );
    assert!(short.is_err() && long.is_ok(), "a shorter deadline must not open the breaker: {long:?}");

    cluster.hang();
    assert!(client.adjust("p", "first", 1).fail_fast().await.is_err());
    let known = Instant::now();
    for key in (0..20).map(|number| number.to_string()) {
        assert!(!client.check("p", &key).await.unwrap_err().may_have_charged());
        assert!(!client.adjust("p", &key, 1).fail_fast().await.unwrap_err().may_have_charged());
    }
    assert_eq!(known.elapsed(), Duration::ZERO);

    let release = async {
        sleep(Duration::from_secs(1)).await;
        cluster.release();
    };
    let adjust = client.adjust("p", "waits", 1).deadline(Duration::from_secs(3));
    let (adjusted, ()) = tokio::join!(adjust.into_future(), release);
    assert_eq!(adjusted.unwrap().used, 1);
    sleep(Duration::from_secs(2)).await;
    for key in (0..20).map(|number| number.to_string()) {
        assert_eq!(client.check("p", &key).await.unwrap().used(), 1);
    }
}
