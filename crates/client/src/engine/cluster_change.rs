//! Decides whether another cluster has replaced the one that the client knows.
//!
//! A client can meet another cluster because an endpoint is wrong, because an address was reassigned, or because its
//! own cluster was lost and restored from a backup. It has to infer which. It never switches while a node of its own
//! cluster responds, so it first tries every address it knows. It then switches if either holds:
//!
//! - A majority of the addresses report the same new cluster.
//! - At least one address reports a cluster that was restored from a backup of the known one and has a shard leader,
//!   and the known cluster has been silent for [`caps::CLUSTER_LOST_TIMEOUT`]. A restored cluster is recognized by its
//!   ring secret, which is random for every other cluster.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1;
use tokio::time::Instant;

use super::endpoint_errors::EndpointErrors;
use crate::caps;
use crate::queue::routes::Routes;

#[derive(Debug, Default)]
pub(super) struct ClusterChangeDetector {
    /// The time at which another cluster was first seen since the known cluster last responded.
    since: Option<Instant>,
    /// The ID of the other cluster that each address has reported since then.
    reported: BTreeMap<String, Vec<u8>>,
}

impl ClusterChangeDetector {
    /// Resets the detector because the known cluster has responded.
    pub(super) fn clear(&mut self) {
        if self.since.take().is_some() {
            self.reported.clear();
        }
    }

    /// Records that `address` reports another cluster, and returns whether the client should switch to it.
    /// `endpoint_errors` holds the addresses that gave no usable topology.
    pub(super) fn should_switch(
        &mut self,
        known: &Routes,
        endpoints: &[String],
        endpoint_errors: &EndpointErrors,
        address: &str,
        update: &v1::TopologyUpdate,
    ) -> bool {
        let now = Instant::now();
        let since = *self.since.get_or_insert_with(|| {
            endpoint_errors.clear();
            now
        });
        self.reported.insert(address.to_owned(), update.cluster_id.to_vec());
        let nodes = known.topology.nodes.iter().map(|node| &node.address);
        let addresses: BTreeSet<&String> = endpoints.iter().chain(nodes).collect();
        if !addresses.iter().all(|one| self.reported.contains_key(*one) || endpoint_errors.has(one)) {
            return false;
        }
        let reported = self.reported.values().filter(|other| **other == update.cluster_id).count();
        let has_leader = update.shards.iter().any(|shard| shard.leader != 0);
        let is_restored = known.has_secret(&update.ring_secret) && has_leader;
        reported * 2 > addresses.len() || (is_restored && since + caps::CLUSTER_LOST_TIMEOUT <= now)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;
    use tokio::time::advance;

    use super::*;
    use crate::queue::Queue;

    /// Returns the topology update of a three-node cluster with one shard, which `leader` leads (0 for none).
    fn cluster(id: u8, secret: u8, leader: u64) -> v1::TopologyUpdate {
        let node = |id| v1::Node { id, address: format!("n{id}:1"), ..Default::default() };
        v1::TopologyUpdate {
            cluster_id: vec![id; 16].into(),
            nodes: (1..=3).map(node).collect(),
            shards: vec![v1::Shard { id: 1, last: u64::MAX, leader, ..Default::default() }],
            ring_secret: vec![secret; 16].into(),
            policies: Some(v1::PolicySet::default()),
            ..Default::default()
        }
    }

    fn known() -> Arc<Routes> {
        let queue = |shard| Arc::new(Queue::new(shard, mpsc::unbounded_channel().0));
        Routes::updated(None, cluster(1, 1, 1), queue).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn single_node_is_trusted_only_for_a_restored_cluster_after_the_timeout() {
        let (known, endpoint_errors, mut cluster_change) =
            (known(), EndpointErrors::default(), ClusterChangeDetector::default());
        let mut switches = |reported: &v1::TopologyUpdate| {
            cluster_change.should_switch(&known, &[], &endpoint_errors, "n1:1", reported)
        };
        let (restored, without_leader, unrelated) = (cluster(2, 1, 1), cluster(2, 1, 0), cluster(3, 3, 1));
        assert!(!switches(&restored));
        advance(caps::CLUSTER_LOST_TIMEOUT).await;
        assert!(!switches(&restored), "the other nodes have not been tried yet");
        for silent in ["n2:1", "n3:1"] {
            endpoint_errors.record(silent, "connection refused");
        }
        assert!(!switches(&without_leader) && !switches(&unrelated));
        assert!(switches(&restored));

        cluster_change.clear();
        assert!(
            !cluster_change.should_switch(&known, &[], &endpoint_errors, "n1:1", &restored),
            "a response from the known cluster resets the detector"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn majority_is_trusted_once_every_address_was_tried() {
        let (known, endpoint_errors, mut cluster_change) =
            (known(), EndpointErrors::default(), ClusterChangeDetector::default());
        let unrelated = cluster(3, 3, 1);
        let mut switches = |address| cluster_change.should_switch(&known, &[], &endpoint_errors, address, &unrelated);
        assert!(!switches("n1:1") && !switches("n2:1"), "the third node may still belong to the known cluster");
        endpoint_errors.record("n3:1", "connection refused");
        assert!(switches("n1:1"));
    }
}
