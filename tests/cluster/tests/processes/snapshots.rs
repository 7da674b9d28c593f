//! Snapshots on real disks: the log is compacted, a lagging node receives a snapshot, and a node with corrupt snapshots
//! fetches one.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate_client::{Client, limit};
use quorate_node::internals::log::SegmentId;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::agree;
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::wait::until;

const KEYS: usize = 4_000;

/// The smallest allowed snapshot threshold and log segment size.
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
async fn snapshots_replace_the_purged_log() {
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    apply(&admin, &yearly("yearly", 1_000_000)).await;
    let client = Client::builder().endpoints(cluster.endpoints()).connect().await.expect("the cluster is reached");
    until("the policy is known", || async { client.peek("yearly", "key-0").await.ok().map(drop) }).await;

    // Keep one node down while the others take snapshots and purge the entries that it missed.
    cluster.kill(2);
    // Only the removal of the first segment proves that a purge is durable. The removal of the first snapshot does not:
    // a leader postpones the purge until its next attempt to reach the stopped node has failed.
    let is_purged = |node: usize| !cluster.data_directory(node).join(SegmentId(1).path()).exists();
    assert!(!is_purged(0) && !is_purged(1));
    let mut rounds = 0;
    let mut first = [None, None];
    let gone = |node: usize, first: &mut Option<PathBuf>| {
        let now = snapshots(&cluster, node);
        *first = first.take().or_else(|| now.first().cloned());
        first.as_ref().is_some_and(|first| !now.contains(first))
    };
    while !(gone(0, &mut first[0]) & gone(1, &mut first[1]) && is_purged(0) && is_purged(1)) {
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

    // Corrupt all snapshots of a stopped node.
    cluster.kill(0);
    for path in &snapshots(&cluster, 0) {
        let mut bytes = fs::read(path).expect("a snapshot can be read");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).expect("a snapshot can be written");
    }
    cluster.restart(0);
    agree(&admin).await;
    assert!(cluster.log(0).contains("the snapshot was fetched"), "{}", cluster.log(0));

    // Restart all nodes from their snapshots; every charge must still count.
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.restart(node));
    let seen = client.peek("yearly", "key-7").deadline(Duration::from_secs(60)).await.expect("a peek is answered");
    assert_eq!(seen.remaining, 1_000_000 - rounds as u64);
    agree(&admin).await;
}
