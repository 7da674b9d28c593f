//! Answers the part of a call that concerns this node: as the leader of a shard, or from its own key tracking.
//!
//! Frames and the commands of `Limits` are executed here. Each operation on keys has its own file in `keys`.

use std::time::Duration;

use futures::future::BoxFuture;
use quorate_core::{Answer, CommandResult, Micros, Resize, ShardId, reasons};
use quorate_proto::convert::pack_answers;
use quorate_proto::v1::keys_call::Call;
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::mpsc;

use super::{Forwarder, Served, ShardLeader};
use crate::caps;
use crate::sequencer::{Failure, Reply};
use crate::services::errors::JOINING;
use crate::services::ingress::error;
use crate::services::node_command::{self, ensure_owned, lost_permits_of};

impl Forwarder {
    /// Answers a request from this node or another.
    // An `async fn`, with all that it awaits, would be compiled again in each codegen unit that forwards a call.
    #[inline(never)]
    pub(crate) fn serve(&self, mut request: v1::KeysCall) -> BoxFuture<'_, v1::KeysReply> {
        let failed = |error| v1::KeysReply { error: Some(error), ..v1::KeysReply::default() };
        Box::pin(async move { self.try_serve(&mut request).await.unwrap_or_else(failed) })
    }

    async fn try_serve(&self, request: &mut v1::KeysCall) -> Served {
        let state = self.cluster.state().ok_or_else(|| error(ErrorCode::Unavailable, JOINING))?;
        let Some(call) = request.call.take() else {
            return Err(error(ErrorCode::Invalid, "this node does not know the call; upgrade it"));
        };
        let budget = Micros(request.budget_us.clamp(1, caps::FRAME_TIMEOUT.0 as u64) as i64);
        let leader = || ShardLeader::new(self, &state, request, budget);
        match call {
            Call::Frame(frame) => leader()?.run_frame(frame).await,
            Call::Command(command) => leader()?.run_command(command).await,
            Call::Time(request) => leader()?.serve_time(request).await,
            Call::Resize(resize) => leader()?.resize(resize).await,
            Call::Permits(grant) => leader()?.lost_permits(&grant),
            Call::Overrides(request) => leader()?.write_overrides(request).await,
            Call::List(request) => leader()?.read_labeled(|leader| leader.list_overrides(&request)).await,
            Call::Explain(request) => leader()?.read_labeled(|leader| leader.explain(&request)).await,
            Call::Assign(request) => leader()?.assign(request).await,
            Call::Change(request) => leader()?.change_plans(&request).await,
            Call::Revision(request) => Box::pin(leader()?.plan_revision(&request.key)).await,
            Call::SyncPlan(request) => Box::pin(leader()?.sync_plan(&request)).await,
            Call::Members(request) => leader()?.list_members(&request).await,
            Call::PlanSizes(_) => leader()?.plan_sizes().await,
            Call::Usage(request) => leader()?.list_usage(&request).await,
            Call::KeyUsage(request) => leader()?.get_usage(&request).await,
            Call::Credit(request) => leader()?.change_credits(&request).await,
            Call::CreditAll(request) => leader()?.change_all_credits(&request).await,
            Call::Wallets(request) => leader()?.read_wallets(&request).await,
            Call::KeyCredits(request) => leader()?.get_credits(&request).await,
            Call::Balances(request) => leader()?.list_credits(&request).await,
            Call::Export(request) => leader()?.export_credits(&request).await,
            Call::Unblock(request) => leader()?.unblock(&request).await,
            Call::Erase(request) => Box::pin(leader()?.erase(&request)).await,
            Call::Swept(hash) => leader()?.ensure_swept(hash),
            Call::Relayed(relayed) => Ok(Box::pin(self.serve_relayed(relayed, budget)).await),
            Call::Forget(key) => Ok(self.forget(&state, &key, &request.patterns)),
            Call::HotKeys(request) => self.count_hot_keys(&state, &request),
            Call::Denials(request) => Ok(self.denials(&state, &request.key)),
        }
    }

    /// Waits for the reply to a frame.
    pub(super) async fn answers(
        &self,
        shard: ShardId,
        mut replies: mpsc::UnboundedReceiver<Reply>,
        budget: Micros,
    ) -> Result<Vec<CommandResult>, v1::Error> {
        let reply = tokio::time::timeout(Duration::from_micros(budget.0 as u64), replies.recv()).await;
        let outcome = reply.ok().flatten().map_or(Err(Failure::Unknown), |reply| reply.outcome);
        outcome.map_err(|failure| self.ingress.failure_to_wire(shard, failure))
    }
}

impl ShardLeader<'_> {
    /// Executes commands outside any session.
    async fn run_frame(&self, frame: v1::Frame) -> Served {
        let (to, replies) = mpsc::unbounded_channel();
        self.forwarder.ingress.submit(&self.addressed(frame), None, &to)?;
        let answers = self.forwarder.answers(self.shard(), replies, self.budget).await?;
        if answers.iter().any(|result| result.answer.is_moved()) {
            return Err(error(ErrorCode::WrongShard, reasons::MOVED));
        }
        Ok(v1::KeysReply { answers: pack_answers(0, self.shard(), &answers).into_vec(), ..Default::default() })
    }

    /// Executes a command of the `Limits` service.
    async fn run_command(&self, mut command: v1::NodeCommand) -> Served {
        self.convert_end(&mut command)?;
        let home = self.request.ring_hash;
        let record = node_command::Record::of(&command, home)?;
        let (to, replies) = mpsc::unbounded_channel();
        match &command.command {
            Some(v1::node_command::Command::Frame(frame)) => {
                self.forwarder.ingress.submit_once(&self.addressed(frame.clone()), record, &to)?;
            }
            other => {
                let commands = record.wrap(node_command::unpack_correction(other.as_ref())?)?;
                self.forwarder.ingress.submit_own(&self.handle, commands, self.budget, to);
            }
        }
        let results = self.forwarder.answers(self.shard(), replies, self.budget).await?;
        self.read(|view| node_command::reply(view.shard, &command, home, &results))
    }

    fn addressed(&self, frame: v1::Frame) -> v1::Frame {
        v1::Frame { shard: self.shard().0, budget_us: self.budget.0 as u64, ..frame }
    }

    fn lost_permits(&self, grant: &v1::Grant) -> Served {
        let now = self.time()?.stamp;
        let lost_permits = self.read(|view| {
            ensure_owned(view.shard, self.request.ring_hash)?;
            lost_permits_of(view.shard, now, grant)
        })?;
        if !self.reader().has_lease() {
            return Err(error(ErrorCode::Unavailable, "the leader cannot confirm that it still leads"));
        }
        Ok(v1::KeysReply { lost_permits, ..Default::default() })
    }

    /// Sets the bounds of the shard. Fails if they have changed since the sender read them.
    async fn resize(&self, wire: v1::Resize) -> Served {
        let bounds =
            wire.bounds.try_into().map_err(|_| error(ErrorCode::Invalid, "expected one bound for each budget"))?;
        match &self.submit(vec![(0, Resize { generation: wire.generation, bounds }.into())]).await?[..] {
            [CommandResult { answer: Answer::Undone(1), .. }] => Ok(v1::KeysReply::default()),
            _ => Err(error(ErrorCode::Invalid, "the shard's bounds have changed meanwhile")),
        }
    }
}
