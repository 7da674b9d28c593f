//! A cluster under load to which something happens, and what is noted meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::{Admin, ClusterStatus};
use tokio::time::{Instant, sleep};

use super::event::Ground;
use super::load::{self, LIMIT, Load, POLICY, Said, exact};
use super::outcome::Outcome;
use crate::draw::Draw;
use crate::health::{agree, healthy, leader};
use crate::ledger::Ledger;
use crate::operator::{apply, found, yearly};
use crate::{Cluster, until};

/// How long a check may take; what takes longer has failed.
pub const DEADLINE: Duration = Duration::from_millis(250);
/// Checks a second, unless an event says otherwise; on a machine that can do little, a quarter of that.
const RATE: u32 = 1_000;
/// How long all goes well before something happens.
const CALM: Duration = Duration::from_secs(2);
/// Callers that find out how much the cluster can do.
const CALLERS: usize = 512;
/// Callers that keep it busy where nothing is measured.
const FEW_CALLERS: usize = 8;

/// The cluster, its load, and what is noted.
pub struct Trial {
    /// The nodes.
    pub cluster: Cluster,
    /// For whoever looks at them.
    pub admin: Admin,
    /// What the load asks with.
    pub client: Client,
    /// The load.
    pub load: Load,
    /// How long something that passes lasts.
    pub lasts: Duration,
    /// What is left to chance.
    pub draw: Draw,
    /// Whether every log still holds all that was charged: not once replicas went from node to node.
    pub whole_logs: bool,
    /// What else is to be told.
    pub notes: Vec<String>,
    faults: Vec<Instant>,
    whole: Vec<Duration>,
    terms: u64,
}

impl Trial {
    /// Makes a cluster of the first so many nodes, and begins to ask.
    ///
    /// # Panics
    ///
    /// When the cluster cannot be made.
    pub async fn begin(mut cluster: Cluster, members: usize, ground: Ground, draw: Draw) -> Trial {
        (0..members).for_each(|node| cluster.restart(node));
        let first = cluster.endpoints()[..members].to_vec();
        apply(&found(first, ground.shards()).await, &policies(1_000_000_000)).await;
        let admin = Admin::new(cluster.endpoints()).expect("endpoints are addresses").deadline(Duration::from_secs(5));
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(DEADLINE);
        let client = client.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
        healthy(&admin).await;
        let load = match ground {
            Ground::Lab => Load::begin(&client, RATE.min(peak(&client, CALM).await / 4).max(1)),
            Ground::Here => Load::of_callers(&client, FEW_CALLERS),
        };
        load.answers(1).await;
        sleep(CALM).await;
        let terms = terms(&admin).await;
        let (faults, whole) = (Vec::new(), Vec::new());
        Trial {
            cluster,
            admin,
            client,
            load,
            lasts: ground.lasts(),
            draw,
            whole_logs: true,
            notes: Vec::new(),
            faults,
            whole,
            terms,
        }
    }

    /// Something happens now.
    pub fn strike(&mut self) {
        self.faults.push(Instant::now());
    }

    /// What has happened is over: waits until the cluster says that it is well, and notes how long that takes.
    pub async fn mended(&mut self) {
        let began = Instant::now();
        healthy(&self.admin).await;
        self.whole.push(began.elapsed());
    }

    /// Changes the policies, though none that the load is held against.
    pub async fn new_policies(&mut self) {
        apply(&self.admin, &policies(1_000_000_000 + 1 + self.draw.below(1_000_000))).await;
    }

    /// The node that leads most shards, and one that does not.
    pub async fn leader(&mut self) -> (usize, usize) {
        let leader = leader(&self.admin, &self.cluster).await;
        let others: Vec<usize> =
            (0..self.cluster.len()).filter(|node| *node != leader && self.cluster.runs(*node)).collect();
        (leader, others[self.draw.below(others.len() as u64) as usize])
    }

    /// How many checks a second the cluster answers to callers that wait for each answer.
    ///
    /// # Panics
    ///
    /// When a caller has.
    pub async fn peak(&self) -> u32 {
        peak(&self.client, 2 * CALM).await
    }

    /// Ends the load, stops the nodes, and holds everything that was answered against the limits and the logs.
    ///
    /// # Panics
    ///
    /// When a promise was not kept.
    pub async fn end(mut self, name: &str) -> Outcome {
        healthy(&self.admin).await;
        let new_terms = terms(&self.admin).await.saturating_sub(self.terms);
        let checks = self.load.end().await;
        let mut ledger = Ledger::default();
        for (check, place) in checks.iter().filter_map(|check| match check.said {
            Said::Granted(place) => Some((check, place)),
            _ => None,
        }) {
            ledger.add(place, load::text(check.key));
        }
        exact(&self.client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&self.admin).await;
        let status = self.admin.status().await.expect("the cluster is well");
        for node in 0..self.cluster.len() {
            if self.cluster.runs(node) {
                assert!(self.cluster.stopped(node).await, "a node ends in order: {}", self.cluster.log(node));
            }
            if self.whole_logs {
                let held = held(&status, &self.cluster.endpoints()[node]);
                ledger.of_shards(&held).is_in_log_of(&self.cluster.data_directory(node));
            }
        }
        let outcome = Outcome::of(name, &checks, &self.faults, &self.whole);
        Outcome { terms: new_terms, charges: ledger.len(), notes: self.notes, ..outcome }
    }
}

/// The file of a trial's policies, of which `plenty` has that limit.
fn policies(plenty: u64) -> String {
    let tide = "[[policy]]\nname = \"tide\"\nalgorithm = \"token_bucket\"\ncapacity = 1\nrefill = \"1/366d\"\n";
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

/// The shards that the node at that address holds.
fn held(status: &ClusterStatus, address: &str) -> BTreeSet<u32> {
    let node = status.nodes.iter().find(|node| node.address == address).map(|node| node.id);
    let held = status.shards.iter().filter(|shard| shard.replicas.iter().any(|replica| Some(replica.node) == node));
    held.map(|shard| shard.id.0).collect()
}

/// The terms of all shards together: one more for every leader.
async fn terms(admin: &Admin) -> u64 {
    until("the cluster tells its terms", || async {
        Some(admin.status().await.ok()?.shards.iter().map(|shard| shard.term.0).sum())
    })
    .await
}
