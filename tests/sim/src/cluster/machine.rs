//! A simulated machine: a runtime on virtual time, the node that runs on it, and a disk that survives restarts.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_node::internals::control::parts::Parts as StoreContents;
use quorate_node::internals::control::{COMMANDS_VERSION, ControlState, ControlStore, MemoryControlStore};
use quorate_node::internals::disk::MemoryDisk;
use quorate_node::internals::disk::memory::Faults;
use quorate_node::internals::node::{Environment, MemberFile, Node};
use quorate_node::internals::random::SeededRandom;
use quorate_node::internals::settings::{self, FormingSettings, Settings};
use quorate_node::internals::tls::NodeTls;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::peers::Peers;
use crate::check::observer::Observer;
use crate::common::coverage::{Coverage, Fault};
use crate::common::layout::{MachineId, address};
use crate::common::runtime::runtime;
use crate::common::trace::Trace;
use crate::environment::clock::{ClockError, ClockRate, MachineClock};
use crate::environment::damage::{self, AgedLogEnd, Damage, OldSegments};
use crate::environment::net::{Delivery, Net};
use crate::environment::nodes::Nodes;
use crate::environment::snapshot_space::SnapshotSpace;
use crate::schedule::plan::Plan;

/// The handles that all machines of a world share.
#[derive(Clone)]
pub struct Shared {
    /// The simulated network.
    pub net: Net,
    /// The running nodes, by machine.
    pub nodes: Nodes,
    /// The observer that records the nodes' logs and states.
    pub observer: Observer,
    /// The trace of the run.
    pub trace: Trace,
    /// The fault counters.
    pub coverage: Coverage,
    /// The group that cannot write snapshots. It has an effect only in a run that races splits.
    pub snapshot_space: SnapshotSpace,
}

/// The reason that a node exited without being killed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node failed to start or failed while running, with this message.
    Failed(String),
    /// An operator drained the node: it transferred its leaderships and closed its log.
    Drained,
}

/// The role of a machine in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The machine is unused and its disk is empty.
    Spare,
    /// The machine should run a node, and is restarted if it is down.
    Node,
    /// The machine's data is lost or corrupt, and its node must not restart.
    Lost,
}

/// The runtime of a machine that is up.
struct Running {
    runtime: Runtime,
    /// The runtime's own time at boot.
    booted_at: Instant,
    /// The simulated time since boot.
    uptime: Duration,
}

/// The minimum and maximum latency of a healthy disk.
pub const LATENCY: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(3));
/// The time that a failed node gets to transfer its leaderships, the same as in `quorated`.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A machine that can run a node.
pub struct NodeMachine {
    machine_id: MachineId,
    /// The machine's role in the cluster.
    pub role: Role,
    /// The node's `join` setting: the member addresses to contact if it is not in a cluster yet.
    pub join: String,
    /// The node's settings for forming and rejoining the cluster.
    pub forming: FormingSettings,
    /// The installed release, modeled as the newest cluster version that the node supports.
    pub release: u32,
    shared: Shared,
    disk: MemoryDisk,
    /// The control store, which survives a restart.
    pub store: MemoryControlStore,
    /// The contents of the control store at each boot since the last wipe, for rollback faults.
    past_stores: Vec<StoreContents>,
    /// Each log segment as it was at the first boot that found it to be the newest, for stale-file faults.
    old_segments: OldSegments,
    /// Tracks which part of the log is old enough that the node must notice its loss.
    aged_log_end: AgedLogEnd,
    /// The error of the machine's wall clock.
    pub clock: ClockError,
    /// The rate of the machine's monotonic clock and timers.
    rate: ClockRate,
    seed: u64,
    boots: u64,
    wipes: u64,
    running: Option<Running>,
    exit: Arc<Mutex<Option<Exit>>>,
    /// Whether the machine is paused.
    paused: bool,
    /// The disk's current minimum and maximum latency.
    latency: (Duration, Duration),
    /// The disk's capacity in bytes, or `None` if it is unlimited.
    capacity: Option<u64>,
    /// The directory in which all reads fail, if any.
    unreadable: Option<&'static str>,
    /// The corruption that was injected while the machine was down, until the node has repaired it.
    pub damage: Option<Damage>,
}

