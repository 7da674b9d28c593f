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
use crate::coverage::{Coverage, Fault};
use crate::crowd::CLIENT_COUNT;
use crate::faults::{Action, Plan, Theme};
use crate::history::{self, History, Op};
use crate::machine::{Exit, NodeMachine, Role, Shared, runtime};
use crate::net::{MachineId, Net, NetworkProfile};
use crate::observer::Observer;
use crate::operator::OperatorTask;
use crate::peers::Nodes;
use crate::trace::Trace;

/// The number of machines that can run a node. Their IDs are `0..NODE_MACHINES`.
pub const NODE_MACHINES: usize = 8;
/// The machine that runs all clients.
pub const CLIENT_MACHINE: MachineId = NODE_MACHINES;
/// The number of shards in the cluster.
pub(super) const SHARDS: u32 = 3;
/// The step by which simulated time advances.
pub(super) const TICK: Duration = Duration::from_millis(8);
/// The time that a cluster gets to bootstrap, or to converge after all faults are healed, in microseconds.
pub(super) const PHASE_TIMEOUT_US: i64 = 60_000_000;
/// The interval at which `run_until` evaluates its condition, in microseconds. It spans several ticks because
/// evaluating a condition can cost more than a tick.
const CONDITION_INTERVAL_US: i64 = 40_000;

/// The parameters of one run.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed from which all random choices are derived.
    pub seed: u64,
    /// Whether to keep the lines of the trace.
    pub keep_trace: bool,
    /// Whether to hash the trace even if its lines are not kept.
    pub hashed: bool,
    /// The theme of the fault schedule. Random if `None`.
    pub theme: Option<Theme>,
    /// The initial number of nodes. Random if `None`.
    pub nodes: Option<usize>,
    /// The number of clients. The default if `None`.
    pub clients: Option<usize>,
    /// The duration of the fault phase. Random if `None`.
    pub fault_duration: Option<Duration>,
    /// The numbers of the strikes to inject; the others are skipped. All if `None`.
    pub strikes: Option<Vec<u32>>,
    /// The planted fault to enable in the product code.
    #[cfg(feature = "planted")]
    pub planted: Option<quorate_core::planted::Planted>,
}

impl Options {
    /// Returns the options that run `seed` and keep its trace.
    pub fn traced(seed: u64) -> Options {
        let mut options = Options { seed, ..Options::default() };
        options.keep_trace = true;
        options
    }
}

/// The result of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResult {
    /// The seed of the run.
    pub seed: u64,
    /// The number of calls that the cluster decided.
    pub decisions: u64,
    /// The simulated duration of the run.
    pub simulated: Duration,
    /// The CPU time that the run's process used.
    pub cpu: Duration,
    /// The invariant violations and other failures. Empty if the run passed.
    pub violations: Vec<String>,
    /// The hash of the trace, if the options requested one.
    pub hash: Option<u64>,
    /// The number of times that each kind of fault occurred.
    pub coverage: Coverage,
    /// The numbers of the strikes that were injected.
    pub injected: Vec<u32>,
    /// The lines of the trace, if the options requested them.
    #[serde(skip)]
    pub trace: Vec<String>,
}

