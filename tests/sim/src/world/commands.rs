//! Runs the theme `commands`, in which an operator's command meets a lasting fault.
//!
//! ```text
//!  fault begins ─► 15 s ─► command ─► its answer is judged ─► 5 s ─► checks are judged ─► heal
//! ```
//!
//! Checker `safe commands` decides from the injected fault alone, not from the cluster's status, whether the command must
//! succeed or be refused. Either way, checker `stays up` then requires prompt service. A drained node stays down.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_core::NodeId;
use quorate_node::internals::control::ControlState;
use quorate_node::internals::services::Cluster;
use quorate_node::internals::transport::CallError;
use quorate_proto::v1::{self, peer_request::Kind};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tonic::{Code, Status};

use super::World;
use super::lasting::ANSWER_TIMEOUT_US;
use super::operator::{OperatorTask, Request, call_admin};
use crate::check::stays_up;
use crate::common::coverage::Fault;
use crate::common::layout::MachineId;
use crate::schedule::sickness::{Sickness, Symptom};

/// The time in which a command gets its answer, in microseconds.
pub(super) const COMMAND_TIMEOUT_US: i64 = 10_000_000;
/// The time after the answer in which leaderships may still move, in microseconds.
pub(super) const SETTLE_US: i64 = 5_000_000;

/// The answer that a command must get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Success,
    Refusal,
    /// The command needs an answer of the sick node, or gives it a leadership that it may decline.
    Any,
}

/// The injected fault.
#[derive(Clone, Copy)]
struct Truth {
    symptom: Symptom,
    sick: NodeId,
    other_end: NodeId,
}

impl Truth {
    /// Returns whether one of `replicas` is healthy, and reaches enough healthy ones for a majority without `gone`.
    fn can_spare(self, replicas: &[NodeId], gone: NodeId) -> bool {
        let is_link = matches!(self.symptom, Symptom::NodeLink | Symptom::ClientLink);
        let left = || replicas.iter().filter(|node| **node != gone && (is_link || **node != self.sick));
        let is_cut =
            |a, b| self.symptom == Symptom::NodeLink && [[a, b], [b, a]].contains(&[self.sick, self.other_end]);
        left().any(|leader| left().filter(|node| !is_cut(*leader, **node)).count() * 2 > replicas.len())
    }

    fn may_be_silent(self, node: NodeId) -> bool {
        node == self.sick && matches!(self.symptom, Symptom::Freeze | Symptom::PacketLoss | Symptom::Flapping)
    }

    /// With one fault, only a drain can take a healthy majority away: the other commands keep the number of replicas.
    fn expects(self, request: Request, state: &ControlState) -> Expected {
        match request {
            Request::Drain(drain) if self.may_be_silent(NodeId(drain.node)) => Expected::Any,
            Request::Drain(drain)
                if !state.shards.iter().all(|it| self.can_spare(&it.replicas, NodeId(drain.node))) =>
            {
                Expected::Refusal
            }
            Request::Move(request) if self.may_be_silent(NodeId(request.to)) => Expected::Any,
            Request::Transfer(request) if [self.sick, self.other_end].contains(&NodeId(request.to)) => Expected::Any,
            _ => Expected::Success,
        }
    }
}

impl World {
    /// Injects `sickness` as strike 1, sends one command through a healthy node, and checks its answer and the service.
    pub(super) fn run_command(&mut self, sickness: Sickness) {
        self.run_for(1_000_000);
        if self.plan.nodes < 3 || !self.begin_strike(1) {
            return;
        }
        let duration = stays_up::GRACE_US + COMMAND_TIMEOUT_US + SETTLE_US + self.plan.fault_duration;
        let end = self.now + duration + ANSWER_TIMEOUT_US;
        let affected = self.inject(sickness, end - self.now);
        self.run_for(stays_up::GRACE_US);
        let state = self.control_state().expect("a node is running");
        let members = self.members(&state);
        let [sick, other_end] = affected.map(|machine| members.iter().find(|it| it.0 == machine).expect("a member").1);
        let truth = Truth { symptom: sickness.symptom, sick, other_end };
        let (machine, target) = *members.choose(&mut self.random).expect("a cluster has members");
        let request = self.draw_command(&state, target);
        // Like the CLI, prefer a node that the command does not take away.
        let healthy = members.iter().filter(|(_, node)| *node != sick);
        let via = healthy.min_by_key(|(_, node)| (*node == target, *node == other_end)).expect("three nodes").0;
        self.keeps_drained_down = true;
        let answer = self.send_and_wait(via, request, COMMAND_TIMEOUT_US);
        let expected = truth.expects(request, &state);
        self.judge_answer(request, expected, answer.as_ref());
        if expected == Expected::Refusal {
            self.judge_own_refusal(via, target);
        }
        let is_leaving = matches!((request, &answer), (Request::Remove(_), Some(Ok(()))));
        self.task = is_leaving.then_some(OperatorTask::Remove(machine, target));
        let window = self.now + SETTLE_US..self.now + SETTLE_US + self.plan.fault_duration;
        // This includes the tick in which the fault ends.
        self.run_for(end - self.now + self.plan.tick.as_micros() as i64);
        self.shared.observer.observations().hung_disk = None;
        // A node whose disk has hung finishes its shutdown only now.
        self.keeps_drained_down = false;
        self.judge(stays_up::served_promptly(&self.history.ops(), self.client_count(), &window));
        if self.task.is_some() && members.len() <= state.replicas as usize {
            // No node can take the replicas, so the removal has only waited.
            self.task = Some(OperatorTask::CancelRemoval(machine, target));
        }
    }

