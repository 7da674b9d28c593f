//! Escrow and leases on real processes: no fault lets a key exceed its limit, and the loss is bounded.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::{Client, DecidedBy};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health::{agree, leader, wait_for_leaders};
use quorate_tests::harness::operator::{apply, init_cluster, wait_for_policies};
use quorate_tests::harness::tool::run;
use quorate_tests::wait::until;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{backup, metrics, restarts};

const POLICY: &str = "drip";
/// The capacity of each key's bucket, which gains no whole unit during a test.
const LIMIT: u64 = 500;
const ESCROW: u64 = 10;
const LEASE: u64 = 20;
/// Two clients share each key.
const CLIENTS: u64 = 4;
/// A pause or a shutdown can miss an open escrow on a busy machine, so tests that need one try this often.
const ATTEMPTS: usize = 5;

/// Initializes a cluster of one shard, with `option = units` in its policy.
async fn init(cluster: &Cluster, option: &str, units: u64) -> Admin {
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let bucket = format!("algorithm = \"token_bucket\"\ncapacity = {LIMIT}\nrefill = \"1/366d\"");
    apply(&admin, &format!("[[policy]]\nname = \"{POLICY}\"\n{bucket}\n{option} = {units}\n")).await;
    admin
}

async fn connect(cluster: &Cluster) -> Client {
    let timeout = Duration::from_secs(60);
    let builder = Client::builder().endpoints(cluster.endpoints()).connect_timeout(timeout).deadline(timeout);
    let client = builder.connect().await.expect("the cluster can be reached");
    wait_for_policies(&client).await;
    client
}

async fn remaining(client: &Client, key: &str) -> u64 {
    client.peek(POLICY, key).await.expect("a decision").remaining
}

/// Returns the units that forfeits have taken from a key that nobody uses.
async fn forfeited(client: &Client) -> u64 {
    LIMIT - remaining(client, "unused").await
}

/// The grants that the callers were given.
#[derive(Clone, Default)]
struct Grants {
    per_key: BTreeMap<String, u64>,
    /// The number of grants that were given without waiting for a commit: early, or from a lease.
    unlogged: u64,
    /// The number of keys that a caller has used up.
    exhausted: u64,
    is_over: bool,
}

impl Grants {
    /// Returns the units of each key that were neither granted nor remain.
    ///
    /// # Panics
    /// Panics if a key can exceed its limit.
    async fn losses(&self, client: &Client) -> Vec<u64> {
        let mut losses = Vec::new();
        for (key, granted) in &self.per_key {
            let remaining = remaining(client, key).await;
            assert!(granted + remaining <= LIMIT, "{key} was granted {granted} units, and {remaining} remain");
            losses.push(LIMIT - granted - remaining);
        }
        losses
    }
}

/// Clients that each check a key until it is denied, and then the next one.
struct Load {
    grants: Arc<Mutex<Grants>>,
    callers: JoinSet<()>,
}

impl Load {
    async fn start(cluster: &Cluster) -> Load {
        let (grants, mut callers) = (Arc::default(), JoinSet::new());
        for number in 0..CLIENTS {
            callers.spawn(call(connect(cluster).await, number / 2, Arc::clone(&grants)));
        }
        Load { grants, callers }
    }

    fn grants(&self) -> Grants {
        self.grants.lock().expect("no caller panics").clone()
    }

    /// Waits until the cluster serves: a key is used up, and then more grants than leases can hold skip the commit.
    async fn served(&self) {
        let exhausted = self.grants().exhausted;
        until("a key is used up", || async { (self.grants().exhausted > exhausted).then_some(()) }).await;
        let unlogged = self.grants().unlogged + CLIENTS * LEASE;
        until("grants skip the commit", || async { (self.grants().unlogged > unlogged).then_some(()) }).await;
    }

    async fn end(mut self) -> Grants {
        self.grants.lock().expect("no caller panics").is_over = true;
        std::mem::take(&mut self.callers).join_all().await;
        self.grants()
    }
}

async fn call(client: Client, lane: u64, grants: Arc<Mutex<Grants>>) {
    let mut number = 0;
    loop {
        let key = format!("key-{lane}-{number}");
        let decision = client.check(POLICY, key.as_str()).await.expect("a decision");
        {
            let mut grants = grants.lock().expect("no caller panics");
            let is_unlogged = decision.decided_by == DecidedBy::Lease || !decision.receipt.is_logged();
            *grants.per_key.entry(key).or_default() += u64::from(decision.allowed);
            grants.unlogged += u64::from(decision.allowed && is_unlogged);
            grants.exhausted += u64::from(!decision.allowed);
            if grants.is_over {
                break;
            }
        }
        number += u64::from(!decision.allowed);
        // A leased check never suspends its caller.
        tokio::task::yield_now().await;
    }
    client.close().await;
}

