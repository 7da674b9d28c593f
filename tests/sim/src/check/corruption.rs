//! Checker `corruption`: a node refuses to run if its log or member file has damage that cannot be repaired.
//! [`digests`](super::digests) checks that no corrupt snapshot is loaded.

use quorate_core::GroupId;
use quorate_node::internals::node::Node;
use quorate_node::internals::services::Cluster;

use super::CheckResult;
use crate::common::layout::MachineId;
use crate::environment::damage::Damage;

/// Checks that a node is allowed to run on a disk with `damage`.
pub fn may_run(machine: MachineId, damage: &Damage) -> CheckResult {
    if damage.is_fatal {
        return Err(format!("the node on machine {machine} is running despite fatal {damage:?}"));
    }
    Ok(())
}

/// Returns whether the node has recovered from the damage: it runs every replica that is assigned to it.
pub fn has_recovered(node: &Node) -> bool {
    let (Some(me), Some(state)) = (Cluster::me(node), Cluster::state(node)) else { return false };
    let running: Vec<GroupId> = Cluster::status(node).replicas.iter().map(|replica| GroupId(replica.shard)).collect();
    state.shards_of(me).all(|shard| running.contains(&shard.id.into()))
}
