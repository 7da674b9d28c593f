//! The last phase of a run: heals all faults, and checks that the cluster serves clients and converges.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_node::internals::caps::{LEADER_BACKOFF_MAX, LEADER_MIN_UPTIME};
use quorate_node::internals::node::Node;
use quorate_node::internals::services::Cluster;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinHandle;

use super::{PHASE_TIMEOUT_US, World};
use crate::check::it_comes_back;
use crate::cluster::machine::Role;
use crate::common::coverage::Fault;
use crate::common::layout::{MachineId, NODE_MACHINES, machine_of};
use crate::schedule::action::Action;
use crate::workload::history::{Op, Outcome};

impl World {
    /// Ends all faults, cancels the scheduled ones, and restarts the nodes that are down.
    pub(super) fn heal(&mut self) {
        self.shared.trace.line(format_args!("all faults are healed"));
        self.actions.clear();
        self.pending_crashes.clear();
        self.resume_clients();
        self.shared.net.heal_all();
        self.shared.net.set_profile(self.plan.network);
        for machine_id in 0..NODE_MACHINES {
            let machine = &mut self.machines[machine_id];
            machine.clock.set(0, self.now);
            machine.heal_disk();
            machine.resume();
            if !machine.is_up() && machine.role == Role::Node {
                self.start(machine_id);
            }
        }
    }

    /// Checks that a majority is enough. In most runs that can spare a node, keeps one node down until the
    /// others have changed the policies and served a new client.
    pub(super) fn check_majority_suffices(&mut self) {
        self.random = SmallRng::seed_from_u64(self.options.seed);
        let Some(state) = self
            .control_state()
            .filter(|state| (self.random.random() || self.plan.repair_after.is_some()) && self.can_lose_one(state))
        else {
            return;
        };
        let members: Vec<MachineId> = self.members(&state).into_iter().map(|(machine_id, _)| machine_id).collect();
        let Some([victim, via]) = members.sample_array(&mut self.random) else { return };
        self.shared.coverage.count(Fault::NodeKeptDown);
        self.shared.trace.line(format_args!("machine {victim} is kept down"));
        self.policy_changes += 1;
        let request = self.policy_request();
        self.machines[victim].stop(false);
        if !self.apply_until_done(via, &request) {
            self.violation("it comes back", &format!("a policy change timed out while machine {victim} was down"));
        } else if !self.serve_new_client_under_load() {
            self.violation("it comes back", &format!("a new client was not served while machine {victim} was down"));
        } else {
            self.check_repair(victim);
        }
        self.apply_action(Action::Start(victim));
    }

    /// Checks that other nodes take over all replicas and votes of `victim`, which is down, if the cluster can repair.
    fn check_repair(&mut self, victim: MachineId) {
        let Some(state) = self.control_state() else { return };
        let is_on = self.plan.repair_after.is_some();
        let has_spare_capacity = state.members().count() > state.replicas as usize && self.plan.state_bytes().is_none();
        let found = state.members().find(|node| machine_of(&node.address) == Some(victim));
        let Some(lost) = found.map(|node| node.id).filter(|_| is_on && has_spare_capacity) else { return };
        let is_repaired = |world: &World| {
            let holds_nothing = world.control_state().is_some_and(|state| state.shards_of(lost).next().is_none());
            holds_nothing
                && world.shared.observer.observations().voters.values().flatten().all(|set| !set.contains(&lost))
        };
        if self.run_until(PHASE_TIMEOUT_US, is_repaired) {
            self.shared.coverage.count(Fault::NodeRepaired);
        } else {
            self.violation("it comes back", &format!("{lost} is down, and still has replicas or votes"));
        }
    }

