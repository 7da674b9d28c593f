//! Runs the theme `pairs`, in which an operator's command meets two lasting faults.
//!
//! ```text
//!  faults begin ─► 15 s ─► checks are measured ─► late faults begin ─► under 2 s ─► command ─► checks are measured ─► heal
//! ```
//!
//! In half of the seeds, one fault or both are late, so that no node has noticed them when the command arrives.
//!
//! Two checkers require that the service is no worse afterward. `safe commands` goes by a model of the injected faults,
//! which also knows what a full disk will do later. `stays up` goes by the clients' checks, whatever the answer was.

use quorate_core::{GroupId, NodeId};
use quorate_node::internals::control::ControlState;
use quorate_proto::{trailers, v1};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::World;
use super::commands::{COMMAND_TIMEOUT_US, SETTLE_US};
use super::lasting::ANSWER_TIMEOUT_US;
use super::operator::{OperatorTask, Request};
use crate::check::stays_up;
use crate::common::coverage::Fault;
use crate::common::layout::{MachineId, machine_of};
use crate::schedule::pair::{Pair, Trouble, is_worse};
use crate::schedule::sickness::Symptom;

/// The time for which checks are measured, before the command and after it, in microseconds.
const MEASURE_US: i64 = 5_000_000;
/// The longest time by which a late fault precedes the command, in microseconds.
const LATE_US: i64 = 2_000_000;

fn machines(state: &ControlState, nodes: &[NodeId]) -> Vec<MachineId> {
    nodes.iter().filter_map(|node| machine_of(&state.nodes.get(node)?.address)).collect()
}

/// Returns whether `request` would make a shard's service worse, whichever node took over.
fn would_harm(pair: &Pair, state: &ControlState, request: Request) -> bool {
    let (from, heir, only) = match request {
        Request::Drain(drain) => (drain.node, 0, None),
        Request::Remove(removal) => (removal.node, 0, None),
        Request::Move(request) => (request.from, request.to, Some(request.shard)),
        _ => return false,
    };
    let gone = machines(state, &[NodeId(from)]).pop();
    state.shards_of(NodeId(from)).filter(|shard| only.is_none_or(|only| only == shard.id.0)).any(|shard| {
        let voters = machines(state, &shard.replicas);
        let before = pair.service(&voters, None);
        if matches!(request, Request::Drain(_)) {
            return is_worse(before, pair.service(&voters, gone));
        }
        let heirs = state.nodes.keys().filter(|node| !shard.replicas.contains(node) && [0, node.0].contains(&heir));
        let harms = heirs.map(|heir| {
            let replicas = Vec::from_iter(shard.replicas.iter().map(|node| if node.0 == from { *heir } else { *node }));
            is_worse(before, pair.service(&machines(state, &replicas), None))
        });
        harms.min() == Some(true)
    })
}

/// Returns a move of one replica that would make its shard's service worse, if there is one.
fn harmful_move(pair: &Pair, state: &ControlState) -> Option<Request> {
    let mut moves = state.shards.iter().flat_map(|shard| {
        let free = move || state.nodes.keys().filter(move |node| !shard.replicas.contains(node));
        let request = move |from: u64, to: u64| Request::Move(v1::ShardMoveRequest { shard: shard.id.0, from, to });
        shard.replicas.iter().flat_map(move |from| free().map(move |to| request(from.0, to.0)))
    });
    moves.find(|request| would_harm(pair, state, *request))
}

