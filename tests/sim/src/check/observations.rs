//! The data that the observer records about the nodes, for the checkers to read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Epoch, GroupId, NodeId, PolicyVersion, ShardId};
use quorate_node::internals::control::ControlState;
use quorate_node::internals::identity::ClusterId;
use quorate_node::internals::log::Ballot;

use super::cluster_view::Committed;
use super::leader_lease::GrantedLeases;
use crate::common::layout::MachineId;
use crate::environment::clock::CommonStep;
use crate::workload::billing::Account;
use crate::workload::flood::HandleFlood;
use crate::workload::idempotent::IdempotentCalls;
use crate::workload::overrides::OverrideRequest;
use crate::workload::service::Ledger;

/// A log entry that some replica has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    /// The entry's Raft term.
    pub term: u64,
    /// The entry's `EntryKind`: blank, proposal or membership.
    pub kind: u8,
    /// The entry's encoded contents.
    pub payload: Bytes,
    /// The simulated time at which the entry was first observed as applied.
    pub observed_at: i64,
}

impl AppliedEntry {
    /// Returns whether both are the same entry, ignoring when they were observed.
    pub fn same(&self, other: &AppliedEntry) -> bool {
        (self.term, self.kind, &self.payload) == (other.term, other.kind, &other.payload)
    }
}

/// The digest of one replica's state at some log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestSample {
    /// The replica's machine, or `None` if the state came from a backup.
    pub machine: Option<MachineId>,
    /// The digest of the state.
    pub digest: u128,
}

/// The epoch, policy version, audit sequence number and command version of a control state.
pub type ControlProgress = (Epoch, PolicyVersion, u64, u32);

/// A backup that can be restored.
pub struct Backup {
    /// The simulated time at which it was requested.
    pub requested_at: i64,
    /// The last index that it covers in each group.
    pub last_indexes: BTreeMap<GroupId, u64>,
    /// The file.
    pub bytes: Vec<u8>,
}

/// The facts about the first cluster that the checkers of a restored one need.
pub struct Origin {
    /// The last index that the backup covers in each group.
    last_indexes: BTreeMap<GroupId, u64>,
    /// The places of the early grants up to there.
    pub committed: Committed,
}

impl Origin {
    /// Returns the last index of `shard` that the first cluster wrote.
    pub fn last_index(&self, shard: ShardId) -> u64 {
        self.last_indexes.get(&shard.into()).copied().unwrap_or(0)
    }
}

/// Everything that the observer has recorded about the nodes.
#[derive(Default)]
pub struct Observations {
    /// The time at which the node on each machine first reported itself unfit.
    pub first_unfit_at: BTreeMap<MachineId, i64>,
    /// The remaining probation that the node on each machine last reported.
    pub probation_us: BTreeMap<MachineId, i64>,
    /// The machine whose disk completes no job at present.
    pub hung_disk: Option<MachineId>,
    /// The machine whose disk has no free byte for longer than the deadline of a snapshot.
    pub full_disk: Option<MachineId>,
    /// The first cluster whose control state was observed.
    pub cluster: Option<ClusterId>,
    /// The applied entries of each group, by index.
    pub logs: BTreeMap<GroupId, BTreeMap<u64, AppliedEntry>>,
    /// The observed state digests, by shard group and applied index.
    pub digests: BTreeMap<(GroupId, u64), Vec<DigestSample>>,
    /// The node that sent appends, by group and term.
    pub leaders: BTreeMap<(GroupId, u64), NodeId>,
    /// The leader leases that followers have granted.
    pub leader_leases: GrantedLeases,
    /// The machines whose nodes became leaders since the nemesis last took this list.
    pub elected: Vec<MachineId>,
    /// The voters of each group, from its last applied membership entry. A joint configuration has two sets.
    pub voters: BTreeMap<GroupId, Vec<BTreeSet<NodeId>>>,
    /// The voters that each child has inherited from its parent. Empty if the parent's were never observed.
    pub inherited_voters: BTreeMap<ShardId, Vec<BTreeSet<NodeId>>>,
    /// The last observed stored vote of each replica, by its group and its disk (see `disks`).
    pub votes: BTreeMap<(GroupId, (MachineId, u64)), Ballot>,
    /// The last observed applied index of each replica.
    pub applied: BTreeMap<(GroupId, MachineId), u64>,
    /// The term and leader ID that each replica last reported.
    pub reported_leaders: BTreeMap<(GroupId, MachineId), (u64, u64)>,
    /// The last observed policy version of each replica.
    pub policies: BTreeMap<(GroupId, MachineId), u64>,
    /// The last observed number of keys of each replica.
    pub keys: BTreeMap<(GroupId, MachineId), u64>,
    /// The disk of each node, identified by its machine and the number of times that machine had been wiped.
    pub disks: BTreeMap<NodeId, (MachineId, u64)>,
    /// Each control state, with the machine where it was first observed.
    pub agreed: BTreeMap<ControlProgress, (MachineId, Arc<ControlState>)>,
    /// For each backup, the time at which it was requested and the last index that it covers in each group.
    pub backups: Vec<(i64, BTreeMap<GroupId, u64>)>,
    /// The backup that was completed last.
    pub latest_backup: Option<Backup>,
    /// Set if the cluster was restored from a backup.
    pub origin: Option<Origin>,
    /// The simulated time at which the operator first began to remove a node.
    pub first_removal_at: Option<i64>,
    /// The node whose removal was last refused because another has too little memory, until the operator acts on that.
    pub removal_without_memory: Option<NodeId>,
    /// The progress of the flood of reservations.
    pub flood: HandleFlood,
    /// The overrides that a node reported as set.
    pub overrides: Vec<OverrideRequest>,
    /// The rows of each complete export of ended windows.
    pub exports: Vec<Vec<quorate_proto::v1::WindowUsage>>,
    /// The ledgers of the billed customers, once they have stopped.
    pub accounts: Vec<Account>,
    /// The ledger of the service, once its customers have stopped.
    pub ledger: Option<Ledger>,
    /// The start of the outage that outlasts the service's refunds, if the run has one.
    pub long_outage_at: Option<i64>,
    /// The step of all clocks, if the run has one.
    pub common_step: Option<CommonStep>,
    /// The calls with idempotency keys and handles.
    pub idempotent: IdempotentCalls,
    /// The times at which a fault could end a leadership without a hand-over, or fail a proposal.
    pub disturbed: BTreeSet<i64>,
}

impl Observations {
    /// Forgets what a cluster that is restored from `backup` does not inherit.
    pub fn rewind(&mut self, backup: &Backup, mut committed: Committed) {
        let Observations { mut logs, mut idempotent, disturbed, flood, first_removal_at, .. } = std::mem::take(self);
        let last_indexes = backup.last_indexes.clone();
        let is_kept = |group: GroupId, index: u64| last_indexes.get(&group).is_some_and(|last| index <= *last);
        logs.iter_mut().for_each(|(group, log)| log.retain(|index, _| is_kept(*group, *index)));
        committed.retain(|(shard, _), logged| is_kept((*shard).into(), logged.index.0));
        idempotent.rewind(backup.requested_at);
        let origin = Some(Origin { last_indexes, committed });
        *self =
            Observations { logs, idempotent, disturbed, flood, first_removal_at, origin, ..Observations::default() };
    }
}
