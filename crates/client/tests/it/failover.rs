//! The client must find a shard's new leader promptly, and must finish its refunds if it is dropped.

use std::time::Duration;

use quorate_client::{Client, limit};
use quorate_proto::v1::ErrorCode;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Fake, FrameOutcome, check_one};

/// Returns a cluster with one shard, and a client with a session on it whose backoffs depend on `seed`.
async fn start(seed: u64) -> (Fake, Client) {
    let fake = Fake::new(1);
    let client = fake.builder().deadline(Duration::from_secs(60)).connect_over(fake.wire(), seed).await.unwrap();
    check_one(&client, "warm").await.unwrap();
    (fake, client)
}

/// Kills the leader, and elects another after `election`. Returns how long a waiting check takes from then on.
async fn delay_after_election(seed: u64, election: Duration, is_published: bool) -> Duration {
    let (fake, client) = start(seed).await;
    fake.set_down(1, true);
    let check = tokio::spawn(async move { check_one(&client, "a").await });
    sleep(election).await;
    fake.elect(1, 2);
    if is_published {
        fake.publish();
    }
    let elected = Instant::now();
    assert!(check.await.unwrap().unwrap());
    assert_eq!(fake.used("plenty", "a"), 1);
    elected.elapsed()
}

#[tokio::test(start_paused = true)]
async fn new_leader_in_the_topology_ends_the_backoff() {
    for seed in 0..30 {
        let delay = delay_after_election(seed, Duration::from_secs(5), true).await;
        assert!(delay <= Duration::from_millis(2), "seed {seed}: {delay:?}");
    }
}

/// The watched node knows the leaders only of the shards that it has a replica of.
#[tokio::test(start_paused = true)]
async fn new_leader_that_the_topology_does_not_name_is_found_within_80_ms() {
    for seed in 0..30 {
        let delay = delay_after_election(seed, Duration::from_millis(900), false).await;
        assert!(delay <= Duration::from_millis(82), "seed {seed}: {delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_grows_to_its_maximum_if_no_leader_is_elected() {
    let (fake, client) = start(1).await;
    fake.elect(1, 0);
    tokio::spawn(async move { check_one(&client, "a").await });
    sleep(Duration::from_secs(5)).await;
    let before = fake.frames().len();
    sleep(Duration::from_secs(10)).await;
    // The mean backoff is 125 ms.
    let sent = fake.frames().len() - before;
    assert!((60..=100).contains(&sent), "{sent} frames in ten seconds");
}

#[tokio::test(start_paused = true)]
async fn frames_that_fail_together_back_off_once() {
    for seed in 0..4 {
        let (fake, client) = start(seed).await;
        fake.script([FrameOutcome::Refused(ErrorCode::Unknown); 3]);
        let began = Instant::now();
        // The checks fill three frames.
        let checks = (0..3 * quorate_core::caps::COMMANDS_PER_FRAME).map(|key| limit("plenty", key.to_string()));
        assert!(client.check_many(checks).await.into_iter().all(|result| result.unwrap().allowed));
        assert!(began.elapsed() <= Duration::from_millis(6), "seed {seed}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_client_finishes_its_refunds_before_it_closes() {
    let (fake, client) = start(1).await;
    fake.script([FrameOutcome::AnsweredLate(Duration::from_millis(1_200))]);
    assert!(timeout(Duration::from_millis(10), client.reserve("ten", "alice").cost(3)).await.is_err());
    drop(client);
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!((fake.used("ten", "alice"), fake.sessions()), (3, 1));
    sleep(Duration::from_millis(200)).await;
    assert_eq!((fake.used("ten", "alice"), fake.sessions()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn client_leaves_nodes_that_execute_nothing_although_their_streams_are_alive() {
    let errors = [None, Some(ErrorCode::Deadline), Some(ErrorCode::Overloaded), Some(ErrorCode::Unknown)];
    for (error, deadline_ms) in errors.into_iter().flat_map(|error| [(error, 50), (error, 60_000)]) {
        // A second stuck node adds the timeout of its silent stream, and a doubled timeout.
        for (leader, bound) in [(2, 3), (3, 9)] {
            let fake = Fake::new(2);
            let (key, other) = fake.keys_on_different_shards();
            (1..=2).for_each(|shard| fake.elect(shard, 1));
            fake.publish();
            let builder = fake.builder().deadline(Duration::from_millis(deadline_ms));
            let client = builder.connect_over(fake.wire(), 1).await.unwrap();
            check_one(&client, &key).await.unwrap();
            (1..leader).for_each(|node| fake.set_stuck(node, fake.shard_of(&key), error));
            fake.elect(fake.shard_of(&key), leader);
            let recovered = async {
                while check_one(&client, &key).await.is_err() {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            let other_shard = async {
                for _ in 0..10 * bound {
                    check_one(&client, &other).await.ok();
                    sleep(Duration::from_millis(100)).await;
                }
            };
            tokio::select! {
                () = recovered => assert_eq!(fake.used("plenty", &key), 2),
                () = other_shard => panic!("node {leader} is not found after {error:?}, deadline {deadline_ms} ms"),
            }
        }
    }
}
