//! Lifts the block of a key, and audits that.

use std::iter::once;

use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::batch::Audited;
use super::check_key;
use crate::auth::{Action, Permission};
use crate::control::Feature;
use crate::services::forward::{Attempt, Call, policy_named, require_feature};

impl Call {
    pub(super) async fn unblock(
        mut self,
        request: v1::NamedKey,
        attempt: Attempt,
    ) -> Result<v1::UnblockResponse, Status> {
        let v1::NamedKey { policy, key } = &request;
        self.access.permit(Permission::Reset, policy)?;
        check_key(key)?;
        self.validated(|state| require_feature(state, Feature::UNBLOCK).and(policy_named(state, policy).map(drop)))
            .await?;
        let call = keys_call::Call::Unblock(request.clone());
        let written = self.write_one(key, call, attempt, |reply| reply.unblocked).await?;
        if written.had_lost_attempt || written.change.as_ref().is_ok_and(|it| it.was_blocked) {
            let entry = Audited { target: policy, key, detail: String::new(), is_confirmed: written.change.is_ok() };
            self.audit_changes(Action::KeyUnblock, once(entry));
        }
        written.change
    }
}
