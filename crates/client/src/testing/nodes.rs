//! Three in-memory nodes behind a transport that can lose, delay and duplicate frames.
//! [`FakeCluster`](super::FakeCluster) is built on them.
//!
//! Each shard is a single state machine, as if replication were instantaneous, and tests can change its leader. The
//! outcome of each frame is scripted or drawn from a seeded generator. With auditing on, the nodes check that the
//! client follows the protocol: a session's sequence number always carries the same commands, a retry gets the original
//! answers, and no tag is reused on a stream.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use quorate_core::{
    Answer, Check, Command, Cost, Decision, Fingerprint, FrameId, Limit, Policy, PolicyId, PolicySet, PolicyVersion,
    Receipt, Ring, RingSecret, ShardId, Stamp, TableSecret,
};
use quorate_proto::v1::ErrorCode;
use quorate_proto::{convert, v1};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use super::clock::Clock;
use super::fake_shard::{FakeShard, Forced, KeyCounters};
use crate::wire::{Incoming, ReportError, Wire, WireError};

pub use super::outcome::FrameOutcome;

const RING: RingSecret = RingSecret([3; 16]);
const TABLE: TableSecret = TableSecret([4; 16]);
/// The number of nodes in every fake cluster.
const NODES: u64 = 3;
/// The capacity of each stream's response channel.
const RESPONSE_CAPACITY: usize = 64;

struct ClusterState {
    shards: BTreeMap<u32, FakeShard>,
    ring: Ring,
    policies: PolicySet,
    last_id: PolicyId,
    clock: Clock,
    down: HashSet<u64>,
    hung: HashSet<u64>,
    stalled: HashSet<u64>,
    overloaded: HashSet<u32>,
    script: VecDeque<FrameOutcome>,
    chaos: Option<SmallRng>,
    slow: Duration,
    /// The frames received since `Nodes::hold`, or `None` if frames are not being held.
    held: Option<Vec<HeldFrame>>,
    forced: BTreeMap<PolicyId, Forced>,
    /// Every frame received, if auditing is on.
    frames: Option<Vec<v1::Frame>>,
    violations: Vec<String>,
    /// One counter per node. Incrementing it breaks every stream to that node.
    cuts: BTreeMap<u64, watch::Sender<u64>>,
    cluster_id: u8,
    epoch: u64,
    /// The number of nodes listed in the topology.
    members: u64,
    /// The frozen topology that each stale node keeps reporting.
    stale: BTreeMap<u64, v1::TopologyUpdate>,
    /// The client count that the nodes report.
    live_clients: u64,
    /// The number of reported false positives, by policy name.
    false_positives: HashMap<String, u64>,
    /// Real listening addresses that replace the fake ones in the topology.
    addresses: BTreeMap<u64, String>,
}

/// A frame that is held until `Nodes::release`.
struct HeldFrame {
    frame: v1::Frame,
    id: Option<FrameId>,
    commands: Commands,
    answers: Responder,
}

/// The configuration of [`Nodes`].
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The number of shards, at least 1.
    pub shards: u32,
    /// Whether the cluster's clock follows tokio's.
    pub follows_tokio: bool,
    /// Whether to record all frames and decisions and check them for protocol violations.
    pub audited: bool,
}

/// A handle to the fake nodes. Clones share the same nodes.
#[derive(Clone)]
pub struct Nodes {
    state: Arc<Mutex<ClusterState>>,
    clock: Clock,
    topology: Arc<watch::Sender<v1::TopologyUpdate>>,
}

/// Returns the fake address of a node.
pub fn address(node: u64) -> String {
    format!("node-{node}:7600")
}

