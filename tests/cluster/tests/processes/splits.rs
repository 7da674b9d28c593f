//! Splits on real processes: keys keep their usage, and earlier grants stay valid.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::{Amounts, CheckSpec, Client, limit};
use quorate_tests::harness::health::{agree, wait_for_leaders};
use quorate_tests::harness::operator::{FEW_SHARDS, apply, init_cluster, yearly};
use quorate_tests::harness::ports::three_ports;
use quorate_tests::harness::tool::{end, run};
use quorate_tests::harness::{Cluster, command};
use quorate_tests::load::batch::{Tally, ask};
use quorate_tests::wait::{until, until_ok};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::backup::{quorate, restored};
use crate::metrics::scrape;

const LIMIT: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);
const JOBS: &str = "[[policy]]\nname = \"jobs\"\nalgorithm = \"concurrency\"\nlimit = 2\nttl = \"1h\"\n";

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}-{number}")).collect()
}

async fn connect(cluster: &Cluster) -> Client {
    let builder = Client::builder().endpoints(cluster.endpoints()).connect_timeout(TIMEOUT).deadline(TIMEOUT);
    builder.connect().await.expect("the cluster can be reached")
}

/// Runs a command line that must succeed, and returns its JSON output. Single spaces separate the words.
fn json_of(cluster: &Cluster, line: &str) -> Value {
    let arguments: Vec<&str> = ["--timeout", "30s", "-o", "json"].into_iter().chain(line.split(' ')).collect();
    let output = quorate(cluster, &arguments);
    assert_eq!(output.code, 0, "{line}: {output:?}");
    output.json()
}

/// Returns the text in `field` of each of `items`, sorted.
fn sorted<'a>(items: impl IntoIterator<Item = &'a Value>, field: &str) -> Vec<&'a str> {
    let mut texts: Vec<&str> = items.into_iter().map(|item| item[field].as_str().expect("it is text")).collect();
    texts.sort_unstable();
    texts
}

async fn shard_count(admin: &Admin) -> usize {
    until("the cluster reports its status", || async { admin.status().await.ok() }).await.shards.len()
}

/// Returns the remaining units of each of `keys`.
async fn remaining(client: &Client, policy: &str, keys: &[String]) -> Vec<u64> {
    let mut remaining = Vec::new();
    for key in keys {
        let peeked = until("the shard decides", || async { client.peek(policy, key.as_str()).await.ok() }).await;
        remaining.push(peeked.remaining);
    }
    remaining
}

/// Checks of the policy `yearly` that run in the background.
struct Load {
    client: Client,
    keys: Vec<String>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<Tally>,
}

