//! Serves the unary calls of the `Limits` and `Requests` services.
//!
//! A call runs under the cluster's lock, so it needs none of the claims and rounds with which real nodes agree.
//! `records` keeps the answers for repeats, `holders` their attempts, `charges` decides, and `corrections` serves handles.

mod charges;
mod corrections;
mod holders;
mod records;
#[cfg(test)]
mod tests;

use prost::Message;
use quorate_core::{Answer, CommandResult, Refusal, ShardCommand, ShardId};
use quorate_proto::convert::keys::refused;
use quorate_proto::trailers;
use quorate_proto::v1;
use quorate_proto::v1::batched_call::Method;
use tonic::Status;

pub(super) use self::records::Records;
use super::state::ClusterState;

type Reply = Result<v1::BatchedResult, Status>;

impl ClusterState {
    pub(super) fn answer(&mut self, method: Method) -> Reply {
        match method {
            Method::Check(call) => self.check(call, None),
            Method::CheckWithId(it) => self.check(it.call.unwrap_or_default(), it.request),
            Method::Reserve(call) => self.reserve(call, None),
            Method::ReserveWithId(it) => self.reserve(it.call.unwrap_or_default(), it.request),
            Method::Adjust(call) => self.adjust(call, None),
            Method::AdjustWithId(it) => self.adjust(it.call.unwrap_or_default(), it.request),
            Method::Block(call) => self.block(&call),
            Method::Refund(call) => self.refund(&call),
            Method::RefundCheck(it) => self.refund_check(it.call.unwrap_or_default(), it.request),
            Method::GiveUp(call) => self.give_up(call),
            Method::Settle(call) => self.settle(&call),
            Method::Renew(call) => self.renew(&call),
            Method::Release(call) => self.release(&call),
        }
    }

    /// Executes one command. A refusal becomes the status that a node gives for it.
    fn run(&mut self, shard: ShardId, command: ShardCommand) -> Result<CommandResult, Status> {
        let fake_shard = self.shards.get_mut(&shard.0).ok_or_else(mismatch)?;
        let result = fake_shard.execute(self.clock.stamp(), None, vec![(0, command)], &self.forced).pop();
        let result = result.ok_or_else(mismatch)?;
        let Answer::Refused(refusal) = &result.answer else { return Ok(result) };
        let message = refusal.to_string();
        Err(match refusal {
            Refusal::TableFull => refused(trailers::TABLE_FULL, message),
            Refusal::CostAboveMax { .. } => refused(trailers::COST_ABOVE_MAX, message),
            _ => Status::invalid_argument(message),
        })
    }
}

fn respond(response: &impl Message, replayed: bool) -> v1::BatchedResult {
    v1::BatchedResult { response: response.encode_to_vec().into(), replayed, ..Default::default() }
}

fn invalid(problem: impl std::fmt::Display) -> Status {
    Status::invalid_argument(problem.to_string())
}

pub(super) fn mismatch() -> Status {
    Status::internal("the shard's answer does not match the command")
}
