//! The nemesis: injects the plan's faults into the world and schedules their ends.

use std::sync::Arc;
use std::time::Duration;

use quorate_node::internals::services::{Admin, Cluster as _};
use quorate_proto::v1::admin_server::Admin as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::World;
use crate::check::{durable, log_matching};
use crate::cluster::machine::{LATENCY, NodeMachine, Role};
use crate::common::coverage::Fault;
use crate::common::layout::MachineId;
use crate::environment::clock::{CommonStep, STOPPED_DRIFT};
use crate::environment::net::NetworkProfile;
use crate::environment::wire::with_capabilities;
use crate::schedule::action::Action;
use crate::schedule::scenarios;

/// The base of the strike numbers for attacks on new leaders.
const LEADER_ATTACK_BASE: u32 = 1_000;
/// The time in which a new leader under steady load opens the escrow, in microseconds.
const LEADING_US: i64 = 900_000;
/// The time in which healthy nodes notice a step of their clocks, and log it, in microseconds.
const NOTICING_US: i64 = 2_000_000;

impl World {
    /// Starts strike `number` and returns true, unless `--strikes` excludes it. Reseeds the generator from the number,
    /// so that skipping other strikes while shrinking does not change this one's random choices.
    pub(super) fn begin_strike(&mut self, number: u32) -> bool {
        self.random = SmallRng::seed_from_u64(self.options.seed ^ (u64::from(number) << 32));
        let is_enabled = self.options.strikes.as_ref().is_none_or(|strikes| strikes.contains(&number));
        if is_enabled {
            self.injected.push(number);
            self.shared.trace.line(format_args!("strike {number}"));
        }
        is_enabled
    }

    /// Returns the machines that should run a node, whether they are up or down.
    pub(super) fn node_machines(&self) -> Vec<MachineId> {
        (0..self.machines.len()).filter(|machine_id| self.machines[*machine_id].role == Role::Node).collect()
    }

    /// Draws and injects the plan's next fault as strike `number`.
    pub(super) fn strike(&mut self, number: u32) {
        if !self.begin_strike(number) {
            return;
        }
        let nodes = self.node_machines();
        let mut drawn = self.plan.next_action(&mut self.random, &nodes);
        if let Action::RestartWithWrongClock(machine_id) = &mut drawn
            && let Some(same) = nodes.iter().find(|node| self.machines[**node].clock.was_recently_wrong(self.now))
        {
            *machine_id = *same;
        }
        // At most one wall clock, and only a minority, may be wrong. A corrected clock counts as wrong until the other
        // nodes' samples of it have expired.
        if let Action::StepClock(machine_id, ..)
        | Action::DriftClock(machine_id, ..)
        | Action::RestartWithWrongClock(machine_id)
        | Action::WrongClockWithoutMinority(machine_id) = drawn
        {
            let mut others = self.machines.iter().enumerate().filter(|(other, _)| *other != machine_id);
            if nodes.len() < 3 || others.any(|(_, machine)| machine.clock.was_recently_wrong(self.now)) {
                drawn = Action::ChangePolicy;
            }
        }
        self.apply_action(drawn);
        if self.random.random_range(0..6) == 0 {
            let soon = self.random.random_range(0..300_000);
            self.schedule(soon, Action::CheckDurability);
        }
        if self.plan.mix.leases && self.random.random_range(0..6) == 0 {
            let (soon, duration) = (self.random.random_range(0..500_000), self.random.random_range(100_000..2_500_000));
            self.schedule(soon, Action::SuspendClients(duration));
        }
    }

