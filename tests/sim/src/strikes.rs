//! The nemesis: injects the plan's faults into the world and schedules their ends.

use std::sync::Arc;
use std::time::Duration;

use quorate_node::services::{Admin, Cluster as _};
use quorate_proto::v1::admin_server::Admin as _;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt, SeedableRng};

use crate::check::{durable, log_matching};
use crate::clock::STANDS_STILL;
use crate::faults::{self, Action};
use crate::fired::Fault;
use crate::load;
use crate::machine::{Duty, LATENCY};
use crate::net::{Machine, Weather};
use crate::world::{TICK, World};

/// The base of the strike numbers for attacks on new leaders.
const AMBUSHES: u32 = 1_000;

impl World {
    /// Starts strike `number` and returns true, unless `--strikes` excludes it. Reseeds the generator from the number,
    /// so that skipping other strikes while shrinking does not change this one's random choices.
    fn comes(&mut self, number: u32) -> bool {
        self.random = SmallRng::seed_from_u64(self.options.seed ^ (u64::from(number) << 32));
        let comes = self.options.strikes.as_ref().is_none_or(|strikes| strikes.contains(&number));
        if comes {
            self.struck.push(number);
            self.shared.trace.line(format_args!("strike {number}"));
        }
        comes
    }

    /// Returns the machines that should run a node, whether they are up or down.
    pub(super) fn nodes(&self) -> Vec<Machine> {
        (0..self.machines.len()).filter(|here| self.machines[*here].duty == Duty::Node).collect()
    }

    /// Draws and injects the plan's next fault as strike `number`.
    pub(super) fn strike(&mut self, number: u32) {
        if !self.comes(number) {
            return;
        }
        let nodes = self.nodes();
        let mut drawn = self.plan.strike(&mut self.random, &nodes);
        if let Action::Doubt(here) = &mut drawn
            && let Some(same) = nodes.iter().find(|node| self.machines[**node].clock.is_remembered(self.now))
        {
            *here = *same;
        }
        // At most one wall clock, and only a minority, may be wrong. A corrected clock counts as wrong until the other
        // nodes' samples of it have expired.
        if let Action::Step(here, ..) | Action::Drift(here, ..) | Action::Doubt(here) | Action::Tie(here) = drawn {
            let mut others = self.machines.iter().enumerate().filter(|(other, _)| *other != here);
            if nodes.len() < 3 || others.any(|(_, machine)| machine.clock.is_remembered(self.now)) {
                drawn = Action::ChangePolicy;
            }
        }
        self.act(drawn);
        if self.random.random_range(0..6) == 0 {
            let soon = self.random.random_range(0..300_000);
            self.later(soon, Action::Rehearse);
        }
    }

    /// Attacks about one in three newly elected leaders, if the plan enables that.
    pub(super) fn ambush(&mut self) {
        let elected = std::mem::take(&mut self.shared.tap.seen().elected);
        if !self.plan.ambush {
            return;
        }
        for leader in elected {
            self.elections += 1;
            let number = AMBUSHES + self.elections;
            if SmallRng::seed_from_u64(self.options.seed ^ u64::from(number)).random_range(0..3) == 0
                && self.comes(number)
            {
                let nodes = self.nodes();
                let actions = faults::ambush(leader, &mut self.random, &nodes);
                actions.into_iter().for_each(|action| self.act(action));
            }
        }
    }

