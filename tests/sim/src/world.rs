//! A world is one simulated cluster with its clients. This module runs one world from start to end.
//!
//! ```text
//!  boot ─► bootstrap ─► apply policies ─► workload and faults ─► heal ─► converge ─► final checks
//!          bootstrap                      clients, nemesis,      recovery
//!                                         operator, supervisor
//! ```
//!
//! Time advances in ticks. Each tick delivers the messages that are due, then runs every machine for one tick, one at a
//! time in random order. A message is never delivered before the next tick, so no machine can observe another machine's
//! future.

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

/// The number of machines that can run a node. Their IDs are `0..NODE_MACHINES`.
pub const MACHINES: usize = 8;
/// The machine that runs all clients.
pub const CLIENTS: Machine = MACHINES;
/// The number of shards in the cluster.
pub(super) const SHARDS: u32 = 3;
/// The step by which simulated time advances.
pub(super) const TICK: Duration = Duration::from_millis(8);
/// The time that a cluster gets to bootstrap, or to converge after all faults are healed, in microseconds.
pub(super) const PATIENCE: i64 = 60_000_000;
/// The interval at which `run_until` evaluates its condition, in microseconds. It spans several ticks because
/// evaluating a condition can cost more than a tick.
const GLANCE: i64 = 40_000;

/// The parameters of one run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed from which all random choices are derived.
    pub seed: u64,
    /// Whether to keep the lines of the trace.
    pub told: bool,
    /// Whether to hash the trace even if its lines are not kept.
    pub hashed: bool,
    /// The theme of the fault schedule. Random if `None`.
    pub theme: Option<Theme>,
    /// The initial number of nodes. Random if `None`.
    pub nodes: Option<usize>,
    /// The number of clients. The default if `None`.
    pub clients: Option<usize>,
    /// The duration of the fault phase. Random if `None`.
    pub lasts: Option<Duration>,
    /// The numbers of the strikes to inject; the others are skipped. All if `None`.
    pub strikes: Option<Vec<u32>>,
    /// The planted fault to enable in the product code.
    #[cfg(feature = "planted")]
    pub planted: Option<quorate_core::planted::Planted>,
}

impl Options {
    /// Returns the options that run `seed` and keep its trace.
    pub fn told(seed: u64) -> Options {
        let mut options = Options { seed, ..Options::default() };
        options.told = true;
        options
    }
}

/// The result of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The seed of the run.
    pub seed: u64,
    /// The number of calls that the cluster decided.
    pub decisions: u64,
    /// The simulated duration of the run.
    pub lasted: Duration,
    /// The CPU time that the run's process used.
    pub cpu: Duration,
    /// The invariant violations and other failures. Empty if the run passed.
    pub wrongs: Vec<String>,
    /// The hash of the trace, if the options requested one.
    pub hash: Option<u64>,
    /// The number of times that each kind of fault occurred.
    pub fired: Fired,
    /// The numbers of the strikes that were injected.
    pub struck: Vec<u32>,
    /// The lines of the trace, if the options requested them.
    #[serde(skip)]
    pub story: Vec<String>,
}

impl Outcome {
    /// Returns the result of a run that could not be completed because of `problem`.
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

/// One simulated cluster with its clients, network and fault schedule.
pub struct World {
    pub(super) options: Options,
    pub(super) now: i64,
    /// The generator for the order in which machines run within a tick.
    order: SmallRng,
    /// The generator for the current strike and its consequences. Each strike reseeds it.
    pub(super) random: SmallRng,
    pub(super) machines: Vec<NodeMachine>,
    pub(super) clients: Runtime,
    pub(super) clients_began: Instant,
    pub(super) shared: Shared,
    pub(super) history: History,
    pub(super) stop: Arc<AtomicBool>,
    /// The tasks of the clients, which make calls until `stop` is set.
    pub(super) asking: Vec<JoinHandle<()>>,
    pub(super) plan: Plan,
    actions: BTreeMap<(i64, u64), Action>,
    number: u64,
    /// The machines that crash during this tick: how far into the tick, and whether they also lose power.
    pub(super) doomed: BTreeMap<Machine, (Duration, bool)>,
    /// The index of the current policy set (see `policies::policies`). It starts at a random value.
    pub(super) policy_changes: usize,
    /// The numbers of the strikes injected so far.
    pub(super) struck: Vec<u32>,
    /// The number of leaders elected while the plan allowed attacks on new leaders.
    pub(super) elections: u32,
    /// The operator's current task, and the time of its last request for that task.
    pub(super) errand: Option<Errand>,
    pub(super) asked: i64,
    /// The newest release (control command version), which the operator installs on added and restarted machines.
    pub(super) release: u32,
}

/// Runs one world. The world is leaked, because dropping it is slow and its process exits after this one run.
pub fn run(options: &Options) -> Outcome {
    quorate_node::raft::runtime::seed_thread(Some(options.seed ^ 0x7a5e_ed00));
    #[cfg(feature = "planted")]
    quorate_core::planted::plant(options.planted);
    let mut world = World::new(options);
    let lived = catch_unwind(AssertUnwindSafe(|| world.live()));
    let mut outcome = world.outcome(options.seed);
    // Report a panic as a failure, so that it gets a trace and can be shrunk like any other.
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
            return self.wrong("it comes back", "cluster bootstrap timed out");
        }
        if !self.apply_policies(0) {
            return self.wrong("it comes back", "applying the initial policies timed out");
        }
        self.start_clients(self.options.clients.unwrap_or(CLIENT_COUNT));
        self.shared.trace.line(format_args!("fault injection starts"));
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

