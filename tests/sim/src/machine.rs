//! A machine: a runtime on virtual time, a disk that outlives it, and what runs there.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use quorate_node::control::parts::Parts as Stored;
use quorate_node::control::{COMMANDS_VERSION, ControlStore, MemoryControlStore};
use quorate_node::disk::MemoryDisk;
use quorate_node::disk::memory::Faults;
use quorate_node::node::{Node, Parts, Record};
use quorate_node::random::SeededRandom;
use quorate_node::settings::{self, Settings};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::runtime::{Builder, RngSeed, Runtime, UnhandledPanic};
use tokio::time::Instant;

use crate::clock::{Error, MachineClock, Pace};
use crate::faults::Plan;
use crate::fired::{Fault, Fired};
use crate::net::{Deed, Machine, Net};
use crate::peers::{Nodes, Peers, address};
use crate::rot::{self, Aging, Damage, Older};
use crate::tap::Tap;
use crate::trace::Trace;

/// A runtime whose chance and whose time are its own.
pub fn runtime(seed: u64) -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
        .unhandled_panic(UnhandledPanic::ShutdownRuntime)
        .build()
        .expect("a runtime needs nothing that could be missing")
}

/// What all machines of a world share.
#[derive(Clone)]
pub struct Shared {
    /// The network.
    pub net: Net,
    /// The nodes that run.
    pub nodes: Nodes,
    /// What is seen of them.
    pub tap: Tap,
    /// The story.
    pub trace: Trace,
    /// The faults that struck.
    pub fired: Fired,
}

/// How a node came to its end by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// It did not start, or has failed; in its words.
    Failed(String),
    /// An operator wanted it to stop: what it led is handed over, and its log closed.
    Drained,
}

/// What a machine is there for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Nothing yet, or nothing any more: its disk is empty.
    Spare,
    /// A node is to run on it.
    Node,
    /// What its disk held is gone or damaged, and its node must not come back.
    Lost,
}

/// What runs on a machine that is up.
struct Running {
    runtime: Runtime,
    /// Its own time when it was started.
    began: Instant,
    /// How long that is ago.
    lasts: Duration,
}

/// How long a disk takes with which nothing is wrong.
pub const LATENCY: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(3));
/// How long a node that has failed tries to hand over what it leads, as the program gives it.
const HAND_OVER: Duration = Duration::from_secs(2);

/// A machine that a node runs on.
pub struct NodeMachine {
    here: Machine,
    /// What it is there for.
    pub duty: Duty,
    /// The members that its node is to join, if it is in no cluster.
    pub join: String,
    /// The program that is installed on it: the newest version of the control group's commands that it knows.
    pub program: u32,
    shared: Shared,
    disk: MemoryDisk,
    store: MemoryControlStore,
    /// What the store held at each start since the disk was empty.
    stored: Vec<Stored>,
    /// What the log's segments were when one was first started on them.
    older: Older,
    /// What its node has written long ago.
    aging: Aging,
    /// How wrong its wall clock is.
    pub clock: Error,
    /// How fast its own time goes.
    pace: Pace,
    seed: u64,
    boots: u64,
    wipes: u64,
    running: Option<Running>,
    end: Arc<Mutex<Option<End>>>,
    /// Whether it sleeps.
    asleep: bool,
    /// How long its disk takes.
    latency: (Duration, Duration),
    /// How many bytes it takes.
    capacity: Option<u64>,
    /// The directory whose files it cannot read.
    unreadable: Option<&'static str>,
    /// What became of its files while it was stopped.
    pub damage: Option<Damage>,
}

impl NodeMachine {
    /// The machine of that place, which was never started.
    pub fn new(here: Machine, seed: u64, shared: Shared) -> NodeMachine {
        NodeMachine {
            here,
            duty: Duty::Spare,
            join: String::new(),
            program: COMMANDS_VERSION,
            shared,
            disk: MemoryDisk::new(seed ^ 0xd15c),
            store: MemoryControlStore::default(),
            stored: Vec::new(),
            older: Older::new(),
            aging: Aging::default(),
            clock: Error::default(),
            pace: Pace([980, 1_000, 1_020][(seed % 3) as usize]),
            seed,
            boots: 0,
            wipes: 0,
            running: None,
            end: Arc::default(),
            asleep: false,
            latency: LATENCY,
            capacity: None,
            unreadable: None,
            damage: None,
        }
    }

    /// Whether it is up.
    pub fn is_up(&self) -> bool {
        self.running.is_some()
    }

    /// Its disk.
    pub fn disk(&self) -> &MemoryDisk {
        &self.disk
    }

    /// How often it was started.
    pub fn boots(&self) -> u64 {
        self.boots
    }

    /// Whether it sleeps.
    pub fn is_asleep(&self) -> bool {
        self.asleep
    }