    /// Steps all clocks for good, in two halves, and then restarts all nodes. One may die before it notices the second.
    pub(super) fn step_all_clocks(&mut self, offset_us: i64) {
        self.run_for(NOTICING_US);
        self.shared.coverage.count(Fault::AllClocksStepped);
        self.shared.trace.line(format_args!("all clocks step by {offset_us} us"));
        self.shared.observer.observations().common_step = Some(CommonStep { at: self.now, offset_us });
        let step_half = |world: &World| world.machines.iter().for_each(|it| it.clock.step_with_all(offset_us / 2));
        step_half(self);
        self.run_for(NOTICING_US);
        step_half(self);
        let nodes = self.node_machines();
        if nodes.len() >= 3 && self.random.random() {
            let victim = nodes[self.random.random_range(0..nodes.len())];
            self.kill(vec![victim], 2 * NOTICING_US, false);
            self.run_for(NOTICING_US);
        }
        self.run_for(NOTICING_US);
        self.kill(nodes, NOTICING_US / 4, false);
    }

    /// Returns whether a fault is active that can end a leadership without a hand-over, or fail a proposal. Every
    /// lasting fault has its end among the scheduled actions.
    pub(super) fn is_disturbed(&self) -> bool {
        // A drained node is missed only by a group that has no majority without it.
        let can_spare_one = self.plan.nodes >= 3 && self.plan.replicas != 1;
        let is_missed = |machine: &NodeMachine| {
            machine.role != Role::Spare && !machine.is_up() && !(can_spare_one && machine.is_drained())
        };
        self.actions.values().any(Action::disturbs_leaders) || self.machines.iter().any(is_missed)
    }

    /// Attacks about one in three newly elected leaders, if the plan enables that.
    pub(super) fn attack_new_leaders(&mut self) {
        let elected = std::mem::take(&mut self.shared.observer.observations().elected);
        if !self.plan.attack_new_leaders {
            return;
        }
        for leader in elected {
            self.elections += 1;
            let number = LEADER_ATTACK_BASE + self.elections;
            if SmallRng::seed_from_u64(self.options.seed ^ u64::from(number)).random_range(0..3) == 0
                && self.begin_strike(number)
            {
                let nodes = self.node_machines();
                let actions = scenarios::attack_new_leader(leader, &mut self.random, &nodes);
                actions.into_iter().for_each(|action| self.apply_action(action));
            }
        }
    }

