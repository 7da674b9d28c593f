//! Holds back the restarts of a rollback while another node is down.
//!
//! The chart refuses such an upgrade, but a rollback renders no template, and Kubernetes restarts the last pod whatever the
//! state of the others. So that pod's preStop hook waits until the cluster can spare its node.

use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::{Instant, sleep};

use super::remover::{KEPT_REPLICAS, POLL_INTERVAL, member_at, status_from};
use crate::diagnose::groups_needing;
use crate::global::Global;
use crate::output::note;
use crate::views::cluster::StatusView;

/// How long a node must be spare before it stops. This outlasts an election.
const SPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns once the cluster can spare the node at `address`, or serves nothing anyway.
pub(super) async fn wait_until_spare(global: &Global, address: &str) {
    if !is_needed_now(global, address).await {
        // If all pods are deleted together, each must see the others before they stop.
        return sleep(SPARE_TIMEOUT).await;
    }
    note("quorate: another node is down, so this one serves until that is back");
    let mut needed_at = Instant::now();
    while needed_at.elapsed() < SPARE_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        if is_needed_now(global, address).await {
            needed_at = Instant::now();
        }
    }
}

/// Returns whether restarting the nodes at `keep` from the last to the first would meet one that the cluster needs.
pub(super) fn would_wait(status: &StatusView, keep: &[String]) -> bool {
    let repairs_first = keep.last().and_then(|last| member_at(status, last)).is_some_and(|last| !last.reachable);
    !repairs_first && keep.iter().any(|address| is_needed(status, address))
}

async fn is_needed_now(global: &Global, address: &str) -> bool {
    let Ok(status) = status_from(global, address).await else { return false };
    let own = member_at(&status, address).map(|node| node.id);
    // An uninstall deletes the Service, and with it the names of the other pods.
    for other in status.nodes.iter().filter(|other| other.reachable && Some(other.id) != own) {
        if lookup_host(&other.address).await.is_ok() {
            return is_needed(&status, address);
        }
    }
    false
}

/// A group of fewer replicas always needs all of them, so waiting would not end.
fn is_needed(status: &StatusView, address: &str) -> bool {
    let Some(node) = member_at(status, address).filter(|node| node.reachable) else { return false };
    groups_needing(status, node.id).iter().any(|group| group.leader != 0 && group.replicas.len() >= KEPT_REPLICAS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::fixtures::{kill, status, view};

    #[test]
    fn rollback_waits_only_if_an_earlier_pod_is_down_and_the_cluster_serves() {
        let waits = |nodes: u64, down: Option<u64>| {
            let mut cluster = status(nodes, &[&Vec::from_iter(1..=nodes)]);
            if let Some(down) = down {
                kill(&mut cluster, down);
            }
            let cluster = view(cluster);
            would_wait(&cluster, &Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone())))
        };
        assert_eq!([None, Some(2), Some(3)].map(|down| waits(3, down)), [false, true, false]);
        assert_eq!([waits(1, None), waits(2, None)], [false; 2]);
    }
}
