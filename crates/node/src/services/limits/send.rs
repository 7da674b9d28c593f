//! Sends one command to the leader of a shard, and decodes its answer.

use quorate_core::{Answer, IdempotencyKey, Micros, Receipt, ShardId};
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

/// One command for a shard.
pub(super) struct Outgoing {
    /// If `None`, the guard's record is only claimed.
    command: Option<Command>,
    guard: Guard,
    options: v1::RecordOptions,
    permits: Vec<v1::HashedCharge>,
}

/// A shard's answer to one command.
#[derive(Clone, Debug)]
pub(super) struct Executed<A = Answer> {
    pub(super) receipt: Receipt,
    pub(super) answer: A,
    /// Whether the answer was stored by an earlier execution.
    pub(super) replayed: bool,
    /// The indexes of the limits whose permits a replayed grant no longer holds.
    pub(super) lost_permits: Vec<u32>,
}

impl Outgoing {
    pub(super) fn new(command: Command, guard: Guard) -> Outgoing {
        Outgoing { command: Some(command), guard, options: v1::RecordOptions::default(), permits: Vec::new() }
    }

    /// Binds the record's ID to its digest, and executes nothing.
    pub(super) fn claim(record: IdempotencyKey) -> Outgoing {
        let (options, permits) = Default::default();
        Outgoing { command: None, guard: Guard::Record(record), options, permits }
    }

    /// Only finds out whether the record exists: if it does, the answer is replayed. Needs cluster version 4.
    pub(super) fn look_up(record: IdempotencyKey) -> Outgoing {
        Outgoing { options: v1::RecordOptions { transient: true, ..Default::default() }, ..Outgoing::claim(record) }
    }

    /// Makes a grant or a claim reserve the record of its correction, if that may come within a `lifetime`.
    pub(super) fn reserving(mut self, lifetime: Option<Micros>) -> Outgoing {
        self.options.reserve_us = lifetime.map(|lifetime| lifetime.0);
        self
    }

    /// Makes the command the one correction of the grant or claim with this `receipt`.
    pub(super) fn following(mut self, receipt: Option<v1::Receipt>) -> Outgoing {
        self.options.follows = receipt;
        self
    }

    /// Names the keys whose permits must still count if a grant is replayed.
    pub(super) fn with_permits(self, permits: Vec<v1::HashedCharge>) -> Outgoing {
        Outgoing { permits, ..self }
    }
}

impl Executed {
    /// Replaces the answer by what `select` finds in it. Fails if the answer is of another kind.
    pub(super) fn narrow<A>(self, select: impl FnOnce(Answer) -> Option<A>) -> Result<Executed<A>, Status> {
        let Executed { receipt, answer, replayed, lost_permits } = self;
        Ok(Executed {
            receipt,
            answer: select(answer).ok_or_else(|| charged(mismatch(), true))?,
            replayed,
            lost_permits,
        })
    }
}

impl<C: Cluster> Call<C> {
    /// Returns the only command of `packer`, as a frame for `shard`.
    pub(super) fn frame(&self, shard: ShardId, packer: FramePacker) -> Command {
        let (epoch, policy_version) = (self.state.epoch, self.state.policies.version);
        Command::Frame(packer.pack(&FrameHead { shard, epoch, policy_version, ..FrameHead::default() }))
    }

    /// Executes a command on `shard`. An error is marked if the command may have been executed.
    pub(super) async fn send(&self, shard: ShardId, outgoing: Outgoing) -> Result<Executed, Status> {
        let Outgoing { command, guard, options, permits } = outgoing;
        let options = Some(v1::RecordOptions { owner: self.access.name().to_owned(), ..options });
        let (record, repeat) = match guard {
            Guard::Record(record) => (Some(record_to_wire(record)), Repeat::Allowed),
            Guard::Harmless => (None, Repeat::Allowed),
            Guard::Unprotected => (None, Repeat::Never),
        };
        let shard = self.state.shard(shard).ok_or_else(|| Status::internal(format!("there is no shard {shard}")))?;
        let request = self.request(keys_call::Call::Command(v1::NodeCommand { record, command, options, permits }));
        let Routed { reply, had_lost_attempt } = self.ask_leader(shard, request, repeat).await;
        let had_lost_attempt =
            had_lost_attempt && !(quorate_core::planted!(KeyedTimeoutHidesCharge) && matches!(guard, Guard::Record(_)));
        let reply = reply.map_err(|status| charged(status, had_lost_attempt))?;
        let outcomes = reply.answers.first().and_then(|answer| unpack_answer(answer).ok());
        let result = outcomes.and_then(|mut outcomes| outcomes.pop()).ok_or_else(|| charged(mismatch(), true))?;
        let status = match result.outcome {
            Outcome::Answer(answer) => {
                let v1::KeysReply { replayed, lost_permits, .. } = reply;
                return Ok(Executed { receipt: result.receipt, answer, replayed, lost_permits });
            }
            Outcome::Error(error) if reply.reason.is_empty() => refusal(&error),
            Outcome::Error(error) => refused(&reply.reason, error.message.trim_start_matches("invalid: ")),
        };
        // A lost attempt may still be on its way.
        Err(charged(status, had_lost_attempt))
    }

    /// Executes a refund, a settlement or a renewal. Its answer is the number of limits that it changed.
    pub(super) async fn correct(&self, shard: ShardId, outgoing: Outgoing) -> Result<Executed<u32>, Status> {
        self.send(shard, outgoing).await?.narrow(|answer| match answer {
            Answer::Undone(changed) => Some(changed.into()),
            _ => None,
        })
    }
}
