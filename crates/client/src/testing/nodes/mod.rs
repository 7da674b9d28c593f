//! Three in-memory nodes behind a transport that can lose, delay and duplicate frames.
//! [`FakeCluster`](super::FakeCluster) is built on them.
//!
//! Each shard is a single state machine, as if replication were instantaneous, and tests can change its leader. The
//! outcome of each frame is scripted or drawn from a seeded generator. With auditing on, the nodes check that the
//! client follows the protocol: a session's sequence number always carries the same commands, a retry gets the original
//! answers, and no tag is reused on a stream.
//!
//! This file has the methods with which tests control and inspect the nodes. `state` holds their shared state, `wire`
//! connects clients to them, `serve` handles each frame, and `unary` passes each other call to `limits` or `admin`.

mod admin;
mod limits;
mod serve;
mod state;
mod unary;
mod wire;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use quorate_core::{Answer, Check, Cost, Decision, Limit, PolicyDef, PolicyDefs, PolicyId, Receipt, Stamp};
use quorate_proto::v1;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::watch;

use self::state::{ClusterState, NODES, initial_leader};
use super::clock::Clock;
use super::fake_shard::{Forced, KeyCounters};
use crate::admin::Admin;
use crate::error::Error;

pub use self::state::address;
pub use super::outcome::FrameOutcome;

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
    /// Whether admin calls through this handle are [direct](Self::direct).
    is_direct: bool,
}

impl Nodes {
    /// Creates three nodes, and assigns shard leaders round-robin.
    pub fn new(setup: Setup) -> Nodes {
        let clock = Clock::new(setup.follows_tokio);
        let state = ClusterState::new(setup.shards, setup.audited, clock.clone());
        let topology = Arc::new(watch::channel(state.update()).0);
        Nodes { topology, state: Arc::new(Mutex::new(state)), clock, is_direct: false }
    }

    fn lock(&self) -> MutexGuard<'_, ClusterState> {
        // Nothing that can panic runs under the lock, so poisoning can be ignored.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the endpoints of all nodes.
    pub fn endpoints() -> impl Iterator<Item = String> {
        (1..=NODES).map(address)
    }

    /// Makes an admin call at once, whatever faults are injected. A listing has one page.
    ///
    /// # Errors
    /// Returns the error of `call`.
    pub fn direct<T>(&self, call: impl AsyncFnOnce(Admin) -> Result<T, Error>) -> Result<T, Error> {
        let admin = Admin::fake(Vec::new(), Nodes { is_direct: true, ..self.clone() });
        call(admin).now_or_never().expect("a direct call never waits")
    }

    /// Replaces the policy set on all shards and notifies the clients. IDs are assigned as in a real cluster: an
    /// existing name keeps its ID, and IDs are never reused.
    pub fn apply_defs(&self, mut policies: Vec<PolicyDef>) {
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
    pub fn policy_defs(&self) -> PolicyDefs {
        self.lock().policies.clone()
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

    /// Sets the outcomes of the next session frames and unary calls, in order. Later ones are served normally.
    pub fn script(&self, outcomes: impl IntoIterator<Item = FrameOutcome>) {
        self.lock().script = outcomes.into_iter().collect();
    }

    /// Appends one outcome to the script.
    pub(crate) fn script_another(&self, outcome: FrameOutcome) {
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

    /// Holds every further frame and call until [`release`](Self::release).
    pub fn hold(&self) {
        self.lock().held.get_or_insert_default();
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

    /// Makes the node answer each frame for the shard with `error`, or not at all, whichever node leads it.
    pub fn set_stuck(&self, node: u64, shard: u32, error: Option<v1::ErrorCode>) {
        self.lock().stuck.push(((node, shard), error));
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

    /// Sets the cluster version in the topology.
    pub fn set_cluster_version(&self, version: u32) {
        let mut state = self.lock();
        state.cluster_version = version;
        state.epoch += 1;
        drop(state);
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
        self.lock().shard_of(key).0
    }

    /// Returns the decision that a check of cost 1 would get now, without charging. Returns `None` if the policy does
    /// not exist.
    pub fn peek(&self, policy: &str, key: &str) -> Option<Decision> {
        let state = self.lock();
        let (policy, key) = state.fingerprint(policy, key)?;
        let limits = [Limit { policy, key, cost: Cost::ONE }].into_iter().collect();
        let check = Check { limits, peek: true, max_delay: None };
        match state.fake_shard(key.ring)?.shard.evaluate(state.clock.stamp(), &check) {
            Answer::Decision(decision) => Some(decision),
            _ => None,
        }
    }

    pub(super) fn counters(&self, policy: &str, key: &str) -> KeyCounters {
        let state = self.lock();
        let counters =
            || Some(state.fingerprint(policy, key)?.1).and_then(|key| Some(state.fake_shard(key.ring)?.counters(&key)));
        counters().unwrap_or_default()
    }
}