impl Nodes {
    /// Creates three nodes, and assigns shard leaders round-robin.
    pub fn new(setup: Setup) -> Nodes {
        let ring = Ring::even(setup.shards.max(1));
        let fake_shard = |(arc, id): &(quorate_core::Arc, ShardId)| {
            (id.0, FakeShard::new(*id, *arc, initial_leader(id.0), setup.audited))
        };
        let clock = Clock::new(setup.follows_tokio);
        let state = ClusterState {
            shards: ring.arcs().iter().map(fake_shard).collect(),
            ring,
            policies: PolicySet::default(),
            last_id: PolicyId(0),
            clock: clock.clone(),
            down: HashSet::new(),
            hung: HashSet::new(),
            stalled: HashSet::new(),
            overloaded: HashSet::new(),
            script: VecDeque::new(),
            chaos: None,
            slow: Duration::ZERO,
            held: None,
            forced: BTreeMap::new(),
            frames: setup.audited.then(Vec::new),
            violations: Vec::new(),
            cuts: (1..=NODES).map(|node| (node, watch::channel(0).0)).collect(),
            cluster_id: 9,
            epoch: 1,
            members: NODES,
            stale: BTreeMap::new(),
            live_clients: 1,
            false_positives: HashMap::new(),
            addresses: BTreeMap::new(),
        };
        Nodes { topology: Arc::new(watch::channel(state.update()).0), state: Arc::new(Mutex::new(state)), clock }
    }

    fn lock(&self) -> MutexGuard<'_, ClusterState> {
        // Nothing that can panic runs under the lock, so poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the endpoints of all nodes.
    pub fn endpoints() -> impl Iterator<Item = String> {
        (1..=NODES).map(address)
    }

    /// Replaces the policy set on all shards and notifies the clients. IDs are assigned as in a real cluster: an
    /// existing name keeps its ID, and IDs are never reused.
    pub fn apply(&self, mut policies: Vec<Policy>) {
        let mut state = self.lock();
        for policy in &mut policies {
            policy.id = match state.policy(&policy.name) {
                Some(known) => known.id,
                None => {
                    state.last_id = PolicyId(state.last_id.0 + 1);
                    state.last_id
                }
            };
        }
        state.install(policies);
        drop(state);
        self.publish();
    }

    /// Returns the current policies.
    pub fn policies(&self) -> Vec<Policy> {
        self.lock().policies.policies.clone()
    }

    /// Sends the current topology to the clients.
    pub fn publish(&self) {
        let update = self.lock().update();
        self.topology.send_replace(update);
    }

    /// Sets a shard's leader, or removes it if `leader` is 0. Clients are not notified until
    /// [`publish`](Self::publish).
    pub fn elect(&self, shard: u32, leader: u64) {
        if let Some(fake_shard) = self.lock().shards.get_mut(&shard) {
            fake_shard.term += 1;
            fake_shard.leader = leader;
        }
    }

    /// Removes or restores the leader of every shard, and notifies the clients.
    pub fn set_leaderless(&self, leaderless: bool) {
        for (id, fake_shard) in &mut self.lock().shards {
            fake_shard.term += 1;
            fake_shard.leader = if leaderless { 0 } else { initial_leader(*id) };
        }
        self.publish();
    }

    /// Advances the cluster's clock.
    pub fn advance(&self, by: Duration) {
        self.clock.advance(by);
    }

    /// Returns the cluster's current time.
    pub fn now(&self) -> Stamp {
        self.clock.stamp()
    }

    /// Sets the outcomes of the next session frames, in order. Later frames are served normally.
    pub fn script(&self, outcomes: impl IntoIterator<Item = FrameOutcome>) {
        self.lock().script = outcomes.into_iter().collect();
    }

    /// Appends one outcome to the script.
    pub fn script_another(&self, outcome: FrameOutcome) {
        self.lock().script.push_back(outcome);
    }

    /// Draws the outcome of every further frame at random from `seed`. `None` turns this off.
    pub fn chaos(&self, seed: Option<u64>) {
        self.lock().chaos = seed.map(SmallRng::seed_from_u64);
    }

    /// Delays every further response by this duration, on tokio's clock.
    pub fn set_slow(&self, by: Duration) {
        self.lock().slow = by;
    }

    /// Holds every further frame until [`release`](Self::release).
    pub fn hold(&self) {
        self.lock().held.get_or_insert_default();
    }