impl RunResult {
    /// Returns the result of a run that could not be completed because of `problem`.
    pub fn failed(seed: u64, problem: String) -> RunResult {
        RunResult {
            seed,
            decisions: 0,
            simulated: Duration::ZERO,
            cpu: Duration::ZERO,
            violations: vec![problem],
            hash: None,
            coverage: Coverage::default(),
            injected: Vec::new(),
            trace: Vec::new(),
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
    pub(super) clients_started: Instant,
    pub(super) shared: Shared,
    pub(super) history: History,
    pub(super) stop: Arc<AtomicBool>,
    /// The tasks of the clients, which make calls until `stop` is set.
    pub(super) client_tasks: Vec<JoinHandle<()>>,
    pub(super) plan: Plan,
    /// The scheduled actions, by due time and sequence number.
    actions: BTreeMap<(i64, u64), Action>,
    /// The number of actions scheduled so far, which orders actions that are due at the same time.
    sequence: u64,
    /// The machines that crash during this tick: how far into the tick, and whether they also lose power.
    pub(super) pending_crashes: BTreeMap<MachineId, (Duration, bool)>,
    /// The index of the current policy set (see `policies::policies`). It starts at a random value.
    pub(super) policy_changes: usize,
    /// The numbers of the strikes injected so far.
    pub(super) injected: Vec<u32>,
    /// The number of leaders elected while the plan allowed attacks on new leaders.
    pub(super) elections: u32,
    /// The operator's current task, and the time of its last request for that task.
    pub(super) task: Option<OperatorTask>,
    pub(super) last_request_at: i64,
    /// The newest release (control command version), which the operator installs on added and restarted machines.
    pub(super) release: u32,
}

/// Runs one world. The world is leaked, because dropping it is slow and its process exits after this one run.
pub fn run(options: &Options) -> RunResult {
    quorate_node::raft::runtime::seed_thread(Some(options.seed ^ 0x7a5e_ed00));
    #[cfg(feature = "planted")]
    quorate_core::planted::plant(options.planted);
    let mut world = World::new(options);
    let finished = catch_unwind(AssertUnwindSafe(|| world.run_phases()));
    let mut result = world.result(options.seed);
    // Report a panic as a failure, so that it gets a trace and can be shrunk like any other.
    if let Err(panic) = finished {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref().copied());
        result.violations.push(format!("panic: {}", text.unwrap_or_default()));
    }
    std::mem::forget(world);
    result
}

impl World {
    fn new(options: &Options) -> World {
        let mut random = SmallRng::seed_from_u64(options.seed);
        let (trace, coverage) = (Trace::new(options.keep_trace, options.hashed), Coverage::default());
        trace.capture_logs();
        let shared = Shared {
            net: Net::new(random.random(), NODE_MACHINES + 1, coverage.clone()),
            nodes: Nodes::default(),
            observer: Observer::new(trace.clone(), coverage.clone()),
            trace: trace.clone(),
            coverage,
        };
        let machines = (0..NODE_MACHINES).map(|here| NodeMachine::new(here, random.random(), shared.clone())).collect();
        let clients = runtime(random.random());
        let clients_started = {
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
            clients_started,
            history: History::new(trace),
            shared,
            stop: Arc::default(),
            client_tasks: Vec::new(),
            plan,
            actions: BTreeMap::new(),
            sequence: 0,
            pending_crashes: BTreeMap::new(),
            policy_changes,
            injected: Vec::new(),
            elections: 0,
            task: None,
            last_request_at: 0,
            release: COMMANDS_VERSION,
        }
    }

    fn run_phases(&mut self) {
        self.shared.net.start(CLIENT_MACHINE, None);
        for here in 0..self.plan.nodes {
            self.machines[here].role = Role::Node;
            self.start(here);
        }
        if !self.bootstrap() {
            return self.violation("it comes back", "cluster bootstrap timed out");
        }
        if !self.apply_policies(0) {
            return self.violation("it comes back", "applying the initial policies timed out");
        }
        self.start_clients(self.options.clients.unwrap_or(CLIENT_COUNT));
        self.shared.trace.line(format_args!("fault injection starts"));
        let end = self.now + self.plan.fault_duration;
        let (mut next, mut number) = (self.now + 500_000, 0);
        let mut intervals = SmallRng::seed_from_u64(self.options.seed);
        while self.now < end && !self.shared.trace.has_violation() {
            if self.now >= next {
                number += 1;
                self.strike(number);
                next = self.now + self.plan.next_interval(&mut intervals);
            }
            self.tick();
            self.attack_new_leaders();
        }
        self.heal();
        if self.shared.trace.has_violation() {
            return;
        }
        self.check_majority_suffices();
        self.converge();
        self.check_snapshots();
        let seen = self.shared.observer.observations();
        final_checks::run(
            &self.shared.trace,
            &self.shared.coverage,
            &self.history.ops(),
            &seen,
            self.key_space(),
            self.plan.queue,
        );
    }