    /// Carries out `action` and schedules its follow-up actions.
    pub(super) fn act(&mut self, action: Action) {
        let fired = self.shared.fired.clone();
        let trace = self.shared.trace.clone();
        match action {
            Action::Start(here) => {
                if !self.machines[here].is_up() && self.machines[here].duty == Duty::Node {
                    self.start(here);
                }
            }
            Action::Kill(set, down, power) => self.kill(set, down, power),
            Action::Usurp(leader) => {
                let (nodes, patience) = (self.nodes(), self.plan.raft.election_max.as_micros() as i64);
                if let Some((now, after, then)) = faults::usurp(leader, &mut self.random, &nodes, patience) {
                    self.act(now);
                    then.into_iter().for_each(|action| self.later(after, action));
                }
            }
            Action::Abdicate(here, span) => self.abdicate(here, span),
            Action::Overtake(here) => {
                let nodes = self.nodes();
                let actions = faults::overtake(here, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.later(after, action));
            }
            Action::Offer(here) => _ = self.offer(here),
            Action::Pause(here, span) => {
                if self.machines[here].is_up() && !self.machines[here].is_asleep() {
                    fired.count(Fault::Paused);
                    self.machines[here].sleep();
                    self.later(span, Action::Wake(here));
                }
            }
            Action::Wake(here) => self.machines[here].wake(),
            Action::Cut(pairs, span) => self.cut(pairs, span),
            Action::Heal(pairs) => {
                trace.line(format_args!("healed {pairs:?}"));
                for (from, to) in pairs {
                    self.shared.net.heal(from, to);
                }
            }
            Action::Flap(pairs) => {
                fired.count(Fault::LinkFlapped);
                let cuts = faults::flap(&pairs, &mut self.random);
                cuts.into_iter().for_each(|(after, cut)| self.later(after, cut));
            }
            Action::Firewall(here, span) => {
                trace.line(format_args!("a firewall blocks calls from other nodes to machine {here}"));
                self.shared.net.set_firewalled(here, true);
                self.later(span, Action::Admit(here));
            }
            Action::Admit(here) => {
                trace.line(format_args!("the firewall of machine {here} is removed"));
                self.shared.net.set_firewalled(here, false);
            }
            Action::Step(here, us, span) => {
                fired.count(Fault::ClockStepped);
                trace.line(format_args!("the clock of machine {here} steps by {us} us"));
                self.machines[here].clock.set(us, self.now);
                self.later(span, Action::Right(here));
            }
            Action::Drift(here, gains, span) => {
                fired.count(if gains == STANDS_STILL { Fault::ClockStopped } else { Fault::ClockDrifted });
                trace.line(format_args!("the clock of machine {here} gains {gains} us per second"));
                self.machines[here].clock.drift(gains, self.now);
                self.later(span, Action::Right(here));
            }
            Action::Right(here) => {
                trace.line(format_args!("the clock of machine {here} is corrected"));
                self.machines[here].clock.set(0, self.now);
            }
            Action::Doubt(here) => {
                let nodes = self.nodes();
                let actions = faults::doubt(here, &mut self.random, &nodes);
                actions.into_iter().for_each(|(after, action)| self.later(after, action));
            }
            Action::Tie(here) => {
                let nodes = self.nodes();
                let actions = faults::tie(here, &mut self.random, &nodes, self.plan.lasts);
                actions.into_iter().for_each(|action| self.act(action));
            }
            Action::Weather(weather, span) => {
                trace.line(format_args!("the network is now {weather:?}"));
                self.shared.net.set_weather(weather);
                if span > 0 {
                    self.later(span, Action::Weather(Weather::FAIR, 0));
                }
            }
            Action::Slow(here, most, span) => {
                trace.line(format_args!("the disk of machine {here} now has a latency of up to {most:?}"));
                self.machines[here].set_latency(most);
                if span > 0 {
                    fired.count(Fault::SlowDisk);
                    self.later(span, Action::Slow(here, LATENCY.1, 0));
                }
            }
            Action::ChangePolicy => self.change_policy(),
            Action::ChangeNodes => self.change_nodes(),
            Action::ChangePlaces => self.change_places(),
            Action::Backup => self.take_backup(),
            Action::Fill(here, room, span) => {
                trace.line(format_args!("the disk of machine {here} has only {room} bytes free"));
                self.machines[here].set_room(Some(room));
                self.later(span, Action::MakeRoom(here));
            }
            Action::MakeRoom(here) => {
                trace.line(format_args!("the disk of machine {here} has unlimited free space again"));
                self.machines[here].set_room(None);
            }
            Action::FailSync(here, after) => self.machines[here].fail_sync(after),
            Action::FailReads(here, directory, span) => {
                trace.line(format_args!("the disk of machine {here} cannot read {directory}"));
                self.machines[here].set_unreadable(Some(directory));
                // Force a restart: a running node reads little, but a starting node reads all its files.
                let soon = self.random.random_range(0..span / 2);
                self.later(soon, Action::Kill(vec![here], 50_000, false));
                self.later(span, Action::ReadAgain(here));
            }
            Action::ReadAgain(here) => {
                trace.line(format_args!("the disk of machine {here} can read again"));
                self.machines[here].set_unreadable(None);
            }
            Action::Rot(here, down) => self.rot(here, down),
            Action::Lose(here) => self.lose_if_spared(here),
            Action::Rehearse => self.rehearse(),
        }
    }

    /// Checks what would survive a power loss of all machines right now. Does nothing while a disk is corrupt or lost.
    fn rehearse(&mut self) {
        if !self.has_all_disks() {
            return;
        }
        self.shared.fired.count(Fault::PowerLossRehearsed);
        let disks: Vec<_> = self.nodes().into_iter().map(|here| (here, self.machines[here].disk())).collect();
        if let Err(what) = durable::check(&self.shared.tap.seen(), &disks, self.plan.sync, self.random.random()) {
            self.shared.trace.wrong("durable", what);
        }
        self.look_at_snapshots();
    }

