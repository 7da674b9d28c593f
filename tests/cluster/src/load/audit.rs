//! A cluster under light load that verifies, at the end, that every answered charge survived the injected crashes.

use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;

use crate::faults::faulty_node::{CrashPoint, Fault, WriteKind};
use crate::harness::Cluster;
use crate::harness::health::{agree, leader, wait_for_leaders};
use crate::harness::operator::{apply, init_cluster, yearly};
use crate::load::background::{Check, CheckResult, LIMIT, Load, POLICY, key_name, verify_limits};
use crate::load::ledger::Ledger;
use crate::random::SeededRng;

/// Client deadline. Longer than any outage in these tests, so every check gets a decision.
const TIMEOUT: Duration = Duration::from_secs(60);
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
    pub async fn start(cluster: Cluster) -> Audit {
        let admin = init_cluster(cluster.endpoints(), Some(2)).await;
        apply(&admin, &yearly(POLICY, LIMIT)).await;
        let client = Client::builder().endpoints(cluster.endpoints()).deadline(TIMEOUT);
        let client = client.remember_denials(Duration::ZERO).connect().await.expect("the cluster can be reached");
        let load = Load::closed_loop(&client, CALLERS);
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
    pub async fn crash_one(&mut self, draw: &mut SeededRng, crash: CrashPoint) -> usize {
        let leader = leader(&self.admin, &self.cluster).await;
        let armed = match draw.below(3) {
            0 => vec![leader],
            1 => vec![(leader + 1 + draw.below(2) as usize) % 3],
            _ => vec![0, 1, 2],
        };
        for node in &armed {
            self.cluster.inject(*node, Fault::Crash(crash));
        }
        let admin = self.admin.clone().deadline(Duration::from_secs(1));
        let act = || async {
            if crash.write == WriteKind::Vote {
                transfer_leaders(&admin).await;
            }
        };
        let dead = self.cluster.wait_for_crash(&armed, act).await;
        armed.iter().for_each(|node| self.cluster.kill(*node));
        armed.iter().filter(|node| **node != dead).for_each(|node| self.cluster.restart(*node));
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
                CheckResult::Granted(place) => ledger.add(place, key_name(check.key)),
                CheckResult::Denied => {}
                CheckResult::Failed(kind, _) => panic!("{} got no decision: {kind:?}", key_name(check.key)),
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
        wait_for_leaders(&self.admin).await;
        let (mut cluster, admin, client, ledger, checks) = self.close().await;
        verify_limits(&client, &checks).await.unwrap_or_else(|problem| panic!("{problem}"));
        agree(&admin).await;
        for node in 0..cluster.len() {
            assert!(cluster.stopped(node).await, "the node did not shut down cleanly: {}", cluster.log(node));
            ledger.assert_in_log_or_purged(&cluster.data_directory(node));
        }
        ledger.len()
    }
}

/// Transfers the leadership of every shard, which makes all replicas write a vote.
async fn transfer_leaders(admin: &Admin) {
    let Ok(status) = admin.status().await else { return };
    for shard in &status.shards {
        let successor = shard.replicas.iter().find(|replica| Some(replica.node) != shard.leader);
        if let Some(successor) = successor {
            // The transfer may fail because the node has just crashed.
            let _ = admin.transfer_leader(shard.id, successor.node).await;
        }
    }
}
