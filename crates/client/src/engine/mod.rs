//! The engine: the background task that owns the shard senders, the connections and the topology.
//!
//! Its event loop wakes when a caller queues a command, a node responds, a stream opens or breaks, the topology
//! changes, or a timer fires. Each *pass* handles the pending events and then sends everything that can be sent. The
//! loop only ever waits for the next event, so no shard, node or caller can block another.
//!
//! The engine drives the frame streams itself, so a framed connection has no other task between a caller and its
//! socket.

mod cluster_change;
mod connections;
mod endpoint_errors;
mod event_loop;
mod sender;
mod stale_topology;
mod standby;
mod topology_watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::{Epoch, NodeId, ShardId};
use quorate_proto::framing::WakeFlag;
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::cluster_change::ClusterChangeDetector;
use self::connections::{Connections, Generation, Received};
use self::endpoint_errors::EndpointErrors;
use self::sender::{SendContext, ShardSender};
use self::stale_topology::StaleTopologyDetector;
use self::topology_watch::{SwitchNode, TopologyReport, TopologyWatch};
use crate::backoff::Jitter;
use crate::caps;
use crate::error::Error;
use crate::queue::breaker::SlowCallThreshold;
use crate::queue::routes::{Routes, TopologyError};
use crate::queue::{CloseReason, Queue};
use crate::task;
use crate::time::ClusterTime;
use crate::transport::dial;
use crate::transport::wire::{FrameStream, Wire, WireError};
use crate::types::policies::{CurrentPolicyVersion, LostPolicies};

/// A message to the engine from a dialing task or a caller.
pub(crate) enum Event {
    /// An attempt to open a stream has ended.
    Dialed(NodeId, Generation, Result<Box<dyn FrameStream>, WireError>),
    /// A caller waited for an unknown policy, and it did not arrive.
    PolicyMissing,
    /// The node at this address has stopped answering unary calls.
    Stalled(String),
}

/// The callers' handle to the engine, with the state that they share.
pub(crate) struct EngineHandle {
    /// The current routes, replaced on each topology update. Empty until the first one.
    pub(crate) routes: Arc<ArcSwapOption<Routes>>,
    /// Counts the replacements of `routes`.
    pub(crate) changes: watch::Receiver<u64>,
    pub(crate) policy_version: Arc<CurrentPolicyVersion>,
    pub(crate) lost_policies: Arc<ArcSwap<LostPolicies>>,
    pub(crate) endpoint_errors: Arc<EndpointErrors>,
    pub(crate) time: Arc<ClusterTime>,
    /// Jitter for the callers' retries.
    pub(crate) jitter: Mutex<Jitter>,
    pub(crate) slow_call_threshold: SlowCallThreshold,
    /// This client's time within [`caps::SWITCH_TIMEOUT`].
    pub(crate) switch_timeout: Duration,
    events: mpsc::Sender<Event>,
    /// Sending on this channel, or dropping it, shuts the engine down.
    pub(crate) close: mpsc::Sender<oneshot::Sender<()>>,
}

impl EngineHandle {
    /// Waits for routes newer than version `seen`. Fails if the engine stops, or if this client is refused before it
    /// has any routes.
    pub(crate) async fn routes_after(&self, seen: u64) -> Result<(), Error> {
        let (mut changes, has_routes) = (self.changes.clone(), self.routes.load().is_some());
        tokio::select! {
            biased;
            changed = changes.wait_for(|changes| *changes > seen) => changed.map(drop).map_err(|_| Error::closed()),
            () = self.endpoint_errors.refused(), if !has_routes => Err(self.endpoint_errors.refusal_error()),
        }
    }

    /// Reports that a caller waited for an unknown policy that did not arrive. The engine may then switch to a node
    /// that has it.
    pub(crate) fn report_missing_policy(&self) {
        // If the channel is full or closed, the next such check reports it again.
        drop(self.events.try_send(Event::PolicyMissing));
    }

    /// Reports that a node has stopped answering unary calls. It would not announce its successor either.
    pub(crate) fn report_stalled(&self, address: &str) {
        drop(self.events.try_send(Event::Stalled(address.to_owned())));
    }
}