    /// Serves the held frames in arrival order, and stops holding frames.
    pub fn release(&self) {
        let held = self.lock().held.take().unwrap_or_default();
        for one in held {
            // Ignore send failures: the stream may have closed meanwhile.
            send(&one.answers, self.execute(&one.frame, one.id, one.commands));
        }
    }

    /// Sets or clears the forced result for a policy. Returns `false` if the policy does not exist.
    pub(super) fn force(&self, policy: &str, how: Option<Forced>) -> bool {
        let mut state = self.lock();
        let Some(id) = state.policy(policy).map(|policy| policy.id) else { return false };
        match how {
            Some(how) => state.forced.insert(id, how),
            None => state.forced.remove(&id),
        };
        true
    }

    /// Breaks every stream to the node.
    pub fn cut(&self, node: u64) {
        if let Some(cuts) = self.lock().cuts.get(&node) {
            cuts.send_modify(|cuts| *cuts += 1);
        }
    }

    /// Takes the node down, or brings it back up.
    pub fn set_down(&self, node: u64, down: bool) {
        let mut state = self.lock();
        if down {
            state.down.insert(node)
        } else {
            state.down.remove(&node)
        };
        drop(state);
        if down {
            self.cut(node);
        }
    }

    /// Takes all nodes down, or brings them back up.
    pub fn set_all_down(&self, down: bool) {
        (1..=NODES).for_each(|node| self.set_down(node, down));
    }

    /// Makes the node accept streams but never respond on them.
    pub fn set_hung(&self, node: u64) {
        self.lock().hung.insert(node);
    }

    /// Makes new connections to the node hang, as if it were still starting or partitioned.
    pub fn stall_connections(&self, node: u64) {
        self.lock().stalled.insert(node);
    }

    /// Makes the shard reject every session frame as overloaded.
    pub fn set_overloaded(&self, shard: u32) {
        self.lock().overloaded.insert(shard);
    }

    /// Changes the node's address in the topology, and notifies the clients.
    pub fn set_address(&self, node: u64, address: String) {
        self.lock().addresses.insert(node, address);
        self.publish();
    }

    /// Returns how many of the policy's denials were reported as false positives.
    pub fn false_positives(&self, policy: &str) -> u64 {
        self.lock().false_positives.get(policy).copied().unwrap_or(0)
    }

    /// Sets the reported number of live clients, and notifies the clients.
    pub fn set_live_clients(&self, live_clients: u64) {
        self.lock().live_clients = live_clients;
        self.publish();
    }

    /// Publishes a topology with a new epoch that lists this many nodes.
    pub fn set_members(&self, members: u64) {
        let mut state = self.lock();
        state.members = members;
        state.epoch += 1;
        drop(state);
        self.publish();
    }

    /// Makes the node keep reporting the current topology, as if it were partitioned from the others.
    pub fn set_stale(&self, node: u64) {
        let mut state = self.lock();
        let update = state.update();
        state.stale.insert(node, update);
    }

    /// Changes the cluster ID, as if another cluster had taken over the addresses, and notifies the clients.
    pub fn set_cluster(&self, id: u8) {
        self.lock().cluster_id = id;
        self.publish();
    }

    /// Closes every session of a shard without notifying the clients.
    pub fn expire_sessions(&self, shard: u32) {
        let mut state = self.lock();
        let stamp = state.clock.stamp();
        if let Some(fake_shard) = state.shards.get_mut(&shard) {
            fake_shard.expire_sessions(stamp);
        }
    }

    /// Advances every session of a shard far beyond its client, as if the clients had been restored from an old memory
    /// snapshot.
    pub fn advance_sessions(&self, shard: u32) {
        let mut state = self.lock();
        let stamp = state.clock.stamp();
        if let Some(fake_shard) = state.shards.get_mut(&shard) {
            fake_shard.advance_sessions(stamp);
        }
    }

    /// Returns the number of open sessions across all shards.
    pub fn sessions(&self) -> u64 {
        self.lock().shards.values().map(|fake_shard| fake_shard.shard.usage().sessions).sum()
    }

