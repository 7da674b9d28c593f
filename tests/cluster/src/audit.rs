//! A cluster under light load that verifies, at the end, that every answered charge survived the injected crashes.

use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;

use crate::Cluster;
use crate::chaos::load::{Check, LIMIT, Load, POLICY, Said, exact, text};
use crate::draw::Draw;
use crate::frail::{Death, Trouble, Write};
use crate::health::{agree, has_recovered, leader};
use crate::ledger::Ledger;
use crate::operator::{apply, found, yearly};

/// Client deadline. Longer than any outage in these tests, so every check gets a decision.
const PATIENCE: Duration = Duration::from_secs(60);
/// Number of concurrent callers.
const CALLERS: usize = 16;

/// A cluster of three nodes and two shards, with a running load.
pub struct Audit {
    /// The node processes.
    pub cluster: Cluster,
    /// Admin client for status queries.
    pub admin: Admin,
    /// The client that sends the load.
    pub client: Client,
    load: Load,
}

impl Audit {
    /// Initializes the running nodes as a cluster, unless they already are one, and starts the load.
    ///
    /// # Panics
    ///
    /// Panics if the cluster cannot be initialized.
    pub async fn begin(cluster: Cluster) -> Audit {
        let admin = found(cluster.endpoints(), Some(2)).await;
        apply(&admin, &yearly(POLICY, LIMIT)).await;
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(PATIENCE);
        let client = client.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
        let load = Load::of_callers(&client, CALLERS);
        let audit = Audit { cluster, admin, client, load };
        audit.answers(1).await;
        audit
    }

    /// Waits until `more` further checks have completed.
    pub async fn answers(&self, more: usize) {
        self.load.answers(more).await;
    }

    /// Arms `crash` on the leader, on a follower or on all nodes, and waits for the first of them to crash. Kills and
    /// restarts the other armed nodes. Returns the node that crashed first, which stays down.
    pub async fn dies(&mut self, draw: &mut Draw, death: Death) -> usize {
        let leader = leader(&self.admin, &self.cluster).await;
        let doomed = match draw.below(3) {
            0 => vec![leader],
            1 => vec![(leader + 1 + draw.below(2) as usize) % 3],
            _ => vec![0, 1, 2],
        };
        for node in &doomed {
            self.cluster.suffer(*node, Trouble::Die(death));
        }
        let admin = self.admin.clone().deadline(Duration::from_secs(1));
        let act = || async {
            if death.write == Write::Vote {
                hand_on(&admin).await;
            }
        };
        let dead = self.cluster.died(&doomed, act).await;
        doomed.iter().for_each(|node| self.cluster.kill(*node));
        doomed.iter().filter(|node| **node != dead).for_each(|node| self.cluster.restart(*node));
        dead
    }

    /// Stops the load. Returns the cluster, its clients, the ledger of granted charges and every completed check.
    ///
    /// # Panics
    ///
    /// Panics if a check failed, or if two charges share a receipt.
    pub async fn close(self) -> (Cluster, Admin, Client, Ledger, Vec<Check>) {
        let checks = self.load.end().await;
        let mut ledger = Ledger::default();
        for check in &checks {
            match check.said {
                Said::Granted(place) => ledger.add(place, text(check.key)),
                Said::Denied => {}
                Said::Failed(kind, _) => panic!("{} got no decision: {kind:?}", text(check.key)),
            }
        }
        (self.cluster, self.admin, self.client, ledger, checks)
    }

    /// Stops the load and verifies that no key exceeded its limit, that the replicas agree, and that every node's log
    /// holds every charge. Returns the number of charges.
    ///
    /// # Panics
    ///
    /// Panics if any of these checks fails.
    pub async fn end(self) -> usize {
        has_recovered(&self.admin).await;
        let (mut cluster, admin, client, ledger, checks) = self.close().await;
        exact(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&admin).await;
        for node in 0..cluster.len() {
            assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
            ledger.is_kept_by(&cluster.data_directory(node));
        }
        ledger.len()
    }
}

/// Transfers the leadership of every shard, which makes all replicas write a vote.
async fn hand_on(admin: &Admin) {
    let Ok(status) = admin.status().await else { return };
    for shard in &status.shards {
        let heir = shard.replicas.iter().find(|replica| Some(replica.node) != shard.leader);
        if let Some(heir) = heir {
            // The transfer may fail because the node has just crashed.
            let _ = admin.transfer_leader(shard.id, heir.node).await;
        }
    }
}