pub(crate) struct Engine {
    routes: Arc<ArcSwapOption<Routes>>,
    policy_version: Arc<CurrentPolicyVersion>,
    lost_policies: Arc<ArcSwap<LostPolicies>>,
    changed: watch::Sender<u64>,
    endpoint_errors: Arc<EndpointErrors>,
    endpoints: Vec<String>,
    /// The epoch of the current topology.
    epoch: Epoch,
    /// The IDs of the policies that have an escrow.
    escrow_policies: BTreeSet<u32>,
    cluster_change: ClusterChangeDetector,
    senders: BTreeMap<ShardId, ShardSender>,
    /// The shards that had an event since the last pass.
    dirty: Vec<ShardId>,
    /// Whether an event since the last pass may affect every shard.
    all_dirty: bool,
    /// A lower bound on the next timer of any sender or stream.
    next_timer: Option<Instant>,
    connections: Connections,
    /// An empty buffer for the responses of one pass.
    received: Vec<Received>,
    /// The number of decisions since the engine last took commands, which estimates the callers that it woke.
    decided: usize,
    /// The time of the last response of any node, or else the engine's start.
    last_response: Instant,
    /// Covers `close`, `events`, `reports` and the timer.
    rare_inputs: WakeFlag,
    events: mpsc::Receiver<Event>,
    wakeup_tx: mpsc::UnboundedSender<ShardId>,
    wakeup_rx: mpsc::UnboundedReceiver<ShardId>,
    reports: mpsc::Receiver<TopologyReport>,
    switch_node: mpsc::Sender<SwitchNode>,
    close: mpsc::Receiver<oneshot::Sender<()>>,
    closing: Option<Closing>,
    stale_topology: StaleTopologyDetector,
    switch_timeout: Duration,
    /// The node that has sent the latest topology, if its address is known.
    watched: Option<NodeId>,
    /// The time at which to open the missing [standby streams](standby).
    standby_at: Option<Instant>,
    jitter: Jitter,
    time: Arc<ClusterTime>,
    slow_call_threshold: SlowCallThreshold,
    tag: u64,
}

struct Closing {
    until: Instant,
    closed: Option<oneshot::Sender<()>>,
}

/// Spawns the engine and its topology watch. Both stop soon after the [`EngineHandle`] is dropped. `default_deadline`
/// is the client's deadline for checks, and the initial slow-call threshold.
pub(crate) fn start(
    wire: Arc<dyn Wire>,
    endpoints: Vec<String>,
    seed: u64,
    default_deadline: Duration,
    connect_timeout: Duration,
) -> EngineHandle {
    let dial_timeout = connect_timeout.clamp(caps::DIAL_TIMEOUT, caps::DIAL_TIMEOUT_MAX);
    let mut jitter = Jitter::seeded(seed);
    let (event, events) = mpsc::channel(caps::EVENTS);
    let (wakeup_tx, wakeup_rx) = mpsc::unbounded_channel();
    let (report, reports) = mpsc::channel(1);
    let (switch_node, switch_requests) = mpsc::channel(1);
    let (close, closes) = mpsc::channel(1);
    let (changed, changes) = watch::channel(0);
    let routes = Arc::new(ArcSwapOption::empty());
    let policy_version = Arc::new(CurrentPolicyVersion::default());
    let lost_policies = Arc::<ArcSwap<LostPolicies>>::default();
    let endpoint_errors = Arc::new(EndpointErrors::new(endpoints.len()));
    let time = Arc::new(ClusterTime::new(wire.wall()));
    let watch = TopologyWatch {
        wire: wire.clone(),
        endpoints: endpoints.clone(),
        routes: routes.clone(),
        dial_timeout,
        stagger: dial::stagger(connect_timeout, endpoints.len()),
        reports: report,
        switch_node: switch_requests,
        endpoint_errors: endpoint_errors.clone(),
        jitter: Jitter::seeded(jitter.seed()),
    };
    let retry_jitter = Mutex::new(Jitter::seeded(jitter.seed()));
    let slow_call_threshold = SlowCallThreshold::new(default_deadline);
    let switch_timeout = jitter.within(caps::SWITCH_TIMEOUT);
    let engine = Engine {
        routes: routes.clone(),
        policy_version: policy_version.clone(),
        lost_policies: lost_policies.clone(),
        changed,
        endpoint_errors: endpoint_errors.clone(),
        endpoints,
        epoch: Epoch(0),
        escrow_policies: BTreeSet::new(),
        cluster_change: ClusterChangeDetector::default(),
        senders: BTreeMap::new(),
        dirty: Vec::new(),
        all_dirty: false,
        next_timer: None,
        connections: Connections::new(wire, dial_timeout, event.clone()),
        received: Vec::new(),
        decided: 0,
        last_response: Instant::now(),
        rare_inputs: WakeFlag::default(),
        events,
        wakeup_tx,
        wakeup_rx,
        reports,
        switch_node,
        close: closes,
        closing: None,
        stale_topology: StaleTopologyDetector::default(),
        switch_timeout,
        watched: None,
        standby_at: None,
        jitter,
        time: time.clone(),
        slow_call_threshold: slow_call_threshold.clone(),
        tag: 0,
    };
    task::spawn(watch.run());
    task::spawn(engine.run());
    EngineHandle {
        routes,
        changes,
        policy_version,
        lost_policies,
        endpoint_errors,
        time,
        jitter: retry_jitter,
        slow_call_threshold,
        switch_timeout,
        events: event,
        close,
    }
}