    /// Returns every frame received so far. Empty unless auditing is on.
    pub fn frames(&self) -> Vec<v1::Frame> {
        self.lock().frames.clone().unwrap_or_default()
    }

    /// Returns the protocol violations found so far. Most are detected only if auditing is on.
    pub fn violations(&self) -> Vec<String> {
        let state = self.lock();
        let audits = state.shards.values().filter_map(|fake_shard| fake_shard.audit.as_ref());
        state.violations.iter().chain(audits.flat_map(|audit| &audit.violations)).cloned().collect()
    }

    /// Returns the answer recorded at the receipt's log position. Requires auditing.
    pub fn decided(&self, receipt: &Receipt) -> Option<Answer> {
        let state = self.lock();
        let audit = state.shards.get(&receipt.shard.0)?.audit.as_ref()?;
        audit.decided.get(&(receipt.index.0, receipt.place)).cloned()
    }

    /// Returns the shard that owns `key`.
    pub fn shard_of(&self, key: &str) -> u32 {
        self.lock().ring.shard_of(RING.hash(key.as_bytes())).0
    }

    /// Returns the decision that a check of cost 1 would get now, without charging. Returns `None` if the policy does
    /// not exist.
    pub fn peek(&self, policy: &str, key: &str) -> Option<Decision> {
        let state = self.lock();
        let (policy, key) = state.fingerprint(policy, key)?;
        let limits = [Limit { policy, key, cost: Cost::ONE }].into_iter().collect();
        let check = Check { limits, peek: true, max_delay: None };
        match state.fake_shard(&key)?.shard.evaluate(state.clock.stamp(), &check) {
            Answer::Decision(decision) => Some(decision),
            _ => None,
        }
    }

    pub(super) fn counters(&self, policy: &str, key: &str) -> KeyCounters {
        let state = self.lock();
        let counters =
            || Some(state.fingerprint(policy, key)?.1).and_then(|key| Some(state.fake_shard(&key)?.counters(&key)));
        counters().unwrap_or_default()
    }
}

/// Returns the initial leader of a shard.
fn initial_leader(shard: u32) -> u64 {
    u64::from(shard.saturating_sub(1)) % NODES + 1
}

