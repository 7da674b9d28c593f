//! The HTTP ports of three nodes: the leader decides in its own process, and a flood does not disturb Raft.

use futures::future::join_all;
use quorate_client::admin::Admin;
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::healthy;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::wait::until;
use serde_json::json;

use crate::http_api::Caller;

const LIMIT: usize = 5_000;

async fn start() -> (Cluster, Admin, [Caller; 3]) {
    let (mut cluster, port) = (Cluster::planned(3), three_ports());
    for node in 0..3 {
        cluster.restart_with_flags(node.into(), &[format!("--http={}", port + node)]);
    }
    let admin = cluster.init(None).await;
    apply(&admin, &yearly("api", LIMIT as u64)).await;
    healthy(&admin).await;
    (cluster, admin, [0, 1, 2].map(|node| Caller { port: port + node, headers: String::new() }))
}

/// Returns the index of the node that leads the only shard, and that shard's term.
async fn leader(admin: &Admin) -> (usize, u64) {
    until("the shard has a leader", || async {
        let shards = admin.status().await.ok()?.shards;
        assert_eq!(shards.len(), 1);
        Some((shards[0].leader?.0 as usize - 1, shards[0].term.0))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_names_the_leader_and_follows_an_election() {
    let (mut cluster, admin, callers) = start().await;
    let peek = json!({ "policy": "api", "key": "alice" });
    let mut nodes = vec![0, 1, 2];
    for _ in 0..2 {
        let leader = until("each port names the leader", || async {
            let (leader, _) = leader(&admin).await;
            for &node in &nodes {
                let name = if node == leader { "self".to_owned() } else { (leader + 1).to_string() };
                for (path, body) in [("/v1/peek", peek.clone()), ("/v1/batch", json!({ "calls": [{ "peek": peek }] }))]
                {
                    let (head, _) = callers[node].exchange(path, &body.to_string()).await;
                    head.lines().find(|line| *line == format!("quorate-leader: {name}"))?;
                }
            }
            nodes.contains(&leader).then_some(leader)
        })
        .await;
        for &node in &nodes {
            callers[node].ok("check", &peek).await;
        }
        if nodes.len() == 3 {
            cluster.kill(leader);
            nodes.remove(leader);
        }
    }
    assert_eq!(callers[nodes[0]].remaining("alice").await, LIMIT - 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_of_the_leaders_port_gets_at_most_the_limit_and_causes_no_election() {
    let (_cluster, admin, callers) = start().await;
    let (node, term) = leader(&admin).await;
    let batch = json!({ "calls": vec![json!({ "check": { "policy": "api", "key": "flood" } }); 64] });
    let flood = async |_| {
        let mut grants = 0;
        for _ in 0..4 {
            let answer = callers[node].ok("batch", &batch).await;
            let results = answer["results"].as_array().expect("it has results");
            grants += results.iter().filter(|result| result["status"] == 200).count();
        }
        grants
    };
    let grants: usize = join_all((0..100).map(flood)).await.into_iter().sum();
    assert!((1..=LIMIT).contains(&grants), "{grants}");
    assert_eq!(leader(&admin).await, (node, term));
}
