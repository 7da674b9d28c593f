//! *Corruption is found*: a node whose log or record was damaged where it cannot be made good does not run. That nothing damaged is
//! served from a snapshot is for [`digests`](super::digests) to say.

use quorate_core::GroupId;
use quorate_node::node::Node;
use quorate_node::services::Cluster;

use super::Found;
use crate::net::Machine;
use crate::rot::Damage;

/// Whether a node may run on a disk with that damage.
pub fn may_run(machine: Machine, damage: &Damage) -> Found {
    if damage.is_fatal {
        return Err(format!("the node of machine {machine} runs in spite of {damage:?}"));
    }
    Ok(())
}

/// Whether a node has all again that it is to hold: every replica of it runs.
pub fn is_made_good(node: &Node) -> bool {
    let (Some(me), Some(state)) = (Cluster::me(node), Cluster::state(node)) else { return false };
    let running: Vec<GroupId> = Cluster::status(node).replicas.iter().map(|replica| GroupId(replica.shard)).collect();
    state.shards_of(me).all(|shard| running.contains(&shard.id.into()))
}
