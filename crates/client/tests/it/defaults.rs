//! A client without any setting, in an election and in an outage.

use std::time::Duration;

use quorate_client::{Client, DecidedBy, ErrorKind, limit};
use tokio::time::{Instant, sleep};

use crate::fake::{Fake, FrameOutcome, Nodes};

const POLICIES: &str = "policy = [
    { name = 'closed', algorithm = 'fixed_window', limit = 1000, window = '366d' },
    { name = 'open', algorithm = 'fixed_window', limit = 1000, window = '366d', on_unavailable = 'fail_open' },
    { name = 'billed', algorithm = 'fixed_window', limit = 1000, window = '366d', record_usage = true },
]";
const SECOND: Duration = Duration::from_secs(1);

async fn start() -> (Fake, Client) {
    let fake = Fake::with_toml(1, POLICIES);
    let client = Client::builder().endpoints(Nodes::endpoints()).connect_over(fake.wire(), 1).await.unwrap();
    assert!(client.check("closed", "warm").await.unwrap().allowed);
    (fake, client)
}

/// Returns the output of `call`, and the milliseconds that it has taken.
async fn timed<T>(call: impl IntoFuture<Output = T>) -> (T, u128) {
    let began = Instant::now();
    (call.await, began.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn check_that_fails_closed_outwaits_an_election_although_others_have_opened_the_breaker() {
    let (fake, client) = start().await;
    fake.set_leaderless(true);
    let fall_back = async |number| {
        sleep(number * SECOND / 20).await;
        let (open, waited) = timed(client.check("open", "k")).await;
        assert!(open.unwrap().decided_by == DecidedBy::FailOpen && (990..=1000).contains(&waited), "{waited}");
    };
    futures::future::join_all((0..20).map(fall_back)).await;
    assert_eq!(timed(client.check("open", "k")).await.1, 0);
    let elect = async {
        sleep(SECOND / 2).await;
        fake.set_leaderless(false);
    };
    let (one, mixed, many, reserved, ()) = tokio::join!(
        client.check("closed", "k"),
        client.check_all([limit("open", "j"), limit("closed", "j")]),
        client.check_many([limit("closed", "m"), limit("open", "m")]).into_future(),
        client.reserve("closed", "r").into_future(),
        elect
    );
    assert_eq!([one, mixed].map(|it| it.unwrap().decided_by), [DecidedBy::Cluster; 2]);
    let many = Vec::from_iter(many.into_iter().map(|it| it.unwrap().decided_by));
    assert_eq!(many, [DecidedBy::Cluster, DecidedBy::FailOpen]);
    assert!(reserved.is_ok());
}

#[tokio::test(start_paused = true)]
async fn checks_fail_at_once_after_three_seconds_of_silence_until_the_cluster_is_back() {
    let (fake, client) = start().await;
    fake.set_all_down(true);
    let (first, waited) = timed(client.check("closed", "k")).await;
    assert_eq!((first.unwrap_err().kind(), waited), (ErrorKind::Unavailable, 2_998));
    for check in [client.check("closed", "k"), client.check("billed", "k").request_id("order-1")] {
        let (later, waited) = timed(check).await;
        assert!(later.unwrap_err().kind().is_unavailable() && waited == 0, "{waited}");
    }
    fake.set_all_down(false);
    sleep(SECOND).await;
    assert!(client.check("closed", "k").await.unwrap().allowed);
}

#[tokio::test(start_paused = true)]
async fn cluster_that_stays_slower_than_a_second_has_an_outage() {
    for (latency_ms, is_outage) in [(900, false), (1_500, true)] {
        let (fake, client) = start().await;
        fake.set_slow(Duration::from_millis(latency_ms));
        for _ in 0..4 {
            drop(client.check("closed", "k").await);
        }
        let (result, waited) = timed(client.check("closed", "k")).await;
        assert_eq!((result.is_err(), waited == 0), (is_outage, is_outage), "{latency_ms}");
        fake.set_slow(Duration::ZERO);
        sleep(5 * SECOND).await;
        assert!(client.check("closed", "k").await.unwrap().allowed);
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_shard_is_not_asked_again() {
    let (fake, client) = start().await;
    fake.set_overloaded(fake.shard_of("k"));
    let (result, waited) = timed(client.check("closed", "k")).await;
    assert_eq!((result.unwrap_err().kind(), waited), (ErrorKind::Overloaded, 0));
}

#[tokio::test(start_paused = true)]
async fn late_grant_of_a_billed_limit_is_refunded() {
    for (policy, used) in [("billed", 0), ("closed", 1)] {
        let (fake, client) = start().await;
        fake.script([FrameOutcome::AnsweredLate(SECOND / 5)]);
        assert!(client.check(policy, "k").deadline(SECOND / 20).await.unwrap_err().may_have_charged());
        sleep(SECOND).await;
        assert_eq!(fake.used(policy, "k"), used, "{policy}");
    }
}