    /// Starts the node on machine `here`.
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

    /// Returns the cluster's hash secrets, shard ranges and policies, or `None` if no running node has the control
    /// state.
    fn secrets(&self) -> Option<check::Secrets> {
        let state = self.newest()?;
        Some(check::Secrets {
            ring: state.ring_secret(),
            table: state.table_secret(),
            shards: state.shards.iter().map(|shard| (shard.id, shard.arc)).collect(),
            policies: Arc::clone(&state.policies),
        })
    }

    /// Advances the world by one tick.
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

    /// Handles a machine that lost power or whose node exited during this tick, and schedules its restart.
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

    /// Checks a node that runs on a corrupted disk: fatal damage is a violation, and repaired damage is cleared.
    fn look_for_damage(&mut self, here: Machine) {
        let Some(damage) = &self.machines[here].damage else { return };
        let Some(node) = self.shared.nodes.get(here).filter(|node| node.log().is_some()) else { return };
        if let Err(what) = check::corruption::may_run(here, damage) {
            self.shared.trace.wrong("corruption", what);
        } else if check::corruption::is_made_good(&node) {
            self.machines[here].damage = None;
        }
    }

    /// Handles a node that exited with the error `why`. An exit is a violation unless a disk fault or the node's
    /// removal from the cluster explains it.
    fn failed(&mut self, here: Machine, why: &str) {
        let machine = &self.machines[here];
        let is_fatal = machine.damage.as_ref().map(|damage| damage.is_fatal);
        let finds_no_room = why.contains("no space left on the disk") && !machine.has_begun();
        // The nodes that have the snapshot may have been unreachable.
        let lacks_snapshot = is_fatal == Some(false) && why.contains("none could be fetched");
        let of_disks = [
            ("the sync failed (injected)", Fault::DiskFailed),
            ("the disk cannot read this (injected)", Fault::ReadFailed),
            // This message does not include the disk's own error.
            ("the snapshot could not be read", Fault::ReadFailed),
        ];
        // Like a service manager, restart the node after a delay that does not depend on the cause.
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
            return self.shared.trace.wrong("it comes back", format!("unexpected exit on machine {here}: {why}"));
        }
        self.shared.trace.line(format_args!("the node on machine {here} exited: {why}"));
        self.machines[here].stop(false);
    }

    /// Schedules `action` to run `after` microseconds from now.
    pub(super) fn later(&mut self, after: i64, action: Action) {
        self.number += 1;
        self.actions.insert((self.now + after, self.number), action);
    }

    /// Ticks until `condition` holds, for at most `timeout` microseconds. Returns whether it holds.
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

    /// Ends all faults, cancels the scheduled ones, and restarts the nodes that are down.
    fn heal(&mut self) {
        self.shared.trace.line(format_args!("all faults are healed"));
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

    /// Checks that a majority is enough. In half of the runs that can spare a node, keeps one node down until the
    /// others have changed the policies and served a new client.
    fn do_without_one(&mut self) {
        self.random = SmallRng::seed_from_u64(self.options.seed);
        let Some(state) = self.newest().filter(|state| self.random.random() && self.can_lose_one(state)) else {
            return;
        };
        let members: Vec<Machine> = self.members(&state).into_iter().map(|(here, _)| here).collect();
        let Some([away, asker]) = members.sample_array(&mut self.random) else { return };
        self.shared.fired.count(Fault::NodeStayedAway);
        self.shared.trace.line(format_args!("machine {away} is kept down"));
        self.machines[away].stop(false);
        self.policy_changes += 1;
        if !self.apply_policies(asker) {
            self.wrong("it comes back", &format!("a policy change timed out while machine {away} was down"));
        } else if !self.serve_one_among_others() {
            self.wrong("it comes back", &format!("a new client was not served while machine {away} was down"));
        }
        self.act(Action::Start(away));
    }

    /// Checks that every client is served and all replicas converge.
    fn converge(&mut self) {
        // The clients that ran during the faults continue for one second, then make their final calls.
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
            self.wrong("it comes back", "a call is still pending long after its deadline");
        }
        if !self.serve_another() {
            return self.wrong("it comes back", "a new client was not served after all faults were healed");
        }
        // Wait 500 ms after the last response, so that the observers have seen every applied entry.
        let quiet = |world: &World| {
            let since = world.now - 500_000;
            world.history.ops().iter().all(|op| op.answered.is_none_or(|at| at < since))
        };
        if !self.until(PATIENCE, |world| world.unsettled().is_none() && quiet(world)) {
            let unsettled = self.unsettled().unwrap_or_default();
            self.wrong("it comes back", &unsettled);
        }
    }

    /// Describes what has not converged yet, or returns `None` if everything has.
    fn unsettled(&self) -> Option<String> {
        let state = self.newest();
        if let Some(errand) = &self.errand {
            let nodes = state.iter().flat_map(|state| state.nodes.values());
            let nodes: Vec<_> = nodes.map(|node| (node.id, node.standing)).collect();
            return Some(format!("the operator's task is unfinished: {errand:?}; nodes: {nodes:?}"));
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

    /// Returns whether the simulator accepts `why` as a reason for the node on machine 0 to exit.
    fn may_fail(world: &mut World, why: &str) -> bool {
        let before = world.shared.trace.wrongs().len();
        world.failed(0, why);
        world.shared.trace.wrongs().len() == before
    }

    /// Calls `test` with a one-node world that has not started. The world is then leaked, as in a real run.
    fn with_world(look: impl FnOnce(&mut World)) {
        quorate_node::raft::runtime::seed_thread(Some(1));
        let mut world = World::new(&Options { seed: 1, nodes: Some(1), ..Options::default() });
        world.machines[0].duty = Duty::Node;
        look(&mut world);
        std::mem::forget(world);
        quorate_node::raft::runtime::seed_thread(None);
    }

    /// Starts the node and bootstraps a one-node cluster.
    fn make_cluster(world: &mut World) {
        world.start(0);
        assert!(world.make_cluster());
    }

    #[test]
    fn node_may_exit_only_for_expected_reasons() {
        with_world(|world| {
            let full = "writing a record: no space left on the disk (injected)";
            assert!(may_fail(world, full), "a node outside a cluster may exit on a full disk");
            make_cluster(world);
            assert!(!may_fail(world, full), "a member must wait for free space");
            assert!(may_fail(world, "writing a record: the sync failed (injected)"));
            assert!(may_fail(world, "reading a segment: the disk cannot read this (injected)"));

            let (lost, strange) = ("its snapshot is lost, and none could be fetched", "it panicked");
            assert!(!may_fail(world, lost) && !may_fail(world, strange));
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: false });
            assert!(
                may_fail(world, lost) && !may_fail(world, strange),
                "repairable damage only excuses a failed snapshot fetch"
            );
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: true });
            assert!(may_fail(world, strange));
        });
    }

    #[test]
    fn heal_cancels_pending_disk_faults() {
        with_world(|world| {
            make_cluster(world);
            let machine = &mut world.machines[0];
            machine.doom(0);
            machine.fail_sync(0);
            machine.set_unreadable(Some("log/"));
            world.heal();
            let boots = world.machines[0].boots();
            assert!(world.apply_policies(0));
            assert_eq!(world.machines[0].boots(), boots, "the node must not have restarted");
        });
    }

    #[test]
    fn node_catches_up_after_control_store_rollback() {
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
    fn rejected_join_is_excused_even_if_no_member_is_up() {
        with_world(|world| {
            make_cluster(world);
            assert!(world.until(PATIENCE, |world| !world.shared.tap.seen().agreed.is_empty()));
            world.machines[0].stop(true);
            assert!(world.newest().is_none());
            let refused = "n1:7600 is n1's address, and the node there has an empty data directory";
            assert!(!world.may_end(0, refused), "the exit is unexpected while no node is being replaced");
            world.errand = Some(Errand::Replace(quorate_core::NodeId(1), 0));
            assert!(world.may_end(0, refused));
            assert!(!world.may_end(0, "it panicked"), "a replacement excuses no other error");
        });
    }

    #[test]
    fn machine_paused_at_startup_has_correct_wall_clock() {
        with_world(|world| {
            world.start(0);
            world.machines[0].sleep();
            (0..500).for_each(|_| world.tick());
            world.machines[0].wake();
            assert!(world.until(PATIENCE, |world| world.shared.nodes.get(0).is_some()));
            // Outside a cluster, a node reports its own wall clock.
            let (node, told) = (world.shared.nodes.get(0).unwrap(), Arc::new(AtomicI64::new(0)));
            let says = Arc::clone(&told);
            world.machines[0].take_in(Box::new(move || says.store(node.now().0, Ordering::Relaxed)));
            let off = told.load(Ordering::Relaxed) - crate::clock::EPOCH - world.now;
            assert!(off.abs() < 10_000, "the clock is off by {off} us");
        });
    }
}