/// Fails all remaining and future calls as "client closed". This is in `Drop` so that it also runs if the runtime shuts
/// down first.
impl Drop for Engine {
    fn drop(&mut self) {
        for sender in self.senders.values_mut() {
            sender.close(CloseReason::Client);
            sender.abandon(CloseReason::Client);
        }
        if let Some(closed) = self.closing.take().and_then(|closing| closing.closed) {
            // The caller of `close` may have stopped waiting.
            let _ = closed.send(());
        }
    }
}

impl Engine {
    fn on_broken(&mut self, node: NodeId, generation: Generation, why: WireError) {
        let now = Instant::now();
        if !self.connections.on_broken(node, generation, why.clone(), now, &mut self.jitter) {
            return;
        }
        tracing::debug!(%node, address = self.connections.address(node), %why, "the frame stream to this node broke");
        self.all_dirty = true;
        self.for_each_sender(|sender, ctx| sender.on_broken(node, generation, &why.0, ctx));
    }

    fn on_report(&mut self, report: TopologyReport) {
        self.all_dirty = true;
        let TopologyReport { address, update } = report;
        self.watched = update.nodes.iter().find(|node| node.address == address).map(|node| NodeId(node.id));
        let known = self.routes.load_full();
        let is_replaced = match &known {
            Some(known) if known.topology.cluster_id != update.cluster_id => {
                self.cluster_change.should_switch(known, &self.endpoints, &self.endpoint_errors, &address, &update)
            }
            _ => {
                self.cluster_change.clear();
                false
            }
        };
        let applied =
            if is_replaced { self.switch_cluster(&address, update) } else { self.apply_update(known, update) };
        if let Err(problem) = applied.map_err(|problem| problem.to_string()) {
            // The watch keeps returning to this node, so log each problem only once.
            if self.endpoint_errors.record(&address, &problem) {
                tracing::warn!(address, problem, "ignoring an unusable topology from this node");
            }
            // If the channel is full, a switch is already pending.
            drop(self.switch_node.try_send(SwitchNode::Unusable));
        }
    }

    /// Switches to the cluster that `update` describes, and closes the senders of the previous one.
    fn switch_cluster(&mut self, address: &str, update: v1::TopologyUpdate) -> Result<(), TopologyError> {
        tracing::warn!(
            address,
            "another cluster has replaced the known one, for example after a restore from backup; switching to the new cluster"
        );
        let mut senders = std::mem::take(&mut self.senders);
        if let Err(problem) = self.apply_update(None, update) {
            self.senders = senders;
            return Err(problem);
        }
        self.cluster_change.clear();
        // Callers retry the unsent commands of the old senders with the new routes.
        for sender in senders.values_mut() {
            sender.close(CloseReason::Shard);
            sender.abandon(CloseReason::Shard);
        }
        Ok(())
    }

