//! The nemesis: injects the plan's faults into the world and schedules their ends.

use std::sync::Arc;
use std::time::Duration;

use quorate_node::services::{Admin, Cluster as _};
use quorate_proto::v1::admin_server::Admin as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{TICK, World};
use crate::check::{durable, log_matching};
use crate::cluster::machine::{LATENCY, Role};
use crate::common::coverage::Fault;
use crate::common::layout::MachineId;
use crate::environment::clock::STOPPED_DRIFT;
use crate::environment::net::NetworkProfile;
use crate::schedule::action::Action;
use crate::schedule::scenarios;
use crate::workload::policies;

/// The base of the strike numbers for attacks on new leaders.
const LEADER_ATTACK_BASE: u32 = 1_000;

impl World {
    /// Starts strike `number` and returns true, unless `--strikes` excludes it. Reseeds the generator from the number,
    /// so that skipping other strikes while shrinking does not change this one's random choices.
    fn begin_strike(&mut self, number: u32) -> bool {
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
        (0..self.machines.len()).filter(|here| self.machines[*here].role == Role::Node).collect()
    }

    /// Draws and injects the plan's next fault as strike `number`.
    pub(super) fn strike(&mut self, number: u32) {
        if !self.begin_strike(number) {
            return;
        }
        let nodes = self.node_machines();
        let mut drawn = self.plan.next_action(&mut self.random, &nodes);
        if let Action::RestartWithWrongClock(here) = &mut drawn
            && let Some(same) = nodes.iter().find(|node| self.machines[**node].clock.was_recently_wrong(self.now))
        {
            *here = *same;
        }
        // At most one wall clock, and only a minority, may be wrong. A corrected clock counts as wrong until the other
        // nodes' samples of it have expired.
        if let Action::StepClock(here, ..)
        | Action::DriftClock(here, ..)
        | Action::RestartWithWrongClock(here)
        | Action::WrongClockWithoutMinority(here) = drawn
        {
            let mut others = self.machines.iter().enumerate().filter(|(other, _)| *other != here);
            if nodes.len() < 3 || others.any(|(_, machine)| machine.clock.was_recently_wrong(self.now)) {
                drawn = Action::ChangePolicy;
            }
        }
        self.apply_action(drawn);
        if self.random.random_range(0..6) == 0 {
            let soon = self.random.random_range(0..300_000);
            self.schedule(soon, Action::CheckDurability);
        }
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
            Action::Start(here) => {
                if !self.machines[here].is_up() && self.machines[here].role == Role::Node {
                    self.start(here);
                }
            }
            Action::Kill(set, down, power_loss) => self.kill(set, down, power_loss),
            Action::StaleLeader(leader) => {
                let (nodes, election_timeout) = (self.node_machines(), self.plan.raft.election_max.as_micros() as i64);
                if let Some((now, after, then)) =
                    scenarios::stale_leader(leader, &mut self.random, &nodes, election_timeout)
                {
                    self.apply_action(now);
                    then.into_iter().for_each(|action| self.schedule(after, action));
                }
            }
            Action::TransferAndIsolate(here, duration) => self.transfer_and_isolate(here, duration),
            Action::LateResponses(here) => {
                let nodes = self.node_machines();
                let actions = scenarios::late_responses(here, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.schedule(after, action));
            }
            Action::TransferLeadership(here) => _ = self.transfer_leaderships(here),
            Action::Pause(here, duration) => {
                if self.machines[here].is_up() && !self.machines[here].is_paused() {
                    coverage.count(Fault::Paused);
                    self.machines[here].pause();
                    self.schedule(duration, Action::Resume(here));
                }
            }
            Action::Resume(here) => self.machines[here].resume(),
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
            Action::Firewall(here, duration) => {
                trace.line(format_args!("a firewall blocks calls from other nodes to machine {here}"));
                self.shared.net.set_firewalled(here, true);
                self.schedule(duration, Action::RemoveFirewall(here));
            }
            Action::RemoveFirewall(here) => {
                trace.line(format_args!("the firewall of machine {here} is removed"));
                self.shared.net.set_firewalled(here, false);
            }
            Action::StepClock(here, us, duration) => {
                coverage.count(Fault::ClockStepped);
                trace.line(format_args!("the clock of machine {here} steps by {us} us"));
                self.machines[here].clock.set(us, self.now);
                self.schedule(duration, Action::FixClock(here));
            }
            Action::DriftClock(here, drift_ppm, duration) => {
                coverage.count(if drift_ppm == STOPPED_DRIFT { Fault::ClockStopped } else { Fault::ClockDrifted });
                trace.line(format_args!("the clock of machine {here} gains {drift_ppm} us per second"));
                self.machines[here].clock.drift(drift_ppm, self.now);
                self.schedule(duration, Action::FixClock(here));
            }
            Action::FixClock(here) => {
                trace.line(format_args!("the clock of machine {here} is corrected"));
                self.machines[here].clock.set(0, self.now);
            }
            Action::RestartWithWrongClock(here) => {
                let nodes = self.node_machines();
                let actions = scenarios::restart_with_wrong_clock(here, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.schedule(after, action));
            }
            Action::WrongClockWithoutMinority(here) => {
                let nodes = self.node_machines();
                let actions =
                    scenarios::wrong_clock_without_minority(here, &mut self.random, &nodes, self.plan.fault_duration);
                actions.into_iter().for_each(|action| self.apply_action(action));
            }
            Action::SetNetwork(profile, duration) => {
                trace.line(format_args!("the network is now {profile:?}"));
                self.shared.net.set_profile(profile);
                if duration > 0 {
                    self.schedule(duration, Action::SetNetwork(NetworkProfile::HEALTHY, 0));
                }
            }
            Action::SlowDisk(here, max_latency, duration) => {
                trace.line(format_args!("the disk of machine {here} now has a latency of up to {max_latency:?}"));
                self.machines[here].set_latency(max_latency);
                if duration > 0 {
                    coverage.count(Fault::SlowDisk);
                    self.schedule(duration, Action::SlowDisk(here, LATENCY.1, 0));
                }
            }
            Action::ChangePolicy => self.change_policy(),
            Action::ChangeNodes => self.change_nodes(),
            Action::ChangePlacement => self.change_placement(),
            Action::Backup => self.take_backup(),
            Action::LimitDiskSpace(here, free_bytes, duration) => {
                trace.line(format_args!("the disk of machine {here} has only {free_bytes} bytes free"));
                self.machines[here].set_free_space(Some(free_bytes));
                self.schedule(duration, Action::FreeDiskSpace(here));
            }
            Action::FreeDiskSpace(here) => {
                trace.line(format_args!("the disk of machine {here} has unlimited free space again"));
                self.machines[here].set_free_space(None);
            }
            Action::FailSync(here, after) => self.machines[here].fail_sync(after),
            Action::FailReads(here, directory, duration) => {
                trace.line(format_args!("the disk of machine {here} cannot read {directory}"));
                self.machines[here].set_unreadable(Some(directory));
                // Force a restart: a running node reads little, but a starting node reads all its files.
                let soon = self.random.random_range(0..duration / 2);
                self.schedule(soon, Action::Kill(vec![here], 50_000, false));
                self.schedule(duration, Action::RestoreReads(here));
            }
            Action::RestoreReads(here) => {
                trace.line(format_args!("the disk of machine {here} can read again"));
                self.machines[here].set_unreadable(None);
            }
            Action::CorruptFile(here, down) => self.corrupt_file(here, down),
            Action::LoseDisk(here) => self.lose_disk_if_tolerable(here),
            Action::CheckDurability => self.check_durability(),
        }
    }

    /// Checks what would survive a power loss of all machines right now. Does nothing while a disk is corrupt or lost.
    fn check_durability(&mut self) {
        if !self.has_all_disks() {
            return;
        }
        self.shared.coverage.count(Fault::DurabilityChecked);
        let disks: Vec<_> = self.node_machines().into_iter().map(|here| (here, self.machines[here].disk())).collect();
        if let Err(what) =
            durable::check(&self.shared.observer.observations(), &disks, self.plan.sync, self.random.random())
        {
            self.shared.trace.violation("durable", what);
        }
        self.check_snapshots();
    }

    /// Checks each running node's newest snapshots, from which it would restart, against the applied log.
    pub(super) fn check_snapshots(&self) {
        for here in self.node_machines() {
            let Some(log) = self.shared.nodes.get(here).and_then(|node| node.log()) else { continue };
            let (disk, cluster) = (self.machines[here].disk(), log.identity().cluster);
            if let Err(what) = log_matching::snapshots(&self.shared.observer.observations(), disk, cluster) {
                self.shared.trace.violation("log matching", format!("machine {here}: {what}"));
            }
        }
    }

    /// Makes the node on `here` transfer its leaderships, and blocks all messages from other nodes to it for
    /// `duration`.
    fn transfer_and_isolate(&mut self, here: MachineId, duration: i64) {
        if self.transfer_leaderships(here) {
            self.shared.coverage.count(Fault::TransferUnanswered);
            let others = self.node_machines().into_iter().filter(|other| *other != here);
            self.cut(others.map(|other| (other, here)).collect(), duration);
        }
    }

    /// Makes the node on `here` transfer each shard that it leads to a random replica. Returns false if no node runs
    /// there.
    fn transfer_leaderships(&mut self, here: MachineId) -> bool {
        let Some((node, state)) = self.shared.nodes.get(here).zip(self.control_state()) else { return false };
        for shard in &state.shards {
            let targets = shard.replicas.iter().copied().filter(|target| Some(*target) != node.me());
            let Some(target) = targets.choose(&mut self.random) else { continue };
            let (node, group) = (Arc::clone(&node), shard.id.into());
            // The call fails harmlessly for a shard that the node does not lead.
            self.machines[here].spawn(async move { drop(node.hand_over_to(group, target).await) });
        }
        self.shared.trace.line(format_args!("machine {here} starts to transfer its leaderships"));
        true
    }

    fn kill(&mut self, set: Vec<MachineId>, down: i64, power_loss: bool) {
        let up: Vec<MachineId> = set.into_iter().filter(|here| self.machines[*here].is_up()).collect();
        if up.len() == self.node_machines().len() {
            self.shared.coverage.count(Fault::AllKilled);
        }
        for here in up {
            self.machines[here].resume();
            let offset = Duration::from_micros(self.random.random_range(0..TICK.as_micros() as u64));
            if power_loss && self.random.random_range(0..3) > 0 {
                // Lose power between two arbitrary disk operations.
                let changes = self.random.random_range(0..60);
                self.machines[here].fail_power_after(changes);
            } else {
                self.pending_crashes.insert(here, (offset, power_loss));
                // A database that finds a corrupt page may fall back to an older state.
                if self.random.random_range(0..10) == 0 && self.machines[here].roll_back_store(&mut self.random) {
                    self.shared.coverage.count(Fault::ControlStoreRolledBack);
                }
                let extra = self.random.random_range(0..=down / 2);
                self.schedule(down + extra, Action::Start(here));
            }
            self.shared.coverage.count(if power_loss { Fault::PowerLost } else { Fault::Killed });
        }
    }

    /// Stops the machine and corrupts a file, unless a group could not tolerate the loss of that machine's data.
    fn corrupt_file(&mut self, here: MachineId, down: i64) {
        if !self.control_state().is_some_and(|state| self.can_lose_one(&state)) {
            return;
        }
        self.machines[here].stop(false);
        if self.machines[here].corrupt(self.plan.sync, &mut self.random) {
            self.shared.coverage.count(Fault::FileCorrupted);
        }
        self.schedule(down, Action::Start(here));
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
        if self.random.random_range(0..3) == 0 {
            // Change a policy just before the cut heals, so that the change reaches the isolated node right afterward.
            let before = self.random.random_range(50_000..400_000);
            self.schedule((duration - before).max(0), Action::ChangePolicy);
        }
        self.schedule(duration, Action::Heal(pairs));
    }

    fn change_policy(&mut self) {
        let nodes = self.node_machines();
        let here = nodes[self.random.random_range(0..nodes.len())];
        let Some(node) = self.shared.nodes.get(here) else { return };
        self.policy_changes += 1;
        let request = policies::apply_request(self.policy_changes);
        let coverage = self.shared.coverage.clone();
        self.machines[here].spawn(async move {
            if Admin::new(node).policy_apply(tonic::Request::new(request)).await.is_ok() {
                coverage.count(Fault::PolicyChanged);
            }
        });
    }
}
