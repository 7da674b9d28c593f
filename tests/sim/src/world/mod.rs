//! A world is one simulated cluster with its clients. This module runs one world from start to end.
//!
//! ```text
//!  boot ─► bootstrap ─► apply policies ─► workload and faults ─► heal ─► converge ─► final checks ─► restore
//!          bootstrap, forming, upgrade    clients, nemesis,      recovery                            restore
//!                                         operator, supervisor, lasting
//! ```
//!
//! Time advances in ticks. Each tick delivers the messages that are due, then runs every machine for one tick, one at a
//! time in random order. A message is never delivered before the next tick, so no machine can observe another machine's
//! future.

mod bootstrap;
mod clients;
#[cfg(test)]
mod command_tests;
mod commands;
mod forming;
mod idempotent;
mod lasting;
mod nemesis;
mod operator;
mod overrides;
mod pairs;
#[cfg(test)]
mod placement_tests;
mod plans;
mod recovery;
mod restore;
mod result;
mod service;
mod slow;
mod split_races;
mod splits;
mod supervisor;
#[cfg(test)]
mod tests;
mod upgrade;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::clients::CLIENT_COUNT;
use self::operator::OperatorTask;
pub use self::result::RunResult;
use crate::check::cluster_view::Committed;
use crate::check::observer::Observer;
use crate::check::{KeySpace, final_checks};
use crate::cluster::machine::{NodeMachine, Role, Shared};
use crate::common::coverage::Coverage;
use crate::common::layout::{CLIENT_MACHINE, MachineId, NODE_MACHINES};
use crate::common::runtime::runtime;
use crate::common::trace::Trace;
use crate::environment::net::Net;
use crate::environment::nodes::Nodes;
use crate::environment::snapshot_space::SnapshotSpace;
use crate::environment::tap::Tap;
use crate::schedule::action::Action;
use crate::schedule::options::Options;
use crate::schedule::plan::Plan;
use crate::schedule::theme::Theme;
use crate::workload::history::History;

/// The time that prepaid customers get before the faults, in microseconds. Making a total final takes over 64 periods.
const CREDITS_LEAD_US: i64 = 6_000_000;
/// The time that a cluster gets to bootstrap, or to converge after all faults are healed, in microseconds.
const PHASE_TIMEOUT_US: i64 = 60_000_000;
/// The interval at which `run_until` evaluates its condition, in microseconds. It spans several ticks because
/// evaluating a condition can cost more than a tick.
const CONDITION_INTERVAL_US: i64 = 40_000;

/// One simulated cluster with its clients, network and fault schedule.
pub struct World {
    options: Options,
    now: i64,
    /// The generator for the order in which machines run within a tick.
    order: SmallRng,
    /// The generator for the current strike and its consequences. Each strike reseeds it.
    random: SmallRng,
    machines: Vec<NodeMachine>,
    clients: Runtime,
    clients_started: Instant,
    /// Whether the machine of the clients is suspended.
    clients_suspended: bool,
    /// The clients' frames and their answers.
    tap: Tap,
    shared: Shared,
    history: History,
    /// The number of decisions of the first cluster, once `history` is that of a restored one.
    earlier_decisions: u64,
    stop: Arc<AtomicBool>,
    /// The tasks of the clients, which make calls until `stop` is set.
    client_tasks: Vec<JoinHandle<()>>,
    /// The client whose frames carry request IDs.
    request_client: Option<idempotent::LazyClient>,
    plan: Plan,
    /// The scheduled actions, by due time and sequence number.
    actions: BTreeMap<(i64, u64), Action>,
    /// The number of actions scheduled so far, which orders actions that are due at the same time.
    sequence: u64,
    /// The machines that crash during this tick: how far into the tick, and whether they also lose power.
    pending_crashes: BTreeMap<MachineId, (Duration, bool)>,
    /// The index of the current policy set (see `policies::policies`). It starts at a random value.
    policy_changes: usize,
    /// The numbers of the strikes injected so far.
    injected: Vec<u32>,
    /// The number of leaders elected while the plan allowed attacks on new leaders.
    elections: u32,
    /// The operator's current task, and the time of its last request for that task.
    task: Option<OperatorTask>,
    /// Whether no service manager restarts a node that has been drained.
    keeps_drained_down: bool,
    last_request_at: i64,
    /// The release that the operator installs on added and restarted machines, as the cluster version that it supports.
    release: u32,
    /// The time at which the operator last tried to raise the cluster version.
    last_upgrade_at: i64,
    /// How often each machine had started when the upgrade to the serving version began.
    boots_before_upgrade: Vec<u64>,
}