    /// Checks each running node's newest snapshots, from which it would restart, against the applied log.
    pub(super) fn look_at_snapshots(&self) {
        for here in self.nodes() {
            let Some(log) = self.shared.nodes.get(here).and_then(|node| node.log()) else { continue };
            let (disk, cluster) = (self.machines[here].disk(), log.identity().cluster);
            if let Err(what) = log_matching::snapshots(&self.shared.tap.seen(), disk, cluster) {
                self.shared.trace.wrong("log matching", format!("machine {here}: {what}"));
            }
        }
    }

    /// Makes the node on `here` transfer its leaderships, and blocks all messages from other nodes to it for
    /// `duration`.
    fn abdicate(&mut self, here: Machine, span: i64) {
        if self.offer(here) {
            self.shared.fired.count(Fault::OfferUnanswered);
            let others = self.nodes().into_iter().filter(|other| *other != here);
            self.cut(others.map(|other| (other, here)).collect(), span);
        }
    }

    /// Makes the node on `here` transfer each shard that it leads to a random replica. Returns false if no node runs
    /// there.
    fn offer(&mut self, here: Machine) -> bool {
        let Some((node, state)) = self.shared.nodes.get(here).zip(self.newest()) else { return false };
        for shard in &state.shards {
            let heirs = shard.replicas.iter().copied().filter(|heir| Some(*heir) != node.me());
            let Some(heir) = heirs.choose(&mut self.random) else { continue };
            let (node, group) = (Arc::clone(&node), shard.id.into());
            // The call fails harmlessly for a shard that the node does not lead.
            self.machines[here].spawn(async move { drop(node.hand_over_to(group, heir).await) });
        }
        self.shared.trace.line(format_args!("machine {here} starts to transfer its leaderships"));
        true
    }

    fn kill(&mut self, set: Vec<Machine>, down: i64, power: bool) {
        let up: Vec<Machine> = set.into_iter().filter(|here| self.machines[*here].is_up()).collect();
        if up.len() == self.nodes().len() {
            self.shared.fired.count(Fault::AllKilled);
        }
        for here in up {
            self.machines[here].wake();
            let into = Duration::from_micros(self.random.random_range(0..TICK.as_micros() as u64));
            if power && self.random.random_range(0..3) > 0 {
                // Lose power between two arbitrary disk operations.
                let changes = self.random.random_range(0..60);
                self.machines[here].doom(changes);
            } else {
                self.doomed.insert(here, (into, power));
                // A database that finds a corrupt page may fall back to an older state.
                if self.random.random_range(0..10) == 0 && self.machines[here].fall_back(&mut self.random) {
                    self.shared.fired.count(Fault::StoreFellBack);
                }
                let extra = self.random.random_range(0..=down / 2);
                self.later(down + extra, Action::Start(here));
            }
            self.shared.fired.count(if power { Fault::PowerLost } else { Fault::Killed });
        }
    }

    /// Stops the machine and corrupts a file, unless a group could not tolerate the loss of that machine's data.
    fn rot(&mut self, here: Machine, down: i64) {
        if !self.newest().is_some_and(|state| self.can_lose_one(&state)) {
            return;
        }
        self.machines[here].stop(false);
        if self.machines[here].rot(self.plan.sync, &mut self.random) {
            self.shared.fired.count(Fault::FileRotted);
        }
        self.later(down, Action::Start(here));
    }

    fn cut(&mut self, pairs: Vec<(Machine, Machine)>, span: i64) {
        if pairs.is_empty() {
            return;
        }
        let both = pairs.iter().any(|(from, to)| pairs.contains(&(*to, *from)));
        self.shared.fired.count(if both { Fault::CutTwoWay } else { Fault::CutOneWay });
        self.shared.trace.line(format_args!("cut {pairs:?}"));
        for (from, to) in &pairs {
            self.shared.net.cut(*from, *to);
        }
        if self.random.random_range(0..3) == 0 {
            // Change a policy just before the cut heals, so that the change reaches the isolated node right afterward.
            let before = self.random.random_range(50_000..400_000);
            self.later((span - before).max(0), Action::ChangePolicy);
        }
        self.later(span, Action::Heal(pairs));
    }

    fn change_policy(&mut self) {
        let nodes = self.nodes();
        let here = nodes[self.random.random_range(0..nodes.len())];
        let Some(node) = self.shared.nodes.get(here) else { return };
        self.policy_changes += 1;
        let request = load::apply_policies(self.policy_changes);
        let fired = self.shared.fired.clone();
        self.machines[here].spawn(async move {
            if Admin::new(node).policy_apply(tonic::Request::new(request)).await.is_ok() {
                fired.count(Fault::PolicyChanged);
            }
        });
    }
}
