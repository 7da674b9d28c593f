//! The sequencer's interface to a shard, which tests implement with a fake.

use std::future::Future;

use bytes::Bytes;
use quorate_core::{Applied, Bounds, CommandResult, Index, PolicyDefs, Shard, ShardId, ShardVersion, Stamp, Term};
use tokio::sync::watch;

use super::directives::Directives;
use super::early::denials::DenialCandidate;
use crate::log::RoundMember;
use crate::metrics::ShardMetrics;
use crate::raft::{Handover, Leadership, ProposeError};

/// A shard replica that the sequencer can propose batches to.
pub(crate) trait Proposer: Send + Sync + 'static {
    /// A future that resolves to a proposal's result.
    type Ticket: Future<Output = Result<Applied, ProposeError>> + Send + Unpin + 'static;

    /// Whether the replica implements [`confirm_read`](Self::confirm_read). Otherwise peeks go through the log.
    const CONFIRMS_READS: bool = false;

    /// Returns the shard's ID.
    fn id(&self) -> ShardId;
    /// Returns a channel with the shard's current leadership. It closes when the replica stops.
    fn leadership(&self) -> watch::Receiver<Leadership>;
    /// Returns whether `node` is known to be the node that holds this replica.
    fn is_local(&self, _node: quorate_core::NodeId) -> bool {
        false
    }
    /// Proposes an encoded log entry. Proposals enter the log in the order in which these calls complete.
    fn propose(&self, batch: Bytes) -> impl Future<Output = Result<Self::Ticket, ProposeError>> + Send;
    /// Starts a heartbeat round. The ticket succeeds, without answers, once a quorum has confirmed that this node leads,
    /// and all that was committed before is applied.
    fn confirm_read(&self) -> Option<Self::Ticket> {
        None
    }

    /// Returns the stamp of the last applied batch.
    fn stamp(&self) -> Stamp;
    /// Returns the applied policy set.
    fn policy_defs(&self) -> PolicyDefs;
    /// Returns the applied capacity bounds.
    fn bounds(&self) -> Bounds;
    /// Returns, for each candidate, a denial if the applied state is certain to deny it at `stamp`, and otherwise
    /// `None`.
    ///
    /// All results are `None` unless this node, as leader in `term`, is known to be the only possible leader.
    /// `limits_in_flight` is the number of limits that batches in flight may still charge. The receipts carry `term`
    /// and the last applied index.
    fn deny(
        &self,
        term: Term,
        stamp: Stamp,
        limits_in_flight: u64,
        candidates: &[DenialCandidate<'_>],
    ) -> Vec<Option<CommandResult>>;
    /// Returns the time of the next expiry in the shard if no other command comes first, or `None` if nothing can
    /// expire.
    fn expires_at(&self) -> Option<Stamp>;
    /// Returns the shard's applied version.
    fn version(&self) -> ShardVersion;
    /// Returns a channel with the newest shard version that the cluster version allows. Its last value stays valid
    /// after it closes.
    fn allowed_version(&self) -> watch::Receiver<ShardVersion>;
    /// Returns a channel with the bounds and the split that the shard's leader must propose. Its last value stays valid
    /// after it closes.
    fn directives(&self) -> watch::Receiver<Directives> {
        watch::channel(Directives::default()).1
    }
    /// Calls `read` with the applied state and the index of its last entry. The default returns `None`, so that the
    /// sequencer never opens the escrow.
    fn read<R>(&self, _read: impl FnOnce(&Shard, Index) -> R) -> Option<R> {
        None
    }
    /// Returns whether this node holds the leader lease for `term`: no other leader can have been elected before this
    /// call.
    fn has_lease(&self, _term: Term) -> bool {
        false
    }
    /// Returns the signal that precedes an orderly end of this node's leadership.
    fn handover(&self) -> Handover {
        Handover::default()
    }
    /// Returns a new member of the rounds in which this node's leaders propose, or `None` to propose without delay.
    fn rounds(&self) -> Option<RoundMember> {
        None
    }
    /// Returns the counters for decisions that are made under the escrow.
    fn metrics(&self) -> Option<&ShardMetrics> {
        None
    }
}
