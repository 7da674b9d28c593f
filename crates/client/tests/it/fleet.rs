//! The connections that many clients open when their cluster pauses or fails over.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::Client;
use tokio::time::{Instant, sleep};

use crate::fake::{Fake, check_one};
use crate::wire::{Faults, FaultyWire};

const CLIENTS: usize = 30;

async fn check_all(clients: &[Client]) {
    for result in join_all(clients.iter().map(|client| check_one(client, "a"))).await {
        assert!(result.unwrap());
    }
}

/// Returns a cluster whose one shard node 1 leads, and clients that have used it a while ago.
async fn start() -> (Fake, Arc<FaultyWire>, Vec<Client>) {
    let fake = Fake::new(1);
    fake.elect(1, 1);
    fake.publish();
    let (wire, mut clients) = (FaultyWire::new(&fake, Faults::default()), Vec::new());
    for seed in 0..CLIENTS as u64 {
        clients.push(fake.builder().deadline(Duration::from_secs(3)).connect_over(wire.clone(), seed).await.unwrap());
    }
    check_all(&clients).await;
    assert_eq!(wire.dials(), 2 * CLIENTS, "a client starts with its watch and a stream to the leader");
    sleep(Duration::from_secs(6)).await;
    assert_eq!(wire.dials(), 4 * CLIENTS, "it then connects to the followers");
    (fake, wire, clients)
}

#[tokio::test(start_paused = true)]
async fn pause_that_causes_no_election_makes_no_client_dial() {
    let (fake, wire, clients) = start().await;
    fake.set_slow(Duration::from_millis(540));
    check_all(&clients).await;
    assert_eq!(wire.dials(), 4 * CLIENTS);
}

#[tokio::test(start_paused = true)]
async fn failover_waits_for_no_connection() {
    let (fake, wire, clients) = start().await;
    wire.faults().dial_delays = [Duration::from_secs(2); 3];
    fake.set_down(1, true);
    fake.elect(1, 2);
    fake.publish();
    let start = Instant::now();
    check_all(&clients).await;
    assert!(start.elapsed() < Duration::from_millis(50), "{:?}", start.elapsed());
}
