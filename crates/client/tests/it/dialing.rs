//! Tests connecting if endpoints are silent or slow, on tokio's paused clock.

use std::time::Duration;

use quorate_client::{ClientBuilder, ErrorKind};
use tokio::time::{Instant, sleep};

use crate::fake::{Fake, check_one};
use crate::wire::{Faults, FaultyWire};

const SECOND: Duration = Duration::from_secs(1);

fn within(fake: &Fake, timeout: Duration) -> ClientBuilder {
    fake.builder().connect_timeout(timeout).deadline(timeout)
}

#[tokio::test(start_paused = true)]
async fn silent_endpoints_do_not_use_up_the_connect_timeout() {
    for (timeout, latest) in [(SECOND, SECOND / 5), (Duration::from_millis(60), Duration::from_millis(20))] {
        // The seed selects the first endpoint.
        for seed in 0..12 {
            let fake = Fake::new(1);
            fake.stall_connections(2);
            fake.set_hung(3);
            let started = Instant::now();
            let client = within(&fake, timeout).connect_over(fake.wire(), seed).await.unwrap();
            assert!(started.elapsed() <= latest, "seed {seed}: {:?}", started.elapsed());
            assert!(check_one(&client, "a").await.unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_dials_succeed_within_the_connect_timeout() {
    let fake = Fake::new(1);
    let faults = Faults { dial_delays: [6 * SECOND; 3], ..Faults::default() };
    let (wire, started) = (FaultyWire::new(&fake, faults), Instant::now());
    let client = within(&fake, 8 * SECOND).connect_over(wire, 1).await.unwrap();
    assert_eq!(started.elapsed(), 6 * SECOND);
    assert!(check_one(&client, "a").await.unwrap(), "the connection to the leader gets the same time");
}

#[tokio::test(start_paused = true)]
async fn connect_error_names_an_unfinished_lookup() {
    let fake = Fake::new(1);
    let faults = Faults { dial_delays: [60 * SECOND; 3], is_resolving: true, ..Faults::default() };
    let (wire, started) = (FaultyWire::new(&fake, faults), Instant::now());
    let error = within(&fake, SECOND / 2).connect_over(wire, 1).await.unwrap_err();
    assert_eq!((error.kind(), started.elapsed()), (ErrorKind::Unavailable, SECOND / 2));
    assert!(error.to_string().contains("node-2:7600: the name lookup has not finished"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn client_follows_a_replaced_cluster_although_a_node_is_silent() {
    let fake = Fake::new(1);
    let dial_delays = [Duration::ZERO, Duration::ZERO, 3_600 * SECOND];
    let wire = FaultyWire::new(&fake, Faults { dial_delays, ..Faults::default() });
    let client = fake.builder().connect_over(wire, 1).await.unwrap();
    fake.set_cluster(7);
    (1..=2).for_each(|node| fake.cut(node));
    sleep(10 * SECOND).await;
    assert_eq!(client.topology().cluster_id, [7; 16]);
}
