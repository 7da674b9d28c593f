//! The `Shards` gRPC service, through which an operator splits a shard.

use quorate_core::{GroupId, ShardId};
use quorate_proto::v1::{self, shards_server};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::audit::commit_audited;
use super::change::unfinished;
use super::members::{group_name, outcome};
use super::{Admin, Cluster};
use crate::auth::Action;
use crate::caps;
use crate::control::ControlCommand;
use crate::control::placement::growth::can_split;
use crate::services::timeout::handler_timeout;

#[tonic::async_trait]
impl<C: Cluster> shards_server::Shards for Admin<C> {
    async fn split(&self, request: Request<v1::ShardSplitRequest>) -> Result<Response<v1::ShardSplitResponse>, Status> {
        let deadline = Instant::now() + handler_timeout(request.metadata(), caps::ADMIN_TIMEOUT);
        self.confirmed_state(&request).await?;
        let state = self.current_state(&request).await?;
        let v1::ShardSplitRequest { shard, child } = *request.get_ref();
        let info =
            state.shard(ShardId(shard)).ok_or_else(|| Status::not_found(format!("there is no shard {shard}")))?;
        let (shard, child) = (info.id, if child == 0 { state.next_shard() } else { ShardId(child) });
        if state.splits.creating(child).is_none_or(|split| split.parent != shard) {
            // The state machine names the other obstacles.
            let is_at_rest = !info.moving && state.splits.pending.is_none();
            if is_at_rest && !can_split(&state, &self.query_status().await, info) {
                return Err(Status::failed_precondition(format!(
                    "cannot split {shard}: it has no leader, or a replica that is down or behind; check the cluster's \
                     health, then retry"
                )));
            }
            let detail = format!("new shard {}", child.0);
            let entry = self.entry(&request, Action::ShardSplit, group_name(GroupId::from(shard)), detail);
            let command = ControlCommand::SplitShard { shard, child };
            outcome(commit_audited(&*self.cluster, command, &entry, true, deadline).await)?;
        }
        while self.cluster.state().is_none_or(|state| state.shard(child).is_none()) {
            if Instant::now() + caps::SPLIT_POLL_INTERVAL >= deadline {
                return Err(unfinished(format!(
                    "the split of {shard} has started, and finishes by itself once a majority of its replicas is up; \
                     check the cluster's status"
                )));
            }
            sleep(caps::SPLIT_POLL_INTERVAL).await;
        }
        Ok(self.respond(v1::ShardSplitResponse { child: child.0 }))
    }
}
