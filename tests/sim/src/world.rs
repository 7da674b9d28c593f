//! A whole cluster and its clients: made, driven through a time of faults, healed, and held to account.
//!
//! ```text
//!  boot ─► cluster is made ─► policies ─► clients ask, faults strike ─► all is healed ─► everything converges ─► checkers
//!          birth                          crowd        strikes, operator    (or all but one node, at first)
//! ```
//!
//! Time goes in ticks: what has arrived is done, then every machine runs for a tick, one after the other in an order that is
//! drawn. A message takes at least until the next tick, so that no machine can learn of another's future.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_node::control::COMMANDS_VERSION;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::check;
use crate::crowd::CLIENT_COUNT;
use crate::faults::{Action, Plan, Theme};
use crate::fired::{Fault, Fired};
use crate::history::{self, History, Op};
use crate::machine::{Duty, End, NodeMachine, Shared, runtime};
use crate::net::{Machine, Net, Weather};
use crate::operator::Errand;
use crate::peers::Nodes;
use crate::tap::Tap;
use crate::trace::Trace;

/// Machines that nodes may run on.
pub const MACHINES: usize = 8;
/// The machine that all clients run on.
pub const CLIENTS: Machine = MACHINES;
/// Shards of the cluster.
pub(super) const SHARDS: u32 = 3;
/// A tick.
pub(super) const TICK: Duration = Duration::from_millis(8);
/// How long a cluster may take to be made, and to converge once all is healed.
pub(super) const PATIENCE: i64 = 60_000_000;
/// How often it is looked whether what is waited for is so: every few ticks, as it may take longer than a tick.
const GLANCE: i64 = 40_000;

/// What is run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Everything is drawn from it.
    pub seed: u64,
    /// Whether the story is kept.
    pub told: bool,
    /// Whether only its hash is.
    pub hashed: bool,
    /// What it is mostly about; drawn where it is not said.
    pub theme: Option<Theme>,
    /// How many nodes the cluster is made of; drawn where it is not said.
    pub nodes: Option<usize>,
    /// How many clients ask.
    pub clients: Option<usize>,
    /// How long faults strike.
    pub lasts: Option<Duration>,
    /// Only these of them, by their numbers.
    pub strikes: Option<Vec<u32>>,
    /// A fault that is planted.
    #[cfg(feature = "planted")]
    pub planted: Option<quorate_core::planted::Planted>,
}

impl Options {
    /// That seed, and its story.
    pub fn told(seed: u64) -> Options {
        let mut options = Options { seed, ..Options::default() };
        options.told = true;
        options
    }
}

/// What came of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// Calls that the cluster has answered with a decision.
    pub decisions: u64,
    /// How long it was, in the world's time.
    pub lasted: Duration,
    /// The CPU time that its process took.
    pub cpu: Duration,
    /// What must not have happened.
    pub wrongs: Vec<String>,
    /// The hash of the story, if it was asked for.
    pub hash: Option<u64>,
    /// The faults that struck.
    pub fired: Fired,
    /// The numbers of the strikes.
    pub struck: Vec<u32>,
    /// The story, if it was kept.
    #[serde(skip)]
    pub story: Vec<String>,
}

impl Outcome {
    /// Of a seed that came to nothing.
    pub fn failed(seed: u64, problem: String) -> Outcome {
        Outcome {
            seed,
            decisions: 0,
            lasted: Duration::ZERO,
            cpu: Duration::ZERO,
            wrongs: vec![problem],
            hash: None,
            fired: Fired::default(),
            struck: Vec::new(),
            story: Vec::new(),
        }
    }
}

/// The world.
pub struct World {
    pub(super) options: Options,
    pub(super) now: i64,
    /// What is drawn in the order of the ticks.
    order: SmallRng,
    /// What is drawn for one strike, and what follows from it.
    pub(super) random: SmallRng,
    pub(super) machines: Vec<NodeMachine>,
    pub(super) clients: Runtime,
    pub(super) clients_began: Instant,
    pub(super) shared: Shared,
    pub(super) history: History,
    pub(super) stop: Arc<AtomicBool>,
    /// The clients that ask until they are stopped.
    pub(super) asking: Vec<JoinHandle<()>>,
    pub(super) plan: Plan,
    actions: BTreeMap<(i64, u64), Action>,
    number: u64,
    /// Machines that die within this tick, and how far into it.
    pub(super) doomed: BTreeMap<Machine, (Duration, bool)>,
    /// How often the policies were changed; they may have been before the world began.
    pub(super) policy_changes: usize,
    /// The strikes that came.
    pub(super) struck: Vec<u32>,
    /// Leaders that were elected while they might be ambushed.
    pub(super) elections: u32,
    /// What the operator is about, and when it last asked for it.
    pub(super) errand: Option<Errand>,
    pub(super) asked: i64,
    /// The newest program that there is, as machines have it installed.
    pub(super) release: u32,
}

