//! Upgrades a cluster that was founded below the serving version. Its nodes must raise it by themselves, whichever of them
//! are killed meanwhile.

use quorate_node::internals::control::SERVING_VERSION;
use quorate_node::internals::settings;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use super::{PHASE_TIMEOUT_US, World};
use crate::cluster::machine::NodeMachine;
use crate::common::coverage::Fault;
use crate::schedule::action::Action;

impl World {
    /// Restarts the nodes on the release of the serving version, one at a time, and kills up to three after the last.
    pub(super) fn reach_serving_version(&mut self) -> Result<(), &'static str> {
        if self.release >= SERVING_VERSION {
            return Ok(());
        }
        let is_up = |world: &World| world.node_machines().into_iter().all(|id| world.shared.nodes.get(id).is_some());
        let is_raised =
            |world: &World| world.control_state().is_some_and(|state| state.cluster_version >= SERVING_VERSION);
        if !self.run_until(PHASE_TIMEOUT_US, |world| world.actions.is_empty() && is_up(world)) {
            return Err("a node did not start before the upgrade");
        }
        let mut order = self.node_machines();
        order.shuffle(&mut self.random);
        self.boots_before_upgrade = Vec::from_iter(self.machines.iter().map(NodeMachine::boots));
        let old_node_stayed_up = |world: &World| {
            world.machines.iter().enumerate().any(|(id, it)| {
                // A machine that has lost its disk is in no cluster until it gets an ID.
                let is_in_cluster = world.shared.nodes.get(id).is_some_and(|node| node.identify().node_id > 0);
                is_in_cluster
                    && it.release < SERVING_VERSION
                    && it.is_up()
                    && it.boots() == world.boots_before_upgrade[id]
            })
        };
        for machine_id in order {
            let pause = self.random.random_range(500_000..2_000_000);
            if self.run_until(pause, is_raised) && old_node_stayed_up(self) {
                return Err("the version was raised while a node that lacks it was running");
            }
            self.machines[machine_id].stop(false);
            self.machines[machine_id].release = SERVING_VERSION;
            self.start(machine_id);
        }
        self.machines.iter_mut().for_each(|machine| machine.release = SERVING_VERSION);
        for _ in 0..self.random.random_range(0..4) {
            let (at, victim) = (self.random.random_range(0..1_500_000), self.random.random_range(0..self.plan.nodes));
            let down = self.random.random_range(50_000..1_500_000);
            let power = self.random.random() && self.plan.sync == settings::Sync::Always;
            self.schedule(at, Action::Kill(vec![victim], down, power));
        }
        if !self.run_until(PHASE_TIMEOUT_US, is_raised) {
            return Err("the nodes did not raise the cluster to the serving version");
        }
        // Only now, or the operator would have asked for the raise.
        self.release = SERVING_VERSION;
        self.shared.coverage.count(Fault::Upgraded);
        Ok(())
    }
}
