//! Reads recorded usage, which lives in the shards that own its keys.
//!
//! Invariant: usage is read at the shard's own time, never at a clock's. So no command can still be charged to a window
//! that is reported as ended.

use quorate_core::{PolicyDef, Shard};
use quorate_proto::convert::keys::{check_key, check_plans, page_size, policy_with_usage};
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use crate::control::ControlState;
use crate::services::forward::{Repeat, Served, ServiceCall, ShardLeader};
use crate::services::keys::invalid;
use crate::services::keys::paging::Remaining;

impl ServiceCall {
    pub(in crate::services::keys) async fn list_usage(
        mut self,
        request: v1::UsageListRequest,
    ) -> Result<v1::UsageResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        self.validated(|state| ensure_recorded(state, &request.policy)).await?;
        // Ended windows can name a plan that has been removed since.
        if !request.plan.is_empty() && !request.ended {
            self.validated(|state| check_plans(state.policy_defs(), &[&request.plan])).await?;
        }
        let mut remaining = Remaining::from_token(request.page_token.as_bytes())?;
        let part =
            v1::UsageListRequest { page_size: page_size(request.page_size), page_token: String::new(), ..request };
        let ask = |cursor| v1::KeysCall { cursor, ..self.request(keys_call::Call::Usage(part.clone())) };
        let mut usage =
            self.page(&mut remaining, part.page_size, ask, |reply| (reply.usage, reply.next_cursor)).await?;
        let closing = usage.extract_if(.., |window| window.closing).count() as u64;
        self.state.mark_incomplete(&part.policy, &mut usage);
        Ok(v1::UsageResponse { usage, next_page_token: remaining.to_token(), closing, restored: self.state.has_gaps() })
    }

    pub(in crate::services::keys) async fn get_usage(
        mut self,
        request: v1::NamedKey,
    ) -> Result<v1::UsageResponse, Status> {
        self.access.permit_policy(&request.policy)?;
        check_key(&request.key)?;
        self.validated(|state| ensure_recorded(state, &request.policy)).await?;
        let ask = self.request(keys_call::Call::KeyUsage(request.clone()));
        let mut reply = self.ask_leader(self.hash_of(&request.key), ask, Repeat::Allowed).await.reply?;
        self.state.mark_incomplete(&request.policy, &mut reply.usage);
        Ok(v1::UsageResponse { usage: reply.usage, ..Default::default() })
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn list_usage(&self, request: &v1::UsageListRequest) -> Served {
        let step = self.step(request.page_size, |view, cursor, max| {
            Ok(view.usage(still_recording(view.shard, &request.policy)?, request, cursor, max))
        });
        step.await.map(|(usage, reply)| v1::KeysReply { usage, ..reply })
    }

    pub(crate) async fn get_usage(&self, v1::NamedKey { policy, key }: &v1::NamedKey) -> Served {
        self.tick().await?;
        let usage = self.read_key(key, |view| Ok(view.key_usage(still_recording(view.shard, policy)?, key)))?;
        Ok(v1::KeysReply { usage, ..Default::default() })
    }
}

fn ensure_recorded(state: &ControlState, name: &str) -> Result<(), Status> {
    policy_with_usage(state.policy_defs(), name).map(drop)
}

fn still_recording<'s>(shard: &'s Shard, name: &str) -> Served<&'s PolicyDef> {
    policy_with_usage(shard.policy_defs(), name)
        .map_err(|_| invalid(format!("policy {name:?} has just stopped recording usage")))
}
