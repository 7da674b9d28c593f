//! Measures checks while a shard that is full of request IDs takes a snapshot, moves and splits.
//!
//! ```text
//! fill ─► baseline ─► snapshot and backup ─► move of a follower ─► split and first snapshots ─► repeat sampled IDs
//!         └──────────────────────── plain checks at a fixed rate ──────────────────────────┘
//! ```
//!
//! The last phase covers only the start of the sweep of foreign records, which keeps a steady pace for minutes. The
//! cluster may meanwhile move one half to the node that the move has emptied.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::{Admin, ClusterStatus, ReplicaStatus};
use quorate_core::{Budget, NodeId};
use quorate_node::internals::caps::{CAUGHT_UP_LAG_ENTRIES, SNAPSHOT_CHECK_INTERVAL};
use tokio::time::{Instant, sleep, timeout};

use super::{Args, PARENT, POLL_INTERVAL, WARM_UP, has_file, records};
use crate::paced::{self, Outcome, Paced};
use crate::quorate::{Nodes, START_TIMEOUT, client_error, data_directory};
use crate::servers::{Servers, peak_resident, reset_peak_resident, resident};
use crate::{fill, machine};

/// The nodes' `memory.state_bytes`, with which one budget soon grows to its cap.
const STATE_BYTES: u64 = 4 << 30;
/// A client's default deadline. The callers wait longer, so that the length of a stall shows.
const SLOW_US: u32 = 50_000;
/// Time after a phase's work in which checks still count toward it. The nodes purge logs and free memory meanwhile.
const AFTERMATH: Duration = Duration::from_secs(4);
/// Number of lines of each node's log that are shown after a failure.
const LOG_LINES: usize = 15;
const REPLICAS: usize = 3;

pub(super) async fn run(args: &Args, quorated: &Path) -> Result<(), String> {
    let mut servers = Servers::under(&args.disk.clone().unwrap_or_else(std::env::temp_dir))?;
    let arguments = ["--auto-split=false".to_owned(), format!("--memory-state-bytes={STATE_BYTES}")];
    let nodes = Nodes { arguments: &arguments, shards: Some(1), ..Nodes::with_defaults(quorated) };
    let (admin, mut addresses) = nodes.start(&mut servers).await?;
    let client = fill::prepare(&admin, &addresses, paced::DEADLINE).await?;
    let spare = nodes.join(&mut servers, &addresses).await?;
    addresses.push(spare.clone());
    let cluster = Cluster {
        admin,
        spare,
        snapshots: addresses.iter().map(|address| data_directory(&servers, address).join("snapshots")).collect(),
        pids: servers.pids(),
        phase_timeout: Duration::from_secs(args.phase_timeout),
    };
    Box::pin(measure(args, &cluster, &client)).await.inspect_err(|_| print_logs(&servers))?;
    client.close().await;
    Ok(())
}

async fn measure(args: &Args, cluster: &Cluster, client: &Client) -> Result<(), String> {
    println!("one shard of request IDs, {} checks/s, {}", args.rate, machine::describe());
    // A log is purged up to its second-newest snapshot. Without this one, the move could replay the log instead.
    timeout(START_TIMEOUT, Box::pin(cluster.snapshot())).await.map_err(|_| "the first snapshot timed out")??;
    sleep(SNAPSHOT_CHECK_INTERVAL).await;
    let share = Budget::one_owner(Budget::IdempotencyKeys.cap_at(quorate_core::ShardVersion::NEWEST));
    let target = args.mib.map_or(share, |mib| share.min(mib << 20));
    let samples = Box::pin(records::fill(&cluster.admin, client, target, cluster.phase_timeout)).await?;

    let mut paced = Paced::start(client, records::KEYS, args.rate);
    sleep(WARM_UP).await;
    paced.clear();
    let baseline = async {
        sleep(Duration::from_secs(args.baseline)).await;
        Ok(())
    };
    // A fill takes minutes, so a failed phase does not cancel the later ones.
    let results = [
        cluster.phase("baseline", &paced, baseline).await,
        cluster.phase("snapshot", &paced, Box::pin(cluster.snapshot())).await,
        cluster.phase("move", &paced, Box::pin(cluster.move_follower())).await,
        cluster.phase("split", &paced, Box::pin(cluster.split())).await,
        paced.stop().await,
    ];
    println!("checks without a decision in the whole run: {}", paced.failed());
    records::verify(client, &samples).await?;
    results.into_iter().collect()
}

/// Three nodes that hold the shard, and a spare one.
struct Cluster {
    admin: Admin,
    /// The address of the spare node.
    spare: String,
    /// Each node's snapshot directory.
    snapshots: Vec<PathBuf>,
    pids: Vec<u32>,
    phase_timeout: Duration,
}

impl Cluster {
    /// Runs `work`, and prints the figures of the checks that have ended since the previous phase.
    async fn phase(
        &self,
        name: &str,
        paced: &Paced,
        work: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        for pid in &self.pids {
            reset_peak_resident(*pid);
        }
        let began = Instant::now();
        let done = timeout(self.phase_timeout, work).await.unwrap_or_else(|_| Err("--phase-timeout passed".to_owned()));
        let seconds = began.elapsed().as_secs_f64();
        sleep(AFTERMATH).await;
        println!("{name}: {seconds:.1} s, {}", describe_checks(paced));
        paced.clear();
        println!("  resident MiB: {}; peak: {}", self.memory(resident), self.memory(peak_resident));
        done.inspect_err(|problem| println!("  NOT DONE: {problem}"))
    }

