//! Measures failover time as a caller sees it: from killing a shard's leader until the shard decides again.
//!
//! ```text
//! 1. kill -9 the node that leads the most shards
//! 2. check one key on each of those shards, with a long deadline; the time from the kill to the decision is one sample
//! 3. restart the node, wait until every replica has caught up, and repeat
//! ```
//!
//! Background callers send checks at a fixed rate throughout, so that elections happen under load.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_client::admin::{Admin, ClusterStatus};
use quorate_client::{Client, limit};
use quorate_core::{AlgorithmDef, Micros, NodeId, PolicyDef, Rate, ShardId};
use tokio::time::{Instant, sleep, sleep_until};

use crate::machine;
use crate::quorate::{Nodes, client_error, connect, wait_until_ready};
use crate::servers::Servers;

/// Maximum time for a shard to elect a new leader and decide a check.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the cluster to recover fully after a node restarts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between status requests while waiting for recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause between full recovery and the next kill.
const KILL_DELAY: Duration = Duration::from_secs(1);
/// Number of background callers, each with its own schedule.
const CALLERS: u64 = 100;
/// Number of keys tried to find one on every shard. Sufficient for the maximum shard count.
const PROBE_KEYS: usize = 16_000;
/// Number of log entries by which a replica may lag under load and still count as caught up.
const MAX_LAG_ENTRIES: u64 = 1_000;
const POLICY: &str = "plenty";

/// Arguments of `bench-cluster failover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Minimum number of shard failovers to measure
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    failovers: u64,
    /// Background checks per second across all callers
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Number of shards [default: the cluster's default]
    #[arg(long)]
    shards: Option<u32>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Path of the `quorated` to measure [default: next to this program]
    #[arg(long)]
    quorated: Option<PathBuf>,
}

/// The counters and the stop flag of the background load.
#[derive(Default)]
struct Load {
    sent: Cell<u64>,
    failed: Cell<u64>,
    stopped: Cell<bool>,
}

pub(crate) fn run(args: &Args) -> Result<(), String> {
    let quorated = crate::quorated(args.quorated.as_deref())?;
    crate::on_one_thread(async {
        let mut servers = Servers::under(&std::env::temp_dir())?;
        let nodes = Nodes { count: args.nodes as usize, shards: args.shards, ..Nodes::with_defaults(&quorated) };
        let (admin, addresses) = nodes.start(&mut servers).await?;
        let refill = Rate { units: 1_000_000, period: Micros(1_000_000) };
        let policies = vec![PolicyDef::new(POLICY, AlgorithmDef::TokenBucket { capacity: 1_000_000, refill })];
        admin.policies().apply(policies).await.map_err(client_error)?;
        let probe_client = connect(Client::builder().deadline(FAILOVER_TIMEOUT), &addresses).await?;
        wait_until_ready(&probe_client, POLICY).await?;
        let keys = key_of_each_shard(&probe_client).await?;
        let load_client = connect(Client::builder(), &addresses).await?;
        let load = Rc::new(Load::default());
        let callers: Vec<_> = (0..CALLERS).map(|caller| call(&load, &load_client, args.rate, caller)).collect();
        let mut took: Vec<Duration> = Vec::new();
        while (took.len() as u64) < args.failovers {
            let status = wait_for_recovery(&admin).await?;
            let (victim, led) = busiest_leader(&status)?;
            let at = addresses
                .iter()
                .position(|address| *address == victim.1)
                .ok_or("the leader's address is not one of the started nodes")?;
            servers.kill(at)?;
            let killed = Instant::now();
            let first = led
                .iter()
                .filter_map(|shard| keys.get(shard))
                .map(|key| time_to_first_decision(&probe_client, key, killed));
            let each = try_join_all(first).await?;
            let worst = each.iter().max().copied().unwrap_or_default();
            eprintln!(
                "{} of {} failovers done; killed the leader of {} shards, slowest failover {worst:.2?}",
                took.len(),
                args.failovers,
                each.len()
            );
            took.extend(each);
            let port = victim
                .1
                .rsplit(':')
                .next()
                .and_then(|port| port.parse().ok())
                .ok_or("the node's address has no port")?;
            servers.restart(at, nodes.command(&servers, port), port).await?;
        }
        load.stopped.set(true);
        try_join_all(callers).await.map_err(|error| error.to_string())?;
        print_report(args, keys.len(), &mut took, &load);
        Ok(())
    })
}

