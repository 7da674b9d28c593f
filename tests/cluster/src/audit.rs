//! A cluster under a small load whose every charge is accounted for at the end, whatever became of its nodes meanwhile.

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

/// Longer than all nodes are ever away: every check has its answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// How many ask at once.
const CALLERS: usize = 16;

/// A cluster of three nodes with two shards, and what it is asked.
pub struct Audit {
    /// The nodes.
    pub cluster: Cluster,
    /// For whoever looks at them.
    pub admin: Admin,
    /// What the load asks with.
    pub client: Client,
    load: Load,
}

impl Audit {
    /// Makes a cluster of nodes that run, if they are in none, and begins to ask.
    ///
    /// # Panics
    ///
    /// When it cannot be made.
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

    /// Waits until so many more checks are answered.
    pub async fn answers(&self, more: usize) {
        self.load.answers(more).await;
    }

    /// A node dies in a write, be it a leader or not; or all do that have nobody left to write for. Those are started again but for the
    /// one that died first, which is returned.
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

    /// Asks nothing more; what was granted, and all that was answered.
    ///
    /// # Panics
    ///
    /// When a check had no answer, or two charges have one receipt.
    pub async fn close(self) -> (Cluster, Admin, Client, Ledger, Vec<Check>) {
        let checks = self.load.end().await;
        let mut ledger = Ledger::default();
        for check in &checks {
            match check.said {
                Said::Granted(place) => ledger.add(place, text(check.key)),
                Said::Denied => {}
                Said::Failed(kind, _) => panic!("{} has had no answer: {kind:?}", text(check.key)),
            }
        }
        (self.cluster, self.admin, self.client, ledger, checks)
    }

    /// Ends the load, and holds every answer against the limits, the replicas against each other, and every charge against each node's
    /// log; returns how many charges there were.
    ///
    /// # Panics
    ///
    /// When a promise was not kept.
    pub async fn end(self) -> usize {
        has_recovered(&self.admin).await;
        let (mut cluster, admin, client, ledger, checks) = self.close().await;
        exact(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&admin).await;
        for node in 0..cluster.len() {
            assert!(cluster.stopped(node).await, "a node ends in order: {}", cluster.log(node));
            ledger.is_kept_by(&cluster.data_directory(node));
        }
        ledger.len()
    }
}

/// Has another node lead each shard, so that all vote.
async fn hand_on(admin: &Admin) {
    let Ok(status) = admin.status().await else { return };
    for shard in &status.shards {
        let heir = shard.replicas.iter().find(|replica| Some(replica.node) != shard.leader);
        if let Some(heir) = heir {
            // Whoever is asked may be dead.
            let _ = admin.transfer_leader(shard.id, heir.node).await;
        }
    }
}
