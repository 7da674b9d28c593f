//! Measures how long a fleet's checks are late after it starts, after the leader pauses, and after the leader is killed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_core::{AlgorithmDef, Micros, PolicyDef, Rate};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until};

use super::Args;
use super::fleet::{Fleet, POLICY};
use crate::quorate::{Nodes, client_error, wait_until_gathered};
use crate::servers::{Servers, resident, signal};

/// The interval between the checks of one client.
const INTERVAL: Duration = Duration::from_millis(500);
/// A pause that is too short for an election.
const PAUSE: Duration = Duration::from_millis(450);
/// The time for which the checks are counted after each event.
const OBSERVED: Duration = Duration::from_secs(10);
/// The fleet has recovered once 99% of its checks are timely over this time.
const STEADY: Duration = Duration::from_secs(2);
const RESOLUTION: Duration = Duration::from_millis(50);
const EVENTS: [&str; 3] = ["all clients start", "the leader pauses for 450 ms", "the leader is killed"];

/// The seconds from the start of an event to the recovery, the late checks, the new connections and the elections.
type Figures = [f64; 4];

pub(super) async fn run(args: &Args, quorated: &Path) -> Result<(), String> {
    let mut rounds = Vec::new();
    for number in 1..=args.rounds {
        let figures = round(args.clients, quorated).await?;
        eprintln!("round {number} of {}: {figures:?}", args.rounds);
        rounds.push(figures);
    }
    println!("{:<30}{:>14}{:>13}{:>17}{:>11}", "event", "timely after", "late checks", "new connections", "elections");
    for (at, event) in EVENTS.into_iter().enumerate() {
        let [seconds, late, connections, elections] = std::array::from_fn(|figure| {
            let mut all = Vec::from_iter(rounds.iter().map(|round| round[at][figure]));
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        });
        println!("{event:<30}{seconds:>12.2} s{late:>13}{connections:>17}{elections:>11}");
    }
    Ok(())
}

async fn round(clients: u32, quorated: &Path) -> Result<[Figures; 3], String> {
    let mut servers = Servers::under(&std::env::temp_dir())?;
    let (admin, addresses) = Nodes::with_defaults(quorated).start(&mut servers).await?;
    let refill = Rate { units: 1_000, period: Micros(1_000_000) };
    let policy = PolicyDef::new(POLICY, AlgorithmDef::TokenBucket { capacity: 1_000_000, refill });
    admin.policies().apply([policy]).await.map_err(client_error)?;
    let pid = servers.pids()[leader(&admin, &addresses).await?];
    let memory = resident(pid)?;

    let event = Event::begin(&admin).await?;
    let fleet = Fleet::start(&addresses, clients, INTERVAL)?;
    let start = event.end(&admin, &fleet).await?;
    eprintln!(
        "the leader has grown by {} bytes per client",
        resident(pid)?.saturating_sub(memory) / u64::from(clients)
    );

    let pid = servers.pids()[leader(&admin, &addresses).await?];
    let event = Event::begin(&admin).await?;
    signal(Signal::STOP, pid)?;
    sleep(PAUSE).await;
    signal(Signal::CONT, pid)?;
    let pause = event.end(&admin, &fleet).await?;

    let victim = leader(&admin, &addresses).await?;
    let event = Event::begin(&admin).await?;
    servers.kill(victim)?;
    Ok([start, pause, event.end(&admin, &fleet).await?])
}

/// The state just before an event.
struct Event {
    terms: u64,
    sockets: BTreeSet<PathBuf>,
    at: Instant,
}

impl Event {
    async fn begin(admin: &Admin) -> Result<Event, String> {
        Ok(Event { terms: terms(admin).await?, sockets: sockets()?, at: Instant::now() })
    }

    async fn end(self, admin: &Admin, fleet: &Fleet) -> Result<Figures, String> {
        sleep_until(self.at + OBSERVED + INTERVAL).await;
        let connections = sockets()?.difference(&self.sockets).count();
        let is_steady = |after: &Duration| {
            let (checks, late) = fleet.late(self.at + *after, STEADY);
            100 * late < checks
        };
        let mut times = (0..).map(|step| RESOLUTION * step).take_while(|after| *after + STEADY <= OBSERVED);
        let seconds = times.find(is_steady).map_or(f64::INFINITY, |after| after.as_secs_f64());
        let elections = terms(admin).await?.saturating_sub(self.terms);
        Ok([seconds, fleet.late(self.at, OBSERVED).1 as f64, connections as f64, elections as f64])
    }
}

async fn terms(admin: &Admin) -> Result<u64, String> {
    Ok(admin.status().await.map_err(client_error)?.shards.iter().map(|shard| shard.term.0).sum())
}

/// Returns the index in `addresses` of the node that leads all shards, or else the first one.
async fn leader(admin: &Admin, addresses: &[String]) -> Result<usize, String> {
    wait_until_gathered(admin).await;
    let status = admin.status().await.map_err(client_error)?;
    let leader = status.nodes.iter().find(|node| status.shards.first().and_then(|shard| shard.leader) == Some(node.id));
    leader.and_then(|node| addresses.iter().position(|it| *it == node.address)).ok_or("there is no leader".to_owned())
}

/// Returns the sockets that this process has open.
fn sockets() -> Result<BTreeSet<PathBuf>, String> {
    let files = std::fs::read_dir("/proc/self/fd").map_err(|error| format!("cannot list the open files: {error}"))?;
    let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    Ok(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).collect())
}
