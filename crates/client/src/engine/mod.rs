//! The engine: the background task that owns the shard senders, the connections and the topology.
//!
//! Its event loop wakes when a caller queues a command, a node responds, a stream opens or breaks, the topology
//! changes, or a timer fires. Each *pass* handles the pending events and then sends everything that can be sent. The
//! loop only ever waits for the next event, so no shard, node or caller can block another.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use quorate_core::{Epoch, NodeId, ShardId};
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::backoff::Chance;
use crate::breaker::Patience;
use crate::caps;
use crate::queue::{Closed, Queue};
use crate::routes::{InForce, Routes};
use crate::time::ClusterTime;
use crate::wire::{Wire, WireError};

mod errand;
mod flight;
mod gone;
mod lane;
mod links;
mod replies;
mod restless;
mod strangers;
mod trouble;
mod watch_task;

use lane::{Lane, Turn};
use links::{Generation, Links};
use restless::Restless;
use strangers::Strangers;
use watch_task::{MoveOn, Report, Watch};

pub(crate) use watch_task::Tried;

/// A message to the engine from a stream task or a caller.
pub(crate) enum Event {
    Opened(NodeId, Generation),
    Answer(NodeId, Generation, Box<v1::FrameAnswer>),
    Broken(NodeId, Generation, WireError),
    /// A caller waited for an unknown policy, and it did not arrive.
    PolicyMissed,
}

/// The callers' handle to the engine, with the state that they share.
pub(crate) struct Shared {
    /// The current routes, replaced on each topology update. Empty until the first one.
    pub(crate) routes: Arc<ArcSwapOption<Routes>>,
    /// Counts the replacements of `routes`.
    pub(crate) changes: watch::Receiver<u64>,
    pub(crate) in_force: Arc<InForce>,
    pub(crate) tried: Arc<Tried>,
    pub(crate) time: Arc<ClusterTime>,
    /// Jitter for the callers' retries.
    pub(crate) chance: Mutex<Chance>,
    pub(crate) patience: Patience,
    events: mpsc::Sender<Event>,
    /// Sending on this channel, or dropping it, shuts the engine down.
    pub(crate) close: mpsc::Sender<oneshot::Sender<()>>,
}

impl Shared {
    /// Reports that a caller waited for an unknown policy that did not arrive. The engine may then switch to a node
    /// that has it.
    pub(crate) fn miss_policy(&self) {
        // If the channel is full or closed, the next such check reports it again.
        drop(self.events.try_send(Event::PolicyMissed));
    }
}

pub(crate) struct Engine {
    routes: Arc<ArcSwapOption<Routes>>,
    in_force: Arc<InForce>,
    changed: watch::Sender<u64>,
    tried: Arc<Tried>,
    endpoints: Vec<String>,
    strangers: Strangers,
    lanes: BTreeMap<ShardId, Lane>,
    /// The shards that had an event since the last pass.
    touched: Vec<ShardId>,
    /// Whether an event since the last pass may affect every shard.
    all_touched: bool,
    /// A lower bound on the next timer of any sender or stream.
    next: Option<Instant>,
    links: Links,
    events: mpsc::Receiver<Event>,
    bell: mpsc::UnboundedSender<ShardId>,
    bells: mpsc::UnboundedReceiver<ShardId>,
    reports: mpsc::Receiver<Report>,
    move_on: mpsc::Sender<MoveOn>,
    close: mpsc::Receiver<oneshot::Sender<()>>,
    closing: Option<Closing>,
    restless: Restless,
    chance: Chance,
    time: Arc<ClusterTime>,
    patience: Patience,
    tag: u64,
}

struct Closing {
    until: Instant,
    closed: Option<oneshot::Sender<()>>,
}

/// Spawns the engine and its topology watch. Both stop soon after the [`EngineHandle`] is dropped. `default_deadline`
/// is the client's deadline for checks, and the initial slow-call threshold.
pub(crate) fn start(wire: Arc<dyn Wire>, endpoints: Vec<String>, seed: u64, patience: Duration) -> Shared {
    let mut chance = Chance::seeded(seed);
    let (event, events) = mpsc::channel(caps::EVENTS);
    let (bell, bells) = mpsc::unbounded_channel();
    let (report, reports) = mpsc::channel(1);
    let (move_on, asked) = mpsc::channel(1);
    let (close, closes) = mpsc::channel(1);
    let (changed, changes) = watch::channel(0);
    let routes = Arc::new(ArcSwapOption::empty());
    let in_force = Arc::new(InForce::default());
    let tried = Arc::new(Tried::default());
    let time = Arc::new(ClusterTime::new(wire.wall()));
    let watch = Watch {
        wire: wire.clone(),
        endpoints: endpoints.clone(),
        routes: routes.clone(),
        reports: report,
        move_on: asked,
        tried: tried.clone(),
        chance: Chance::seeded(chance.seed()),
    };
    let again = Mutex::new(Chance::seeded(chance.seed()));
    let patience = Patience::new(patience);
    let engine = Engine {
        routes: routes.clone(),
        in_force: in_force.clone(),
        changed,
        tried: tried.clone(),
        endpoints,
        strangers: Strangers::default(),
        lanes: BTreeMap::new(),
        touched: Vec::new(),
        all_touched: false,
        next: None,
        links: Links::new(wire, event.clone()),
        events,
        bell,
        bells,
        reports,
        move_on,
        close: closes,
        closing: None,
        restless: Restless::default(),
        chance,
        time: time.clone(),
        patience: patience.clone(),
        tag: 0,
    };
    tokio::spawn(watch.run());
    tokio::spawn(engine.run());
    Shared { routes, changes, in_force, tried, time, chance: again, patience, events: event, close }
}

