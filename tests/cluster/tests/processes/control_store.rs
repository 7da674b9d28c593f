//! A node whose control database is damaged rebuilds it from its own log and snapshots.

use std::fs;
use std::time::Duration;

use quorate_client::Client;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{init_cluster, yearly};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_node_keeps_its_policies_and_charges_after_its_blobs_are_emptied() {
    let mut cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let store = cluster.data_directory(0).join("control");
    let blobs = || fs::read_dir(store.join("blobs")).expect("the directory can be listed").flatten();
    // Long names fill the policy history until sled moves a page into a blob.
    let name = |round: u32, nth: u32| format!("p{round:03}{nth:0>124}");
    let mut rounds = 0;
    while blobs().count() == 0 {
        rounds += 1;
        assert!(rounds < 100, "sled has written no blob");
        let file: String = (0..64).map(|nth| yearly(&name(rounds, nth), 1)).collect();
        let policies =
            quorate_core::policy::file::parse_file(&file, "policies.toml").expect("the policies are valid").defs;
        admin.policies().apply(policies).prune(true).await.expect("policies are applied");
    }
    let policy = &name(rounds, 0);
    let endpoints = cluster.endpoints();
    let is_allowed = async |key: &str| {
        let builder = Client::builder().endpoints(endpoints.clone()).deadline(Duration::from_secs(60));
        let client = builder.connect_timeout(Duration::from_secs(60)).connect().await.expect("the node is reachable");
        client.check(policy, key).await.expect("the node answers").allowed
    };
    assert!(is_allowed("alice").await);

    cluster.kill(0);
    blobs().for_each(|blob| fs::write(blob.path(), "").expect("the blob can be emptied"));
    cluster.restart(0);
    assert_eq!([is_allowed("alice").await, is_allowed("bob").await], [false, true]);
    let log = cluster.log(0);
    assert!(log.contains("the control store is damaged; rebuilding it") && !log.contains("panicked"), "{log}");
    assert!(store.join("damaged/db").exists());
}