impl World {
    /// Injects two faults as strike 1, sends one command as the CLI would, and compares the service before and after it.
    pub(super) fn run_pair(&mut self) {
        self.run_for(1_000_000);
        if self.plan.nodes < 3 || !self.begin_strike(1) {
            return;
        }
        let nodes = self.node_machines();
        let pair = Pair::draw(&mut self.random, &nodes);
        let early_count = *[0, 1, 2, 2].choose(&mut self.random).expect("there are counts");
        let (early, late) = pair.split(early_count);
        let lead = if early_count < 2 { self.random.random_range(1..LATE_US) } else { 0 };
        self.shared.trace.line(format_args!("the machines get {early:?}, and {lead} us before the command {late:?}"));
        let duration =
            stays_up::GRACE_US + 2 * (MEASURE_US + ANSWER_TIMEOUT_US) + lead + COMMAND_TIMEOUT_US + SETTLE_US;
        let end = self.now + duration;
        self.shared.observer.observations().hung_disk = pair.victim_of(Trouble::Sick(Symptom::HungDisk));
        self.shared.observer.observations().full_disk = pair.victim_of(Trouble::FullDisk);
        for (after, action) in early.actions(&nodes, duration) {
            self.schedule(after, action);
        }
        self.run_for(stays_up::GRACE_US);
        let window = self.now..self.now + MEASURE_US;
        self.run_for(MEASURE_US + ANSWER_TIMEOUT_US);
        let was_prompt = stays_up::served_promptly(&self.history.ops(), self.client_count(), &window).is_ok();
        for (after, action) in late.actions(&nodes, end - self.now) {
            self.schedule(after, action);
        }
        let recovered_at = if early_count < 2 { self.now + stays_up::GRACE_US } else { self.now };
        self.run_for(lead);

        let before = self.control_state().expect("a node is running");
        let leaders = machines(&before, &self.latest_leaders(&before));
        let uncalled_leads = pair.victim_of(Trouble::NoCallsIn).is_some_and(|machine| leaders.contains(&machine));
        let pair = if uncalled_leads { pair } else { pair.with_uncalled_follower() };
        let members = self.members(&before);
        let (machine, target) = *members.choose(&mut self.random).expect("a cluster has members");
        let mut request = self.draw_command(&before, target);
        // Few random moves do harm.
        if matches!(request, Request::Move(_)) && target.0 % 2 == 1 {
            request = harmful_move(&pair, &before).unwrap_or(request);
        }
        self.keeps_drained_down = true;
        let is_accepted = self.send_like_cli(&pair, machine, request);
        self.shared.coverage.count(if is_accepted { Fault::CommandAccepted } else { Fault::CommandRefused });
        if !is_accepted && !would_harm(&pair, &before, request) {
            self.shared.coverage.count(Fault::HarmlessCommandRefused);
        }
        let window =
            (self.now + SETTLE_US).max(recovered_at).min(end - ANSWER_TIMEOUT_US - MEASURE_US)..end - ANSWER_TIMEOUT_US;
        self.run_for(window.end - self.now);
        let gone = (is_accepted && matches!(request, Request::Drain(_))).then_some(machine);
        self.judge_by_model(&pair, &before, gone, request);
        // This includes the tick in which the faults end.
        self.run_for(end - self.now + self.plan.tick.as_micros() as i64);
        self.shared.observer.observations().hung_disk = None;
        self.shared.observer.observations().full_disk = None;
        self.keeps_drained_down = false;
        let is_due = |voters: Vec<MachineId>| match early_count {
            // A full disk that every quorum needs may stop the service at any time.
            2 => pair.service(&voters, None).is_some_and(|service| service.lasts),
            // The first measurement has not seen what a late fault does by itself, so the guarantee has to say that.
            _ => pair.has_healthy_majority(&voters),
        };
        if was_prompt && before.shards.iter().all(|shard| is_due(machines(&before, &shard.replicas))) {
            self.judge(stays_up::served_promptly(&self.history.ops(), self.client_count(), &window));
        }
        // A removal may still wait, and one whose answer was lost may have started.
        if matches!(request, Request::Remove(_)) {
            self.last_request_at = self.now;
            self.task = Some(OperatorTask::CancelRemoval(machine, target));
        }
    }

    /// Returns the leader of each shard's latest term that has had one.
    fn latest_leaders(&self, state: &ControlState) -> Vec<NodeId> {
        let observations = self.shared.observer.observations();
        let latest = |group: GroupId| observations.leaders.range((group, 0)..=(group, u64::MAX)).next_back();
        state.shards.iter().filter_map(|shard| Some(*latest(shard.id.into())?.1)).collect()
    }

    /// Sends `request` to one answering node after the other, and to the `target` last unless it cannot call out, until one gives a final answer.
    /// Returns whether it was accepted.
    fn send_like_cli(&mut self, pair: &Pair, target: MachineId, request: Request) -> bool {
        let mut endpoints = self.node_machines();
        endpoints.retain(|machine| self.machines[*machine].is_up());
        endpoints.retain(|machine| pair.victim_of(Trouble::Sick(Symptom::Freeze)) != Some(*machine));
        endpoints.shuffle(&mut self.random);
        // An operator may name only the target. That matters if it cannot see the others.
        let is_blind = pair.victim_of(Trouble::NoCallsOut) == Some(target);
        endpoints.sort_by_key(|machine| (*machine == target) != is_blind);
        let deadline = self.now + COMMAND_TIMEOUT_US;
        for via in endpoints {
            let answer = self.send_and_wait(via, request, deadline - self.now);
            self.shared.trace.line(format_args!("the operator gets {answer:?}"));
            let Some(Err(refusal)) = answer else { return answer.is_some() };
            let is_final = refusal.metadata().get(trailers::REASON).is_some_and(|reason| reason == trailers::HARMFUL);
            if is_final || !matches!(refusal.code(), tonic::Code::FailedPrecondition | tonic::Code::Unavailable) {
                break;
            }
        }
        false
    }

    /// Compares each shard's service `before` with that on its present replicas, without `gone`.
    fn judge_by_model(&self, pair: &Pair, before: &ControlState, gone: Option<MachineId>, request: Request) {
        let after = self.control_state().expect("a node is running");
        for shard in &before.shards {
            let old = machines(before, &shard.replicas);
            let moved = after.shard(shard.id).filter(|shard| !shard.moving);
            let new = moved.map_or(old.clone(), |shard| machines(before, &shard.replicas));
            let (was, is) = (pair.service(&old, None), pair.service(&new, gone));
            if is_worse(was, is) {
                let problem =
                    format!("after {request:?}, {} on {old:?} went from {was:?} to {is:?} on {new:?}", shard.id);
                return self.violation("safe commands", &problem);
            }
        }
    }
}
