//! Part of the checker `nodes come and go`: the nodes of a world found at most one cluster, and nodes that lost their
//! disks stay outside any cluster while the first one has no majority.

use quorate_node::internals::identity::ClusterId;
use quorate_proto::v1::IdentifyResponse;

use super::CheckResult;
use super::observations::Observations;
use crate::common::layout::MachineId;

/// Checks that `cluster`, whose state the node on `machine` has, is the only one ever observed.
pub fn founded(seen: &mut Observations, machine: MachineId, cluster: ClusterId) -> CheckResult {
    match *seen.cluster.get_or_insert(cluster) {
        first if first == cluster => Ok(()),
        first => Err(format!("machine {machine} is in cluster {cluster}, but cluster {first} was founded before")),
    }
}

/// Checks that a node has neither founded a cluster nor been given an ID.
pub fn stays_outside(node: &IdentifyResponse) -> CheckResult {
    match ClusterId::from_bytes(&node.cluster_id) {
        None => Ok(()),
        Some(cluster) => Err(format!(
            "{} became node {} of cluster {cluster}, although the first cluster has one member left",
            node.address, node.node_id
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_cluster_or_an_id_without_a_majority_is_a_violation() {
        let mut seen = Observations::default();
        assert_eq!([7, 7, 8].map(|id| founded(&mut seen, 0, ClusterId(id)).is_ok()), [true, true, false]);
        assert_eq!(stays_outside(&IdentifyResponse::default()), Ok(()));
        assert!(stays_outside(&IdentifyResponse { cluster_id: vec![7; 16].into(), ..Default::default() }).is_err());
    }
}