/// Runs one world. The world is leaked, because dropping it is slow and its process exits after this one run.
pub fn run(options: &Options) -> RunResult {
    quorate_node::internals::raft::runtime::seed_thread(Some(options.seed ^ 0x7a5e_ed00));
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
            snapshot_space: SnapshotSpace::default(),
        };
        // Two faults can leave a node with only its own monotonic clock for 42 s, in which 2% exceed the slack of `time forward`.
        let drift = if options.theme == Some(Theme::Pairs) { 5 } else { 20 };
        let mut machines: Vec<NodeMachine> = (0..NODE_MACHINES)
            .map(|machine_id| NodeMachine::new(machine_id, random.random(), drift, shared.clone()))
            .collect();
        let clients = runtime(random.random());
        let clients_started = {
            let _inside = clients.enter();
            Instant::now()
        };
        let plan = Plan::draw(&mut random, options);
        let release = plan.release;
        machines.iter_mut().for_each(|machine| machine.release = release);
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
            clients_suspended: false,
            tap: Tap::recording(clients_started),
            history: History::new(trace),
            earlier_decisions: 0,
            shared,
            stop: Arc::default(),
            client_tasks: Vec::new(),
            request_client: None,
            plan,
            actions: BTreeMap::new(),
            sequence: 0,
            pending_crashes: BTreeMap::new(),
            policy_changes,
            injected: Vec::new(),
            elections: 0,
            task: None,
            keeps_drained_down: false,
            last_request_at: 0,
            release,
            last_upgrade_at: 0,
            boots_before_upgrade: Vec::new(),
        }
    }

    fn run_phases(&mut self) {
        self.shared.net.start(CLIENT_MACHINE, None);
        self.shared.net.set_profile(self.plan.network);
        if self.plan.is_distant() {
            self.separate_regions();
        }
        if self.plan.forms_itself() {
            if let Err(problem) = self.form() {
                return self.violation("it comes back", problem);
            }
        } else {
            for machine_id in 0..self.plan.nodes {
                self.machines[machine_id].role = Role::Node;
                self.start(machine_id);
            }
            if !self.bootstrap() {
                return self.violation("it comes back", "cluster bootstrap timed out");
            }
        }
        if let Err(problem) = self.reach_serving_version() {
            return self.violation("it comes back", problem);
        }
        if !self.apply_policies(0) {
            return self.violation("it comes back", "applying the initial policies timed out");
        }
        if self.plan.mix.quotas && !self.override_quotas() {
            return self.violation("it comes back", "setting the initial overrides timed out");
        }
        if self.plan.is_timed() {
            self.settle();
        }
        self.start_clients();
        if self.plan.large {
            self.bulk_load();
        }
        if self.plan.mix.credits {
            self.run_for(CREDITS_LEAD_US);
        }
        self.shared.trace.line(format_args!("fault injection starts"));
        if let Some(offset_us) = self.plan.common_step {
            self.step_all_clocks(offset_us);
        }
        if self.plan.races_splits() {
            self.race_splits();
        }
        if self.plan.splits_full_shards() {
            self.split_fullest_shard();
        }
        if self.plan.outlasts_refunds {
            self.outlast_refunds();
        }
        match self.plan.sickness {
            Some(sickness) if self.plan.tries_command() => self.run_command(sickness),
            Some(sickness) => self.run_sick(sickness),
            None if self.plan.tries_command() => self.run_pair(),
            None if self.plan.slows_cluster() => self.run_slow(),
            None if self.plan.is_distant() => self.run_distant(),
            None => self.run_strikes(),
        }
        self.heal();
        if self.shared.trace.has_violation() {
            return;
        }
        let backup = self.shared.observer.observations().latest_backup.take();
        if !self.plan.is_timed() {
            self.check_majority_suffices();
        }
        self.converge();
        self.check_snapshots();
        let committed = self.run_final_checks(&self.shared.coverage);
        if self.shared.trace.has_violation() {
            return;
        }
        if self.plan.forms_itself() {
            self.lose_all_disks_but_one();
        } else if let Some(backup) = backup {
            self.restore(&backup, committed);
        }
    }

    /// Injects random faults until the fault phase ends or a checker fails.
    fn run_strikes(&mut self) {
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
    }

    /// Runs the end-of-run checkers. Returns the places of the committed early grants.
    fn run_final_checks(&self, coverage: &Coverage) -> Committed {
        final_checks::run(
            &self.shared.trace,
            coverage,
            &self.history.ops(),
            &self.shared.observer.observations(),
            &self.tap.messages(),
            self.key_space(),
            (self.plan.queue, self.plan.mix),
        )
    }

    /// Starts the node on machine `machine_id`.
    fn start(&mut self, machine_id: MachineId) {
        self.shared.observer.observations().leader_leases.restart(machine_id);
        self.machines[machine_id].start(&self.plan);
    }

    fn result(&self, seed: u64) -> RunResult {
        let trace = &self.shared.trace;
        RunResult {
            seed,
            decisions: self.earlier_decisions + self.history.decided(),
            simulated: Duration::from_micros(self.now as u64),
            cpu: Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default(),
            violations: trace.violations(),
            hash: trace.hash(),
            coverage: self.shared.coverage.clone(),
            injected: self.injected.clone(),
            trace: trace.lines(),
        }
    }

    fn violation(&self, checker: &str, problem: &str) {
        self.shared.trace.violation(checker, problem);
    }

    /// Returns the cluster's hash secrets, shard ranges and policies, or `None` if no running node has the control
    /// state.
    fn key_space(&self) -> Option<KeySpace> {
        let state = self.control_state()?;
        Some(KeySpace {
            ring: state.ring_secret(),
            table: state.table_secret(),
            shards: state.shards.iter().map(|shard| (shard.id, shard.arc)).collect(),
            policies: state.policy_defs().clone(),
            lineages: BTreeMap::new(),
        })
    }

    /// Advances the world by one tick.
    fn tick(&mut self) {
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
        if self.plan.mix.escrow && self.is_disturbed() {
            self.shared.observer.record_disturbance();
        }
        let mut order: Vec<MachineId> = (0..=NODE_MACHINES).collect();
        order.shuffle(&mut self.order);
        for machine_id in order {
            if machine_id == CLIENT_MACHINE {
                if !self.clients_suspended {
                    self.clients.block_on(async { tokio::time::sleep(self.plan.tick).await });
                }
                continue;
            }
            match self.pending_crashes.remove(&machine_id) {
                Some((offset, power_loss)) => {
                    self.machines[machine_id].run_for(offset);
                    self.machines[machine_id].stop(power_loss);
                }
                None => self.machines[machine_id].run_for(self.plan.tick),
            }
            self.supervise(machine_id);
        }
        self.now += self.plan.tick.as_micros() as i64;
        self.shared.trace.set_now(self.now);
    }

    /// Schedules `action` to run `after` microseconds from now.
    fn schedule(&mut self, after: i64, action: Action) {
        self.sequence += 1;
        self.actions.insert((self.now + after, self.sequence), action);
    }

    /// Ticks for `duration` microseconds.
    fn run_for(&mut self, duration: i64) {
        self.run_until(duration, |_| false);
    }

    /// Ticks until `condition` holds, for at most `timeout` microseconds. Returns whether it holds.
    fn run_until(&mut self, timeout: i64, condition: impl Fn(&World) -> bool) -> bool {
        let end = self.now + timeout;
        while self.now < end {
            if self.now % CONDITION_INTERVAL_US == 0 && condition(self) {
                return true;
            }
            self.tick();
        }
        condition(self)
    }
}
