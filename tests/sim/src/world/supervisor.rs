//! Handles machines that lose power and nodes that exit: restarts them as a service manager would, and reports exits
//! that no injected fault explains.

use std::sync::Arc;

use quorate_core::NodeId;
use quorate_node::internals::control::SERVING_VERSION;
use rand::RngExt as _;

use super::World;
use super::operator::OperatorTask;
use crate::check::corruption;
use crate::cluster::machine::{Exit, Role};
use crate::common::coverage::Fault;
use crate::common::layout::{MachineId, address};
use crate::schedule::action::Action;

impl World {
    /// Handles a machine that lost power or whose node exited during this tick, and schedules its restart.
    pub(super) fn supervise(&mut self, machine_id: MachineId) {
        if !self.machines[machine_id].is_up() {
            return;
        }
        if self.machines[machine_id].has_lost_power() {
            self.machines[machine_id].stop(true);
            let down = self.random.random_range(50_000..3_000_000);
            self.schedule(down, Action::Start(machine_id));
            return;
        }
        match self.machines[machine_id].exit_reason() {
            None => self.check_damage(machine_id),
            Some(Exit::Drained) => {
                self.shared.coverage.count(Fault::Drained);
                self.machines[machine_id].stop(false);
                if !self.keeps_drained_down {
                    let down = self.random.random_range(50_000..1_500_000);
                    self.schedule(down, Action::Start(machine_id));
                }
            }
            Some(Exit::Failed(why)) => self.handle_failure(machine_id, &why),
        }
    }

    /// Checks a node that runs on a corrupted disk: fatal damage is a violation, and repaired damage is cleared.
    fn check_damage(&mut self, machine_id: MachineId) {
        let Some(damage) = &self.machines[machine_id].damage else { return };
        let Some(node) = self.shared.nodes.get(machine_id).filter(|node| node.log().is_some()) else { return };
        if let Err(problem) = corruption::may_run(machine_id, damage) {
            self.shared.trace.violation("corruption", problem);
        } else if corruption::has_recovered(&node) {
            self.machines[machine_id].damage = None;
        }
    }

    /// Handles a node that exited with the error `why`. An exit is a violation unless a disk fault or the node's
    /// removal from the cluster explains it.
    pub(super) fn handle_failure(&mut self, machine_id: MachineId, why: &str) {
        let machine = &self.machines[machine_id];
        let is_fatal = machine.damage.as_ref().map(|damage| damage.is_fatal);
        let is_full_before_init = why.contains("no space left on the disk") && !machine.was_initialized();
        // The nodes that have the snapshot may have been unreachable.
        let lacks_snapshot = is_fatal == Some(false) && why.contains("none could be fetched");
        // The raise to the serving version does not wait for a node that is down, which must then refuse its old release.
        let has_missed_raise = machine.release < SERVING_VERSION
            && self.boots_before_upgrade.get(machine_id).is_some_and(|boots| *boots != machine.boots())
            && why.contains("run a newer quorated on this node");
        let disk_errors = [
            ("the sync failed (injected)", Fault::SyncFailed),
            ("the disk cannot read this (injected)", Fault::ReadFailed),
            // This message does not include the disk's own error.
            ("the snapshot could not be read", Fault::ReadFailed),
        ];
        // Like a service manager, restart the node after a delay that does not depend on the cause.
        let restart_delay = self.random.random_range(200_000..2_000_000);
        if let Some((_, fault)) = disk_errors.into_iter().find(|(text, _)| why.contains(*text)) {
            self.shared.coverage.count(fault);
            self.schedule(restart_delay, Action::Start(machine_id));
        } else if is_full_before_init || lacks_snapshot {
            self.schedule(restart_delay, Action::Start(machine_id));
        } else if has_missed_raise {
            self.machines[machine_id].release = SERVING_VERSION;
            self.schedule(restart_delay, Action::Start(machine_id));
        } else if is_fatal == Some(true) {
            self.shared.coverage.count(Fault::CorruptionDetected);
            self.machines[machine_id].role = Role::Lost;
        } else if !self.may_exit(machine_id, why) {
            return self
                .shared
                .trace
                .violation("it comes back", format!("unexpected exit on machine {machine_id}: {why}"));
        }
        self.shared.trace.line(format_args!("the node on machine {machine_id} exited: {why}"));
        self.machines[machine_id].stop(false);
    }

    /// Returns whether membership explains the exit of the node on `machine_id`: it was removed, or it is a replacement
    /// whose join was rejected too early. In the second case, also schedules a restart.
    pub(super) fn may_exit(&mut self, machine_id: MachineId, why: &str) -> bool {
        // Also use the observed control state: the node that sent the rejection may be down by now.
        let seen = self.shared.observer.observations().agreed.last_key_value().map(|(_, (_, state))| Arc::clone(state));
        // A node may have applied an entry between the observer's last poll and a crash of all nodes.
        let stored = self.node_machines().into_iter().filter_map(|machine| self.machines[machine].stored_state());
        let states = seen.into_iter().chain(self.control_state()).chain(stored.map(Arc::new));
        let Some(state) = states.max_by_key(|state| state.epoch) else {
            return false;
        };
        let id = self.shared.nodes.get(machine_id).map_or(0, |node| node.identify().node_id);
        if id > 0 {
            return !state.nodes.contains_key(&NodeId(id)) && state.last_node >= NodeId(id);
        }
        if let Some(OperatorTask::Remove(gone, node) | OperatorTask::CancelRemoval(gone, node)) = self.task
            && gone == machine_id
        {
            return !state.nodes.contains_key(&node);
        }
        // The replacement has the address of the lost node, which was still a member when the join request arrived.
        let is_early_replacement = matches!(self.task, Some(OperatorTask::Replace(lost, replacement)) if replacement == machine_id
            && why.contains(&format!("{} is {lost}'s address", address(machine_id))));
        if is_early_replacement {
            let again = self.random.random_range(500_000..1_500_000);
            self.schedule(again, Action::Start(machine_id));
        }
        is_early_replacement
    }
}