    /// Carries out `action` and schedules its follow-up actions.
    pub(super) fn apply_action(&mut self, action: Action) {
        let coverage = self.shared.coverage.clone();
        let trace = self.shared.trace.clone();
        match action {
            Action::Start(machine_id) => {
                if !self.machines[machine_id].is_up() && self.machines[machine_id].role == Role::Node {
                    self.start(machine_id);
                }
            }
            Action::Kill(set, down, power_loss) => self.kill(set, down, power_loss),
            Action::KillAsLeader(machine_id, down) => {
                self.transfer_all_to(machine_id);
                self.schedule(LEADING_US, Action::Kill(vec![machine_id], down, false));
            }
            Action::StaleLeader(leader) => {
                let (nodes, election_timeout) = (self.node_machines(), self.plan.raft.election_max.as_micros() as i64);
                if let Some((now, after, then)) =
                    scenarios::stale_leader(leader, &mut self.random, &nodes, election_timeout)
                {
                    self.apply_action(now);
                    then.into_iter().for_each(|action| self.schedule(after, action));
                }
            }
            Action::TransferAndIsolate(machine_id, duration) => self.transfer_and_isolate(machine_id, duration),
            Action::LateResponses(machine_id) => {
                let nodes = self.node_machines();
                let actions = scenarios::late_responses(machine_id, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.schedule(after, action));
            }
            Action::TransferLeadership(machine_id) => _ = self.transfer_leaderships(machine_id),
            Action::Pause(machine_id, duration) => {
                if self.machines[machine_id].is_up() && !self.machines[machine_id].is_paused() {
                    coverage.count(Fault::Paused);
                    self.machines[machine_id].pause();
                    self.schedule(duration, Action::Resume(machine_id));
                }
            }
            Action::Resume(machine_id) => self.machines[machine_id].resume(),
            Action::SuspendClients(duration) => self.suspend_clients(duration),
            Action::ResumeClients => self.resume_clients(),
            Action::Cut(pairs, duration) => self.cut(pairs, duration),
            Action::Heal(pairs) => {
                trace.line(format_args!("healed {pairs:?}"));
                for (from, to) in pairs {
                    self.shared.net.heal(from, to);
                }
            }
            Action::Flap(pairs) => {
                coverage.count(Fault::LinkFlapped);
                let cuts = scenarios::flap(&pairs, &mut self.random);
                cuts.into_iter().for_each(|(after, cut)| self.schedule(after, cut));
            }
            Action::Firewall(machine_id, duration) => {
                trace.line(format_args!("a firewall blocks calls from other nodes to machine {machine_id}"));
                self.shared.net.set_firewalled(machine_id, true);
                self.schedule(duration, Action::RemoveFirewall(machine_id));
            }
            Action::BlockOutgoingCalls(machine_id, duration) => {
                trace.line(format_args!("machine {machine_id} cannot call other nodes"));
                for other in self.node_machines().into_iter().filter(|other| *other != machine_id) {
                    self.shared.net.misresolve(machine_id, other, None, self.now + duration);
                }
            }
            Action::RemoveFirewall(machine_id) => {
                trace.line(format_args!("the firewall of machine {machine_id} is removed"));
                self.shared.net.set_firewalled(machine_id, false);
            }
            Action::StepClock(machine_id, us, duration) => {
                coverage.count(Fault::ClockStepped);
                trace.line(format_args!("the clock of machine {machine_id} steps by {us} us"));
                self.machines[machine_id].clock.set(us, self.now);
                self.schedule(duration, Action::FixClock(machine_id));
            }
            Action::DriftClock(machine_id, drift_ppm, duration) => {
                coverage.count(if drift_ppm == STOPPED_DRIFT { Fault::ClockStopped } else { Fault::ClockDrifted });
                trace.line(format_args!("the clock of machine {machine_id} gains {drift_ppm} us per second"));
                self.machines[machine_id].clock.drift(drift_ppm, self.now);
                self.schedule(duration, Action::FixClock(machine_id));
            }
            Action::FixClock(machine_id) => {
                trace.line(format_args!("the clock of machine {machine_id} is corrected"));
                self.machines[machine_id].clock.set(0, self.now);
            }
            Action::RestartWithWrongClock(machine_id) => {
                let nodes = self.node_machines();
                let actions = scenarios::restart_with_wrong_clock(machine_id, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.schedule(after, action));
            }
            Action::WrongClockWithoutMinority(machine_id) => {
                let nodes = self.node_machines();
                let actions = scenarios::wrong_clock_without_minority(
                    machine_id,
                    &mut self.random,
                    &nodes,
                    self.plan.fault_duration,
                );
                actions.into_iter().for_each(|action| self.apply_action(action));
            }
            Action::SetNetwork(profile, duration) => {
                trace.line(format_args!("the network is now {profile:?}"));
                self.shared.net.set_profile(profile);
                if duration > 0 {
                    self.schedule(duration, Action::SetNetwork(NetworkProfile::HEALTHY, 0));
                }
            }
            Action::SlowDisk(machine_id, max_latency, duration) => {
                trace.line(format_args!("the disk of machine {machine_id} now has a latency of up to {max_latency:?}"));
                self.machines[machine_id].set_latency(max_latency);
                if duration > 0 {
                    coverage.count(Fault::SlowDisk);
                    self.schedule(duration, Action::SlowDisk(machine_id, LATENCY.1, 0));
                }
            }
            Action::DelayDisk(machine_id, latency) => {
                trace.line(format_args!("the disk of machine {machine_id} now has a latency of {latency:?}"));
                self.machines[machine_id].set_fixed_latency(latency);
            }
            Action::HealDisk(machine_id) => {
                trace.line(format_args!("the disk of machine {machine_id} is healthy again"));
                self.machines[machine_id].heal_disk();
            }
            Action::Impair(pairs, impairment) => {
                trace.line(format_args!("the impairment of {pairs:?} is now {impairment:?}"));
                for (from, to) in pairs {
                    self.shared.net.impair(from, to, impairment);
                }
            }
            Action::ChangePolicy => self.change_policy(),
            Action::ChangeNodes => self.change_nodes(),
            Action::ChangePlacement => self.change_placement(),
            Action::Split(with_fault) => self.split_shard(with_fault),
            Action::Backup => self.take_backup(),
            Action::LimitDiskSpace(machine_id, free_bytes, duration) => {
                trace.line(format_args!("the disk of machine {machine_id} has only {free_bytes} bytes free"));
                self.machines[machine_id].set_free_space(Some(free_bytes));
                self.schedule(duration, Action::FreeDiskSpace(machine_id));
            }
            Action::FreeDiskSpace(machine_id) => {
                trace.line(format_args!("the disk of machine {machine_id} has unlimited free space again"));
                self.machines[machine_id].set_free_space(None);
            }
            Action::FailSync(machine_id, after) => self.machines[machine_id].fail_sync(after),
            Action::FailReads(machine_id, directory, duration) => {
                trace.line(format_args!("the disk of machine {machine_id} cannot read {directory}"));
                self.machines[machine_id].set_unreadable(Some(directory));
                // Force a restart: a running node reads little, but a starting node reads all its files.
                let soon = self.random.random_range(0..duration / 2);
                self.schedule(soon, Action::Kill(vec![machine_id], 50_000, false));
                self.schedule(duration, Action::RestoreReads(machine_id));
            }
            Action::RestoreReads(machine_id) => {
                trace.line(format_args!("the disk of machine {machine_id} can read again"));
                self.machines[machine_id].set_unreadable(None);
            }
            Action::CorruptFile(machine_id, down) => self.corrupt_file(machine_id, down),
            Action::LoseDisk(machine_id) => self.lose_disk_if_tolerable(machine_id),
            Action::CheckDurability => self.check_durability(),
        }
    }