impl Load {
    /// Returns once every key has been checked.
    async fn start(client: &Client, keys: Vec<String>) -> Load {
        let (mut tally, is_over) = (ask(client, "yearly", &keys, 1, 16).await, Arc::new(AtomicBool::new(false)));
        let task = tokio::spawn({
            let (client, keys, is_over) = (client.clone(), keys.clone(), Arc::clone(&is_over));
            async move {
                while !is_over.load(Ordering::Relaxed) {
                    tally.merge(ask(&client, "yearly", &keys, 1, 4).await);
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                tally
            }
        });
        Load { client: client.clone(), keys, is_over, task }
    }

    /// Uses up every key, and asserts that no check has failed and each key was granted exactly its limit.
    async fn finish(self) {
        self.is_over.store(true, Ordering::Relaxed);
        let mut tally = self.task.await.expect("the load ends");
        tally.merge(ask(&self.client, "yearly", &self.keys, LIMIT as usize, 64).await);
        assert!(tally.failed.is_empty(), "{} without a decision: {:?}", tally.failed.len(), tally.failed.first());
        for key in &self.keys {
            assert_eq!(tally.granted.get(key), Some(&LIMIT), "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reshard_under_load_survives_kills_and_grants_each_key_exactly_its_limit() {
    let mut cluster = Cluster::start(3);
    let admin = cluster.init(Some(FEW_SHARDS)).await;
    apply(&admin, &yearly("yearly", LIMIT)).await;
    let load = Load::start(&connect(&cluster).await, keys("key", 60)).await;

    let endpoints = cluster.endpoints().join(",");
    #[allow(clippy::disallowed_methods, reason = "the command blocks while the test kills nodes")]
    let reshard = std::thread::spawn(move || {
        let line = "-o json cluster reshard --shards 12 --wait 1m --yes";
        run("quorate", ["--endpoints", endpoints.as_str()].into_iter().chain(line.split(' ')))
    });
    for shards in [5, 8] {
        until("more shards exist", || async { (shard_count(&admin).await >= shards).then_some(()) }).await;
        cluster.kill(1);
        cluster.restart(1);
    }
    while !reshard.is_finished() {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let output = reshard.join().expect("the command ends");
    assert_eq!(output.code, 0, "{output:?}");
    assert_eq!(output.json(), json!({"previous_shards": 3, "shards": 12}));
    load.finish().await;

    until("all nodes know all shards", || async { (agree(&admin).await.shards.len() == 12).then_some(()) }).await;
    assert_eq!(json_of(&cluster, "cluster reshard --shards 12 --yes"), json!({"previous_shards": 12, "shards": 12}));
    let fewer = quorate(&cluster, &["cluster", "reshard", "--shards", "11", "--yes"]);
    assert!(fewer.code == 7 && fewer.stderr.contains("shards cannot be merged"), "{fewer:?}");
    assert_eq!(shard_count(&admin).await, 12);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_overrides_and_usage_survive_splits_a_restart_a_backup_and_a_salvage() {
    let (mut cluster, metrics) = (Cluster::planned(3), SocketAddr::from((Ipv4Addr::LOCALHOST, three_ports())));
    cluster.restart_with_flags(0, &["--metrics-listen".to_owned(), metrics.to_string()]);
    (1..3).for_each(|node| cluster.restart(node));
    let admin = cluster.init(Some(1)).await;
    apply(&admin, &(yearly("yearly", LIMIT) + JOBS)).await;
    let client = connect(&cluster).await;
    let limits = Client::builder().endpoints(cluster.endpoints()).limits().expect("the endpoints are valid");
    let limits = limits.deadline(TIMEOUT);

    // One shard makes each of these grants, and the splits then divide their keys.
    let (users, overridden) = (keys("user", 16), keys("vip", 8));
    let all = |policy: &'static str, cost: u64| users.iter().map(move |key| limit(policy, key.as_str()).cost(cost));
    let spec = |policy, cost| all(policy, cost).collect::<CheckSpec<'_>>();
    let reservation = client.reserve_all(all("yearly", 20)).ttl(10 * TIMEOUT).await.expect("a decision");
    let permit = client.permit_all(all("jobs", 1)).await.expect("a decision");
    let checked = client.check_all(all("yearly", 10)).await.expect("a decision");
    let keyed = limits.clone().idempotency_key("first");
    let first = keyed.clone().check_refundable(spec("yearly", 7)).await.expect("a decision");
    let reserved = limits.reserve(spec("yearly", 5), Some(10 * TIMEOUT)).await.expect("a decision");
    let held = limits.permit(spec("jobs", 1)).await.expect("a decision").permit.expect("a permit");
    for key in &overridden {
        json_of(&cluster, &format!("override set yearly {key} --limit 500"));
    }

    let load = Load::start(&client, keys("key", 20)).await;
    agree(&admin).await;
    assert_eq!(json_of(&cluster, "shard split 1 --yes"), json!({"shard": 1, "new_shard": 2}));
    json_of(&cluster, "cluster reshard --shards 8 --wait 1m --yes");
    load.finish().await;

    let again = keyed.check_refundable(spec("yearly", 7)).await.expect("a decision");
    assert_eq!((again.decision.receipt, &again.refund), (first.decision.receipt, &first.refund));
    assert_eq!(remaining(&client, "yearly", &users).await, [58; 16]);
    assert_eq!(reservation.settle_with(Amounts::list(&[2; 16])).await.expect("it is settled"), 16);
    assert_eq!(client.refund(checked).await.expect("it is refunded"), 16);
    assert_eq!(remaining(&client, "yearly", &users).await, [86; 16]);
    let (refund, reserved) = (first.refund.expect("a handle"), reserved.handle.expect("a handle"));
    for _ in 0..2 {
        assert_eq!(limits.refund(&refund.text).await.expect("it is refunded"), 16);
        assert_eq!(limits.settle(&reserved.text, Amounts::list(&[1; 16])).await.expect("it is settled").changed, 16);
        assert_eq!(remaining(&client, "yearly", &users).await, [97; 16]);
    }
    assert!(limits.renew(&held.text).await.expect("it is renewed").held);
    assert_eq!(remaining(&client, "jobs", &users).await, [0; 16]);
    assert_eq!(permit.release().await.expect("it is released"), 16);
    assert!(limits.release(&held.text).await.expect("it is released"));
    assert_eq!(remaining(&client, "jobs", &users).await, [2; 16]);

    let listed = json_of(&cluster, "override ls");
    assert_eq!(sorted(listed["overrides"].as_array().expect("a list"), "key"), overridden);
    let audit = json_of(&cluster, "audit");
    let splits = audit["entries"].as_array().expect("a list").iter().filter(|entry| entry["action"] == "shard.split");
    assert_eq!(sorted(splits, "detail"), (2..=8).map(|child| format!("new shard {child}")).collect::<Vec<_>>());
    for line in ["quorate_splits_total 7", "quorate_splitting 0"] {
        until(line, || async { scrape(metrics).await?.lines().any(|said| said == line).then_some(()) }).await;
    }
    client.close().await;

    let assert_intact = async |cluster: &Cluster| {
        let client = connect(cluster).await;
        assert_eq!(remaining(&client, "yearly", &users).await, [97; 16]);
        assert_eq!(remaining(&client, "yearly", &overridden).await, [500; 8]);
        assert_eq!(remaining(&client, "yearly", &keys("key", 20)).await, [0; 20]);
        assert_eq!(shard_count(&cluster.admin()).await, 8);
        client.close().await;
    };
    let directory = tempfile::tempdir().expect("a directory can be made");
    let [saved, salvaged] = ["saved", "salvaged"].map(|name| directory.path().join(name));
    agree(&admin).await;
    (0..3).for_each(|node| cluster.kill(node));
    let data = cluster.data_directory(1);
    let ended = end(command("quorated").arg("salvage").arg(&salvaged).arg("--data-dir").arg(data).arg("--yes"));
    assert_eq!(ended.code, 0, "{ended:?}");

    (0..3).for_each(|node| cluster.restart(node));
    wait_for_leaders(&admin).await;
    assert_intact(&cluster).await;
    let ended = quorate(&cluster, &["snapshot", "save", saved.to_str().expect("the path is UTF-8")]);
    assert_eq!(ended.code, 0, "{ended:?}");
    (0..3).for_each(|node| cluster.kill(node));
    for file in [saved, salvaged] {
        assert_intact(&restored(1, &file)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_that_grows_splits_by_itself_until_every_node_leads_a_shard() {
    let mut cluster = Cluster::planned(4);
    (0..3).for_each(|node| cluster.restart(node));
    let first = cluster.endpoints()[..3].to_vec();
    let admin = init_cluster(first.clone(), None).await;
    assert_eq!(shard_count(&admin).await, 1);
    cluster.join(3, &first);
    until_ok("each of four nodes leads one of four shards", || async {
        let status = admin.status().await.map_err(|error| error.to_string())?;
        let (shards, leads) = (status.shards.len(), status.nodes.iter().map(|node| node.leads).collect::<Vec<_>>());
        if shards == 4 && leads == [1; 4] { Ok(()) } else { Err(format!("{shards} shards; the nodes lead {leads:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_fills_and_splits_and_grows_to_five_nodes_without_a_failed_check() {
    let mut cluster = Cluster::planned(5).with_flags(&["--memory-state-bytes=24MiB"]);
    (0..3).for_each(|node| cluster.restart(node));
    let first = cluster.endpoints()[..3].to_vec();
    let admin = init_cluster(first.clone(), None).await;
    apply(&admin, &(yearly("yearly", LIMIT) + &yearly("filler", 1))).await;
    let client = connect(&cluster).await;
    let load = Load::start(&client, keys("key", 20)).await;
    // A key counts 75 bytes, so a third of the memory holds 111,848.
    for (prefix, count, shards) in [("below", 105_000, 1), ("above", 15_000, 2)] {
        let tally = ask(&client, "filler", &keys(prefix, count), 1, 256).await;
        assert_eq!(tally.granted.len(), count, "{:?}", tally.failed.first());
        until("the shards suffice", || async { (shard_count(&admin).await == shards).then_some(()) }).await;
    }
    (3..5).for_each(|node| cluster.join(node, &first));
    until_ok("each of five nodes leads a shard", || async {
        let status = admin.status().await.map_err(|error| error.to_string())?;
        let leads = Vec::from_iter(status.nodes.iter().map(|node| node.leads));
        if leads == [1; 5] { Ok(()) } else { Err(format!("the nodes lead {leads:?}")) }
    })
    .await;
    load.finish().await;
}
