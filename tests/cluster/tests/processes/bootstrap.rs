//! Cluster initialization, and the cases in which it must be refused.

use std::fs;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_client::admin::{Admin, NewCluster};
use quorate_client::{Client, ErrorKind};
use quorate_tests::harness::Cluster;
use quorate_tests::wait::until;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Sends `cluster init` for all nodes to the node `node`, and returns the cluster ID.
async fn init_at(cluster: &Cluster, node: usize) -> Result<Vec<u8>, String> {
    let endpoints = cluster.endpoints();
    let admin = Admin::new([endpoints[node].clone()]).expect("the endpoint is valid").deadline(Duration::from_secs(30));
    let new = NewCluster { nodes: endpoints, shards: Some(1), ..NewCluster::default() };
    admin.cluster_init(new).await.map(|made| made.cluster_id).map_err(|error| error.to_string())
}

async fn listening(cluster: &Cluster) {
    for endpoint in cluster.endpoints() {
        until("the node listens", || async { TcpStream::connect(&endpoint).await.ok() }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_init_calls_create_one_cluster() {
    let cluster = Cluster::start(3);
    listening(&cluster).await;
    let asked = (0..3).map(|node| {
        let cluster = &cluster;
        async move { until("the cluster is initialized", || async { init_at(cluster, node).await.ok() }).await }
    });
    let made = futures::future::join_all(asked).await;
    assert!(made.iter().all(|id| *id == made[0]), "{made:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_wiped_directory_cannot_rejoin_under_its_old_id() {
    let mut cluster = Cluster::start(3);
    listening(&cluster).await;
    until("the cluster is initialized", || async { init_at(&cluster, 0).await.ok() }).await;

    cluster.kill(2);
    fs::remove_dir_all(cluster.data_directory(2)).expect("a stopped node's directory can be removed");
    cluster.restart(2);
    listening(&cluster).await;
    let refused = until("the emptied node refuses", || async {
        let refused = init_at(&cluster, 2).await.expect_err("an emptied node was made a member again");
        refused.contains("is not a member of cluster").then_some(refused)
    })
    .await;
    assert!(refused.contains(&cluster.endpoints()[2]), "{refused}");
    let refused = init_at(&cluster, 0).await.expect_err("init must fail if a member has lost its data");
    assert!(refused.contains("is not a member of cluster"), "{refused}");

    // An admin client that tries the wiped node first falls over to the other endpoints.
    let emptied_first = cluster.endpoints().into_iter().rev();
    let admin = Admin::new(emptied_first).expect("the endpoints are valid").deadline(Duration::from_secs(30));
    assert!(admin.policies().list().await.expect("the others answer").as_slice().is_empty());

    // Init is still refused after the other nodes have restarted.
    for node in 0..2 {
        assert!(cluster.stop(node));
        cluster.restart(node);
    }
    listening(&cluster).await;
    until("the emptied node refuses again", || async {
        let refused = init_at(&cluster, 2).await.expect_err("an emptied node was made a member again");
        refused.contains("is not a member of cluster").then_some(())
    })
    .await;
}

/// Idle connections must neither hold connection slots for long nor use up the file descriptors that the log needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_stop_a_node() {
    const SLOTS: usize = 64;
    let cluster = Cluster::start_with(1, &["--connections", "64"]);
    listening(&cluster).await;
    until("the cluster is initialized", || async { init_at(&cluster, 0).await.ok() }).await;
    let endpoints = cluster.endpoints();
    let client =
        until("a client is served", || Client::builder().endpoints(&endpoints).connect().map(Result::ok)).await;
    let served = || async { client.check("no-such-policy", "key").await.err().map(|error| error.kind()) };

    let mut silent = Vec::new();
    for _ in 0..2 * SLOTS {
        silent.push(TcpStream::connect(&endpoints[0]).await.expect("the system accepts"));
    }
    assert_eq!(served().await, Some(ErrorKind::UnknownPolicy), "an existing client must still be served");
    // Most idle connections are refused a slot; the others are closed after a timeout.
    for stream in &mut silent {
        // The server may send its HTTP/2 settings before it closes the connection.
        while stream.read(&mut [0; 64]).await.is_ok_and(|bytes| bytes > 0) {}
    }
    until("another client is served", || Client::builder().endpoints(&endpoints).connect().map(Result::ok)).await;
    assert_eq!(served().await, Some(ErrorKind::UnknownPolicy));
    assert!(cluster.log(0).contains("per-address connection limit reached"), "{}", cluster.log(0));
}
