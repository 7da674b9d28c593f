//! Runs the themes `sick` and `distant`, in which service is judged under one lasting condition.
//!
//! ```text
//!  leaders settle ─► clients start ─► fault begins ─► 15 s ─► checks and status are judged ─► last answers ─► heal
//! ```

use std::cmp::Reverse;
use std::time::Duration;

use quorate_core::{GroupId, NodeId};
use quorate_node::internals::caps::LEADER_MIN_UPTIME;
use quorate_node::internals::services::Admin;
use quorate_proto::v1;
use quorate_proto::v1::admin_server::Admin as _;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::{PHASE_TIMEOUT_US, World};
use crate::check::{CheckResult, stays_up};
use crate::common::layout::{CLIENT_MACHINE, MachineId, machine_of};
use crate::environment::net::Impairment;
use crate::environment::wire::with_capabilities;
use crate::schedule::action::Action;
use crate::schedule::scenarios::both_directions;
use crate::schedule::sickness::{Sickness, Symptom, Victim};

/// The one-way delay between distant machines, in microseconds.
const DISTANCE_US: i64 = 75_000;
/// The interval between two requests for the cluster's status, in microseconds.
const STATUS_INTERVAL_US: i64 = 1_000_000;
/// The time in which a check or a request for the status ends, in microseconds.
pub(super) const ANSWER_TIMEOUT_US: i64 = 1_200_000;

impl World {
    /// Puts each node in a region of its own for the whole run, and the clients beside the first.
    pub(super) fn separate_regions(&mut self) {
        let links = (1..self.plan.nodes).flat_map(|one| both_directions(one, (0..one).chain([CLIENT_MACHINE])));
        self.apply_action(Action::Impair(links.collect(), Some(Impairment::Delay(DISTANCE_US))));
    }

    /// Waits until the new cluster has placed its leaders.
    pub(super) fn settle(&mut self) {
        self.run_for(LEADER_MIN_UPTIME.as_micros() as i64 - self.now);
        if !self.run_until(PHASE_TIMEOUT_US, |world| world.unconverged(&[]).is_none()) {
            self.violation(
                "it comes back",
                &format!("before any fault, {}", self.unconverged(&[]).unwrap_or_default()),
            );
        }
    }

    /// Checks that distant nodes decide every check, and stay fit.
    pub(super) fn run_distant(&mut self) {
        let window = self.now..self.now + self.plan.fault_duration;
        self.run_for(self.plan.fault_duration + ANSWER_TIMEOUT_US);
        self.judge(stays_up::none_failed(&self.history.ops(), self.client_count(), &window));
        self.judge(stays_up::none_unfit(&self.shared.observer.observations()));
    }

    /// Injects `sickness` as strike 1, and checks service and status while it lasts. Fewer than three nodes get no
    /// fault, because they would have no healthy majority.
    pub(super) fn run_sick(&mut self, sickness: Sickness) {
        let warm_up = self.random.random_range(1_000_000..2_000_000);
        self.run_for(warm_up);
        let judged_from = self.now + stays_up::GRACE_US;
        let window = judged_from..judged_from + self.plan.fault_duration;
        let end = window.end + ANSWER_TIMEOUT_US;
        let is_injected = self.plan.nodes >= 3 && self.begin_strike(1);
        let affected = match is_injected.then(|| self.inject(sickness, end - self.now)) {
            Some([sick, other_end]) if sickness.symptom == Symptom::NodeLink => vec![sick, other_end],
            // The status covers only the nodes and the links between them.
            Some([sick, _]) if sickness.symptom != Symptom::ClientLink => vec![sick],
            _ => Vec::new(),
        };
        self.run_for(stays_up::GRACE_US);
        while self.now < window.end {
            if !affected.is_empty() && !self.shared.trace.has_violation() {
                self.check_status(affected.clone());
            }
            self.run_for(STATUS_INTERVAL_US.min(window.end - self.now));
        }
        // This includes the tick in which the fault ends.
        self.run_for(end - self.now + self.plan.tick.as_micros() as i64);
        self.shared.observer.observations().hung_disk = None;
        self.judge(stays_up::served_promptly(&self.history.ops(), self.client_count(), &window));
    }

    /// Schedules the fault. Returns the sick machine, and the one to which a broken link leads.
    pub(super) fn inject(&mut self, sickness: Sickness, duration: i64) -> [MachineId; 2] {
        let shards = self.control_state().map(|state| state.shards.clone()).unwrap_or_default();
        let leaders: Vec<MachineId> = shards.iter().filter_map(|shard| self.leading_machine(shard.id.into())).collect();
        let control = self.leading_machine(GroupId::CONTROL);
        let led = |machine: MachineId| leaders.iter().filter(|leader| **leader == machine).count();
        let mut others = self.node_machines();
        others.shuffle(&mut self.random);
        // The busiest leaders come first, so that a broken link is one that is in use.
        others.sort_by_key(|machine| Reverse(led(*machine)));
        let position = match sickness.victim {
            Victim::ShardLeader => Some(0),
            Victim::ControlLeader => others.iter().position(|machine| Some(*machine) == control),
            Victim::Follower => others.iter().rposition(|machine| Some(*machine) != control),
        };
        let sick = others.remove(position.expect("a settled cluster has a control leader and a follower"));
        self.shared.trace.line(format_args!(
            "machine {sick} gets {sickness:?}; the machines {leaders:?} lead the shards, and {control:?} the control group"
        ));
        self.shared.observer.observations().hung_disk = (sickness.symptom == Symptom::HungDisk).then_some(sick);
        for (after, action) in sickness.actions(sick, &others, duration) {
            self.schedule(after, action);
        }
        [sick, others[0]]
    }

    /// Returns the machine of the latest known leader of `group`.
    fn leading_machine(&self, group: GroupId) -> Option<MachineId> {
        let state = self.control_state()?;
        let seen = self.shared.observer.observations();
        let reports = seen.reported_leaders.iter().filter(|((of, _), (_, leader))| *of == group && *leader != 0);
        let (_, leader) = reports.map(|(_, report)| *report).max()?;
        machine_of(&state.nodes.get(&NodeId(leader))?.address)
    }

    /// Asks a healthy node for the cluster's status, which must name one of `affected`.
    fn check_status(&mut self, affected: Vec<MachineId>) {
        let mut healthy = self.node_machines();
        healthy.retain(|machine| !affected.contains(machine));
        let via = healthy[self.random.random_range(0..healthy.len())];
        let Some(node) = self.shared.nodes.get(via) else { return self.judge(Err(format!("machine {via} is down"))) };
        let trace = self.shared.trace.clone();
        self.machines[via].spawn(async move {
            let admin = Admin::new(node);
            let status = admin.cluster_status(with_capabilities(v1::ClusterStatusRequest {}));
            let timeout = Duration::from_micros(ANSWER_TIMEOUT_US as u64);
            let found = match tokio::time::timeout(timeout, status).await {
                Ok(Ok(status)) => stays_up::named(status.get_ref(), &affected),
                failure => Err(format!("machine {via} gave no status: {failure:?}")),
            };
            if let Err(problem) = found {
                trace.violation("stays up", problem);
            }
        });
    }

    pub(super) fn judge(&self, found: CheckResult) {
        if let Err(problem) = found {
            self.violation("stays up", &problem);
        }
    }
}