    /// Starts the node on what the disk holds.
    pub fn start(&mut self, plan: &Plan) {
        let settings = self.settings(plan);
        self.aging = Aging::default();
        self.remember();
        self.boots += 1;
        let seed = self.seed.wrapping_add(self.boots.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let runtime = runtime(seed);
        self.shared.trace.runs_on(&runtime, self.here);
        let disk = self.disk.mount().expect("the process before it is gone");
        self.disk.set_faults(self.faults());
        self.shared.net.start(self.here, Some(self.disk.clone()));
        self.shared.trace.line(format_args!("machine {} starts", self.here));
        let (shared, here) = (self.shared.clone(), self.here);
        let peers = Peers {
            here,
            net: shared.net.clone(),
            nodes: shared.nodes.clone(),
            tap: shared.tap.clone(),
            fired: shared.fired.clone(),
        };
        let (store, error, end) = (self.store.clone(), self.clock.clone(), Arc::<Mutex<Option<End>>>::default());
        self.end = Arc::clone(&end);
        let (started_at, wipes, program) = (shared.trace.now(), self.wipes, self.program);
        let (origin, pace) = ((seed >> 20) as i64, self.pace);
        // Now, and not when the node first runs: its machine may be paused before that.
        let clock = {
            let _inside = runtime.enter();
            Arc::new(MachineClock::new(started_at, origin, pace, error))
        };
        let node = async move {
            let newcomers = Arc::new(peers.clone());
            let parts = Parts {
                clock,
                random: Arc::new(SeededRandom::new(seed ^ 0x5ec2e7)),
                disk,
                store: Arc::new(move || {
                    let store = store.clone();
                    async move { Ok(Arc::new(store) as Arc<dyn ControlStore>) }.boxed()
                }),
                transport: Arc::new(move |me, directory| Arc::new(peers.clone().links(me, directory))),
                newcomers,
                // So that shards may hold as much as the core lets them.
                memory: u64::MAX,
                commands_version: program,
            };
            let ended = match Node::start(settings, parts).await {
                Err(why) => End::Failed(format!("it does not start: {why}")),
                Ok(node) => {
                    shared.nodes.set(here, Some(Arc::clone(&node)));
                    tokio::spawn(shared.tap.watch(here, wipes, Arc::clone(&node)));
                    serve(&node).await
                }
            };
            *end.lock().unwrap_or_else(PoisonError::into_inner) = Some(ended);
        };
        let began = {
            let _inside = runtime.enter();
            tokio::spawn(node);
            Instant::now()
        };
        self.running = Some(Running { runtime, began, lasts: Duration::ZERO });
    }

    /// Keeps what it holds as it starts, so that it may be found like that again.
    fn remember(&mut self) {
        self.stored.push(held(&self.store));
        if let Some(path) = rot::newest_segment(&self.disk).filter(|path| !self.older.contains_key(path)) {
            let bytes = self.disk.bytes(&path);
            self.older.insert(path, bytes);
        }
    }

    /// What is wrong with its disk for a while, and not once only.
    fn faults(&self) -> Faults {
        Faults {
            latency: Some(self.latency),
            capacity: self.capacity,
            unreadable: self.unreadable.map(|directory| (directory.to_owned(), 0)),
            ..Faults::default()
        }
    }

    /// The node's settings: what is large in earnest is small here, so that it happens.
    fn settings(&self, plan: &Plan) -> Settings {
        let mut settings = Settings::in_dir("/");
        settings.advertise = address(self.here);
        settings.join.clone_from(&self.join);
        settings.log.segment_bytes = 128 << 10;
        (settings.log.sync, settings.log.sync_interval) = (plan.sync, Duration::from_millis(200));
        settings.snapshot.log_bytes = 72 << 10;
        settings.raft = plan.raft.clone();
        settings.memory.state_bytes = plan.state_bytes();
        settings.checks.queue = plan.queue;
        settings
    }

    /// Its power fails after so many changes to its disk.
    pub fn doom(&self, changes: u64) {
        self.disk.alter_faults(|faults| faults.power_after = Some(changes));
    }

    /// One of the next syncs of its disk fails.
    pub fn fail_sync(&self, after: u64) {
        self.disk.alter_faults(|faults| faults.sync_fails_after = Some(after));
    }

    /// Its disk has room for so many bytes more; for any number where it is not said.
    pub fn set_room(&mut self, room: Option<u64>) {
        // A disk is only full for who wants to write. The log looks before it does.
        let log = self.shared.nodes.get(self.here).and_then(|node| node.log());
        if self.disk.take_was_full() || log.is_some_and(|log| log.is_short()) {
            self.shared.fired.count(Fault::DiskFull);
        }
        self.capacity = room.map(|room| self.disk.used() + room);
        self.disk.alter_faults(|faults| faults.capacity = self.capacity);
    }

    /// From now on its disk cannot read the files in that directory; where none is named, it can read all.
    pub fn set_unreadable(&mut self, directory: Option<&'static str>) {
        self.unreadable = directory;
        let faults = self.faults();
        self.disk.alter_faults(|now| now.unreadable = faults.unreadable);
    }

    /// Nothing is wrong with its disk any more, nor about to be.
    pub fn heal_disk(&mut self) {
        self.set_room(None);
        (self.latency, self.unreadable) = (LATENCY, None);
        self.disk.set_faults(self.faults());
    }

    /// How long a job of the disk takes at most, from now on.
    pub fn set_latency(&mut self, most: Duration) {
        self.latency.1 = most;
        self.disk.alter_faults(|faults| faults.latency = Some(self.latency));
    }

    /// Whether its node has ever taken up a place in a cluster.
    pub fn has_begun(&self) -> bool {
        let copy = self.disk.fork(0);
        let record = runtime(0).block_on(async { Record::load(&copy.mount()?).await });
        !matches!(record, Ok(None | Some(Record { began: false, .. })))
    }

    /// Whether the power of its disk has failed.
    pub fn has_no_power(&self) -> bool {
        self.disk.is_dead()
    }

    /// The process dies. With the power, what was not synced is lost or torn.
    pub fn stop(&mut self, power: bool) {
        let Some(running) = self.running.take() else { return };
        self.shared.net.stop(self.here);
        if power {
            self.disk.crash()
        } else {
            self.disk.kill()
        }
        self.shared.nodes.set(self.here, None);
        drop(running);
        self.asleep = false;
        self.shared.trace.line(format_args!(
            "machine {} {}",
            self.here,
            if power { "loses its power" } else { "is killed" }
        ));
    }

    /// Does nothing from now on, until it is woken.
    pub fn sleep(&mut self) {
        self.asleep = true;
        self.shared.net.set_asleep(self.here, true);
        self.shared.trace.line(format_args!("machine {} is paused", self.here));
    }

    /// Goes on, and finds out how late it is.
    pub fn wake(&mut self) {
        if !std::mem::take(&mut self.asleep) {
            return;
        }
        self.shared.net.set_asleep(self.here, false);
        self.shared.trace.line(format_args!("machine {} goes on", self.here));
        if let Some(running) = &self.running {
            let due = running.due(self.pace);
            running.runtime.block_on(async move {
                tokio::time::advance(due.saturating_duration_since(Instant::now())).await;
            });
        }
    }

    /// Something arrives.
    pub fn take_in(&self, deed: Deed) {
        if let Some(running) = &self.running {
            let _inside = running.runtime.enter();
            deed();
        }
    }

    /// Lets time pass on it.
    pub fn pass(&mut self, span: Duration) {
        let Some(running) = &mut self.running else { return };
        running.lasts += span;
        self.aging.pass(&self.disk, running.lasts, self.asleep || self.capacity.is_some());
        if !self.asleep {
            let due = running.due(self.pace);
            running.runtime.block_on(async move { tokio::time::sleep_until(due).await });
        }
    }

    /// Damages a file of its disk, on which the log is synced like that. Nothing may run on it.
    pub fn rot(&mut self, sync: settings::Sync, random: &mut SmallRng) -> bool {
        let damage =
            self.aging.damage(&self.disk, random).or_else(|| rot::damage(&self.disk, &self.older, sync, random));
        if let Some(damage) = &damage {
            self.shared.fired.add(Fault::FileStale, u64::from(damage.is_stale()));
            self.shared.trace.line(format_args!("on the disk of machine {}: {damage:?}", self.here));
            self.damage = Some(damage.clone());
        }
        damage.is_some()
    }

    /// From its next start on, its control store holds what it did at an earlier one; whether that is anything else.
    pub fn fall_back(&mut self, random: &mut SmallRng) -> bool {
        let now = held(&self.store);
        let others: Vec<&Stored> = self.stored.iter().filter(|stored| **stored != now).collect();
        let Some(older) = others.choose(random).copied().cloned() else { return false };
        self.store = older.into();
        self.shared.trace.line(format_args!("the control store of machine {} falls back", self.here));
        true
    }

    /// Runs something on it, in the background.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(running) = &self.running {
            let _inside = running.runtime.enter();
            tokio::spawn(work);
        }
    }

    /// How its node came to its end, if it did by itself.
    pub fn ended(&self) -> Option<End> {
        self.end.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Takes all that its disk holds away. Nothing may run on it.
    pub fn wipe(&mut self) {
        self.wipes += 1;
        self.disk = MemoryDisk::new(self.seed ^ 0xd15c ^ (self.wipes << 32));
        self.store = MemoryControlStore::default();
        self.stored.clear();
        self.older.clear();
        self.damage = None;
        self.shared.trace.line(format_args!("machine {} has an empty disk", self.here));
    }
}

impl Running {
    /// The machine's own time by now. Timers are no finer than a millisecond, and may have brought it there already.
    fn due(&self, pace: Pace) -> Instant {
        self.began + pace.own(self.lasts)
    }
}

/// What a control store holds.
fn held(store: &MemoryControlStore) -> Stored {
    // In memory it is there at once.
    store.load().now_or_never().and_then(Result::ok).unwrap_or_default()
}

/// Runs a node until it ends by itself, as the program does.
async fn serve(node: &Node) -> End {
    tokio::select! {
        biased;
        why = node.failed() => {
            // What it leads and can still hand over need not wait for an election.
            let _ = tokio::time::timeout(HAND_OVER, node.hand_over()).await;
            End::Failed(format!("it has failed: {why}"))
        }
        () = node.drained() => {
            node.hand_over().await;
            node.shutdown().await;
            End::Drained
        }
    }
}
