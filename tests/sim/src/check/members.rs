//! Checker `nodes come and go`: a node ID is never reused. A node that lost its disk has forgotten its votes, so it
//! must get a new ID.

use quorate_core::NodeId;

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