/// Fails all remaining and future calls as "client closed". This is in `Drop` so that it also runs if the runtime shuts
/// down first.
impl Drop for Engine {
    fn drop(&mut self) {
        for lane in self.lanes.values_mut() {
            lane.close(Closed::Client);
            lane.abandon(Closed::Client);
        }
        if let Some(closed) = self.closing.take().and_then(|closing| closing.closed) {
            // The caller of `close` may have stopped waiting.
            let _ = closed.send(());
        }
    }
}

impl Engine {
    async fn run(mut self) {
        let far = Duration::from_secs(24 * 3600);
        let timer = tokio::time::sleep(far);
        tokio::pin!(timer);
        while !self.is_over() {
            let wake = self.next.unwrap_or_else(|| Instant::now() + far);
            if timer.deadline() != wake {
                timer.as_mut().reset(wake);
            }
            tokio::select! {
                biased;
                asked = self.close.recv(), if self.closing.is_none() => self.begin_to_close(asked),
                Some(event) = self.events.recv() => self.happened(event),
                Some(shard) = self.bells.recv() => self.rang(shard),
                Some(report) = self.reports.recv() => self.reported(report),
                () = &mut timer => {}
            }
            self.take_in();
            self.turn();
        }
    }

    /// Handles a bounded number of further pending events without waiting, so that one pass serves them all.
    fn take_in(&mut self) {
        for _ in 0..caps::EVENTS_AT_ONCE {
            match self.events.try_recv() {
                Ok(event) => self.happened(event),
                Err(_) => break,
            }
        }
        while let Ok(shard) = self.bells.try_recv() {
            self.rang(shard);
        }
    }

    fn happened(&mut self, event: Event) {
        match event {
            Event::Opened(node, generation) => {
                self.links.opened(node, generation);
                self.all_touched = true;
            }
            Event::Answer(node, generation, answer) => {
                self.links.heard(node, generation);
                self.strangers.clear();
                self.restless.hear(&answer);
                let shard = ShardId(answer.shard);
                self.touched.push(shard);
                let (lanes, mut turn) = self.lanes(Instant::now());
                if let Some(lane) = lanes.get_mut(&shard) {
                    lane.hear(node, &answer, &mut turn);
                }
            }
            Event::Broken(node, generation, why) => self.broken(node, generation, why),
            Event::PolicyMissed => self.restless.miss_policy(),
        }
    }

    fn rang(&mut self, shard: ShardId) {
        if let Some(lane) = self.lanes.get_mut(&shard) {
            lane.ring();
            self.touched.push(shard);
        }
    }

    fn broken(&mut self, node: NodeId, generation: Generation, why: WireError) {
        let now = Instant::now();
        if !self.links.broken(node, generation, why.clone(), now, &mut self.chance) {
            return;
        }
        tracing::debug!(%node, address = self.links.address(node), %why, "the frame stream to this node broke");
        self.all_touched = true;
        self.with_lanes(|lane, turn| lane.broken(node, generation, &why.0, turn));
    }

    fn reported(&mut self, report: Report) {
        self.all_touched = true;
        let Report { address, update } = report;
        let known = self.routes.load_full();
        let is_replaced = match &known {
            Some(known) if known.topology.cluster_id != update.cluster_id => {
                self.strangers.replace(known, &self.endpoints, &self.tried, &address, &update)
            }
            _ => {
                self.strangers.clear();
                false
            }
        };
        let taken = if is_replaced { self.begin_anew(&address, update) } else { self.take(known, update) };
        if let Err(problem) = taken {
            // The watch keeps returning to this node, so log each problem only once.
            if self.tried.note(&address, &problem) {
                tracing::warn!(address, problem, "ignoring an unusable topology from this node");
            }
            // If the channel is full, a switch is already pending.
            drop(self.move_on.try_send(MoveOn::Unusable));
        }
    }

    /// Switches to the cluster that `update` describes, and closes the senders of the previous one.
    fn begin_anew(&mut self, address: &str, update: v1::TopologyUpdate) -> Result<(), String> {
        tracing::warn!(
            address,
            "another cluster has replaced the known one, for example after a restore from backup; switching to the new cluster"
        );
        let mut lanes = std::mem::take(&mut self.lanes);
        if let Err(problem) = self.take(None, update) {
            self.lanes = lanes;
            return Err(problem);
        }
        self.strangers.clear();
        // Callers retry the unsent commands of the old senders with the new routes.
        for lane in lanes.values_mut() {
            lane.close(Closed::Shard);
            lane.abandon(Closed::Shard);
        }
        Ok(())
    }

