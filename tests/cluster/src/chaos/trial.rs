//! One run of a chaos scenario: the cluster, its load, and the measurements taken.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::{Admin, ClusterStatus};
use tokio::time::{Instant, sleep};

use super::catalog::Environment;
use super::outcome::Outcome;
use crate::harness::Cluster;
use crate::harness::health::{agree, healthy, leader};
use crate::harness::operator::{apply, init_cluster, yearly};
use crate::load::background::{self, CheckResult, LIMIT, Load, POLICY, verify_limits};
use crate::load::ledger::Ledger;
use crate::random::SeededRng;
use crate::wait::until;

/// Client deadline. A check that takes longer counts as failed.
pub const DEADLINE: Duration = Duration::from_millis(250);
/// Default checks per second, capped at a quarter of the cluster's measured peak.
const RATE: u32 = 1_000;
/// Duration of the fault-free warm-up.
const WARM_UP: Duration = Duration::from_secs(2);
/// Number of callers used to measure peak throughput.
const CALLERS: usize = 512;
/// Number of callers in the closed-loop load on loopback, where latency is not measured.
const FEW_CALLERS: usize = 8;

/// A cluster under load, with the measurements of the running scenario.
pub struct Trial {
    /// The node processes.
    pub cluster: Cluster,
    /// Admin client for status queries and membership changes.
    pub admin: Admin,
    /// The client that sends the load.
    pub client: Client,
    /// The background load.
    pub load: Load,
    /// Duration of a temporary fault.
    pub fault_duration: Duration,
    /// Source of the scenario's random choices.
    pub draw: SeededRng,
    /// True while every replica's log holds all charges. False once replicas have moved between nodes.
    pub logs_are_complete: bool,
    /// Extra measurements for the results table.
    pub notes: Vec<String>,
    faults: Vec<Instant>,
    recovery: Vec<Duration>,
    terms: u64,
}

impl Trial {
    /// Initializes a cluster of the first `members` nodes and starts the load.
    ///
    /// # Panics
    ///
    /// Panics if the cluster cannot be initialized.
    pub async fn start(mut cluster: Cluster, members: usize, environment: Environment, draw: SeededRng) -> Trial {
        // The scenarios that add nodes expect the shards to stay equally wide.
        if cluster.len() > 3 {
            cluster = cluster.with_flags(&["--auto-split=false"]);
        }
        (0..members).for_each(|node| cluster.restart(node));
        let first = cluster.endpoints()[..members].to_vec();
        apply(&init_cluster(first, Some(environment.shards())).await, &policies(1_000_000_000)).await;
        let admin = Admin::new(cluster.endpoints()).expect("endpoints are addresses").deadline(Duration::from_secs(5));
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(DEADLINE);
        let client = client.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
        healthy(&admin).await;
        let load = match environment {
            Environment::Namespaces => Load::start(&client, RATE.min(peak(&client, WARM_UP).await / 4).max(1)),
            Environment::Loopback => Load::closed_loop(&client, FEW_CALLERS),
        };
        load.answers(1).await;
        sleep(WARM_UP).await;
        let terms = terms(&admin).await;
        let (faults, recovery) = (Vec::new(), Vec::new());
        Trial {
            cluster,
            admin,
            client,
            load,
            fault_duration: environment.fault_duration(),
            draw,
            logs_are_complete: true,
            notes: Vec::new(),
            faults,
            recovery,
            terms,
        }
    }

    /// Records that a fault is injected now.
    pub fn record_fault(&mut self) {
        self.faults.push(Instant::now());
    }

    /// Waits until the cluster reports itself healthy after a fault was removed, and records how long that took.
    pub async fn wait_for_recovery(&mut self) {
        let began = Instant::now();
        healthy(&self.admin).await;
        self.recovery.push(began.elapsed());
    }

