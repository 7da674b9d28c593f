//! Membership changes under load: the cluster grows, replaces a dead node and shrinks. Every check gets a decision, and
//! no charge is duplicated, exceeds a limit or is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::{Admin, NodeRemoval};
use quorate_core::NodeId;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{agree, healthy, member, spread};
use quorate_tests::harness::operator::{apply, init_cluster, yearly};
use quorate_tests::harness::tool::run;
use quorate_tests::load::batch::{Tally, ask};
use quorate_tests::wait::until;

const KEYS: usize = 500;
const LIMIT: u64 = 60;

async fn remove(admin: &Admin, node: NodeId, heir: Option<NodeId>) {
    admin.node_remove(NodeRemoval { node, heir, ..NodeRemoval::default() }).await.expect("the node can be removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_replaces_a_dead_node_and_shrinks_under_load() {
    let mut cluster = Cluster::planned(6).with_flags(&["--auto-split=false"]);
    (0..3).for_each(|node| cluster.restart(node));
    let first = cluster.endpoints()[..3].to_vec();
    let admin = Admin::new(cluster.endpoints()).expect("endpoints are addresses").deadline(Duration::from_secs(30));
    apply(&init_cluster(first.clone(), Some(6)).await, &yearly("yearly", LIMIT)).await;

    let client = Client::builder().endpoints(cluster.endpoints()).connect().await.expect("the cluster is reached");
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key-{key}")).collect();
    let over = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn({
        let (client, keys, over) = (client.clone(), keys.clone(), Arc::clone(&over));
        async move {
            let mut tally = Tally::default();
            while !over.load(Ordering::Relaxed) {
                tally.merge(ask(&client, "yearly", &keys, 1, 16).await);
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            tally
        }
    });

    // Two more nodes join and receive their share of the replicas.
    (3..5).for_each(|node| cluster.join(node, &first));
    spread(&admin, &cluster, &[0, 1, 2, 3, 4]).await;

    // One node is lost permanently and replaced.
    let dead = member(&admin, &cluster, 1).await;
    cluster.kill(1);
    cluster.join(5, &first);
    let heir = member(&admin, &cluster, 5).await;
    remove(&admin, dead, Some(heir)).await;
    spread(&admin, &cluster, &[0, 2, 3, 4, 5]).await;

    // A node that was removed while it was down learns of that when it starts, and exits.
    cluster.restart(1);
    assert_eq!(cluster.ended(1).await, Some(3), "a removed node must exit with code 3");
    assert!(cluster.log(1).contains(&format!("{dead} was removed from the cluster")), "{}", cluster.log(1));

    // With a wiped data directory, the same machine joins under a new node ID.
    std::fs::remove_dir_all(cluster.data_directory(1)).expect("the data directory can be removed");
    cluster.join(1, &first);
    assert!(member(&admin, &cluster, 1).await > heir, "node IDs must never be reused");
    spread(&admin, &cluster, &[0, 1, 2, 3, 4, 5]).await;

    // Remove half of the nodes, including an original member. Each must report its removal.
    for node in [0, 3, 1] {
        let id = member(&admin, &cluster, node).await;
        remove(&admin, id, None).await;
        let gone = format!("{id} was removed from the cluster");
        until("a removed node says so", || async { cluster.log(node).contains(&gone).then_some(()) }).await;
    }
    spread(&admin, &cluster, &[2, 4, 5]).await;

    over.store(true, Ordering::Relaxed);
    let mut tally = load.await.expect("the load ends");
    // Use up every key, so that the total number of grants must equal the limit.
    tally.merge(ask(&client, "yearly", &keys, LIMIT as usize, 64).await);
    assert!(tally.failed.is_empty(), "{} without a decision: {:?}", tally.failed.len(), tally.failed.first());
    for key in &keys {
        assert_eq!(tally.granted.get(key), Some(&LIMIT), "{key}");
    }
    agree(&admin).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_gets_a_second_loses_it_again_and_is_replaced() {
    let mut cluster = Cluster::planned(3);
    cluster.restart(0);
    let (admin, all) = (cluster.admin(), cluster.endpoints());
    apply(&init_cluster(all[..1].to_vec(), Some(2)).await, &yearly("yearly", LIMIT)).await;
    let quorate = |arguments: &str| {
        let output = run("quorate", ["--endpoints", &all.join(",")].into_iter().chain(arguments.split(' ')));
        assert_eq!(output.code, 0, "{arguments}: {output:?}");
        output
    };
    quorate("check yearly k --cost 7");
    cluster.join(1, &all[..1]);
    until("both nodes vote in every group", || async {
        let status = admin.status().await.ok()?;
        let replicas = status.shards.iter().chain(&status.control).flat_map(|group| &group.replicas);
        (replicas.filter(|replica| replica.voter).count() == 6).then_some(())
    })
    .await;
    healthy(&admin).await;
    let health = quorate("cluster health").stdout;
    assert!(health.starts_with("serving, but not fault tolerant\nthe loss or restart of either"), "{health}");
    quorate("node remove n2 --yes --wait 2m");
    assert_eq!(cluster.ended(1).await, Some(3));

    let replace = format!("node replace n1 --with {} --await-join --yes", all[2]);
    let unmet = run("quorate", format!("--endpoints {} {replace} --wait 1s", all[0]).split(' '));
    assert!(unmet.code != 0 && unmet.stderr.contains("nothing was changed"), "{unmet:?}");
    std::thread::scope(|scope| {
        scope.spawn(|| quorate(&format!("{replace} --wait 2m")));
        cluster.join(2, &all[..1]);
    });
    assert_eq!(cluster.ended(0).await, Some(3));
    assert_eq!(quorate("check yearly k -o json").json()["limits"][0]["remaining"], LIMIT - 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_majority_is_drained_although_nobody_can_confirm_the_caller() {
    let mut cluster = Cluster::planned(3).with_tls().started();
    let admin = cluster.init(Some(1)).await;
    healthy(&admin).await;
    let [survivor, other] = [member(&admin, &cluster, 0).await, member(&admin, &cluster, 1).await];
    (1..3).for_each(|node| cluster.kill(node));
    let refusal = admin.clone().deadline(Duration::from_secs(8)).node_drain(other, true).await.unwrap_err();
    assert!(refusal.to_string().contains("cannot confirm that the credentials are not revoked"), "{refusal}");
    admin.node_drain(survivor, false).await.expect("nothing depends on the node");
    assert_eq!(cluster.ended(0).await, Some(0));
}
