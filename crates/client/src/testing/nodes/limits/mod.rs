//! Serves the unary calls of the `Limits` and `Requests` services, and injects the same faults as for frames.
//!
//! A call runs under the cluster's lock, so it needs none of the claims and rounds with which real nodes agree.
//! `records` keeps the answers for repeats, `charges` decides, and `corrections` serves handles.

mod charges;
mod corrections;
mod records;

use std::future::pending;

use prost::Message;
use quorate_core::{Answer, CommandResult, Micros, Refusal, ShardCommand, ShardId};
use quorate_proto::trailers;
use quorate_proto::v1::batched_call::Method;
use quorate_proto::v1::{self, ErrorCode};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

pub(super) use self::records::Records;
use super::state::{ClusterState, RING};
use super::{FrameOutcome, Nodes};

type Reply = Result<v1::BatchedResult, Status>;

impl Nodes {
    /// Serves one attempt of a call. As on a real node, a call that has arrived is executed even if its caller is gone.
    pub(crate) async fn call(&self, method: Method) -> Reply {
        let running = Nodes::endpoints().find_map(|address| self.resolve(&address).ok());
        let (_, cut) = running.ok_or_else(|| Status::unavailable("connection refused"))?;
        tokio::select! {
            biased;
            reply = self.serve_call(method) => reply,
            () = cut => Err(broken()),
        }
    }

    async fn serve_call(&self, method: Method) -> Reply {
        let (sender, receiver) = oneshot::channel();
        let execute = move |nodes: &Nodes| drop(sender.send(nodes.lock().answer(method)));
        match self.schedule(execute) {
            FrameOutcome::BrokenBefore | FrameOutcome::BrokenAfter | FrameOutcome::HalfThenBroken => {
                return Err(broken());
            }
            FrameOutcome::Refused(code) | FrameOutcome::Denounced(code) => return Err(scripted(code)),
            FrameOutcome::Swallowed | FrameOutcome::Lost => pending().await,
            FrameOutcome::AnsweredLate(wait) | FrameOutcome::DeniedLate(wait) | FrameOutcome::Halves(wait) => {
                sleep(wait).await;
            }
            FrameOutcome::Served | FrameOutcome::Twice | FrameOutcome::Delayed(_) => {}
        }
        receiver.await.map_err(|_| broken())?
    }

    /// Picks the outcome of a call, and runs `execute` now, later or never, as that prescribes.
    fn schedule(&self, execute: impl FnOnce(&Nodes) + Send + 'static) -> FrameOutcome {
        let mut state = self.lock();
        if let Some(held) = &mut state.held {
            held.push(Box::new(execute));
            return FrameOutcome::Served;
        }
        let outcome = state.outcome(true);
        drop(state);
        match outcome {
            FrameOutcome::BrokenBefore | FrameOutcome::Refused(_) | FrameOutcome::Lost => {}
            FrameOutcome::Delayed(wait) => {
                let nodes = self.clone();
                tokio::spawn(async move {
                    sleep(wait).await;
                    execute(&nodes);
                });
            }
            _ => execute(self),
        }
        outcome
    }
}

impl ClusterState {
    fn answer(&mut self, method: Method) -> Reply {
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
            Method::Settle(call) => self.settle(&call),
            Method::Renew(call) => self.renew(&call),
            Method::Release(call) => self.release(&call),
        }
    }

    /// Returns the shard that owns `key`. Fails if it has no leader.
    fn led_shard(&self, key: &str) -> Result<ShardId, Status> {
        let shard = self.ring.shard_of(RING.hash(key.as_bytes()));
        match self.shards.get(&shard.0) {
            Some(fake_shard) if fake_shard.leader != 0 && !self.down.contains(&fake_shard.leader) => Ok(shard),
            _ => Err(Status::unavailable(format!("shard {} has no leader", shard.0))),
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
            Refusal::TableFull => refused(Code::ResourceExhausted, trailers::TABLE_FULL, &message),
            Refusal::CostAboveMax { .. } => refused(Code::InvalidArgument, trailers::COST_ABOVE_MAX, &message),
            _ => Status::invalid_argument(message),
        })
    }
}

fn respond(response: &impl Message, replayed: bool) -> v1::BatchedResult {
    v1::BatchedResult { response: response.encode_to_vec().into(), replayed, request_ids: true, ..Default::default() }
}

fn refused(code: Code, reason: &'static str, message: &str) -> Status {
    let mut status = Status::new(code, message);
    status.metadata_mut().insert(trailers::REASON, MetadataValue::from_static(reason));
    status
}

fn invalid(problem: impl std::fmt::Display) -> Status {
    Status::invalid_argument(problem.to_string())
}

fn mismatch() -> Status {
    Status::internal("the shard's answer does not match the command")
}

fn broken() -> Status {
    let mut status = Status::unavailable("the connection broke");
    status.metadata_mut().insert(trailers::MAY_HAVE_CHARGED, MetadataValue::from_static("true"));
    status
}

fn scripted(code: ErrorCode) -> Status {
    let message = format!("scripted {code:?}");
    match code {
        ErrorCode::Overloaded => Status::resource_exhausted(message),
        ErrorCode::Deadline => Status::deadline_exceeded(message),
        ErrorCode::Unknown => Status::unknown(message),
        _ => Status::unavailable(message),
    }
}

fn to_us(span: Micros) -> u64 {
    span.0.max(0).unsigned_abs()
}

fn from_us(us: u64) -> Micros {
    Micros(us.min(quorate_core::caps::LONGEST_US.unsigned_abs()) as i64)
}