    /// Starts the node on machine `here`.
    pub(super) fn start(&mut self, here: MachineId) {
        self.machines[here].start(&self.plan);
    }

    fn result(&self, seed: u64) -> RunResult {
        let trace = &self.shared.trace;
        RunResult {
            seed,
            decisions: self.history.decided(),
            simulated: Duration::from_micros(self.now as u64),
            cpu: Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default(),
            violations: trace.violations(),
            hash: trace.hash(),
            coverage: self.shared.coverage.clone(),
            injected: self.injected.clone(),
            trace: trace.lines(),
        }
    }

    fn violation(&self, checker: &str, what: &str) {
        self.shared.trace.violation(checker, what);
    }

    /// Returns the cluster's hash secrets, shard ranges and policies, or `None` if no running node has the control
    /// state.
    fn key_space(&self) -> Option<KeySpace> {
        let state = self.control_state()?;
        Some(KeySpace {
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
            self.apply_action(action);
        }
        for (machine, delivery) in self.shared.net.advance(self.now) {
            if machine == CLIENT_MACHINE {
                let _inside = self.clients.enter();
                delivery();
            } else {
                self.machines[machine].deliver(delivery);
            }
        }
        self.poll_operator();
        let mut order: Vec<MachineId> = (0..=NODE_MACHINES).collect();
        order.shuffle(&mut self.order);
        for here in order {
            if here == CLIENT_MACHINE {
                self.clients.block_on(async { tokio::time::sleep(TICK).await });
                continue;
            }
            match self.pending_crashes.remove(&here) {
                Some((offset, power_loss)) => {
                    self.machines[here].run_for(offset);
                    self.machines[here].stop(power_loss);
                }
                None => self.machines[here].run_for(TICK),
            }
            self.supervise(here);
        }
        self.now += TICK.as_micros() as i64;
        self.shared.trace.set_now(self.now);
    }

    /// Handles a machine that lost power or whose node exited during this tick, and schedules its restart.
    fn supervise(&mut self, here: MachineId) {
        if !self.machines[here].is_up() {
            return;
        }
        if self.machines[here].has_lost_power() {
            self.machines[here].stop(true);
            let down = self.random.random_range(50_000..3_000_000);
            self.schedule(down, Action::Start(here));
            return;
        }
        match self.machines[here].exit_reason() {
            None => self.check_damage(here),
            Some(Exit::Drained) => {
                self.shared.coverage.count(Fault::Drained);
                self.machines[here].stop(false);
                let down = self.random.random_range(50_000..1_500_000);
                self.schedule(down, Action::Start(here));
            }
            Some(Exit::Failed(why)) => self.handle_failure(here, &why),
        }
    }

    /// Checks a node that runs on a corrupted disk: fatal damage is a violation, and repaired damage is cleared.
    fn check_damage(&mut self, here: MachineId) {
        let Some(damage) = &self.machines[here].damage else { return };
        let Some(node) = self.shared.nodes.get(here).filter(|node| node.log().is_some()) else { return };
        if let Err(what) = corruption::may_run(here, damage) {
            self.shared.trace.violation("corruption", what);
        } else if corruption::has_recovered(&node) {
            self.machines[here].damage = None;
        }
    }

    /// Handles a node that exited with the error `why`. An exit is a violation unless a disk fault or the node's
    /// removal from the cluster explains it.
    fn handle_failure(&mut self, here: MachineId, why: &str) {
        let machine = &self.machines[here];
        let is_fatal = machine.damage.as_ref().map(|damage| damage.is_fatal);
        let is_full_before_init = why.contains("no space left on the disk") && !machine.was_initialized();
        // The nodes that have the snapshot may have been unreachable.
        let lacks_snapshot = is_fatal == Some(false) && why.contains("none could be fetched");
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
            self.schedule(restart_delay, Action::Start(here));
        } else if is_full_before_init || lacks_snapshot {
            self.schedule(restart_delay, Action::Start(here));
        } else if is_fatal == Some(true) {
            self.shared.coverage.count(Fault::CorruptionDetected);
            self.machines[here].role = Role::Lost;
        } else if !self.may_exit(here, why) {
            return self.shared.trace.violation("it comes back", format!("unexpected exit on machine {here}: {why}"));
        }
        self.shared.trace.line(format_args!("the node on machine {here} exited: {why}"));
        self.machines[here].stop(false);
    }