impl NodeMachine {
    /// Creates machine `machine_id` as a spare that has never been started. Its monotonic clock may be off by `drift`
    /// thousandths.
    pub fn new(machine_id: MachineId, seed: u64, drift: u32, shared: Shared) -> NodeMachine {
        NodeMachine {
            machine_id,
            role: Role::Spare,
            join: String::new(),
            forming: FormingSettings::default(),
            release: COMMANDS_VERSION,
            shared,
            disk: MemoryDisk::new(seed ^ 0xd15c),
            store: MemoryControlStore::default(),
            past_stores: Vec::new(),
            old_segments: OldSegments::new(),
            aged_log_end: AgedLogEnd::default(),
            clock: ClockError::default(),
            rate: ClockRate([1_000 - drift, 1_000, 1_000 + drift][(seed % 3) as usize]),
            seed,
            boots: 0,
            wipes: 0,
            running: None,
            exit: Arc::default(),
            paused: false,
            latency: LATENCY,
            capacity: None,
            unreadable: None,
            damage: None,
        }
    }

    /// Returns whether the machine is up. A paused machine is up.
    pub fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the machine's disk.
    pub fn disk(&self) -> &MemoryDisk {
        &self.disk
    }

    /// Returns the number of times that the machine has been started.
    pub fn boots(&self) -> u64 {
        self.boots
    }