    /// Merges `update` into the routes `before`, creates senders for new shards, and publishes the result.
    fn apply_update(&mut self, before: Option<Arc<Routes>>, update: v1::TopologyUpdate) -> Result<(), TopologyError> {
        let (wakeup_tx, senders) = (&self.wakeup_tx, &mut self.senders);
        let after = Routes::updated(before.as_ref(), update, |shard| {
            let queue = Arc::new(Queue::new(shard, wakeup_tx.clone()));
            senders.insert(shard, ShardSender::new(queue.clone()));
            queue
        })?;
        self.apply_topology(after);
        Ok(())
    }

    /// Applies `routes` to the connections and senders, and makes them visible to callers.
    fn apply_topology(&mut self, routes: Arc<Routes>) {
        let ended = self.connections.apply_topology(&routes.topology, Instant::now());
        for info in &routes.topology.shards {
            if let Some(sender) = self.senders.get_mut(&info.id) {
                sender.apply_topology(info);
            }
        }
        // Close the senders of removed shards. Callers retry their unsent commands on the shards that own the keys now.
        self.senders.retain(|shard, sender| {
            let stays = routes.topology.shard(*shard).is_some();
            if !stays {
                sender.close(CloseReason::Shard);
                sender.abandon(CloseReason::Shard);
            }
            stays
        });
        self.epoch = routes.topology.epoch;
        let with_escrow = routes.policies.set.iter().filter(|policy| policy.escrow.is_some());
        self.escrow_policies = with_escrow.map(|policy| policy.id.0).collect();
        self.stale_topology.on_routes(&routes);
        self.policy_version.set(&routes.policies);
        if let Some(before) = self.routes.load().as_ref()
            && let Some(lost) = self.lost_policies.load().after(&before.policies, &routes.policies)
        {
            self.lost_policies.store(Arc::new(lost));
        }
        self.routes.store(Some(routes));
        self.changed.send_modify(|changes| *changes += 1);
        for (node, generation) in ended {
            self.for_each_sender(|sender, ctx| {
                sender.on_broken(node, generation, "its address changed or it was removed from the topology", ctx)
            });
        }
    }

    /// Sends everything that can be sent, and asks for a fresh topology if responses have stalled. Unless a timer is
    /// due, it visits only the senders that had an event, so the cost of a response does not grow with the number of
    /// shards.
    fn run_pass(&mut self) {
        let now = Instant::now();
        let mut dirty = std::mem::take(&mut self.dirty);
        let is_due = self.next_timer.is_some_and(|next| next <= now);
        if let Some(pause) = self.next_timer.map(|next| now - next).filter(|late| *late >= caps::STALL_TIMEOUT) {
            self.senders.values_mut().for_each(|sender| sender.discount_pause(pause, now));
        }
        if std::mem::take(&mut self.all_dirty) || is_due || self.closing.is_some() {
            self.flush_all(now);
        } else {
            dirty.sort_unstable();
            dirty.dedup();
            self.flush_shards(&dirty, now);
        }
        dirty.clear();
        self.dirty = dirty;
    }

    fn flush_shards(&mut self, dirty: &[ShardId], now: Instant) {
        let mut next = self.next_timer;
        let (senders, mut ctx) = self.senders_and_context(now);
        for shard in dirty {
            if let Some(sender) = senders.get_mut(shard) {
                sender.flush(&mut ctx);
                next = next.into_iter().chain(sender.next_wakeup()).min();
            }
        }
        self.next_timer =
            next.into_iter().chain(self.connections.next_silence()).chain(self.stale_topology.next_deadline()).min();
    }

