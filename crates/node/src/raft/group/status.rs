//! Reports the status of a group's replica.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftStateMachine;
use openraft_rt::Instant as _;
use quorate_core::{Index, Micros, NodeId, Term};

use super::Group;
use super::leadership::{Leadership, Successor};
use crate::raft::snapshots::SnapshotHandle;
use crate::raft::types::{LogId, TypeConfig};

/// The status of a group's replica on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupStatus {
    /// The current term and leader.
    pub leadership: Leadership,
    /// The index of the last entry in the log.
    pub last: Index,
    /// The index of the last entry known to be committed.
    pub committed: Index,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The index of the last entry covered by a snapshot.
    pub snapshot: Index,
    /// The size of the group's log, in bytes.
    pub log_bytes: u64,
    /// True if this node is a voter of the group.
    pub voter: bool,
    /// The voter sets according to the log; a quorum needs a majority of each set. While a membership change is not
    /// known to be committed, this also includes the previous voters.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The term and index of the entry that set the current membership.
    pub voters_since: (Term, Index),
    /// On the leader: the other voters that have not responded recently or are far behind. Empty on other nodes.
    pub lagging: Vec<NodeId>,
    /// On the leader: the time that other voters need to acknowledge an entry, as far as it knows.
    pub latencies: Vec<(NodeId, Micros)>,
    /// True if another node has recently called this replica as the group's leader.
    pub follows_leader: bool,
    /// The error that stopped the group, if any.
    pub problem: Option<String>,
}

impl<M> Group<M>
where
    M: RaftStateMachine<TypeConfig, SnapshotData = SnapshotHandle>,
{
    /// Returns whether this replica has applied all that its group had committed an election timeout ago. It asks no
    /// other node: a leader goes by its lease, and a follower by its leader's last heartbeat.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let leadership = *self.leadership.borrow();
        if leadership.is_self {
            return self.has_lease(leadership.term);
        }
        let has_contact = self.has_leader_contact();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        // A new leader knows what is committed only once an entry of its own term is.
        let committed = metrics.cluster_committed.filter(|id| id.leader_id.term == metrics.current_term);
        has_contact && committed.is_some() && metrics.last_applied >= committed
    }

    /// Returns whether a leader has called this replica within an election timeout.
    fn has_leader_contact(&self) -> bool {
        let timeout = Duration::from_millis(self.raft.config().election_timeout_max);
        self.raft.metrics().borrow_watched().last_leader_contact.is_some_and(|at| at.elapsed() < timeout)
    }

    /// Returns the status of this replica.
    pub(crate) fn status(&self) -> GroupStatus {
        let leadership = *self.leadership.borrow();
        let successors = if leadership.is_self { self.successors() } else { Vec::new() };
        let latency = |voter: &Successor| {
            let (node, is_behind, now) = (voter.node, voter.missing_entries > 0, self.lease.now());
            Some((node, self.lease.with_entries(leadership.term, |entries| entries.latency(node, is_behind, now))??))
        };
        let follows_leader = leadership.leader.is_some_and(|leader| leader != self.me) && self.has_leader_contact();
        let (log_bytes, metrics) = (self.log.bytes(), self.raft.metrics());
        let metrics = metrics.borrow_watched();
        let memberships = [&metrics.membership_config, &metrics.committed_membership_config];
        let voters: BTreeSet<_> = memberships.into_iter().flat_map(|one| one.get_joint_config()).cloned().collect();
        let index = |id: Option<LogId>| Index(id.map_or(0, |id| id.index()));
        let membership_id = *metrics.membership_config.log_id();
        GroupStatus {
            leadership,
            last: Index(metrics.last_log_index.unwrap_or(0)),
            committed: index(metrics.local_committed.max(metrics.cluster_committed)),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            log_bytes,
            voter: metrics.membership_config.voter_ids().any(|voter| voter == self.me),
            voters: voters.into_iter().collect(),
            voters_since: membership_id
                .map_or_else(Default::default, |id| (Term(id.leader_id.term), Index(id.index()))),
            latencies: successors.iter().filter_map(latency).collect(),
            follows_leader,
            lagging: successors
                .into_iter()
                .filter(|successor| successor.is_lagging)
                .map(|successor| successor.node)
                .collect(),
            problem: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }
}