    /// Draws a command that takes something away from `target`, or makes it a leader.
    pub(super) fn draw_command(&mut self, state: &ControlState, target: NodeId) -> Request {
        let shard = Vec::from_iter(state.shards_of(target)).choose(&mut self.random).copied();
        let free = state.nodes.keys().filter(|node| shard.is_some_and(|shard| !shard.replicas.contains(node)));
        let heir = Vec::from_iter(free).choose(&mut self.random).map(|heir| heir.0);
        let node = target.0;
        match (self.random.random_range(0..8), shard, heir) {
            (0, _, _) | (1, _, None) => Request::Remove(v1::NodeRemoveRequest { node, ..Default::default() }),
            (1, _, Some(heir)) => Request::Remove(v1::NodeRemoveRequest { node, heir, undo: false }),
            (2, Some(shard), _) => Request::Transfer(v1::LeaderTransferRequest { shard: shard.id.0, to: node }),
            (3 | 4, Some(shard), Some(to)) => Request::Move(v1::ShardMoveRequest { shard: shard.id.0, from: node, to }),
            _ => Request::Drain(v1::NodeDrainRequest { node, force: false }),
        }
    }

    pub(super) fn send_and_wait(
        &mut self,
        via: MachineId,
        request: Request,
        timeout_us: i64,
    ) -> Option<Result<(), Status>> {
        self.shared.trace.line(format_args!("the operator sends {request:?} to machine {via}"));
        let (node, answer) = (self.shared.nodes.get(via)?, Arc::new(OnceLock::new()));
        let slot = Arc::clone(&answer);
        self.machines[via].spawn(async move { _ = slot.set(call_admin(node, request).await) });
        self.run_until(timeout_us, |_| answer.get().is_some());
        answer.get().cloned()
    }

    /// Asks `target` itself to drain, as a node that has missed the fault would. It must refuse too, and stay as it was.
    fn judge_own_refusal(&mut self, via: MachineId, target: NodeId) {
        let Some(node) = self.shared.nodes.get(via) else { return };
        let outcome = Arc::new(OnceLock::new());
        let slot = Arc::clone(&outcome);
        self.machines[via].spawn(async move {
            let call = |kind| Cluster::call(&*node, target, kind, Bytes::new(), Duration::from_secs(4));
            let is_refused = matches!(call(Kind::Drain).await, Err(CallError::Remote { .. }));
            let status = call(Kind::Status).await.ok().and_then(|body| v1::NodeStatus::decode(body).ok());
            _ = slot.set((is_refused, status.map(|status| status.stops)));
        });
        self.run_until(COMMAND_TIMEOUT_US / 2, |_| outcome.get().is_some());
        if outcome.get() != Some(&(true, Some(false))) {
            let problem =
                format!("{target} must refuse its drain and not stop, but (refused, stops) is {:?}", outcome.get());
            self.violation("safe commands", &problem);
        }
    }

    fn judge_answer(&self, request: Request, expected: Expected, answer: Option<&Result<(), Status>>) {
        let answer = answer.map(|answer| answer.as_ref().map_err(|status| (status.code(), status.message())));
        self.shared.trace.line(format_args!("the operator gets {answer:?}"));
        match (expected, answer) {
            (Expected::Success | Expected::Any, Some(Ok(()))) => self.shared.coverage.count(Fault::CommandAccepted),
            (Expected::Refusal, Some(Err((Code::FailedPrecondition, _)))) | (Expected::Any, Some(Err(_))) => {
                self.shared.coverage.count(Fault::CommandRefused)
            }
            _ => self.violation("safe commands", &format!("{request:?} got {answer:?}, but is due a {expected:?}")),
        }
    }
}