/// Kills the leader and restarts it, then pauses the leader and resumes it. The others take over each time.
async fn kill_and_pause_leaders(cluster: &mut Cluster, admin: &Admin, load: &Load) {
    let killed = leader(admin, cluster).await;
    load.served().await;
    cluster.kill(killed);
    load.served().await;
    cluster.restart(killed);
    wait_for_leaders(admin).await;

    let paused = leader(admin, cluster).await;
    load.served().await;
    cluster.pause(paused);
    load.served().await;
    cluster.resume(paused);
    load.served().await;
    wait_for_leaders(admin).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_leader_costs_each_key_at_most_its_escrow() {
    let mut cluster = Cluster::start(3);
    let admin = init(&cluster, "escrow", ESCROW).await;
    let (client, load) = (connect(&cluster).await, Load::start(&cluster).await);
    for _ in 0..ATTEMPTS {
        kill_and_pause_leaders(&mut cluster, &admin, &load).await;
        if forfeited(&client).await > 0 {
            break;
        }
    }
    let losses = load.end().await.losses(&client).await;
    let forfeited = forfeited(&client).await;
    assert!(forfeited > 0 && forfeited.is_multiple_of(ESCROW), "{forfeited}");
    assert!(losses.iter().all(|loss| *loss <= forfeited), "{losses:?} with {forfeited} forfeited");
    agree(&admin).await;

    // A forfeit gives every key usage, which is no sign that callers are counted under a key's hash.
    let endpoints = cluster.endpoints().join(",");
    let tool =
        |line: &str| run("quorate", line.split(' ').chain(["--endpoints", &endpoints, "--timeout", "30s", "--json"]));
    assert_eq!(tool("explain abc").json()["key"], "abc");
    let hash = "ba7816bf8f01cfea414140de5dae2223";
    assert!(client.check(POLICY, hash).await.expect("a decision").allowed);
    until("the hash has usage of its own", || async { (tool("explain abc").json()["key"] == hash).then_some(()) })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_leader_costs_at_most_the_leases_that_expire() {
    let mut cluster = Cluster::start(3);
    let admin = init(&cluster, "lease", LEASE).await;
    let (start, client, load) = (Instant::now(), connect(&cluster).await, Load::start(&cluster).await);
    kill_and_pause_leaders(&mut cluster, &admin, &load).await;
    let lost: u64 = load.end().await.losses(&client).await.iter().sum();
    // A lease lasts a second. Even a stalled client cannot let more than one expire in that time.
    let most = CLIENTS * LEASE * (start.elapsed().as_secs() + 2);
    assert!(lost <= most, "{lost} units were lost, and expired leases explain {most}");
    assert_eq!(forfeited(&client).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orderly_restart_forfeits_nothing() {
    let mut cluster = Cluster::start_with(3, &restarts::TIMINGS);
    let admin = init(&cluster, "escrow", ESCROW).await;
    let (client, load) = (connect(&cluster).await, Load::start(&cluster).await);
    // On a busy machine a hand-over can time out, and the election that follows rightly forfeits.
    let mut forfeits = Vec::new();
    while forfeits.len() < ATTEMPTS && forfeits.last() != Some(&0) {
        let (before, stopped) = (forfeited(&client).await, leader(&admin, &cluster).await);
        load.served().await;
        assert!(cluster.stopped(stopped).await, "the node did not shut down cleanly: {}", cluster.log(stopped));
        load.served().await;
        cluster.restart(stopped);
        wait_for_leaders(&admin).await;
        forfeits.push(forfeited(&client).await - before);
    }
    assert_eq!(forfeits.last(), Some(&0), "{forfeits:?}");
    let losses = load.end().await.losses(&client).await;
    let forfeited = forfeited(&client).await;
    assert!(losses.iter().all(|loss| *loss <= forfeited), "{losses:?} with {forfeited} forfeited");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_count_early_grants() {
    let (cluster, address) = metrics::planned();
    let cluster = cluster.started();
    init(&cluster, "escrow", ESCROW).await;
    let load = Load::start(&cluster).await;
    load.served().await;
    let early = load.end().await.unlogged;
    let scraped = until("the node serves metrics", || metrics::scrape(address)).await;
    let counted = |name| scraped.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    // The node also counts an early grant whose answer was overtaken by that of a retry.
    assert!(counted("quorate_escrow_early_grants_total ") >= Some(early), "{early} early grants in {scraped}");
    assert!(counted("quorate_escrow_waits_total{reason=\"closed\"} ") > Some(0), "{scraped}");
    assert_eq!(counted("quorate_escrow_forfeits_total "), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restoring_a_backup_with_an_open_escrow_forfeits() {
    let cluster = Cluster::start(1);
    init(&cluster, "escrow", ESCROW).await;
    let (directory, load) = (tempfile::tempdir().expect("a directory can be made"), Load::start(&cluster).await);
    let original = connect(&cluster).await;
    for attempt in 0..ATTEMPTS {
        let file = directory.path().join(format!("{attempt}.backup"));
        load.served().await;
        let before = load.grants();
        let saved = backup::quorate(&cluster, &["snapshot", "save", file.to_str().expect("the path is UTF-8")]);
        assert_eq!(saved.code, 0, "{saved:?}");

        let restored = backup::restored(1, &file);
        let client = connect(&restored).await;
        // No key that was granted before the backup can exceed its limit, even if its last grants are not in the file.
        before.losses(&client).await;
        if forfeited(&client).await == forfeited(&original).await + ESCROW {
            load.end().await;
            assert_explains_forfeit(&restored, forfeited(&client).await);
            return;
        }
    }
    panic!("no restored cluster forfeited its escrow");
}

/// Asserts that `explain` names the forfeit for a key that has no state, without being told the policy.
fn assert_explains_forfeit(cluster: &Cluster, units: u64) {
    let json = backup::quorate(cluster, &["explain", "unused", "-o", "json"]).json();
    let (report, forfeit) = (&json["policies"][0], &json["policies"][0]["forfeit"]);
    assert_eq!((forfeit["units"].as_u64(), report["remaining"].as_u64()), (Some(units), Some(LIMIT - units)), "{json}");
    assert!(forfeit["recovers_after_us"].as_u64() > Some(0) && forfeit["suspends_escrow"].is_boolean(), "{json}");
    let text = backup::quorate(cluster, &["explain", "unused"]).stdout;
    let line = format!("forfeit    after a leader's crash, unused keys of this shard are {units} short");
    assert!(text.contains(&line), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_separates_a_keys_usage_from_the_forfeited_part_of_its_callers_limit() {
    let mut cluster = Cluster::start(1);
    let admin = init_cluster(cluster.endpoints(), Some(1)).await;
    let window = "algorithm = 'fixed_window'\nlimit = 4294967295\nwindow = '366d'\ncaller_limit = true\nescrow = '2%'";
    let plans = format!(
        "[[plan]]\nname = 'small'\nlimits.{POLICY} = {{ limit = 500 }}\n\
         [[plan]]\nname = 'short'\nlimits.{POLICY} = {{ window = '365d' }}\n"
    );
    apply(&admin, &format!("[[policy]]\nname = '{POLICY}'\n{window}\n{plans}")).await;
    let client = connect(&cluster).await;
    for (key, plan) in [("acme", "small"), ("initech", "short")] {
        let assigned = backup::quorate(&cluster, &["plan", "assign", key, plan]);
        assert_eq!(assigned.code, 0, "{assigned:?}");
    }
    for key in ["globex", "acme", "initech"] {
        client.adjust(POLICY, key, 98).await.expect("an adjustment");
    }
    for _ in 0..ATTEMPTS {
        let is_early = || async { !client.check(POLICY, "busy").await.expect("a decision").receipt.is_logged() };
        until("a grant skips the commit", || async { is_early().await.then_some(()) }).await;
        cluster.kill(0);
        cluster.restart(0);
        if remaining(&client, "unused").await < u64::from(u32::MAX) {
            break;
        }
    }
    for (line, expected) in [
        ("explain globex", "a limit above 100\n"),
        ("explain globex", "used       98\n"),
        ("explain acme", "remaining  392 of 500\n"),
        ("explain initech", "a limit above 98\n"),
        ("adjust drip globex 1", "; 99 used;"),
    ] {
        let text = backup::quorate(&cluster, &Vec::from_iter(line.split(' '))).stdout;
        assert!(text.contains(expected), "{line}: {text}");
    }
}
