//! Resets a key.

use quorate_proto::convert::FramePacker;
use quorate_proto::convert::keys::check_key;
use quorate_proto::v1;
use tonic::Status;

use crate::auth::{Action, Permission, reset_detail};
use crate::services::forward::errors::charged;
use crate::services::forward::{Outgoing, RetrySafety, ServiceCall, policy_named};

impl ServiceCall {
    pub(super) async fn reset(mut self, request: v1::ResetRequest) -> Result<v1::ResetResponse, Status> {
        let v1::ResetRequest { policy: name, key, force } = request;
        self.access.permit(Permission::Reset, &name)?;
        self.confirm_caller().await?;
        check_key(&key)?;
        let policy = self.validated(|state| Ok(policy_named(state, &name)?.id)).await?;
        let mut packer = FramePacker::default();
        packer.reset(0, policy, key.as_bytes(), force);
        // A second attempt would find no state, whether or not the key had any.
        let result = self.send(self.hash_of(&key), Outgoing::new(self.frame(packer), RetrySafety::AtMostOnce)).await;
        let cleared = result.as_ref().ok().and_then(|reset| reset.answer.cleared());
        self.audit(&result, Action::KeyReset, &name, &key, &reset_detail(cleared));
        let reset = result.map_err(|status| charged(status, false))?;
        Ok(v1::ResetResponse::from(&reset.answer))
    }
}
