//! Sends one command to the leader of a shard, and decodes its answer.

use quorate_core::{Answer, IdempotencyKey, Receipt, ShardId};
use quorate_proto::convert::{FrameHead, FramePacker, Outcome, unpack_answer};
use quorate_proto::v1::node_command::Command;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use super::errors::{charged, refused};
use crate::services::admin::Cluster;
use crate::services::keys::Call;
use crate::services::keys::route::{Repeat, Routed, mismatch, refusal};
use crate::services::node_command::record_to_wire;

/// The protection of a command against being executed twice.
#[derive(Clone, Copy)]
pub(super) enum Guard {
    /// The shard stores the answer under this record.
    Record(IdempotencyKey),
    /// Executing the command twice does no harm.
    Harmless,
    /// The command is not sent again if its outcome is unknown.
    Unprotected,
}

impl<C: Cluster> Call<C> {
    /// Returns the only command of `packer`, as a frame for `shard`.
    pub(super) fn frame(&self, shard: ShardId, packer: FramePacker) -> Command {
        let (epoch, policy_version) = (self.state.epoch, self.state.policies.version);
        Command::Frame(packer.pack(&FrameHead { shard, epoch, policy_version, ..FrameHead::default() }))
    }

    /// Executes `command`, or only claims the guard's record if there is none. An error is marked if the command may
    /// have been executed.
    pub(super) async fn send(
        &self,
        shard: ShardId,
        command: Option<Command>,
        guard: Guard,
    ) -> Result<(Receipt, Answer), Status> {
        let (record, repeat) = match guard {
            Guard::Record(record) => (Some(record_to_wire(record)), Repeat::Allowed),
            Guard::Harmless => (None, Repeat::Allowed),
            Guard::Unprotected => (None, Repeat::Never),
        };
        let shard = self.state.shard(shard).ok_or_else(|| Status::internal(format!("there is no shard {shard}")))?;
        let request = self.request(keys_call::Call::Command(v1::NodeCommand { record, command }));
        let Routed { reply, had_lost_attempt } = self.ask_leader(shard, request, repeat).await;
        let had_lost_attempt =
            had_lost_attempt && !(quorate_core::planted!(KeyedTimeoutHidesCharge) && matches!(guard, Guard::Record(_)));
        let reply = reply.map_err(|status| charged(status, had_lost_attempt))?;
        let outcomes = reply.answers.first().and_then(|answer| unpack_answer(answer).ok());
        let result = outcomes.and_then(|mut outcomes| outcomes.pop()).ok_or_else(|| charged(mismatch(), true))?;
        let status = match result.outcome {
            Outcome::Answer(answer) => return Ok((result.receipt, answer)),
            Outcome::Error(error) if reply.reason.is_empty() => refusal(&error),
            Outcome::Error(error) => refused(&reply.reason, error.message.trim_start_matches("invalid: ")),
        };
        // A lost attempt may still be on its way.
        Err(charged(status, had_lost_attempt))
    }

    /// Executes a refund, a settlement or a renewal. Returns the number of limits that it changed.
    pub(super) async fn correct(
        &self,
        shard: ShardId,
        command: Command,
        guard: Guard,
    ) -> Result<(Receipt, u32), Status> {
        match self.send(shard, Some(command), guard).await? {
            (receipt, Answer::Undone(changed)) => Ok((receipt, changed.into())),
            _ => Err(charged(mismatch(), true)),
        }
    }
}
