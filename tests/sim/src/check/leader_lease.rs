//! The online part of the checker `receipts`: a node that has forgotten a leader lease in a restart answers no request for
//! a vote while the leader may rely on that lease.
//!
//! Such an answer rarely leads to a stale decision, because a busy shard's candidate usually lacks entries and is
//! refused. So the receipts alone would not show it.

use std::collections::BTreeMap;

use quorate_core::{GroupId, Micros, NodeId};

use super::CheckResult;
use crate::common::layout::MachineId;

/// The last lease that each replica has granted.
#[derive(Default)]
pub struct GrantedLeases(BTreeMap<(MachineId, NodeId, GroupId), Lease>);

struct Lease {
    until: i64,
    is_forgotten: bool,
}

impl GrantedLeases {
    /// Records that `node` has accepted an append that was sent at `sent`. A leader relies on ¾ of the vote timeout.
    pub fn grant(&mut self, machine: MachineId, node: NodeId, group: GroupId, sent: i64, vote_timeout: Micros) {
        self.0.insert((machine, node, group), Lease { until: sent + vote_timeout.0 * 3 / 4, is_forgotten: false });
    }

    /// Records that a new process runs on `machine`.
    pub fn restart(&mut self, machine: MachineId) {
        for ((holder, ..), lease) in &mut self.0 {
            lease.is_forgotten |= *holder == machine;
        }
    }

    /// Checks that `node` may answer a request for a vote or a pre-vote at `now`.
    pub fn vote(&self, machine: MachineId, node: NodeId, group: GroupId, now: i64) -> CheckResult {
        match self.0.get(&(machine, node, group)) {
            Some(lease) if lease.is_forgotten && now < lease.until => Err(format!(
                "{node} takes part in an election of {group}, but a lease from before its restart lasts another {} us",
                lease.until - now
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vote_is_a_violation_only_while_a_forgotten_lease_lasts() {
        let (node, group) = (NodeId(2), GroupId(1));
        let mut leases = GrantedLeases::default();
        leases.grant(0, node, group, 1_000, Micros(400));
        leases.restart(1);
        assert_eq!(leases.vote(0, node, group, 1_100), Ok(()));
        leases.restart(0);
        assert_eq!([1_299, 1_300].map(|now| leases.vote(0, node, group, now).is_ok()), [false, true]);
        assert_eq!(leases.vote(0, node, GroupId(2), 1_100), Ok(()));
    }
}