    /// Merges `update` into the routes `before`, creates senders for new shards, and publishes the result.
    fn take(&mut self, before: Option<Arc<Routes>>, update: v1::TopologyUpdate) -> Result<(), String> {
        let (bell, lanes) = (&self.bell, &mut self.lanes);
        let after = Routes::after(before.as_ref(), update, |shard| {
            let queue = Arc::new(Queue::new(shard, bell.clone()));
            lanes.insert(shard, Lane::new(queue.clone()));
            queue
        })?;
        self.follow(after);
        Ok(())
    }

    /// Applies `routes` to the connections and senders, and makes them visible to callers.
    fn follow(&mut self, routes: Arc<Routes>) {
        let ended = self.links.follow(&routes.topology, Instant::now());
        for info in &routes.topology.shards {
            if let Some(lane) = self.lanes.get_mut(&info.id) {
                lane.follow(info);
            }
        }
        // Close the senders of removed shards. Callers retry their unsent commands on the shards that own the keys now.
        self.lanes.retain(|shard, lane| {
            let stays = routes.topology.shard(*shard).is_some();
            if !stays {
                lane.close(Closed::Shard);
                lane.abandon(Closed::Shard);
            }
            stays
        });
        self.restless.follow(&routes);
        self.in_force.set(&routes.policies);
        self.routes.store(Some(routes));
        self.changed.send_modify(|changes| *changes += 1);
        for (node, generation) in ended {
            self.with_lanes(|lane, turn| {
                lane.broken(node, generation, "its address changed or it was removed from the topology", turn)
            });
        }
    }

    /// Sends everything that can be sent, and asks for a fresh topology if responses have stalled. Unless a timer is
    /// due, it visits only the senders that had an event, so the cost of a response does not grow with the number of
    /// shards.
    fn turn(&mut self) {
        let now = Instant::now();
        let mut touched = std::mem::take(&mut self.touched);
        let is_due = self.next.is_some_and(|next| next <= now);
        if std::mem::take(&mut self.all_touched) || is_due || self.closing.is_some() {
            self.turn_all(now);
        } else {
            touched.sort_unstable();
            touched.dedup();
            self.turn_some(&touched, now);
        }
        touched.clear();
        self.touched = touched;
    }

    fn turn_some(&mut self, touched: &[ShardId], now: Instant) {
        let mut next = self.next;
        let (lanes, mut turn) = self.lanes(now);
        for shard in touched {
            if let Some(lane) = lanes.get_mut(shard) {
                lane.pump(&mut turn);
                next = next.into_iter().chain(lane.next_turn()).min();
            }
        }
        self.next = next.into_iter().chain(self.links.next_silence()).chain(self.restless.due()).min();
    }

    fn turn_all(&mut self, now: Instant) {
        for (node, generation) in self.links.silent(now) {
            self.broken(node, generation, WireError::new(format!("no response for {:?}", caps::SILENCE)));
        }
        let mut overdue = self.restless.is_out_of_date(now);
        for lane in self.lanes.values_mut() {
            overdue |= lane.is_overdue(now);
        }
        if overdue && self.restless.may_move_on(now) {
            // If the channel is full, a switch is already pending.
            drop(self.move_on.try_send(MoveOn::Stalled));
        }
        self.with_lanes(|lane, turn| lane.pump(turn));
        self.next = self.next_turn();
    }

    fn next_turn(&self) -> Option<Instant> {
        let closing = self.closing.as_ref().map(|closing| closing.until);
        let lanes = self.lanes.values().filter_map(Lane::next_turn);
        lanes.chain(self.links.next_silence()).chain(self.restless.due()).chain(closing).min()
    }

    fn begin_to_close(&mut self, closed: Option<oneshot::Sender<()>>) {
        self.closing = Some(Closing { until: Instant::now() + caps::CLOSE, closed });
        for lane in self.lanes.values_mut() {
            lane.close(Closed::Client);
        }
    }

    /// Advances the shutdown, if one was requested. Returns true once it has finished or timed out.
    fn is_over(&mut self) -> bool {
        let Some(until) = self.closing.as_ref().map(|closing| closing.until) else { return false };
        let mut done = true;
        self.with_lanes(|lane, turn| done &= lane.leave(turn));
        self.next = self.next_turn();
        done || until <= Instant::now()
    }

    fn with_lanes(&mut self, mut f: impl FnMut(&mut Lane, &mut Turn<'_>)) {
        let (lanes, mut turn) = self.lanes(Instant::now());
        lanes.values_mut().for_each(|lane| f(lane, &mut turn));
    }

    /// Splits the borrow of `self` into the senders and the context that they need.
    fn lanes(&mut self, now: Instant) -> (&mut BTreeMap<ShardId, Lane>, Turn<'_>) {
        let epoch = self.routes.load().as_ref().map_or(Epoch(0), |routes| routes.topology.epoch);
        let (links, chance, time, tag) = (&mut self.links, &mut self.chance, &*self.time, &mut self.tag);
        (&mut self.lanes, Turn { now, epoch, patience: self.patience.get(), links, chance, time, tag })
    }
}
