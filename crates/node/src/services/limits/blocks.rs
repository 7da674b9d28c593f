//! The call that blocks a key.

use quorate_proto::convert::CommandKind;
use quorate_proto::convert::limits::{blocked, pack_block};
use quorate_proto::v1;
use tonic::Status;

use super::sharded::{decided, normalize};
use crate::auth::{Action, Permission, block_detail};
use crate::services::forward::{Outgoing, RetrySafety, ServiceCall, policy_named};

impl ServiceCall {
    /// Blocks a key. A service's short blocks are routine, and are not audited. Without credentials, only `is_admin_call`
    /// tells an operator from a service.
    pub(super) async fn block(
        mut self,
        request: v1::BlockRequest,
        is_admin_call: bool,
    ) -> Result<v1::BlockResponse, Status> {
        let v1::BlockRequest { policy: name, key, duration_us } = request;
        let is_long = CommandKind::of_block(duration_us) == CommandKind::LongBlock;
        self.access.permit(if is_long { Permission::LongBlock } else { Permission::Block }, &name)?;
        normalize(vec![v1::CallerLimit::new(name.clone(), key.clone(), None, Default::default())])?;
        self.find_policies([name.as_str()].into_iter(), None).await?;
        if is_long {
            self.confirm_caller().await?;
        }
        let packer = pack_block(policy_named(&self.state, &name)?.id, &key, duration_us);
        let result = self.send(self.hash_of(&key), Outgoing::new(self.frame(packer), RetrySafety::Idempotent)).await;
        if is_long || self.access.is_operator() || (is_admin_call && !self.access.is_authenticated()) {
            self.audit(&result, Action::KeyBlock, &name, &key, &block_detail(duration_us));
        }
        Ok(blocked(&decided(result?)?.answer))
    }
}