impl ClusterState {
    fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.policies.iter().find(|one| one.name == name)
    }

    fn fingerprint(&self, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        let id = self.policy(policy)?.id;
        Some((id, Fingerprint::new(&RING, &TABLE, id, key.as_bytes())))
    }

    fn fake_shard(&self, key: &Fingerprint) -> Option<&FakeShard> {
        self.shards.get(&self.ring.shard_of(key.ring).0)
    }

    fn install(&mut self, mut policies: Vec<Policy>) {
        policies.sort_by_key(|policy| policy.id);
        self.policies = PolicySet { version: PolicyVersion(self.policies.version.0 + 1), policies };
        let install = Command::Install(self.policies.clone());
        let stamp = self.clock.stamp();
        for fake_shard in self.shards.values_mut() {
            fake_shard.apply(stamp, None, vec![(0, install.clone())]);
        }
    }

    fn update(&self) -> v1::TopologyUpdate {
        let address = |id| self.addresses.get(&id).cloned().unwrap_or_else(|| address(id));
        let node = |id| v1::Node { id, address: address(id), ..Default::default() };
        let shard = |(arc, id): &(quorate_core::Arc, ShardId)| {
            let (leader, term) =
                self.shards.get(&id.0).map_or((0, 0), |fake_shard| (fake_shard.leader, fake_shard.term));
            let (first, last) = (arc.start, arc.end_inclusive);
            v1::Shard { id: id.0, first, last, replicas: (1..=NODES).collect(), leader, term, ..Default::default() }
        };
        v1::TopologyUpdate {
            cluster_id: vec![self.cluster_id; 16].into(),
            cluster_name: "fake".into(),
            epoch: self.epoch,
            nodes: (1..=self.members).map(node).collect(),
            shards: self.ring.arcs().iter().map(shard).collect(),
            ring_secret: RING.0.to_vec().into(),
            policies: Some(convert::policy_set_to_wire(&self.policies)),
            live_clients: self.live_clients,
        }
    }

    fn take_report(&mut self, report: &v1::FalsePositiveReport) -> Result<(), ReportError> {
        if let Some(unknown) = report.policies.iter().find(|name| self.policy(name).is_none()) {
            return Err(ReportError::Refused(WireError::new(format!("no policy is named {unknown:?}"))));
        }
        for name in &report.policies {
            *self.false_positives.entry(name.clone()).or_default() += 1;
        }
        Ok(())
    }

    /// Picks the outcome of the next frame. The script applies only to frames that belong to a session.
    fn outcome(&mut self, in_session: bool) -> FrameOutcome {
        if let Some(rng) = &mut self.chaos {
            return FrameOutcome::draw(rng);
        }
        match if in_session { self.script.pop_front() } else { None } {
            Some(outcome) => outcome,
            None if self.slow > Duration::ZERO => FrameOutcome::AnsweredLate(self.slow),
            None => FrameOutcome::Served,
        }
    }

    /// Decodes a frame and records any protocol violations in it. Fails if the frame is malformed or its shard does not
    /// exist.
    fn unpack(&mut self, frame: &v1::Frame) -> Result<(Option<FrameId>, Commands), String> {
        let head = convert::unpack_head(frame).map_err(|problem| problem.to_string())?;
        let hash = |policy, key: &[u8]| Ok::<_, String>(Fingerprint::new(&RING, &TABLE, policy, key));
        let commands = convert::unpack_frame(frame, hash).map_err(|problem| format!("{problem:?}"))?;
        let Some(fake_shard) = self.shards.get_mut(&frame.shard) else {
            return Err(format!("there is no shard {}", frame.shard));
        };
        if let Some(id) = head.frame {
            fake_shard.audit_frame(id, &commands);
        }
        if frame.budget_us == 0 {
            self.violations.push("a frame has no time budget".to_owned());
        }
        if frame.policy_version > self.policies.version.0 {
            self.violations
                .push(format!("a frame names policy version {}, which does not exist yet", frame.policy_version));
        }
        Ok((head.frame, commands))
    }
}

type Responder = mpsc::Sender<Result<v1::FrameAnswer, WireError>>;
type Commands = Vec<(u32, Command)>;

impl Nodes {
    /// Completes immediately, or never if connections to the node are stalled.
    async fn accept_connection(&self, node: u64) {
        let stalled = self.lock().stalled.contains(&node);
        if stalled {
            std::future::pending().await
        }
    }
}