    /// Schedules `action` to run `after` microseconds from now.
    pub(super) fn schedule(&mut self, after: i64, action: Action) {
        self.sequence += 1;
        self.actions.insert((self.now + after, self.sequence), action);
    }

    /// Ticks until `condition` holds, for at most `timeout` microseconds. Returns whether it holds.
    pub(super) fn run_until(&mut self, timeout: i64, condition: impl Fn(&World) -> bool) -> bool {
        let end = self.now + timeout;
        while self.now < end {
            if self.now % CONDITION_INTERVAL_US == 0 && condition(self) {
                return true;
            }
            self.tick();
        }
        condition(self)
    }

    /// Ends all faults, cancels the scheduled ones, and restarts the nodes that are down.
    fn heal(&mut self) {
        self.shared.trace.line(format_args!("all faults are healed"));
        self.actions.clear();
        self.pending_crashes.clear();
        self.shared.net.heal_all();
        self.shared.net.set_profile(NetworkProfile::HEALTHY);
        for here in 0..NODE_MACHINES {
            let machine = &mut self.machines[here];
            machine.clock.set(0, self.now);
            machine.heal_disk();
            machine.resume();
            if !machine.is_up() && machine.role == Role::Node {
                self.start(here);
            }
        }
    }

    /// Checks that a majority is enough. In half of the runs that can spare a node, keeps one node down until the
    /// others have changed the policies and served a new client.
    fn check_majority_suffices(&mut self) {
        self.random = SmallRng::seed_from_u64(self.options.seed);
        let Some(state) = self.control_state().filter(|state| self.random.random() && self.can_lose_one(state)) else {
            return;
        };
        let members: Vec<MachineId> = self.members(&state).into_iter().map(|(here, _)| here).collect();
        let Some([victim, via]) = members.sample_array(&mut self.random) else { return };
        self.shared.coverage.count(Fault::NodeKeptDown);
        self.shared.trace.line(format_args!("machine {victim} is kept down"));
        self.machines[victim].stop(false);
        self.policy_changes += 1;
        if !self.apply_policies(via) {
            self.violation("it comes back", &format!("a policy change timed out while machine {victim} was down"));
        } else if !self.serve_new_client_under_load() {
            self.violation("it comes back", &format!("a new client was not served while machine {victim} was down"));
        }
        self.apply_action(Action::Start(victim));
    }

    /// Checks that every client is served and all replicas converge.
    fn converge(&mut self) {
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
        // Wait 500 ms after the last response, so that the observers have seen every applied entry.
        let is_quiet = |world: &World| {
            let since = world.now - 500_000;
            world.history.ops().iter().all(|op| op.ended_at.is_none_or(|at| at < since))
        };
        if !self.run_until(PHASE_TIMEOUT_US, |world| world.unconverged().is_none() && is_quiet(world)) {
            let unconverged = self.unconverged().unwrap_or_default();
            self.violation("it comes back", &unconverged);
        }
    }

    /// Describes what has not converged yet, or returns `None` if everything has.
    fn unconverged(&self) -> Option<String> {
        let state = self.control_state();
        if let Some(task) = &self.task {
            let nodes = state.iter().flat_map(|state| state.nodes.values());
            let nodes: Vec<_> = nodes.map(|node| (node.id, node.standing)).collect();
            return Some(format!("the operator's task is unfinished: {task:?}; nodes: {nodes:?}"));
        }
        if let Some(problem) = self.pending_upgrade() {
            return Some(problem);
        }
        it_comes_back::unconverged(&self.shared.observer.observations(), &*state?)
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
        let before = world.shared.trace.violations().len();
        world.handle_failure(0, why);
        world.shared.trace.violations().len() == before
    }

