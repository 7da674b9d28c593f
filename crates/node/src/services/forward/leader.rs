//! Gives an operation access to a shard that this node leads.
//!
//! Reads come from the leader's applied state. Unless they follow a tick, they lack the early grants of the last 100 ms.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::{CommandResult, Fingerprint, Micros, PolicyId, ShardCommand, ShardId};
use quorate_proto::convert::keys::ShardView;
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Forwarder;
use crate::caps;
use crate::control::ControlState;
use crate::sequencer::ShardReader;
use crate::services::ingress::{ShardHandle, error};
use crate::services::node_command::{Commands, ensure_owned};

/// The result of a forwarded request, or of a step of it.
pub(crate) type Served<T = v1::KeysReply> = Result<T, v1::Error>;

/// The leader of a shard, while it answers one forwarded request.
pub(crate) struct ShardLeader<'a> {
    pub(super) forwarder: &'a Forwarder,
    pub(super) handle: Arc<ShardHandle>,
    pub(super) budget: Micros,
    pub(crate) state: &'a ControlState,
    /// The request without its `call`.
    pub(crate) request: &'a v1::KeysCall,
}

impl<'a> ShardLeader<'a> {
    /// Fails unless this node leads the shard of `request`, and that has the sender's policies and owns the ring hash.
    pub(super) fn new(
        forwarder: &'a Forwarder,
        state: &'a ControlState,
        request: &'a v1::KeysCall,
        budget: Micros,
    ) -> Served<Self> {
        let shard = ShardId(request.shard);
        let handle = forwarder.ingress.led_shard(shard)?;
        if handle.sequencer.reader().policies().version().0 < request.policy_version {
            return Err(error(ErrorCode::PoliciesBehind, format!("{shard} lacks the newest policies; retry shortly")));
        }
        handle.sequencer.reader().read(|shard| ensure_owned(shard, request.ring_hash)).transpose()?;
        Ok(ShardLeader { forwarder, handle, budget, state, request })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.handle.sequencer.shard()
    }

    pub(crate) fn reader(&self) -> &ShardReader {
        self.handle.sequencer.reader()
    }

    /// Returns the ID of a policy that the sender has found.
    pub(crate) fn policy(&self, name: &str) -> Served<PolicyId> {
        let policy = self.reader().policies().named(name).map(|policy| policy.id);
        policy.ok_or_else(|| error(ErrorCode::UnknownPolicy, format!("policy {name:?} has just been removed")))
    }

    pub(crate) fn fingerprint(&self, policy: PolicyId, key: &str) -> Fingerprint {
        Fingerprint::new(&self.state.ring_secret(), &self.state.table_secret(), policy, key.as_bytes())
    }

    /// Reads the applied state at the time of its last entry.
    pub(crate) fn read<R>(&self, read: impl FnOnce(ShardView<'_>) -> Served<R>) -> Served<R> {
        let (ring, table) = (self.state.ring_secret(), self.state.table_secret());
        let result = self.reader().read(|shard| read(ShardView { shard, now: shard.stamp(), ring, table }));
        result.unwrap_or_else(|| Err(error(ErrorCode::Unavailable, "the replica cannot be read")))
    }

    /// Like [`read`](Self::read), and fails if a split has moved `key`.
    pub(crate) fn read_key<R>(&self, key: &str, read: impl FnOnce(ShardView<'_>) -> Served<R>) -> Served<R> {
        let hash = self.state.ring_secret().hash(key.as_bytes());
        self.read(|view| ensure_owned(view.shard, Some(hash)).and_then(|()| read(view)))
    }

    /// Answers a `read` that must stay possible without a majority. The reply is labeled as stale unless the leader lease
    /// or a prompt commit shows that this node still leads.
    pub(super) async fn read_labeled(&self, read: impl FnOnce(&Self) -> Served) -> Served {
        let mut is_stale = false;
        if !self.reader().has_lease() {
            let limit = caps::KEYS_CATCH_UP_TIMEOUT.min(Duration::from_micros(self.budget.0.unsigned_abs() / 2));
            match timeout(limit, Box::pin(self.tick())).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) if error.code() == ErrorCode::NotLeader => return Err(error),
                Ok(Err(_)) | Err(_) => is_stale = true,
            }
        }
        Ok(v1::KeysReply { is_stale, ..read(self)? })
    }

    /// Commits a tick. The applied state then has every command that was answered before, and its time is the present.
    pub(crate) async fn tick(&self) -> Served<()> {
        self.submit(vec![(0, ShardCommand::Tick)]).await.map(drop)
    }

    pub(super) async fn submit(&self, commands: Commands) -> Served<Vec<CommandResult>> {
        let (to, replies) = mpsc::unbounded_channel();
        self.forwarder.ingress.submit_own(&self.handle, commands, self.budget, to);
        self.forwarder.answers(self.shard(), replies, self.budget).await
    }
}