fn print_report(args: &Args, shards: usize, took: &mut [Duration], load: &Load) {
    took.sort_unstable();
    let at = |percent: usize| took[(took.len() * percent / 100).min(took.len() - 1)];
    println!("{shards} shards on {} nodes, {} checks/s offered, {}", args.nodes, args.rate, machine::describe());
    println!(
        "{} shard failovers: p50 {:.2?}, p90 {:.2?}, p99 {:.2?}, longest {:.2?}",
        took.len(),
        at(50),
        at(90),
        at(99),
        at(100)
    );
    println!("background load: {} checks, {} not decided in time", load.sent.get(), load.failed.get());
}

/// Returns, for every shard, one key that hashes to it.
async fn key_of_each_shard(client: &Client) -> Result<BTreeMap<ShardId, String>, String> {
    let texts: Vec<String> = (0..PROBE_KEYS).map(|number| format!("probe:{number}")).collect();
    let decided = client.check_many(texts.iter().map(|text| limit(POLICY, text.as_str()))).await;
    let mut keys = BTreeMap::new();
    for (text, decision) in texts.into_iter().zip(decided) {
        keys.entry(decision.map_err(client_error)?.receipt.shard).or_insert(text);
    }
    Ok(keys)
}

/// Waits until all nodes are reachable, every shard has a leader and every replica has caught up. Returns the status.
pub(crate) async fn wait_for_recovery(admin: &Admin) -> Result<ClusterStatus, String> {
    let until = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let status = admin.status().await;
        if let Ok(status) = &status
            && status.nodes.iter().all(|node| node.reachable)
            && status.shards.iter().all(|shard| {
                let last = shard.replicas.iter().map(|replica| replica.last_index.0).max().unwrap_or_default();
                shard.leader.is_some()
                    && shard.replicas.len() >= 3
                    && shard.replicas.iter().all(|replica| replica.applied_index.0 + MAX_LAG_ENTRIES > last)
            })
        {
            sleep(KILL_DELAY).await;
            return admin.status().await.map_err(client_error);
        }
        if Instant::now() > until {
            return Err(format!("the cluster did not recover in time: {status:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the ID and address of the node that leads the most shards, and those shards.
pub(crate) fn busiest_leader(status: &ClusterStatus) -> Result<((NodeId, String), Vec<ShardId>), String> {
    let led = |node: NodeId| status.shards.iter().filter(move |shard| shard.leader == Some(node)).map(|shard| shard.id);
    let most = status.nodes.iter().max_by_key(|node| led(node.id).count()).ok_or("the status lists no nodes")?;
    Ok(((most.id, most.address.clone()), led(most.id).collect()))
}

/// Retries a check of `key` until it is decided, and returns the time since `killed`.
async fn time_to_first_decision(client: &Client, key: &str, killed: Instant) -> Result<Duration, String> {
    loop {
        match client.check(POLICY, key).await {
            Ok(_) => return Ok(killed.elapsed()),
            Err(error) if killed.elapsed() > FAILOVER_TIMEOUT => return Err(client_error(error)),
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    }
}

/// Spawns a background caller that sends its share of `rate` until the load is stopped.
fn call(load: &Rc<Load>, client: &Client, rate: u64, caller: u64) -> tokio::task::JoinHandle<()> {
    let (load, client) = (Rc::clone(load), client.clone());
    let every = Duration::from_nanos(1_000_000_000 * CALLERS / rate);
    tokio::task::spawn_local(async move {
        let (mut due, mut number) = (Instant::now() + every.mul_f64(caller as f64 / CALLERS as f64), caller);
        while !load.stopped.get() {
            sleep_until(due).await;
            number += CALLERS;
            let decided = client.check(POLICY, format!("user:{}", number % 100_000)).await;
            load.sent.set(load.sent.get() + 1);
            load.failed.set(load.failed.get() + u64::from(decided.is_err()));
            // After a stall, continue from now. Catching up would add a burst to the load.
            due = (due + every).max(Instant::now());
        }
    })
}