    fn memory(&self, read: fn(u32) -> Result<u64, String>) -> String {
        let mib = |pid: &u32| read(*pid).map_or_else(|_| "-".to_owned(), |bytes| (bytes >> 20).to_string());
        self.pids.iter().map(mib).collect::<Vec<_>>().join(", ")
    }

    /// Polls the status until `find` returns something.
    async fn wait_for<T>(&self, find: impl Fn(&ClusterStatus) -> Option<T>) -> T {
        loop {
            if let Ok(status) = self.admin.status().await
                && let Some(found) = find(&status)
            {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Takes a backup, which makes the replicas write a snapshot, and waits until the leader has its own.
    async fn snapshot(&self) -> Result<(), String> {
        let applied = self.wait_for(|status| Some(leader(status)?.applied_index)).await;
        let mut backup = self.admin.snapshot_save().await.map_err(client_error)?;
        let mut bytes = 0;
        while let Some(chunk) = backup.next().await.map_err(client_error)? {
            bytes += chunk.len();
            // The callers share this thread.
            tokio::task::yield_now().await;
        }
        println!("the backup has {} MiB", bytes >> 20);
        self.wait_for(|status| (leader(status)?.snapshot_index >= applied).then_some(())).await;
        Ok(())
    }

    /// Moves a follower's replica to the spare node, and waits until it has caught up and the old one has stopped.
    async fn move_follower(&self) -> Result<(), String> {
        let choose = |status: &ClusterStatus| {
            let leader = leader(status)?.node;
            let from = replicas(status).find(|replica| replica.node != leader)?.node;
            Some((from, status.nodes.iter().find(|node| node.address == self.spare && node.reachable)?.id))
        };
        let (from, to) = self.wait_for(choose).await;
        retry(async || self.admin.shard_move(PARENT, from, to).await).await?;
        let moved = |status: &ClusterStatus| {
            let new = replica_on(status, to)?;
            let is_current = new.applied_index.0 + CAUGHT_UP_LAG_ENTRIES >= leader(status)?.applied_index.0;
            let is_at_rest = status.shards.iter().all(|shard| shard.moving_to.is_empty());
            (is_current && is_at_rest && replica_on(status, from).is_none()).then_some(new.snapshot_index.0)
        };
        let index = self.wait_for(moved).await;
        println!("the replica moved from node {} to node {}, whose snapshot is at index {index}", from.0, to.0);
        Ok(())
    }

    /// Splits the shard, and waits for the child's first snapshots.
    async fn split(&self) -> Result<(), String> {
        let child = self.wait_for(|status| Some(status.next_shard())).await;
        let began = Instant::now();
        retry(async || self.admin.shard_split(PARENT, child).await).await?;
        println!("the split call took {} ms", began.elapsed().as_millis());
        while self.snapshots.iter().filter(|directory| has_file(directory, child, ".snap")).count() < REPLICAS {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Repeats a call that the cluster refuses while a replica is behind.
async fn retry(call: impl AsyncFn() -> Result<(), quorate_client::Error>) -> Result<(), String> {
    let until = Instant::now() + START_TIMEOUT;
    loop {
        match Box::pin(call()).await {
            Err(_) if Instant::now() < until => sleep(POLL_INTERVAL).await,
            done => return done.map_err(client_error),
        }
    }
}

fn replicas(status: &ClusterStatus) -> impl Iterator<Item = &ReplicaStatus> {
    status.shards.iter().filter(|shard| shard.id == PARENT).flat_map(|shard| &shard.replicas)
}

fn replica_on(status: &ClusterStatus, node: NodeId) -> Option<&ReplicaStatus> {
    replicas(status).find(|replica| replica.node == node)
}

fn leader(status: &ClusterStatus) -> Option<&ReplicaStatus> {
    replicas(status).find(|replica| replica.leader == Some(replica.node))
}

/// Summarizes the recorded checks without sorting them, which would stall the callers. The policies deny nothing.
fn describe_checks(paced: &Paced) -> String {
    let checks = paced.checks();
    let failed = checks.iter().filter(|check| check.outcome != Outcome::Granted).count();
    let slow = checks.iter().filter(|check| check.took_us > SLOW_US).count();
    let slowest = checks.iter().max_by_key(|check| check.took_us);
    let (took_us, due_us) = slowest.map_or((0, 0), |check| (check.took_us, check.due_us));
    let into_phase_us = due_us.saturating_sub(checks.first().map_or(0, |check| check.due_us));
    format!(
        "{} checks, {failed} failed, {slow} over {} ms, slowest {:.1} ms at {:.1} s",
        checks.len(),
        SLOW_US / 1000,
        f64::from(took_us) / 1e3,
        into_phase_us as f64 / 1e6
    )
}

/// Prints the end of each node's log, which is deleted with its directory.
fn print_logs(servers: &Servers) {
    for at in 0..servers.pids().len() {
        let log = std::fs::read_to_string(servers.directory().join(format!("{at}.log"))).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        eprintln!("log of process {at}:\n{}", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
    }
}