/// Runs a world from its seed. It is not taken apart afterwards, which would take a while: its process is for it alone, and ends.
pub fn run(options: &Options) -> Outcome {
    quorate_node::raft::runtime::seed_thread(Some(options.seed ^ 0x7a5e_ed00));
    #[cfg(feature = "planted")]
    quorate_core::planted::plant(options.planted);
    let mut world = World::new(options);
    let lived = catch_unwind(AssertUnwindSafe(|| world.live()));
    let mut outcome = world.outcome(options.seed);
    // That is something wrong, too, and has its story and its strikes like anything else.
    if let Err(panic) = lived {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        outcome.wrongs.push(format!("panic: {}", text.unwrap_or_default()));
    }
    std::mem::forget(world);
    outcome
}

impl World {
    fn new(options: &Options) -> World {
        let mut random = SmallRng::seed_from_u64(options.seed);
        let (trace, fired) = (Trace::new(options.told, options.hashed), Fired::default());
        trace.take_log();
        let shared = Shared {
            net: Net::new(random.random(), MACHINES + 1, fired.clone()),
            nodes: Nodes::default(),
            tap: Tap::new(trace.clone(), fired.clone()),
            trace: trace.clone(),
            fired,
        };
        let machines = (0..MACHINES).map(|here| NodeMachine::new(here, random.random(), shared.clone())).collect();
        let clients = runtime(random.random());
        let clients_began = {
            let _inside = clients.enter();
            Instant::now()
        };
        let plan = Plan::draw(&mut random, options);
        let policy_changes = random.random_range(0..100);
        trace.line(format_args!("seed {}: {plan:?}", options.seed));
        World {
            options: options.clone(),
            now: 0,
            order: SmallRng::seed_from_u64(random.random()),
            random,
            machines,
            clients,
            clients_began,
            history: History::new(trace),
            shared,
            stop: Arc::default(),
            asking: Vec::new(),
            plan,
            actions: BTreeMap::new(),
            number: 0,
            doomed: BTreeMap::new(),
            policy_changes,
            struck: Vec::new(),
            elections: 0,
            errand: None,
            asked: 0,
            release: COMMANDS_VERSION,
        }
    }

    fn live(&mut self) {
        self.shared.net.start(CLIENTS, None);
        for here in 0..self.plan.nodes {
            self.machines[here].duty = Duty::Node;
            self.start(here);
        }
        if !self.make_cluster() {
            return self.wrong("it comes back", "the cluster could not be made");
        }
        if !self.apply_policies(0) {
            return self.wrong("it comes back", "the policies could not be applied");
        }
        self.start_clients(self.options.clients.unwrap_or(CLIENT_COUNT));
        self.shared.trace.line(format_args!("now faults strike"));
        let end = self.now + self.plan.lasts;
        let (mut next, mut number) = (self.now + 500_000, 0);
        let mut pauses = SmallRng::seed_from_u64(self.options.seed);
        while self.now < end && !self.shared.trace.is_wrong() {
            if self.now >= next {
                number += 1;
                self.strike(number);
                next = self.now + self.plan.pause(&mut pauses);
            }
            self.tick();
            self.ambush();
        }
        self.heal();
        if self.shared.trace.is_wrong() {
            return;
        }
        self.do_without_one();
        self.converge();
        self.look_at_snapshots();
        let seen = self.shared.tap.seen();
        check::all(&self.shared.trace, &self.shared.fired, &self.history.ops(), &seen, self.secrets(), self.plan.queue);
    }

    /// Starts the node of a machine.
    pub(super) fn start(&mut self, here: Machine) {
        self.machines[here].start(&self.plan);
    }

