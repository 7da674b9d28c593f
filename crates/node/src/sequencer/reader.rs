//! Read access to a replica's applied state, for callers that do not know the type of its [`Proposer`].

use std::fmt;
use std::sync::Arc;

use quorate_core::{PolicyDefs, Shard};

use super::proposer::Proposer;

/// A handle for reading one replica. Clones refer to the same replica.
#[derive(Clone)]
pub(crate) struct ShardReader(Arc<dyn Replica>);

/// The object-safe part of a [`Proposer`] that only reads.
trait Replica: Send + Sync {
    fn visit(&self, visit: &mut dyn FnMut(&Shard));
    fn applied_policies(&self) -> PolicyDefs;
    fn is_sole_leader(&self) -> bool;
    fn has_pending_split(&self) -> bool;
}

impl<S: Proposer> Replica for S {
    fn visit(&self, visit: &mut dyn FnMut(&Shard)) {
        self.read(|shard, _| visit(shard));
    }

    fn applied_policies(&self) -> PolicyDefs {
        self.policy_defs()
    }

    fn is_sole_leader(&self) -> bool {
        let leadership = *self.leadership().borrow();
        leadership.is_self && self.has_lease(leadership.term)
    }

    fn has_pending_split(&self) -> bool {
        self.directives().borrow().split.is_some()
    }
}

impl ShardReader {
    pub(super) fn new<S: Proposer>(shard: &Arc<S>) -> ShardReader {
        ShardReader(Arc::<S>::clone(shard))
    }

    /// Calls `read` with the applied state, under the shard's lock. Returns `None` if the proposer offers no state.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&Shard) -> R) -> Option<R> {
        let (mut read, mut result) = (Some(read), None);
        self.0.visit(&mut |shard| result = read.take().map(|read| read(shard)));
        result
    }

    /// Returns whether the shard has a split whose child is not in the topology yet.
    pub(crate) fn is_splitting(&self) -> bool {
        self.0.has_pending_split()
    }

    /// Returns the applied policies.
    pub(crate) fn policies(&self) -> PolicyDefs {
        self.0.applied_policies()
    }

    /// Returns whether this node holds the leader lease, so that what it has read before this call is current.
    pub(crate) fn has_lease(&self) -> bool {
        self.0.is_sole_leader()
    }
}

impl fmt::Debug for ShardReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ShardReader").finish_non_exhaustive()
    }
}
