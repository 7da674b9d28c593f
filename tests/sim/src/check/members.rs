//! Checker `nodes come and go`: a node ID is never reused. A node that lost its disk has forgotten its votes, so it
//! must get a new ID. The child of a split is assigned to exactly the nodes that its Raft group counts on.

use std::collections::BTreeSet;

use quorate_core::{NodeId, ShardId};
use quorate_node::internals::services::admin::assemble;

use super::CheckResult;
use super::observations::Observations;
use crate::common::layout::MachineId;

/// Checks that `node` has only ever run on one disk, which is identified by `machine` and its number of `wipes`.
pub fn check_identity(seen: &mut Observations, node: NodeId, machine: MachineId, wipes: u64) -> CheckResult {
    let disk = (machine, wipes);
    match *seen.disks.entry(node).or_insert(disk) {
        known if known == disk => Ok(()),
        known => Err(format!(
            "the ID {node} was reused: it runs on the disk (machine, wipes) = {disk:?}, but earlier ran on {known:?}"
        )),
    }
}

/// Checks that for as long as a split was pending, the control group assigned the parent, and so the child, to the
/// voters that the parent's log had at the split.
pub fn check_splits(seen: &Observations) -> CheckResult {
    for (_, state) in seen.agreed.values() {
        for status in assemble(state, Vec::new()).shards {
            let (parent, child) = (ShardId(status.id), ShardId(status.splitting_into));
            let Some((info, voters)) = state.shard(parent).zip(seen.inherited_voters.get(&child)) else { continue };
            let assigned: BTreeSet<NodeId> = info.replicas.iter().copied().collect();
            if voters.iter().any(|set| *set != assigned) {
                return Err(format!(
                    "{child} inherits the voters {voters:?} of {parent}, but is assigned to {assigned:?}"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_on_second_disk_is_a_violation() {
        let mut seen = Observations::default();
        assert_eq!(check_identity(&mut seen, NodeId(3), 2, 0), Ok(()));
        assert_eq!(check_identity(&mut seen, NodeId(3), 2, 0), Ok(()));
        assert!(check_identity(&mut seen, NodeId(3), 2, 1).is_err());
        assert!(check_identity(&mut seen, NodeId(3), 1, 0).is_err());
    }
}