    /// Checks that every client is served and all replicas converge.
    pub(super) fn converge(&mut self) {
        // The clients that ran during the faults continue for one second, then make their final calls.
        let end = self.now + 1_000_000;
        while self.now < end {
            self.tick();
        }
        self.stop.store(true, Ordering::Relaxed);
        let answered = |op: &Op| op.outcome != Outcome::Pending;
        let done = |world: &World| {
            world.client_tasks.iter().all(JoinHandle::is_finished) && world.history.ops().iter().all(answered)
        };
        if !self.run_until(PHASE_TIMEOUT_US, done) {
            self.violation("it comes back", "a call is still pending long after its deadline");
        }
        if !self.serve_new_client() {
            return self.violation("it comes back", "a new client was not served after all faults were healed");
        }
        if self.plan.mix.quotas && !self.peek_at_unused_keys() {
            return self.violation("it comes back", "the peeks at unused keys were not answered");
        }
        // Wait 500 ms after the last response, so that the observers have seen every applied entry.
        let is_quiet = |world: &World| {
            let since = world.now - 500_000;
            world.history.ops().iter().all(|op| op.ended_at.is_none_or(|at| at < since))
        };
        let backing_off = self.backing_off();
        let awaited = self.node_machines().into_iter().filter(|machine_id| !backing_off.contains(machine_id));
        let timeout = PHASE_TIMEOUT_US + awaited.map(|machine_id| self.probation_us(machine_id)).max().unwrap_or(0);
        if !self.run_until(timeout, |world| world.unconverged(&backing_off).is_none() && is_quiet(world)) {
            return self.violation("it comes back", &self.unconverged(&backing_off).unwrap_or_default());
        }
        // Waiting out the longest backoff is slow, so only the themes that are about it do.
        let waits = self.plan.mix.quotas || self.plan.is_timed();
        let timeout = LEADER_BACKOFF_MAX.as_micros() as i64 + PHASE_TIMEOUT_US;
        if waits && !self.run_until(timeout, |world| world.unconverged(&[]).is_none()) {
            self.violation("it comes back", &self.unconverged(&[]).unwrap_or_default());
        }
    }

    /// Returns the machines whose nodes may get no leaderships within a phase, after many restarts or on a long
    /// probation.
    fn backing_off(&self) -> Vec<MachineId> {
        // Each crash after the first doubles the backoff.
        let longest = |boots: u64| LEADER_MIN_UPTIME.as_secs() << boots.saturating_sub(2).min(16);
        let is_late =
            |machine_id: &MachineId| longest(self.machines[*machine_id].boots()) as i64 * 1_000_000 > PHASE_TIMEOUT_US;
        let must_wait =
            |machine_id: &MachineId| is_late(machine_id) || self.probation_us(*machine_id) > PHASE_TIMEOUT_US;
        self.node_machines().into_iter().filter(must_wait).collect()
    }

    /// Returns the remaining probation of the node on `machine_id`, as last observed.
    fn probation_us(&self, machine_id: MachineId) -> i64 {
        self.shared.observer.observations().probation_us.get(&machine_id).copied().unwrap_or(0)
    }

    /// Describes what has not converged yet, or returns `None` if everything has.
    pub(super) fn unconverged(&self, backing_off: &[MachineId]) -> Option<String> {
        let state = self.control_state();
        if let Some(task) = &self.task {
            let nodes = state.iter().flat_map(|state| state.nodes.values());
            let nodes: Vec<_> = nodes.map(|node| (node.id, node.standing)).collect();
            return Some(format!("the operator's task is unfinished: {task:?}; nodes: {nodes:?}"));
        }
        if let Some(problem) = self.pending_upgrade() {
            return Some(problem);
        }
        let problem = state.and_then(|state| {
            it_comes_back::unconverged(
                &self.shared.observer.observations(),
                &state,
                self.plan.spread_leaders,
                backing_off,
            )
        });
        // Ask the nodes last, because a status costs more than all the rest.
        let mut nodes = self.node_machines().into_iter().filter_map(|machine_id| self.shared.nodes.get(machine_id));
        problem
            .or_else(|| nodes.any(|node| Cluster::status(&*node).splitting).then(|| "a split is unfinished".to_owned()))
    }

    /// Returns a description if all nodes support a newer cluster version than the cluster uses.
    fn pending_upgrade(&self) -> Option<String> {
        let nodes: Vec<Arc<Node>> =
            self.node_machines().into_iter().filter_map(|machine_id| self.shared.nodes.get(machine_id)).collect();
        let known = nodes.iter().map(|node| node.identify().commands_version).min()?;
        let agreed = nodes.iter().filter_map(|node| node.state()).map(|state| state.cluster_version).min()?;
        (agreed < known)
            .then(|| format!("all nodes support cluster version {known}, but the cluster still uses version {agreed}"))
    }
}