    /// Returns whether the machine is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Boots the machine and starts a node on the current contents of its disk.
    pub fn start(&mut self, plan: &Plan) {
        let mut settings = self.settings(plan);
        settings.forming = self.forming.clone();
        settings.auto_split = plan.splits;
        settings.spread_leaders = plan.spread_leaders;
        settings.repair_after = plan.repair_after.unwrap_or(settings.repair_after);
        self.aged_log_end = AgedLogEnd::default();
        self.save_for_rollback();
        self.boots += 1;
        let seed = self.seed.wrapping_add(self.boots.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let runtime = runtime(seed);
        self.shared.trace.register_runtime(&runtime, self.machine_id);
        let disk = self.disk.mount().expect("the previous process must have released the disk");
        let disk = if plan.races_splits() { self.shared.snapshot_space.apply_to(disk) } else { disk };
        self.disk.set_faults(self.faults());
        self.shared.net.start(self.machine_id, Some(self.disk.clone()));
        self.shared.trace.line(format_args!("machine {} starts", self.machine_id));
        let (shared, machine_id) = (self.shared.clone(), self.machine_id);
        let peers = Peers {
            machine_id,
            net: shared.net.clone(),
            nodes: shared.nodes.clone(),
            observer: shared.observer.clone(),
            coverage: shared.coverage.clone(),
        };
        let (store, error, exit) = (self.store.clone(), self.clock.clone(), Arc::<Mutex<Option<Exit>>>::default());
        self.exit = Arc::clone(&exit);
        let (started_at, wipes, release) = (shared.trace.now(), self.wipes, self.release);
        let (origin, rate) = ((seed >> 20) as i64, self.rate);
        // Create the clock here, not in the node's task: the machine may be paused before that task first runs.
        let clock = {
            let _inside = runtime.enter();
            Arc::new(MachineClock::new(started_at, origin, rate, error))
        };
        let node = async move {
            let newcomers = Arc::new(peers.clone());
            let environment = Environment {
                clock,
                random: Arc::new(SeededRandom::new(seed ^ 0x5ec2e7)),
                disk,
                store: Arc::new(move || {
                    let store = store.clone();
                    async move { Ok(Arc::new(store) as Arc<dyn ControlStore>) }.boxed()
                }),
                transport: Arc::new(move |me, directory| Arc::new(peers.clone().links(me, directory))),
                newcomers,
                // Unlimited, so that the machine's memory does not lower the shards' bounds.
                memory: u64::MAX,
                commands_version: release,
            };
            let exit_reason = match Node::start(settings, environment, NodeTls::default()).await {
                Err(why) => Exit::Failed(format!("startup failed: {why}")),
                Ok(node) => {
                    shared.nodes.set(machine_id, Some(Arc::clone(&node)));
                    tokio::spawn(shared.observer.watch(machine_id, wipes, Arc::clone(&node)));
                    serve(&node).await
                }
            };
            *exit.lock().unwrap_or_else(PoisonError::into_inner) = Some(exit_reason);
        };
        let booted_at = {
            let _inside = runtime.enter();
            tokio::spawn(node);
            Instant::now()
        };
        self.running = Some(Running { runtime, booted_at, uptime: Duration::ZERO });
    }

    /// Saves copies of the control store and the newest log segment, so that a later fault can restore them.
    fn save_for_rollback(&mut self) {
        self.past_stores.push(contents(&self.store));
        if let Some(path) = damage::newest_segment(&self.disk).filter(|path| !self.old_segments.contains_key(path)) {
            let bytes = self.disk.bytes(&path);
            self.old_segments.insert(path, bytes);
        }
    }

    /// Returns the disk's ongoing faults (latency, capacity, read errors), without one-shot faults.
    fn faults(&self) -> Faults {
        Faults {
            latency: Some(self.latency),
            capacity: self.capacity,
            unreadable: self.unreadable.map(|directory| (directory.to_owned(), 0)),
            ..Faults::default()
        }
    }

    /// Returns the node's settings. Size thresholds are far below production values, so that segment rotation and
    /// snapshots happen in a short run.
    fn settings(&self, plan: &Plan) -> Settings {
        let mut settings = Settings::in_dir("/");
        settings.advertise = address(self.machine_id);
        settings.join.clone_from(&self.join);
        settings.log.segment_bytes = 128 << 10;
        (settings.log.sync, settings.log.sync_interval) = (plan.sync, Duration::from_millis(200));
        settings.snapshot.log_bytes = 72 << 10;
        settings.raft = plan.raft.clone();
        settings.memory.state_bytes = plan.state_bytes();
        settings.checks.queue = plan.queue;
        settings
    }

    /// Makes the power fail after `changes` more modifications of the disk.
    pub fn fail_power_after(&self, changes: u64) {
        self.disk.alter_faults(|faults| faults.power_after = Some(changes));
    }

    /// Makes one fsync fail, after `after` more have succeeded.
    pub fn fail_sync(&self, after: u64) {
        self.disk.alter_faults(|faults| faults.sync_fails_after = Some(after));
    }

    /// Limits the disk's free space to `free_bytes`, or removes the limit if it is `None`.
    pub fn set_free_space(&mut self, free_bytes: Option<u64>) {
        // Count the previous limit as a fault only if a write hit it, or the log noticed it: the log checks for free
        // space before it writes.
        let log = self.shared.nodes.get(self.machine_id).and_then(|node| node.log());
        if self.disk.take_was_full() || log.is_some_and(|log| log.is_out_of_space()) {
            self.shared.coverage.count(Fault::DiskFull);
        }
        self.capacity = free_bytes.map(|free_bytes| self.disk.used() + free_bytes);
        self.disk.alter_faults(|faults| faults.capacity = self.capacity);
    }

    /// Makes reads of the files in `directory` fail, or ends the read errors if it is `None`.
    pub fn set_unreadable(&mut self, directory: Option<&'static str>) {
        self.unreadable = directory;
        let faults = self.faults();
        self.disk.alter_faults(|now| now.unreadable = faults.unreadable);
    }

    /// Ends all disk faults, including the scheduled ones.
    pub fn heal_disk(&mut self) {
        self.set_free_space(None);
        (self.latency, self.unreadable) = (LATENCY, None);
        self.disk.set_faults(self.faults());
    }

    /// Sets the maximum latency of a disk operation.
    pub fn set_latency(&mut self, max: Duration) {
        self.latency.1 = max;
        self.disk.alter_faults(|faults| faults.latency = Some(self.latency));
    }

    /// Makes every disk operation take `latency`.
    pub fn set_fixed_latency(&mut self, latency: Duration) {
        self.latency.0 = latency;
        self.set_latency(latency);
    }

    /// Returns whether the node's member file shows that it has ever initialized itself as a cluster member.
    pub fn was_initialized(&self) -> bool {
        let copy = self.disk.fork(0);
        let member_file = runtime(0).block_on(async { MemberFile::load(&copy.mount()?).await });
        !matches!(member_file, Ok(None | Some(MemberFile { began: false, .. })))
    }

    /// Returns whether the disk has lost power.
    pub fn has_lost_power(&self) -> bool {
        self.disk.is_dead()
    }

    /// Kills the node's process. If `power_loss` is set, writes that were not synced are lost or torn.
    pub fn stop(&mut self, power_loss: bool) {
        let Some(running) = self.running.take() else { return };
        if !self.is_drained() {
            self.shared.observer.record_disturbance();
        }
        self.shared.net.stop(self.machine_id);
        if power_loss {
            self.disk.crash()
        } else {
            self.disk.kill()
        }
        self.shared.nodes.set(self.machine_id, None);
        drop(running);
        self.paused = false;
        self.shared.trace.line(format_args!(
            "machine {} {}",
            self.machine_id,
            if power_loss { "loses power" } else { "is killed" }
        ));
    }

    /// Pauses the machine: it runs no tasks and receives no messages until it is resumed.
    pub fn pause(&mut self) {
        self.paused = true;
        self.shared.net.set_paused(self.machine_id, true);
        self.shared.trace.line(format_args!("machine {} is paused", self.machine_id));
    }

    /// Resumes a paused machine and advances its clock by the time that it missed.
    pub fn resume(&mut self) {
        if !std::mem::take(&mut self.paused) {
            return;
        }
        self.shared.net.set_paused(self.machine_id, false);
        self.shared.trace.line(format_args!("machine {} resumes", self.machine_id));
        if let Some(running) = &self.running {
            let local_now = running.local_now(self.rate);
            running.runtime.block_on(async move {
                tokio::time::advance(local_now.saturating_duration_since(Instant::now())).await;
            });
        }
    }

    /// Runs `delivery` in the machine's runtime context, or drops it if the machine is down.
    pub fn deliver(&self, delivery: Delivery) {
        if let Some(running) = &self.running {
            let _inside = running.runtime.enter();
            delivery();
        }
    }

    /// Runs the machine for `duration` of simulated time.
    pub fn run_for(&mut self, duration: Duration) {
        let Some(running) = &mut self.running else { return };
        running.uptime += duration;
        self.aged_log_end.sample(&self.disk, running.uptime, self.paused || self.capacity.is_some());
        if !self.paused {
            let local_now = running.local_now(self.rate);
            running.runtime.block_on(async move { tokio::time::sleep_until(local_now).await });
        }
    }

    /// Corrupts files on the disk and returns whether it did. `sync` is the log's sync mode. The machine must be down.
    pub fn corrupt(&mut self, sync: settings::Sync, random: &mut SmallRng) -> bool {
        let damage = self
            .aged_log_end
            .damage(&self.disk, random)
            .or_else(|| damage::inject(&self.disk, &self.old_segments, sync, random));
        if let Some(damage) = &damage {
            self.shared.coverage.add(Fault::FileStale, u64::from(damage.is_stale()));
            self.shared.trace.line(format_args!("corrupted the disk of machine {}: {damage:?}", self.machine_id));
            self.damage = Some(damage.clone());
        }
        damage.is_some()
    }

    /// Rolls the control store back to its contents at an earlier boot, effective from the next boot. Returns false if
    /// no earlier contents differ from the current ones.
    pub fn roll_back_store(&mut self, random: &mut SmallRng) -> bool {
        let now = contents(&self.store);
        let others: Vec<&StoreContents> = self.past_stores.iter().filter(|past| **past != now).collect();
        let Some(earlier) = others.choose(random).copied().cloned() else { return false };
        self.store = earlier.into();
        self.shared.trace.line(format_args!("the control store of machine {} is rolled back", self.machine_id));
        true
    }

    /// Returns the control state that the node has last applied and stored, also if it is down.
    pub fn stored_state(&self) -> Option<ControlState> {
        ControlState::from_parts(&contents(&self.store), COMMANDS_VERSION).ok().filter(ControlState::is_initialized)
    }

    /// Spawns `work` on the machine's runtime, or drops it if the machine is down.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(running) = &self.running {
            let _inside = running.runtime.enter();
            tokio::spawn(work);
        }
    }

    /// Returns the reason that the node exited, if it has exited without being killed.
    pub fn exit_reason(&self) -> Option<Exit> {
        self.exit.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the node has exited because it was drained.
    pub fn is_drained(&self) -> bool {
        self.exit_reason() == Some(Exit::Drained)
    }

    /// Replaces the disk and the control store with empty ones. The machine must be down.
    pub fn wipe(&mut self) {
        self.wipes += 1;
        self.disk = MemoryDisk::new(self.seed ^ 0xd15c ^ (self.wipes << 32));
        self.store = MemoryControlStore::default();
        self.past_stores.clear();
        self.old_segments.clear();
        self.damage = None;
        self.shared.trace.line(format_args!("the disk of machine {} is wiped", self.machine_id));
    }
}

impl Running {
    /// Returns the time that the machine's own clock should show. The clock may already be there, because tokio rounds
    /// timers up to a millisecond.
    fn local_now(&self, rate: ClockRate) -> Instant {
        self.booted_at + rate.to_local(self.uptime)
    }
}

/// Returns the contents of `store`.
fn contents(store: &MemoryControlStore) -> StoreContents {
    // The in-memory store is always ready on the first poll.
    store.load().now_or_never().and_then(Result::ok).unwrap_or_default()
}

/// Waits until the node fails or is drained, then shuts it down as `quorated` does.
async fn serve(node: &Node) -> Exit {
    tokio::select! {
        biased;
        why = node.failed() => {
            // Transfer leaderships if possible, so that the shards need not wait for an election.
            let _ = tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, node.transfer_leaderships()).await;
            Exit::Failed(format!("failed while running: {why}"))
        }
        () = node.drained() => {
            node.transfer_leaderships().await;
            node.shutdown().await;
            Exit::Drained
        }
    }
}