    /// Checks what would survive a power loss of all machines right now. Does nothing while a disk is corrupt or lost.
    fn check_durability(&mut self) {
        if !self.has_all_disks() {
            return;
        }
        self.shared.coverage.count(Fault::DurabilityChecked);
        let disks: Vec<_> =
            self.node_machines().into_iter().map(|machine_id| (machine_id, self.machines[machine_id].disk())).collect();
        if let Err(problem) =
            durable::check(&self.shared.observer.observations(), &disks, self.plan.sync, self.random.random())
        {
            self.shared.trace.violation("durable", problem);
        }
        self.check_snapshots();
    }

    /// Checks each running node's newest snapshots, from which it would restart, against the applied log.
    pub(super) fn check_snapshots(&self) {
        for machine_id in self.node_machines() {
            let Some(log) = self.shared.nodes.get(machine_id).and_then(|node| node.log()) else { continue };
            let (disk, cluster) = (self.machines[machine_id].disk(), log.identity().cluster);
            if let Err(problem) = log_matching::snapshots(&self.shared.observer.observations(), disk, cluster) {
                self.shared.trace.violation("log matching", format!("machine {machine_id}: {problem}"));
            }
        }
    }

    /// Makes the node on `machine_id` transfer its leaderships, and blocks all messages from other nodes to it for
    /// `duration`.
    fn transfer_and_isolate(&mut self, machine_id: MachineId, duration: i64) {
        if self.transfer_leaderships(machine_id) {
            self.shared.coverage.count(Fault::TransferUnanswered);
            let others = self.node_machines().into_iter().filter(|other| *other != machine_id);
            self.cut(others.map(|other| (other, machine_id)).collect(), duration);
        }
    }

