//! Answers the part of an erasure that concerns a shard which this node leads.

use quorate_core::{Answer, Erase, Micros, Refusal, reasons};
use quorate_proto::convert::refusal_to_wire;
use quorate_proto::trailers;
use quorate_proto::v1::{self, ErrorCode};

use super::Forwarder;
use super::local::read;
use super::resend::Attempt;
use crate::control::ControlState;
use crate::services::ingress::{ShardHandle, error};

impl Forwarder {
    /// Erases a key within the caller's `patterns`, and reports what the shard had just before.
    pub(super) async fn erase(
        &self,
        state: &ControlState,
        handle: &ShardHandle,
        request: &v1::EraseRequest,
        patterns: &[String],
        attempt: &Attempt,
        budget: Micros,
    ) -> Result<v1::KeysReply, v1::Error> {
        let command = Erase::new(&state.ring_secret(), &state.table_secret(), &request.key)
            .with_force(request.force)
            .with_patterns(patterns);
        self.confirm_leadership(handle, true, budget).await?;
        let mut erased =
            read(handle, |shard| shard.erasure(shard.stamp(), &command))?.map_err(|it| refusal_to_wire(&it))?;
        if !request.dry_run {
            let changed = self.submit_one(handle, command.into(), attempt, budget).await?;
            match changed.answer {
                Answer::Refused(Refusal::Invalid(reasons::ERASE_NEEDS_FORCE)) => {
                    return Ok(v1::KeysReply { reason: trailers::NEEDS_FORCE.to_owned(), ..Default::default() });
                }
                Answer::Refused(refusal) => return Err(refusal_to_wire(&refusal)),
                _ if !changed.is_new => erased = Default::default(),
                _ => {}
            }
        }
        Ok(v1::KeysReply { erased: Some(erased.into()), ..Default::default() })
    }
}

/// Fails temporarily while the shard may hold keys with the ring hash `hash`, which another shard owns.
pub(super) fn ensure_swept(handle: &ShardHandle, hash: u64) -> Result<(), v1::Error> {
    if read(handle, |shard| shard.has_foreign_keys() || shard.arc().contains(hash))? {
        return Err(error(ErrorCode::Unavailable, "it is still dropping the keys that a split has moved"));
    }
    Ok(())
}