    /// Changes the limit of a policy that the load does not use, to force a write to the control store.
    pub async fn new_policies(&mut self) {
        apply(&self.admin, &policies(1_000_000_000 + 1 + self.draw.below(1_000_000))).await;
    }

    /// Returns the node that leads the most shards, and another running node chosen at random.
    pub async fn leader(&mut self) -> (usize, usize) {
        let leader = leader(&self.admin, &self.cluster).await;
        let others: Vec<usize> =
            (0..self.cluster.len()).filter(|node| *node != leader && self.cluster.runs(*node)).collect();
        (leader, others[self.draw.below(others.len() as u64) as usize])
    }

    /// Measures the cluster's closed-loop peak throughput in checks per second.
    ///
    /// # Panics
    ///
    /// Panics if a caller task panicked.
    pub async fn peak(&self) -> u32 {
        peak(&self.client, 2 * WARM_UP).await
    }

    /// Stops the load and the nodes, and verifies every decision against the limits and the nodes' logs.
    ///
    /// # Panics
    ///
    /// Panics if a safety guarantee was violated.
    pub async fn end(mut self, name: &str) -> Outcome {
        healthy(&self.admin).await;
        let new_terms = terms(&self.admin).await.saturating_sub(self.terms);
        let checks = self.load.end().await;
        let mut ledger = Ledger::default();
        for (check, place) in checks.iter().filter_map(|check| match check.said {
            CheckResult::Granted(place) => Some((check, place)),
            _ => None,
        }) {
            ledger.add(place, background::key_name(check.key));
        }
        verify_limits(&self.client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&self.admin).await;
        let status = self.admin.status().await.expect("the healthy cluster reports its status");
        for node in 0..self.cluster.len() {
            if self.cluster.runs(node) {
                assert!(
                    self.cluster.stopped(node).await,
                    "the node did not shut down cleanly: {}",
                    self.cluster.log(node)
                );
            }
            if self.logs_are_complete {
                let held = held(&status, &self.cluster.endpoints()[node]);
                ledger.of_shards(&held).assert_in_log(&self.cluster.data_directory(node));
            }
        }
        let outcome = Outcome::of(name, &checks, &self.faults, &self.recovery);
        Outcome { terms: new_terms, charges: ledger.len(), notes: self.notes, ..outcome }
    }
}

/// Returns the policy file of a trial. The argument is the limit of the policy named `plenty`.
fn policies(plenty: u64) -> String {
    let tide = "[[policy]]\nname = \"drift\"\nalgorithm = \"token_bucket\"\ncapacity = 1\nrefill = \"1/366d\"\n";
    yearly(POLICY, LIMIT) + &yearly("plenty", plenty) + tide
}

async fn peak(client: &Client, span: Duration) -> u32 {
    let ends = Instant::now() + span;
    let callers = (0..CALLERS).map(|caller| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut answered = 0_u64;
            while Instant::now() < ends {
                let asked = client.check("plenty", format!("{caller}-{}", answered % 64)).deadline(span).await;
                answered += u64::from(asked.is_ok());
            }
            answered
        })
    });
    let mut answered = 0;
    for caller in callers.collect::<Vec<_>>() {
        answered += caller.await.expect("no caller panics");
    }
    (answered as f64 / span.as_secs_f64()) as u32
}

/// Returns the shards that have a replica on the node at `address`.
fn held(status: &ClusterStatus, address: &str) -> BTreeSet<u32> {
    let node = status.nodes.iter().find(|node| node.address == address).map(|node| node.id);
    let held = status.shards.iter().filter(|shard| shard.replicas.iter().any(|replica| Some(replica.node) == node));
    held.map(|shard| shard.id.0).collect()
}

/// Returns the sum of all shards' Raft terms, which grows with every election.
async fn terms(admin: &Admin) -> u64 {
    until("the cluster reports its terms", || async {
        Some(admin.status().await.ok()?.shards.iter().map(|shard| shard.term.0).sum())
    })
    .await
}