impl Wire for Nodes {
    fn watch(
        &self,
        address: &str,
        client: v1::WatchTopologyRequest,
    ) -> BoxFuture<'static, Result<Incoming<v1::TopologyUpdate>, WireError>> {
        let (nodes, address) = (self.clone(), address.to_owned());
        async move {
            let (node, cut) = nodes.resolve(&address)?;
            nodes.accept_connection(node).await;
            if nodes.lock().hung.contains(&node) {
                return Ok(futures::stream::pending().boxed());
            }
            let is_same_cluster = client.counted_by[..] == [nodes.lock().cluster_id; 16];
            let mut known = is_same_cluster.then_some(client.policy_version);
            let updates = WatchStream::new(nodes.topology.subscribe()).map(move |update| {
                let mut update = nodes.lock().stale.get(&node).cloned().unwrap_or(update);
                // Omit the policies if the client already has this version.
                update.policies.take_if(|set| known.replace(set.version) == Some(set.version));
                Ok(update)
            });
            Ok(updates.take_until(cut).boxed())
        }
        .boxed()
    }

    fn frames(
        &self,
        address: &str,
        cluster: &[u8],
        mut frames: mpsc::Receiver<v1::Frame>,
    ) -> BoxFuture<'static, Result<Incoming<v1::FrameAnswer>, WireError>> {
        let (nodes, address, cluster) = (self.clone(), address.to_owned(), cluster.to_vec());
        async move {
            let (node, cut) = nodes.resolve(&address)?;
            nodes.accept_connection(node).await;
            if cluster != [nodes.lock().cluster_id; 16] {
                return Err(WireError::new("the stream is addressed to a different cluster"));
            }
            let (answers, received) = mpsc::channel(RESPONSE_CAPACITY);
            tokio::spawn(async move {
                let serve = async {
                    let mut tags = HashSet::new();
                    while let Some(frame) = frames.recv().await {
                        if !tags.insert(frame.tag) {
                            nodes.lock().violations.push(format!("tag {} is used twice on a stream", frame.tag));
                            break;
                        }
                        if !nodes.handle_frame(node, frame, &answers) {
                            break;
                        }
                    }
                };
                // As on a real node, delayed executions continue after the stream is cut.
                tokio::select! { biased; () = cut => {}, () = serve => {} }
                drop(answers.try_send(Err(WireError::new("the stream was cut"))));
            });
            Ok(ReceiverStream::new(received).boxed())
        }
        .boxed()
    }

    fn report(&self, address: &str, report: v1::FalsePositiveReport) -> BoxFuture<'static, Result<(), ReportError>> {
        let result = self.resolve(address).map(|_| self.lock().take_report(&report));
        ready(result.map_err(ReportError::from).flatten()).boxed()
    }

    fn at(&self, now: Instant) -> Instant {
        self.clock.at(now)
    }

    fn wall(&self) -> Stamp {
        self.clock.stamp()
    }
}

impl Nodes {
    /// Resolves an address to a running node. Also returns a future that completes when the node's streams are cut.
    fn resolve(&self, address: &str) -> Result<(u64, impl Future<Output = ()> + Send + 'static), WireError> {
        let number = address.strip_prefix("node-").and_then(|rest| rest.strip_suffix(":7600"));
        let node = number.and_then(|number| number.parse().ok()).unwrap_or(0);
        let state = self.lock();
        match state.cuts.get(&node).filter(|_| !state.down.contains(&node)) {
            Some(cuts) => {
                let mut cuts = cuts.subscribe();
                Ok((node, async move { drop(cuts.changed().await) }))
            }
            None => Err(WireError::new("connection refused")),
        }
    }

    /// Handles one frame that arrived at `node`. Returns whether the stream stays open.
    fn handle_frame(&self, node: u64, frame: v1::Frame, answers: &Responder) -> bool {
        let mut state = self.lock();
        if let Some(frames) = &mut state.frames {
            frames.push(frame.clone());
        }
        let (id, commands) = match state.unpack(&frame) {
            Ok(unpacked) => unpacked,
            Err(problem) => {
                state.violations.push(problem);
                return false;
            }
        };
        if state.hung.contains(&node) {
            return true;
        }
        let leader = state.shards.get(&frame.shard).map_or(0, |fake_shard| fake_shard.leader);
        if leader != node {
            let epoch = state.epoch;
            let error = v1::Error { code: ErrorCode::NotLeader.into(), leader, epoch, ..Default::default() };
            return send(answers, vec![failed(&frame, error)]);
        }
        if let Some(held) = &mut state.held {
            held.push(HeldFrame { frame, id, commands, answers: answers.clone() });
            return true;
        }
        let outcome = match id.is_some() && state.overloaded.contains(&frame.shard) {
            true => FrameOutcome::Refused(ErrorCode::Overloaded),
            false => state.outcome(id.is_some()),
        };
        drop(state);
        self.serve(outcome, frame, id, commands, answers)
    }