    fn flush_all(&mut self, now: Instant) {
        for (node, generation) in self.connections.silent(now) {
            self.on_broken(
                node,
                generation,
                WireError::new(format!("no response for {:?} or longer", caps::SILENT_STREAM_TIMEOUT)),
            );
        }
        self.connections.redial_refusing(now);
        let mut overdue = self.stale_topology.is_stale(now);
        for sender in self.senders.values_mut() {
            overdue |= sender.is_stalled(now);
        }
        if overdue && self.stale_topology.may_switch(now) {
            // If the channel is full, a switch is already pending.
            drop(self.switch_node.try_send(SwitchNode::Stalled(self.connections.longest_silent(now))));
        }
        // All three steps see the same time, so every breaker is open before a timeout wakes a caller.
        self.for_each_sender_at(now, |sender, ctx| sender.open_before_timeout(ctx));
        self.share_outages(now);
        self.for_each_sender_at(now, |sender, ctx| sender.flush(ctx));
        // A flush also finds the timeouts of commands that were queued since the last pass. Another starts the probes.
        if self.share_outages(now) {
            self.for_each_sender_at(now, |sender, ctx| sender.flush(ctx));
        }
        self.open_standby_streams(now);
        self.next_timer = self.next_wakeup();
    }

    /// Spares the callers of other shards a timeout, if a shard has an outage and no node responds.
    /// Returns whether that is so.
    fn share_outages(&mut self, now: Instant) -> bool {
        let outages: Vec<_> = self.senders.values_mut().filter_map(ShardSender::take_outage).collect();
        if self.closing.is_some() || now < self.last_response + caps::BREAKER_OUTAGE {
            return false;
        }
        for outage in &outages {
            self.for_each_sender_at(now, |sender, ctx| sender.share_outage(outage, ctx));
        }
        !outages.is_empty()
    }

    fn next_wakeup(&self) -> Option<Instant> {
        let closing = self.closing.as_ref().map(|closing| closing.until);
        let senders = self.senders.values().filter_map(ShardSender::next_wakeup);
        let connections = self.connections.next_silence().into_iter().chain(self.connections.next_redial());
        senders
            .chain(connections)
            .chain(self.stale_topology.next_deadline())
            .chain(self.standby_at)
            .chain(closing)
            .min()
    }

    fn start_closing(&mut self, closed: Option<oneshot::Sender<()>>) {
        self.closing = Some(Closing { until: Instant::now() + caps::CLOSE_TIMEOUT, closed });
        for sender in self.senders.values_mut() {
            sender.close(CloseReason::Client);
        }
    }

    /// Advances the shutdown, if one was requested. Returns true once it has finished or timed out.
    fn poll_shutdown(&mut self) -> bool {
        let Some(until) = self.closing.as_ref().map(|closing| closing.until) else { return false };
        let mut done = true;
        self.for_each_sender(|sender, ctx| done &= sender.close_session(ctx));
        self.next_timer = self.next_wakeup();
        done || until <= Instant::now()
    }

    fn for_each_sender(&mut self, f: impl FnMut(&mut ShardSender, &mut SendContext<'_>)) {
        self.for_each_sender_at(Instant::now(), f);
    }

    fn for_each_sender_at(&mut self, now: Instant, mut f: impl FnMut(&mut ShardSender, &mut SendContext<'_>)) {
        let (senders, mut ctx) = self.senders_and_context(now);
        senders.values_mut().for_each(|sender| f(sender, &mut ctx));
    }

    /// Splits the borrow of `self` into the senders and the context that they need.
    fn senders_and_context(&mut self, now: Instant) -> (&mut BTreeMap<ShardId, ShardSender>, SendContext<'_>) {
        let (connections, jitter, time, tag) = (&mut self.connections, &mut self.jitter, &*self.time, &mut self.tag);
        (
            &mut self.senders,
            SendContext {
                now,
                epoch: self.epoch,
                escrow_policies: &self.escrow_policies,
                slow_call_threshold: self.slow_call_threshold.get(),
                switch_timeout: self.switch_timeout,
                watched: self.watched,
                connections,
                jitter,
                time,
                tag,
            },
        )
    }
}
