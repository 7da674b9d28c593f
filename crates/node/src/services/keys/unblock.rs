//! Lifts the block of a key, and audits that.

use quorate_core::ShardCommand;
use quorate_proto::convert::keys::check_key;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::batch::Audited;
use crate::auth::{Action, Permission};
use crate::services::forward::{Served, ServiceCall, ShardLeader, policy_named};

impl ServiceCall {
    pub(super) async fn unblock(mut self, request: v1::NamedKey) -> Result<v1::UnblockResponse, Status> {
        let v1::NamedKey { policy, key } = &request;
        self.access.permit(Permission::Reset, policy)?;
        check_key(key)?;
        self.validated(|state| policy_named(state, policy).map(drop)).await?;
        let call = keys_call::Call::Unblock(request.clone());
        let written = self.write_one(key, call, |reply| reply.unblocked).await?;
        if written.had_lost_attempt || written.change.as_ref().is_ok_and(|it| it.was_blocked) {
            let entry = Audited { target: policy, key, detail: String::new(), is_confirmed: written.change.is_ok() };
            self.audit_changes(Action::KeyUnblock, [entry]);
        }
        written.change
    }
}

impl ShardLeader<'_> {
    pub(crate) async fn unblock(&self, request: &v1::NamedKey) -> Served {
        let policy = self.policy(&request.policy)?;
        let answer = self.change_one(ShardCommand::unblock(policy, self.fingerprint(policy, &request.key))).await?;
        let unblocked = Some(v1::UnblockResponse { was_blocked: answer.was_present() });
        Ok(v1::KeysReply { unblocked, ..Default::default() })
    }
}
