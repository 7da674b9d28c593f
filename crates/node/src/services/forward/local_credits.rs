//! Answers the part of a call about credits that concerns a shard which this node leads.
//!
//! Invariant: a read follows a commit, so it has every earlier change, and lots expire by the shard's own time.

use quorate_core::{Cursor, Micros, PolicyDefs, PolicyId, ShardCommand};
use quorate_proto::v1::{self, ErrorCode};

use super::Forwarder;
use super::local::{fingerprint, read};
use super::local_plans::{step_size, with_position};
use super::resend::Attempt;
use crate::control::ControlState;
use crate::services::ingress::{ShardHandle, error};
use crate::services::node_command::ensure_owned;

impl Forwarder {
    pub(super) async fn change_credits(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::CreditsChangeRequest,
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<Option<v1::CreditsChangeResponse>, v1::Error> {
        let policy = policy_with_credits(&handle.sequencer.reader().policies(), &request.policy)?;
        let change = request.change().map_err(|problem| error(ErrorCode::Invalid, problem.to_string()))?;
        let command = ShardCommand::credit(policy, fingerprint(state, policy, &request.key), change);
        Ok(self.change_one(handle, command, attempt, budget).await?.credited().map(Into::into))
    }

    pub(super) async fn key_credits(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::NamedKey,
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        self.confirm_leadership(handle, true, budget).await?;
        read(handle, |shard| {
            let policy = policy_with_credits(shard.policy_defs(), &request.policy)?;
            let key = fingerprint(state, policy, &request.key);
            ensure_owned(shard, Some(key.ring))?;
            let credits = shard.key_credits(shard.stamp(), policy, key, &request.key).map(v1::KeyCredits::from);
            Ok(v1::KeysReply { credits: Vec::from_iter(credits), ..Default::default() })
        })?
    }

    pub(super) async fn balances(
        &self,
        handle: &ShardHandle,
        request: &v1::CreditsListRequest,
        cursor: &[u8],
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        let from = Cursor::from_bytes(cursor);
        self.confirm_leadership(handle, from.is_none(), budget).await?;
        read(handle, |shard| {
            let policy = policy_with_credits(shard.policy_defs(), &request.policy)?;
            let page = shard.balances(shard.stamp(), policy, from.unwrap_or_default(), step_size(request.page_size));
            let (page, reply) = with_position(shard, page);
            let wanted = page.into_iter().filter(|key| request.below.is_none_or(|below| key.balance < below));
            Ok(v1::KeysReply { credits: wanted.map(v1::KeyCredits::from).collect(), ..reply })
        })?
    }
}

fn policy_with_credits(policies: &PolicyDefs, name: &str) -> Result<PolicyId, v1::Error> {
    let policy = policies.named(name).filter(|policy| policy.credits).map(|policy| policy.id);
    policy.ok_or_else(|| error(ErrorCode::Invalid, format!("policy {name:?} has just been removed or lost `credits`")))
}
