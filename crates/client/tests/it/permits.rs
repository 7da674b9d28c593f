//! Tests the permits of concurrency limits: renewal, release, loss and cancellation.

use std::future::IntoFuture as _;
use std::time::Duration;

use quorate_client::{Client, DecidedBy, ErrorKind, Fallback, limit};
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Fake, FrameOutcome};

const POLICIES: &str = r#"
[[policy]]
name = "jobs"
algorithm = "concurrency"
limit = 2
ttl = "30s"
[[policy]]
name = "daily"
algorithm = "fixed_window"
limit = 10
window = "1d"
"#;

const TTL: Duration = Duration::from_secs(30);
const MOMENT: Duration = Duration::from_millis(10);

async fn start() -> (Fake, Client) {
    let fake = Fake::with_toml(3, POLICIES);
    let client = fake.connect().await;
    (fake, client)
}

#[tokio::test(start_paused = true)]
async fn lone_caller_is_not_denied_by_the_permit_that_it_has_dropped() {
    let (_fake, client) = start().await;
    for round in 0..20 {
        let permit = client.permit_all([limit("jobs", "acme").cost(2), limit("daily", format!("k{round}"))]).await;
        assert!(permit.unwrap().is_held(), "round {round}");
        assert!(client.permit("jobs", "acme").cost(2).await.unwrap().is_held(), "round {round}");
    }
    let _held = client.permit("jobs", "acme").await.unwrap();
    drop(client.permit("jobs", "acme").await.unwrap());
    assert!(!client.permit("jobs", "acme").cost(2).await.unwrap().allowed());
    assert!(!client.permit("daily", "acme").await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn permit_outlives_its_ttl_and_is_released_on_drop() {
    let (fake, client) = start().await;
    let other = fake.connect().await;
    let (one, two) = (client.permit("jobs", "acme").await.unwrap(), client.permit("jobs", "acme").await.unwrap());
    sleep(TTL * 4).await;
    assert!(one.allowed() && !one.is_lost() && !two.is_lost());
    assert!(!other.permit("jobs", "acme").await.unwrap().allowed());

    drop(one);
    sleep(MOMENT).await;
    let third = other.permit("jobs", "acme").await.unwrap();
    assert!(third.allowed(), "a denial by a concurrency limit is not cached");
    assert_eq!((two.release().await.unwrap(), fake.used("jobs", "acme")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn plain_check_takes_a_permit_that_expires_unless_it_is_renewed() {
    let (fake, client) = start().await;
    let charge = client.check("jobs", "acme").await.unwrap().take_charge().unwrap();
    sleep(TTL - MOMENT).await;
    assert_eq!(client.renew(&charge).await.unwrap(), 1);
    sleep(TTL - MOMENT).await;
    assert_eq!(fake.used("jobs", "acme"), 1);
    sleep(MOMENT).await;
    assert_eq!((client.renew(&charge).await.unwrap(), fake.used("jobs", "acme")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn release_leaves_the_rate_limits_of_the_same_check_charged() {
    let (fake, client) = start().await;
    let (one, other) = fake.keys_on_different_shards();
    let limits = [limit("jobs", &one), limit("daily", &one), limit("jobs", &other).cost(2)];
    let permit = client.permit_all(limits).await.unwrap();
    sleep(TTL * 2).await;
    assert_eq!([fake.used("jobs", &one), fake.used("jobs", &other)], [1, 2]);
    assert_eq!(permit.release().await.unwrap(), 2);
    assert_eq!([fake.used("jobs", &one), fake.used("jobs", &other), fake.used("daily", &one)], [0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn permit_survives_a_short_outage_and_is_lost_before_it_expires_in_a_long_one() {
    let (fake, client) = start().await;
    let permit = client.permit("jobs", "acme").await.unwrap();
    fake.set_all_down(true);
    sleep(TTL / 2).await;
    fake.set_all_down(false);
    sleep(TTL).await;
    assert!(!permit.is_lost());

    fake.set_all_down(true);
    timeout(TTL, permit.lost()).await.unwrap();
    assert!(permit.is_lost());
    assert_eq!(fake.used("jobs", "acme"), 1, "the holder learns it while the permit still counts");
}

#[tokio::test(start_paused = true)]
async fn permit_follows_a_lowered_ttl_and_is_lost_after_a_reset() {
    let (fake, client) = start().await;
    let permit = client.permit("jobs", "acme").await.unwrap();
    fake.apply_toml(&POLICIES.replace("30s", "3s"));
    sleep(TTL).await;
    assert_eq!((permit.is_lost(), fake.used("jobs", "acme")), (false, 1));

    client.reset("jobs", "acme").await.unwrap();
    let newer = client.permit("jobs", "acme").await.unwrap();
    timeout(Duration::from_secs(2), permit.lost()).await.unwrap();
    assert_eq!((permit.release().await.unwrap(), newer.is_lost(), fake.used("jobs", "acme")), (0, false, 1));
}

#[tokio::test(start_paused = true)]
async fn permit_that_is_granted_after_a_timeout_or_a_cancellation_is_released() {
    let (fake, client) = start().await;
    let late = FrameOutcome::AnsweredLate(Duration::from_millis(300));
    fake.script([late]);
    let error = client.permit("jobs", "acme").deadline(MOMENT * 5).await.unwrap_err();
    assert_eq!((error.kind(), fake.used("jobs", "acme")), (ErrorKind::Deadline, 1));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fake.used("jobs", "acme"), 0);

    fake.script([late]);
    timeout(MOMENT, client.permit("jobs", "acme").into_future()).await.unwrap_err();
    assert_eq!(fake.used("jobs", "acme"), 1);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(fake.used("jobs", "acme"), 0);
}

#[tokio::test(start_paused = true)]
async fn waiting_gets_a_released_permit_long_before_it_would_expire() {
    let (fake, client) = start().await;
    let held = fake.connect().await.permit("jobs", "acme").cost(2).await.unwrap();
    let (start, second) = (Instant::now(), Duration::from_secs(1));
    assert!(!client.permit("jobs", "acme").wait(second).await.unwrap().allowed());
    assert!((second..second + MOMENT).contains(&start.elapsed()), "{:?}", start.elapsed());
    assert!(!client.permit("jobs", "acme").cost(3).wait(second).await.unwrap().allowed());
    assert!(start.elapsed() < second + MOMENT, "a cost that can never be granted is denied at once");

    let release = async {
        sleep(second).await;
        drop(held);
    };
    let (permit, ()) = tokio::join!(client.permit("jobs", "acme").wait(second * 5).into_future(), release);
    assert!(permit.unwrap().allowed() && start.elapsed() < second * 5 / 2);
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_waits_for_any_number_of_dropped_permits() {
    let fake = Fake::with_toml(1, &POLICIES.replace("limit = 2", "limit = 2000"));
    let client = fake.connect().await;
    let permits = futures::future::join_all((0..1_500).map(|_| client.permit("jobs", "acme").into_future())).await;
    assert_eq!(fake.used("jobs", "acme"), 1_500);
    drop(permits);
    client.close().await;
    assert_eq!(fake.used("jobs", "acme"), 0);
}

#[tokio::test(start_paused = true)]
async fn local_permit_is_renewed_and_released_within_the_share() {
    let (fake, client) = start().await;
    fake.set_live_clients(2);
    sleep(TTL).await;
    fake.set_all_down(true);
    let take = async || client.permit("jobs", "acme").on_unavailable(Fallback::Local).await.unwrap();
    let permit = take().await;
    assert_eq!((permit.allowed(), permit.decision().decided_by), (true, DecidedBy::Local));
    sleep(TTL * 2).await;
    assert!(!permit.is_lost() && !take().await.allowed());
    assert_eq!(permit.release().await.unwrap(), 1);
    assert!(take().await.allowed());
}

#[tokio::test(start_paused = true)]
async fn wait_for_permits_on_two_shards_ends_with_both() {
    let (fake, client) = start().await;
    let (one, other) = fake.keys_on_different_shards();
    let taken = client.permit("jobs", &other).cost(2).await.unwrap();
    let waiting = client.permit_all([limit("jobs", &one), limit("jobs", &other)]).wait(TTL * 4);
    let release = async {
        sleep(TTL / 2).await;
        taken.release().await.unwrap()
    };
    let (permit, released) = tokio::join!(waiting.into_future(), release);
    let permit = permit.unwrap();
    assert_eq!((released, permit.allowed(), fake.used("jobs", &one), fake.used("jobs", &other)), (1, true, 1, 1));
    assert_eq!((permit.release().await.unwrap(), fake.used("jobs", &one), fake.used("jobs", &other)), (2, 0, 0));
}
