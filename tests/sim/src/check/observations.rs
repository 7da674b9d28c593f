//! The data that the observer records about the nodes, for the checkers to read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Epoch, GroupId, NodeId, PolicyVersion};
use quorate_node::control::ControlState;
use quorate_node::identity::ClusterId;

use crate::common::layout::MachineId;
use crate::workload::idempotent::IdempotentCalls;
use crate::workload::overrides::OverrideRequest;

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

/// Everything that the observer has recorded about the nodes.
#[derive(Default)]
pub struct Observations {
    /// The first cluster whose control state was observed.
    pub cluster: Option<ClusterId>,
    /// The applied entries of each group, by index.
    pub logs: BTreeMap<GroupId, BTreeMap<u64, AppliedEntry>>,
    /// The observed state digests, by shard group and applied index.
    pub digests: BTreeMap<(GroupId, u64), Vec<DigestSample>>,
    /// The node that sent appends, by group and term.
    pub leaders: BTreeMap<(GroupId, u64), NodeId>,
    /// The machines whose nodes became leaders since the nemesis last took this list.
    pub elected: Vec<MachineId>,
    /// The voters of each group, from its last applied membership entry. A joint configuration has two sets.
    pub voters: BTreeMap<GroupId, Vec<BTreeSet<NodeId>>>,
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
    /// The overrides that a node reported as set.
    pub overrides: Vec<OverrideRequest>,
    /// The calls with idempotency keys and handles.
    pub idempotent: IdempotentCalls,
    /// The times at which a fault could end a leadership without a hand-over, or fail a proposal.
    pub disturbed: BTreeSet<i64>,
}
