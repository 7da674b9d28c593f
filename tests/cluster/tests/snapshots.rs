//! Snapshots on real disks: the log is purged, a node that was away for long is sent one, one that lost its own fetches another's.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate_client::{Client, limit};
use quorate_tests::health::agree;
use quorate_tests::operator::{apply, found, yearly};
use quorate_tests::{Cluster, until};

const KEYS: usize = 4_000;

/// Bytes of log that call for a snapshot: the least that can be set.
const FLAGS: [&str; 4] = ["--snapshot-log-bytes", "1048576", "--log-segment-bytes", "1048576"];

async fn charge(client: &Client, rounds: usize) {
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key-{key}")).collect();
    for _ in 0..rounds {
        for keys in keys.chunks(500) {
            let asked = client.check_many(keys.iter().map(|key| limit("yearly", key.as_str())));
            for decision in asked.deadline(Duration::from_secs(60)).await {
                assert!(decision.expect("a decision").allowed);
            }
        }
    }
}

fn snapshots(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.data_directory(node).join("snapshots")).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "snap")).collect();
    paths.sort();
    paths
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_log_no_longer_holds_comes_from_a_snapshot() {
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let admin = found(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("yearly", 1_000_000)).await;
    let client = Client::builder().endpoints(cluster.endpoints()).connect().await.expect("the cluster is reached");
    until("the policy is known", || async { client.peek("yearly", "key-0").await.ok().map(drop) }).await;

    // One is away while the others take snapshots and purge: what it missed is in no log any more.
    cluster.kill(2);
    // The log is purged up to the first of them before a third takes its place.
    let mut rounds = 0;
    let mut first = [None, None];
    let gone = |node: usize, first: &mut Option<PathBuf>| {
        let now = snapshots(&cluster, node);
        *first = first.take().or_else(|| now.first().cloned());
        first.as_ref().is_some_and(|first| !now.contains(first))
    };
    while !(gone(0, &mut first[0]) & gone(1, &mut first[1])) {
        charge(&client, 1).await;
        rounds += 1;
        assert!(rounds < 1_000, "no snapshot after {rounds} rounds of {KEYS} charges");
    }
    charge(&client, 1).await;
    rounds += 1;
    cluster.restart(2);
    let status = agree(&admin).await;
    assert_eq!(status.shards[0].replicas[2].keys, KEYS as u64);
    let bytes: u64 = status.shards[0].replicas.iter().map(|replica| replica.log_bytes).max().expect("three replicas");
    assert!(bytes < 8 << 20, "the log is purged: {bytes} bytes");

    // Its snapshots rot while it is down, all of them.
    let rotten = snapshots(&cluster, 0);
    cluster.kill(0);
    for path in &rotten {
        let mut bytes = fs::read(path).expect("a snapshot can be read");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).expect("a snapshot can be written");
    }
    cluster.restart(0);
    agree(&admin).await;
    assert!(cluster.log(0).contains("the snapshot was fetched"), "{}", cluster.log(0));

    // All of them go on from their snapshots, and every charge is still counted.
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    let seen = client.peek("yearly", "key-7").deadline(Duration::from_secs(60)).await.expect("a peek is answered");
    assert_eq!(seen.remaining, 1_000_000 - rounds as u64);
    agree(&admin).await;
}