    /// Makes the node on `machine_id` transfer each shard that it leads to a random replica. Returns false if no node
    /// runs there.
    fn transfer_leaderships(&mut self, machine_id: MachineId) -> bool {
        let Some((node, state)) = self.shared.nodes.get(machine_id).zip(self.control_state()) else { return false };
        for shard in &state.shards {
            let targets = shard.replicas.iter().copied().filter(|target| Some(*target) != node.me());
            let Some(target) = targets.choose(&mut self.random) else { continue };
            let (node, group) = (Arc::clone(&node), shard.id.into());
            // The call fails harmlessly for a shard that the node does not lead.
            self.machines[machine_id].spawn(async move { drop(node.hand_over_to(group, target).await) });
        }
        self.shared.trace.line(format_args!("machine {machine_id} starts to transfer its leaderships"));
        true
    }

    fn kill(&mut self, set: Vec<MachineId>, down: i64, power_loss: bool) {
        let up: Vec<MachineId> = set.into_iter().filter(|machine_id| self.machines[*machine_id].is_up()).collect();
        if up.len() == self.node_machines().len() {
            self.shared.coverage.count(Fault::AllKilled);
        }
        for machine_id in up {
            self.machines[machine_id].resume();
            let offset = Duration::from_micros(self.random.random_range(0..self.plan.tick.as_micros() as u64));
            if power_loss && self.random.random_range(0..3) > 0 {
                // Lose power between two arbitrary disk operations.
                let changes = self.random.random_range(0..60);
                self.machines[machine_id].fail_power_after(changes);
            } else {
                self.pending_crashes.insert(machine_id, (offset, power_loss));
                // A database that finds a corrupt page may fall back to an older state.
                if self.random.random_range(0..10) == 0 && self.machines[machine_id].roll_back_store(&mut self.random) {
                    self.shared.coverage.count(Fault::ControlStoreRolledBack);
                }
                let extra = self.random.random_range(0..=down / 2);
                self.schedule(down + extra, Action::Start(machine_id));
            }
            self.shared.coverage.count(if power_loss { Fault::PowerLost } else { Fault::Killed });
        }
    }

    /// Stops the machine and corrupts a file, unless a group could not tolerate the loss of that machine's data.
    fn corrupt_file(&mut self, machine_id: MachineId, down: i64) {
        if !self.control_state().is_some_and(|state| self.can_lose_one(&state)) {
            return;
        }
        self.machines[machine_id].stop(false);
        if self.machines[machine_id].corrupt(self.plan.sync, &mut self.random) {
            self.shared.coverage.count(Fault::FileCorrupted);
        }
        self.schedule(down, Action::Start(machine_id));
    }

    fn cut(&mut self, pairs: Vec<(MachineId, MachineId)>, duration: i64) {
        if pairs.is_empty() {
            return;
        }
        let both = pairs.iter().any(|(from, to)| pairs.contains(&(*to, *from)));
        self.shared.coverage.count(if both { Fault::CutTwoWay } else { Fault::CutOneWay });
        self.shared.trace.line(format_args!("cut {pairs:?}"));
        for (from, to) in &pairs {
            self.shared.net.cut(*from, *to);
        }
        if !self.plan.is_timed() && self.random.random_range(0..3) == 0 {
            // Change a policy just before the cut heals, so that the change reaches the isolated node right afterward.
            let before = self.random.random_range(50_000..400_000);
            self.schedule((duration - before).max(0), Action::ChangePolicy);
        }
        self.schedule(duration, Action::Heal(pairs));
    }

    fn change_policy(&mut self) {
        let nodes = self.node_machines();
        let machine_id = nodes[self.random.random_range(0..nodes.len())];
        let Some(node) = self.shared.nodes.get(machine_id) else { return };
        self.policy_changes += 1;
        let request = self.policy_request();
        let coverage = self.shared.coverage.clone();
        self.machines[machine_id].spawn(async move {
            if Admin::new(node).policy_apply(with_capabilities(request)).await.is_ok() {
                coverage.count(Fault::PolicyChanged);
            }
        });
    }
}