    /// Calls `test` with a one-node world that has not started. The world is then leaked, as in a real run.
    fn with_world(test: impl FnOnce(&mut World)) {
        quorate_node::raft::runtime::seed_thread(Some(1));
        let mut world = World::new(&Options { seed: 1, nodes: Some(1), ..Options::default() });
        world.machines[0].role = Role::Node;
        test(&mut world);
        std::mem::forget(world);
        quorate_node::raft::runtime::seed_thread(None);
    }

    /// Starts the node and bootstraps a one-node cluster.
    fn bootstrap(world: &mut World) {
        world.start(0);
        assert!(world.bootstrap());
    }

    #[test]
    fn node_may_exit_only_for_expected_reasons() {
        with_world(|world| {
            let full = "writing a record: no space left on the disk (injected)";
            assert!(may_fail(world, full), "a node outside a cluster may exit on a full disk");
            bootstrap(world);
            assert!(!may_fail(world, full), "a member must wait for free space");
            assert!(may_fail(world, "writing a record: the sync failed (injected)"));
            assert!(may_fail(world, "reading a segment: the disk cannot read this (injected)"));

            let (lost, unrelated) = ("its snapshot is lost, and none could be fetched", "it panicked");
            assert!(!may_fail(world, lost) && !may_fail(world, unrelated));
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: false });
            assert!(
                may_fail(world, lost) && !may_fail(world, unrelated),
                "repairable damage only excuses a failed snapshot fetch"
            );
            world.machines[0].damage = Some(Damage { files: Vec::new(), is_fatal: true });
            assert!(may_fail(world, unrelated));
        });
    }

    #[test]
    fn heal_cancels_pending_disk_faults() {
        with_world(|world| {
            bootstrap(world);
            let machine = &mut world.machines[0];
            machine.fail_power_after(0);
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
            bootstrap(world);
            assert!(world.apply_policies(0));
            world.heal();
            assert!(world.run_until(PHASE_TIMEOUT_US, |world| world.control_state().is_some()));
            let known = world.control_state().unwrap().policies.version;
            let mut random = SmallRng::seed_from_u64(1);
            assert!(world.machines[0].roll_back_store(&mut random));
            world.machines[0].stop(false);
            world.start(0);
            let is_back = |world: &World| world.control_state().is_some_and(|state| state.policies.version == known);
            assert!(world.run_until(PHASE_TIMEOUT_US, is_back));
        });
    }

    #[test]
    fn rejected_join_is_excused_even_if_no_member_is_up() {
        with_world(|world| {
            bootstrap(world);
            assert!(world.run_until(PHASE_TIMEOUT_US, |world| !world.shared.observer.observations().agreed.is_empty()));
            world.machines[0].stop(true);
            assert!(world.control_state().is_none());
            let refused = "n1:7600 is n1's address, and the node there has an empty data directory";
            assert!(!world.may_exit(0, refused), "the exit is unexpected while no node is being replaced");
            world.task = Some(OperatorTask::Replace(quorate_core::NodeId(1), 0));
            assert!(world.may_exit(0, refused));
            assert!(!world.may_exit(0, "it panicked"), "a replacement excuses no other error");
        });
    }

    #[test]
    fn machine_paused_at_startup_has_correct_wall_clock() {
        with_world(|world| {
            world.start(0);
            world.machines[0].pause();
            (0..500).for_each(|_| world.tick());
            world.machines[0].resume();
            assert!(world.run_until(PHASE_TIMEOUT_US, |world| world.shared.nodes.get(0).is_some()));
            // Outside a cluster, a node reports its own wall clock.
            let (node, wall_time) = (world.shared.nodes.get(0).unwrap(), Arc::new(AtomicI64::new(0)));
            let slot = Arc::clone(&wall_time);
            world.machines[0].deliver(Box::new(move || slot.store(node.now().0, Ordering::Relaxed)));
            let off = wall_time.load(Ordering::Relaxed) - EPOCH - world.now;
            assert!(off.abs() < 10_000, "the clock is off by {off} us");
        });
    }
}
