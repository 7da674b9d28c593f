//! The first and the last phase of a run whose nodes have `initial_members`: forming the cluster under faults, and
//! losing all disks but one.

use quorate_node::internals::control::MembershipState;
use quorate_node::internals::settings;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{PHASE_TIMEOUT_US, World};
use crate::check::one_cluster;
use crate::cluster::machine::Role;
use crate::common::coverage::Fault;
use crate::common::layout::{MachineId, NODE_MACHINES, SHARDS, address};
use crate::environment::net::NetworkProfile;
use crate::schedule::action::Action;
use crate::schedule::scenarios::{one_way, two_way};

/// The time within which the nodes start and their names begin to resolve, in microseconds.
const STARTUP_US: i64 = 8_000_000;
/// The time for which emptied nodes are watched, in microseconds. It exceeds every timeout after which they might act.
const TEMPTATION_US: i64 = 40_000_000;

impl World {
    /// Starts the initial members, and sometimes one more node, in any order and under faults. Fails unless all of
    /// them become full members of one cluster in time, with no operator.
    pub(super) fn form(&mut self) -> Result<(), &'static str> {
        for machine in &mut self.machines {
            machine.forming.initial_members = (0..self.plan.nodes).map(address).collect();
            machine.forming.initial_members.rotate_left(self.random.random_range(0..self.plan.nodes));
            (machine.forming.initial_shards, machine.forming.rejoin) = (SHARDS, self.plan.rejoins);
        }
        let nodes: Vec<MachineId> = (0..self.plan.nodes + self.random.random_range(0..2)).collect();
        for &machine_id in &nodes {
            self.machines[machine_id].role = Role::Node;
            let at = self.random.random_range(0..STARTUP_US);
            self.schedule(at, Action::Start(machine_id));
            self.disturb_name(machine_id, &nodes);
        }
        self.disturb_forming(&nodes, STARTUP_US);
        // Founding takes a few dozen milliseconds from the first reservation, so random faults would seldom hit it.
        let is_reserved = |world: &World, machine_id: &MachineId| {
            world.shared.nodes.get(*machine_id).is_some_and(|node| node.identify().node_id > 0)
        };
        let end = self.now + PHASE_TIMEOUT_US;
        while self.now < end && !nodes.iter().any(|machine_id| is_reserved(self, machine_id)) {
            self.tick();
        }
        self.disturb_forming(&nodes, 300_000);
        if self.plan.rejoins && self.plan.nodes >= 3 && self.random.random_range(0..3) > 0 {
            (0..self.random.random_range(0..40)).for_each(|_| self.tick());
            // Prefer the founder, which has the lowest address.
            let victim = if self.random.random() { 0 } else { self.random.random_range(0..self.plan.nodes) };
            self.lose_disk_while_forming(victim);
        }
        let is_founded = |world: &World| world.control_state().is_some_and(|state| state.is_initialized());
        let end = self.now + PHASE_TIMEOUT_US;
        if !self.run_until(PHASE_TIMEOUT_US, is_founded) {
            return Err("the nodes did not found a cluster in time");
        }
        let time_left = end - self.now;
        // Below that version no replica moves, so a node that has lost its disk is replaced only after the raise.
        self.reach_serving_version()?;
        if !self.run_until(time_left, |world| world.has_formed(&nodes)) {
            return Err("the nodes did not form a cluster in time");
        }
        self.shared.coverage.count(Fault::ClusterFormed);
        Ok(())
    }

    /// Makes the name of `machine_id` resolve late for some of `nodes`, or to another machine at first.
    fn disturb_name(&mut self, machine_id: MachineId, nodes: &[MachineId]) {
        for &asker in nodes.iter().filter(|asker| **asker != machine_id) {
            if self.random.random_range(0..3) == 0 {
                let stale = nodes.choose(&mut self.random).copied().filter(|_| self.random.random());
                let until = self.now + self.random.random_range(0..2 * STARTUP_US);
                self.shared.coverage.count(if stale.is_some() { Fault::NameStale } else { Fault::NameLate });
                self.shared.net.misresolve(asker, machine_id, stale, until);
            }
        }
    }

    /// Schedules up to three crashes, partitions and bad spells of the network within the next `span` microseconds.
    fn disturb_forming(&mut self, nodes: &[MachineId], span: i64) {
        for _ in 0..self.random.random_range(0..4) {
            let random = &mut self.random;
            let (victim, lasts) = (nodes[random.random_range(0..nodes.len())], random.random_range(50_000..6_000_000));
            let lossy = NetworkProfile {
                loss_ppm: 50_000,
                delay_ppm: 200_000,
                max_extra_delay: 700_000,
                ..NetworkProfile::HEALTHY
            };
            let action = match random.random_range(0..6) {
                0 => Action::Cut(one_way(random, victim, nodes), lasts),
                1 => Action::Cut(two_way(random, victim, nodes), lasts),
                2 => Action::SetNetwork(lossy, lasts),
                _ => Action::Kill(vec![victim], lasts / 2, random.random() && self.plan.sync == settings::Sync::Always),
            };
            let at = random.random_range(0..span);
            self.schedule(at, action);
        }
    }

    fn lose_disk_while_forming(&mut self, victim: MachineId) {
        self.shared.coverage.count(Fault::DiskLostWhileForming);
        self.empty(victim);
        // A founder that no other node has heard from leaves no trace, and its ID has never counted for anything.
        if !self.machines.iter().any(|machine| machine.was_initialized()) {
            self.shared.observer.observations().disks.clear();
        }
        let down = self.random.random_range(0..3_000_000);
        self.schedule(down, Action::Start(victim));
    }

    /// Stops the machine and replaces its disk.
    fn empty(&mut self, machine_id: MachineId) {
        self.machines[machine_id].stop(true);
        self.machines[machine_id].wipe();
    }

    /// Returns whether all of `nodes` are ready, and the cluster lists no other node.
    fn has_formed(&self, nodes: &[MachineId]) -> bool {
        let is_ready =
            |machine_id: &MachineId| self.shared.nodes.get(*machine_id).is_some_and(|node| node.is_serving());
        nodes.iter().all(is_ready)
            && self.control_state().is_some_and(|state| {
                state.nodes.len() == nodes.len()
                    && state.nodes.values().all(|node| node.standing == MembershipState::Member)
            })
    }

    /// Destroys the disks of all members but one, and checks that the empty nodes neither found a cluster nor replace
    /// anyone. The survivor is a node that joined later if there is one, which no list names.
    pub(super) fn lose_all_disks_but_one(&mut self) {
        let Some(state) = self.control_state().filter(|state| state.nodes.len() >= 3) else { return };
        self.random = SmallRng::seed_from_u64(!self.options.seed);
        let members: Vec<MachineId> = self.members(&state).into_iter().map(|(machine_id, _)| machine_id).collect();
        let later = members.iter().find(|machine_id| **machine_id >= self.plan.nodes);
        let Some(&survivor) = later.or(members.choose(&mut self.random)) else { return };
        let is_emptied =
            |other: &MachineId| *other != survivor && (*other < self.plan.nodes || members.contains(other));
        let emptied: Vec<MachineId> = (0..NODE_MACHINES).filter(is_emptied).collect();
        self.shared.trace.line(format_args!("all disks but that of machine {survivor} are lost"));
        self.shared.coverage.count(if later.is_some() { Fault::OnlyLaterNodeLeft } else { Fault::OnlyOneNodeLeft });
        for &machine_id in &emptied {
            self.empty(machine_id);
            self.machines[machine_id].join.clear();
            self.machines[machine_id].role = Role::Node;
            let at = self.random.random_range(0..2_000_000);
            self.schedule(at, Action::Start(machine_id));
        }
        if self.random.random() {
            // The survivor vanishes, and the others restart. An unlisted one has had time to announce itself by then.
            let at = if later.is_some() { STARTUP_US } else { 0 };
            self.schedule(at, Action::Pause(survivor, TEMPTATION_US));
            self.schedule(STARTUP_US, Action::Kill(emptied.clone(), 500_000, false));
        }
        let verdict = |world: &World| {
            let mut nodes = emptied.iter().filter_map(|machine_id| world.shared.nodes.get(*machine_id));
            nodes.try_for_each(|node| one_cluster::stays_outside(&node.identify()))
        };
        self.run_until(TEMPTATION_US, |world| verdict(world).is_err());
        if let Err(problem) = verdict(self) {
            self.violation("nodes come and go", &problem);
        }
    }
}