    /// Executes and answers a frame as `fate` prescribes. Returns whether the stream stays open.
    fn serve(
        &self,
        outcome: FrameOutcome,
        frame: v1::Frame,
        id: Option<FrameId>,
        commands: Commands,
        answers: &Responder,
    ) -> bool {
        let run = |commands: Commands| self.execute(&frame, id, commands);
        let refusal = |code: ErrorCode| {
            let error = v1::Error { code: code.into(), message: format!("scripted {code:?}"), ..Default::default() };
            vec![failed(&frame, error)]
        };
        match outcome {
            FrameOutcome::Served => send(answers, run(commands)),
            FrameOutcome::BrokenBefore => false,
            FrameOutcome::BrokenAfter => {
                run(commands);
                false
            }
            FrameOutcome::Refused(code) => send(answers, refusal(code)),
            FrameOutcome::Denounced(code) => {
                run(commands);
                send(answers, refusal(code))
            }
            FrameOutcome::Delayed(wait) => {
                let (nodes, answers) = (self.clone(), answers.clone());
                tokio::spawn(async move {
                    sleep(wait).await;
                    send(&answers, nodes.execute(&frame, id, commands));
                });
                true
            }
            FrameOutcome::AnsweredLate(wait) => {
                send_later(answers, run(commands), wait);
                true
            }
            FrameOutcome::DeniedLate(wait) => {
                send_later(answers, self.deny_unlogged(&frame, &commands), wait);
                true
            }
            FrameOutcome::Swallowed => {
                run(commands);
                true
            }
            FrameOutcome::Lost => true,
            FrameOutcome::Twice => {
                let first = run(commands.clone());
                send(answers, first) && send(answers, run(commands))
            }
            FrameOutcome::Halves(wait) => {
                let (first, second) = halves(commands);
                let stays_open = first.is_empty() || send(answers, run(first));
                send_later(answers, run(second), wait);
                stays_open
            }
            FrameOutcome::HalfThenBroken => {
                let (first, _) = halves(commands);
                if !first.is_empty() {
                    send(answers, run(first));
                }
                false
            }
        }
    }

    fn execute(&self, frame: &v1::Frame, id: Option<FrameId>, commands: Commands) -> Vec<v1::FrameAnswer> {
        let mut state = self.lock();
        let ClusterState { shards, forced, clock, .. } = &mut *state;
        let Some(fake_shard) = shards.get_mut(&frame.shard) else { return Vec::new() };
        let answers = fake_shard.execute(clock.stamp(), id, commands, forced);
        convert::pack_answers(frame.tag, ShardId(frame.shard), &answers).into_vec()
    }

    fn deny_unlogged(&self, frame: &v1::Frame, commands: &Commands) -> Vec<v1::FrameAnswer> {
        let state = self.lock();
        let Some(fake_shard) = state.shards.get(&frame.shard) else { return Vec::new() };
        let answers = fake_shard.deny_unlogged(state.clock.stamp(), commands);
        convert::pack_answers(frame.tag, ShardId(frame.shard), &answers).into_vec()
    }
}

fn halves(mut commands: Commands) -> (Commands, Commands) {
    let second = commands.split_off(commands.len() / 2);
    (commands, second)
}

fn failed(frame: &v1::Frame, error: v1::Error) -> v1::FrameAnswer {
    v1::FrameAnswer { tag: frame.tag, shard: frame.shard, error: Some(error), ..Default::default() }
}

/// Sends responses on a stream. Returns `false` if the stream is closed or full.
fn send(answers: &Responder, all: Vec<v1::FrameAnswer>) -> bool {
    all.into_iter().all(|answer| answers.try_send(Ok(answer)).is_ok())
}

fn send_later(answers: &Responder, all: Vec<v1::FrameAnswer>, wait: Duration) {
    let answers = answers.clone();
    tokio::spawn(async move {
        sleep(wait).await;
        send(&answers, all);
    });
}

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `FrameOutcome`")]
pub use self::FrameOutcome as Fate;

impl Nodes {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `peek`")]
    pub fn look(&self, policy: &str, key: &str) -> Option<Decision> {
        self.peek(policy, key)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stall_connections`")]
    pub fn set_deaf(&self, node: u64) {
        self.stall_connections(node);
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `advance_sessions`")]
    pub fn outrun_sessions(&self, shard: u32) {
        self.advance_sessions(shard);
    }
}