    fn outcome(&self, seed: u64) -> Outcome {
        let trace = &self.shared.trace;
        Outcome {
            seed,
            decisions: self.history.decided(),
            lasted: Duration::from_micros(self.now as u64),
            cpu: Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default(),
            wrongs: trace.wrongs(),
            hash: trace.hash(),
            fired: self.shared.fired.clone(),
            struck: self.struck.clone(),
            story: trace.lines(),
        }
    }

    fn wrong(&self, checker: &str, what: &str) {
        self.shared.trace.wrong(checker, what);
    }

    /// What keys are hashed with in this cluster.
    fn secrets(&self) -> Option<check::Secrets> {
        let state = self.newest()?;
        Some(check::Secrets {
            ring: state.ring_secret(),
            table: state.table_secret(),
            shards: state.shards.iter().map(|shard| (shard.id, shard.arc)).collect(),
            policies: Arc::clone(&state.policies),
        })
    }

    /// Lets a tick pass.
    pub(super) fn tick(&mut self) {
        while let Some(entry) = self.actions.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let action = entry.remove();
            self.act(action);
        }
        for (machine, deed) in self.shared.net.pass(self.now) {
            if machine == CLIENTS {
                let _inside = self.clients.enter();
                deed();
            } else {
                self.machines[machine].take_in(deed);
            }
        }
        self.see_to_errand();
        let mut order: Vec<Machine> = (0..=MACHINES).collect();
        order.shuffle(&mut self.order);
        for here in order {
            if here == CLIENTS {
                self.clients.block_on(async { tokio::time::sleep(TICK).await });
                continue;
            }
            match self.doomed.remove(&here) {
                Some((into, power)) => {
                    self.machines[here].pass(into);
                    self.machines[here].stop(power);
                }
                None => self.machines[here].pass(TICK),
            }
            self.look_after(here);
        }
        self.now += TICK.as_micros() as i64;
        self.shared.trace.set_now(self.now);
    }

    /// What a machine came to.
    fn look_after(&mut self, here: Machine) {
        if !self.machines[here].is_up() {
            return;
        }
        if self.machines[here].has_no_power() {
            self.machines[here].stop(true);
            let down = self.random.random_range(50_000..3_000_000);
            self.later(down, Action::Start(here));
            return;
        }
        match self.machines[here].ended() {
            None => self.look_for_damage(here),
            Some(End::Drained) => {
                self.shared.fired.count(Fault::Drained);
                self.machines[here].stop(false);
                let down = self.random.random_range(50_000..1_500_000);
                self.later(down, Action::Start(here));
            }
            Some(End::Failed(why)) => self.failed(here, &why),
        }
    }

    /// A node that runs has seen to what is damaged on its disk, or must not run.
    fn look_for_damage(&mut self, here: Machine) {
        let Some(damage) = &self.machines[here].damage else { return };
        let Some(node) = self.shared.nodes.get(here).filter(|node| node.log().is_some()) else { return };
        if let Err(what) = check::corruption::may_run(here, damage) {
            self.shared.trace.wrong("corruption", what);
        } else if check::corruption::is_made_good(&node) {
            self.machines[here].damage = None;
        }
    }

    /// A node has ended by itself, as it has to where its disk is not good enough, or its cluster does without it.
    fn failed(&mut self, here: Machine, why: &str) {
        let machine = &self.machines[here];
        let is_fatal = machine.damage.as_ref().map(|damage| damage.is_fatal);
        let finds_no_room = why.contains("no space left on the disk") && !machine.has_begun();
        // Those that have it may have been away.
        let lacks_snapshot = is_fatal == Some(false) && why.contains("none could be fetched");
        let of_disks = [
            ("the sync failed (injected)", Fault::DiskFailed),
            ("the disk cannot read this (injected)", Fault::ReadFailed),
            // It does not tell what the disk has said.
            ("the snapshot could not be read", Fault::ReadFailed),
        ];
        // Whoever starts it again does not look why it ended.
        let again = self.random.random_range(200_000..2_000_000);
        if let Some((_, fault)) = of_disks.into_iter().find(|(says, _)| why.contains(*says)) {
            self.shared.fired.count(fault);
            self.later(again, Action::Start(here));
        } else if finds_no_room || lacks_snapshot {
            self.later(again, Action::Start(here));
        } else if is_fatal == Some(true) {
            self.shared.fired.count(Fault::RotFound);
            self.machines[here].duty = Duty::Lost;
        } else if !self.may_end(here, why) {
            return self.shared.trace.wrong("it comes back", format!("machine {here}: {why}"));
        }
        self.shared.trace.line(format_args!("the node of machine {here} has ended: {why}"));
        self.machines[here].stop(false);
    }

    pub(super) fn later(&mut self, after: i64, action: Action) {
        self.number += 1;
        self.actions.insert((self.now + after, self.number), action);
    }

    /// Ticks until something is so; whether it became so in time.
    pub(super) fn until(&mut self, patience: i64, so: impl Fn(&World) -> bool) -> bool {
        let end = self.now + patience;
        while self.now < end {
            if self.now % GLANCE == 0 && so(self) {
                return true;
            }
            self.tick();
        }
        so(self)
    }

    /// From now on nothing goes wrong any more.
    fn heal(&mut self) {
        self.shared.trace.line(format_args!("all is healed"));
        self.actions.clear();
        self.doomed.clear();
        self.shared.net.heal_all();
        self.shared.net.set_weather(Weather::FAIR);
        for here in 0..MACHINES {
            let machine = &mut self.machines[here];
            machine.clock.set(0, self.now);
            machine.heal_disk();
            machine.wake();
            if !machine.is_up() && machine.duty == Duty::Node {
                self.start(here);
            }
        }
    }

    /// A majority has to do: as often as not one node stays away, until the others have changed the policies and served a client.
    fn do_without_one(&mut self) {
        self.random = SmallRng::seed_from_u64(self.options.seed);
        let Some(state) = self.newest().filter(|state| self.random.random() && self.can_lose_one(state)) else {
            return;
        };
        let members: Vec<Machine> = self.members(&state).into_iter().map(|(here, _)| here).collect();
        let Some([away, asker]) = members.sample_array(&mut self.random) else { return };
        self.shared.fired.count(Fault::NodeStayedAway);
        self.shared.trace.line(format_args!("machine {away} stays away"));
        self.machines[away].stop(false);
        self.policy_changes += 1;
        if !self.apply_policies(asker) {
            self.wrong("it comes back", &format!("no policies come into force without machine {away}"));
        } else if !self.serve_one_among_others() {
            self.wrong("it comes back", &format!("a client gets no answers without machine {away}"));
        }
        self.act(Action::Start(away));
    }

    /// Everybody is served, and all replicas are the same.
    fn converge(&mut self) {
        // Clients that lived through the faults ask a little longer, and then once more each.
        let end = self.now + 1_000_000;
        while self.now < end {
            self.tick();
        }
        self.stop.store(true, Ordering::Relaxed);
        let answered = |op: &Op| op.outcome != history::Outcome::Pending;
        let done = |world: &World| {
            world.asking.iter().all(JoinHandle::is_finished) && world.history.ops().iter().all(answered)
        };
        if !self.until(PATIENCE, done) {
            self.wrong("it comes back", "a call has no answer long after its deadline");
        }
        if !self.serve_another() {
            return self.wrong("it comes back", "a client gets no answers although all is healed");
        }
        // What was applied a moment ago has been seen by then.
        let quiet = |world: &World| {
            let since = world.now - 500_000;
            world.history.ops().iter().all(|op| op.answered.is_none_or(|at| at < since))
        };
        if !self.until(PATIENCE, |world| world.unsettled().is_none() && quiet(world)) {
            let unsettled = self.unsettled().unwrap_or_default();
            self.wrong("it comes back", &unsettled);
        }
    }

    /// What is not yet as it should be when nothing goes wrong any more.
    fn unsettled(&self) -> Option<String> {
        let state = self.newest();
        if let Some(errand) = &self.errand {
            let nodes = state.iter().flat_map(|state| state.nodes.values());
            let nodes: Vec<_> = nodes.map(|node| (node.id, node.standing)).collect();
            return Some(format!("the operator is still about this: {errand:?}; {nodes:?}"));
        }
        if let Some(behind) = self.is_behind() {
            return Some(behind);
        }
        check::it_comes_back::unsettled(&self.shared.tap.seen(), &*state?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicI64;

    use quorate_node::services::Cluster as _;

    use super::*;
    use crate::rot::Damage;

    /// Whether the first machine's node may end for that reason.
    fn may_fail(world: &mut World, why: &str) -> bool {
        let before = world.shared.trace.wrongs().len();
        world.failed(0, why);
        world.shared.trace.wrongs().len() == before
    }

    /// Has something done to a world of one node, which is yet to be started. As it is with worlds that are run, nobody takes it apart.
    fn with_world(look: impl FnOnce(&mut World)) {
        quorate_node::raft::runtime::seed_thread(Some(1));
        let mut world = World::new(&Options { seed: 1, nodes: Some(1), ..Options::default() });
        world.machines[0].duty = Duty::Node;
        look(&mut world);
        std::mem::forget(world);
        quorate_node::raft::runtime::seed_thread(None);
    }

    /// Makes a cluster of the node.
    fn make_cluster(world: &mut World) {
        world.start(0);
        assert!(world.make_cluster());
    }

    #[test]
    fn a_node_ends_for_few_reasons() {
        with_world(|world| {
            let full = "writing a record: no space left on the disk (injected)";
            assert!(may_fail(world, full), "it belongs to no cluster yet");
            make_cluster(world);
            assert!(!may_fail(world, full), "it has to wait for room");
            assert!(may_fail(world, "writing a record: the sync failed (injected)"));
            assert!(may_fail(world, "reading a segment: the disk cannot read this (injected)"));

            let (lost, strange) = ("its snapshot is lost, and none could be fetched", "it panicked");
            assert!(!may_fail(world, lost) && !may_fail(world, strange));
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: false });
            assert!(may_fail(world, lost) && !may_fail(world, strange), "another's snapshot makes it good");
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: true });
            assert!(may_fail(world, strange));
        });
    }

    #[test]
    fn no_disk_fails_once_all_is_healed() {
        with_world(|world| {
            make_cluster(world);
            let machine = &mut world.machines[0];
            machine.doom(0);
            machine.fail_sync(0);
            machine.set_unreadable(Some("log/"));
            world.heal();
            let boots = world.machines[0].boots();
            assert!(world.apply_policies(0));
            assert_eq!(world.machines[0].boots(), boots, "it wrote without a failure");
        });
    }

    #[test]
    fn a_node_brings_an_older_control_store_forward() {
        with_world(|world| {
            make_cluster(world);
            assert!(world.apply_policies(0));
            world.heal();
            assert!(world.until(PATIENCE, |world| world.newest().is_some()));
            let known = world.newest().unwrap().policies.version;
            let mut random = SmallRng::seed_from_u64(1);
            assert!(world.machines[0].fall_back(&mut random));
            world.machines[0].stop(false);
            world.start(0);
            let is_back = |world: &World| world.newest().is_some_and(|state| state.policies.version == known);
            assert!(world.until(PATIENCE, is_back));
        });
    }

    #[test]
    fn a_refusal_holds_though_nobody_is_up_who_gave_it() {
        with_world(|world| {
            make_cluster(world);
            assert!(world.until(PATIENCE, |world| !world.shared.tap.seen().agreed.is_empty()));
            world.machines[0].stop(true);
            assert!(world.newest().is_none());
            let refused = "n1:7600 is n1's address, and the node there has an empty data directory";
            assert!(!world.may_end(0, refused), "no disk was lost");
            world.errand = Some(Errand::Replace(quorate_core::NodeId(1), 0));
            assert!(world.may_end(0, refused));
            assert!(!world.may_end(0, "it panicked"), "nothing else is excused by that");
        });
    }

    #[test]
    fn a_machine_that_is_paused_as_it_starts_has_a_right_clock_all_the_same() {
        with_world(|world| {
            world.start(0);
            world.machines[0].sleep();
            (0..500).for_each(|_| world.tick());
            world.machines[0].wake();
            assert!(world.until(PATIENCE, |world| world.shared.nodes.get(0).is_some()));
            // In no cluster yet, it says what its own wall clock does.
            let (node, told) = (world.shared.nodes.get(0).unwrap(), Arc::new(AtomicI64::new(0)));
            let says = Arc::clone(&told);
            world.machines[0].take_in(Box::new(move || says.store(node.now().0, Ordering::Relaxed)));
            let off = told.load(Ordering::Relaxed) - crate::clock::EPOCH - world.now;
            assert!(off.abs() < 10_000, "it is {off} us off");
        });
    }
}
