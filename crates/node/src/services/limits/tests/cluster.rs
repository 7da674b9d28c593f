//! A cluster of real shard state machines in memory, whose messages a test can drop and delay.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use quorate_core::{
    Bounds, CommandList, Fingerprint, GroupId, Index, Micros, NodeId, PolicyChange, PolicyDefs, Shard, ShardCommand,
    ShardEntry, ShardId, ShardVersion, Stamp, Term,
};
use quorate_proto::convert::unpack_commands;
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::{self, keys_call};
use tonic::Status;

use crate::clock::SystemClock;
use crate::control::state::tests::{genesis, put_of};
use crate::control::{ControlAnswer, ControlCommand, ControlState, PutPolicies};
use crate::raft::{Leadership, ProposeError};
use crate::random::SeededRandom;
use crate::services::{Cluster, Ingress, Keys, Limits, correction_id, node_command};
use crate::transport::{CallError, SnapshotOut};

/// The node that takes the calls. It has no replica.
const COORDINATOR: NodeId = NodeId(9);
const POLICIES: &str = r#"policy = [
    { name = "api", algorithm = "sliding_log", limit = 10, window = "366d", max_cost = 20 },
    { name = "plan", algorithm = "sliding_log", limit = 3, window = "366d", caller_limit = true },
    { name = "bucket", algorithm = "token_bucket", capacity = 100, refill = "1/366d" },
    { name = "queue", algorithm = "leaky_bucket", queue = 1, rate = "1/1h" },
    { name = "jobs", algorithm = "concurrency", limit = 1, ttl = "1h" },
    { name = "brief", algorithm = "concurrency", limit = 1, ttl = "3s" },
    { name = "off", algorithm = "sliding_log", limit = 1, window = "1h", mode = "disabled" },
]"#;

/// The fate of one message to a shard.
#[derive(Clone, Copy, Debug)]
pub(super) enum Delivery {
    /// The command is applied after this time.
    After(Duration),
    Unreachable,
    /// The command is applied, and its reply is lost.
    ReplyLost,
}

pub(super) const PROMPT: Delivery = Delivery::After(Duration::ZERO);

type Network = Box<dyn FnMut(ShardId, &v1::NodeCommand) -> Delivery + Send>;

/// Two shards, whose time moves only when a test says so.
pub(super) struct World {
    pub(super) state: Arc<ControlState>,
    shards: Vec<Shard>,
    index: u64,
    now: Stamp,
    /// The amount by which the clock of the node that takes the calls is ahead.
    pub(super) clock_error_us: i64,
    /// Whether the node that takes the calls has lost contact with the control group.
    pub(super) is_stale: bool,
    network: Network,
}

/// A node that holds no replica, so that it forwards every command.
#[derive(Clone)]
pub(super) struct MemoryCluster(Arc<Mutex<World>>);

impl MemoryCluster {
    pub(super) fn new() -> MemoryCluster {
        MemoryCluster::at(ShardVersion::NEWEST)
    }

    /// Returns a cluster whose shards store their records as `version` did.
    pub(super) fn at(version: ShardVersion) -> MemoryCluster {
        let mut state = ControlState::default();
        state.apply(ControlCommand::Genesis(genesis()));
        state.cluster_version = ShardVersion::NEWEST.get();
        state.last_node = COORDINATOR;
        let file = quorate_core::policy::file::parse_file(POLICIES, "policies").unwrap();
        let answer = state.apply(ControlCommand::PutPolicies(put_of(&file.defs)));
        assert!(matches!(answer, ControlAnswer::Policies { .. }), "{answer:?}");
        let (now, change) = (Stamp(1 << 50), PolicyChange::new(&PolicyDefs::default(), state.policy_defs()));
        let mut shards: Vec<Shard> = state.shards.iter().map(|shard| Shard::new(shard.id, shard.arc)).collect();
        for shard in &mut shards {
            shard.apply_log_entry(Term(1), Index(1), &ShardEntry::Upgrade(version), false).unwrap();
            let install = ShardEntry::Policies { stamp: now, change: change.clone() };
            shard.apply_log_entry(Term(1), Index(2), &install, false).unwrap();
        }
        let world = World {
            state: Arc::new(state),
            shards,
            index: 2,
            now,
            clock_error_us: 0,
            is_stale: false,
            network: Box::new(|_, _| PROMPT),
        };
        MemoryCluster(Arc::new(Mutex::new(world)))
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }

    pub(super) fn keys_service(&self) -> Keys<MemoryCluster> {
        Keys::new(Arc::new(self.clone()), Arc::new(Ingress::new(Arc::new(SystemClock))))
    }

    pub(super) fn service(&self) -> Limits<MemoryCluster> {
        Limits::new(self.keys_service(), Arc::new(SeededRandom::new(self.world().index)))
    }

    pub(super) fn set_network(&self, network: impl FnMut(ShardId, &v1::NodeCommand) -> Delivery + Send + 'static) {
        self.world().network = Box::new(network);
    }

    /// Moves the shards' logs on to `index`, which sets the size of the receipts that they store.
    pub(super) fn age(&self, index: u64) {
        self.world().index = index;
    }

    pub(super) fn advance(&self, seconds: i64) {
        let mut world = self.world();
        world.now = world.now.saturating_add(Micros(seconds * 1_000_000));
    }

    pub(super) fn set_bounds(&self, bounds: Bounds) {
        let groups = vec![CommandList::of([ShardCommand::Bounds(bounds)])];
        let stamp = self.world().now;
        self.apply_to_all(&ShardEntry::batch(ShardVersion::FIRST, stamp, groups));
    }

    /// Raises the shards' version.
    pub(super) fn upgrade_shards(&self) {
        self.apply_to_all(&ShardEntry::Upgrade(ShardVersion::NEWEST));
    }

    pub(super) fn remove_policy(&self, name: &str) {
        self.change_policies(PutPolicies { remove: vec![name.to_owned()], ..PutPolicies::default() });
    }

    pub(super) fn apply_policies(&self, file: &str) {
        let put = put_of(&quorate_core::policy::file::parse_file(file, "policies").unwrap().defs);
        self.change_policies(put.by(&quorate_proto::capabilities::Capabilities::current(), ShardVersion::NEWEST.get()));
    }

    fn change_policies(&self, put: PutPolicies) {
        let mut world = self.world();
        let (before, stamp) = (world.state.policy_defs().clone(), world.now);
        let answer = Arc::make_mut(&mut world.state).apply(ControlCommand::PutPolicies(put));
        assert!(matches!(answer, ControlAnswer::Policies { .. }), "{answer:?}");
        let change = PolicyChange::new(&before, world.state.policy_defs());
        drop(world);
        self.apply_to_all(&ShardEntry::Policies { stamp, change });
    }

    fn apply_to_all(&self, entry: &ShardEntry) {
        let World { shards, index, .. } = &mut *self.world();
        *index += 1;
        shards.iter_mut().for_each(|shard| drop(shard.apply_log_entry(Term(1), Index(*index), entry, false).unwrap()));
    }

    /// Turns the cluster into one that is restored from a backup of it.
    pub(super) fn restore(&self) {
        let World { state, shards, .. } = &mut *self.world();
        let mut restored = ControlState::clone(state);
        restored.cluster_id[0] = restored.cluster_id[0].wrapping_add(1);
        for shard in shards {
            shard.rename_corrections(|receipt| (correction_id(state, receipt), correction_id(&restored, receipt)));
        }
        *state = Arc::new(restored);
    }

    /// Saves shard 1, and returns a function that restores a backup with that copy and the other shards' current state.
    pub(super) fn start_backup(&self) -> impl FnOnce() {
        let mut bytes = Vec::new();
        self.world().shards[0].capture().write(&mut bytes).unwrap();
        move || {
            self.world().shards[0] = Shard::restore(&mut &bytes[..]).unwrap();
            self.restore();
        }
    }

    /// Halves shard 1. [`keys`](Self::keys) then returns a key of each half.
    pub(super) fn split(&self) {
        let World { state, shards, index, .. } = &mut *self.world();
        let (state, child) = (Arc::make_mut(state), ShardId(3));
        state.apply(ControlCommand::SplitShard { shard: ShardId(1), child });
        state.apply(ControlCommand::ShardSplit(child));
        let upper = shards[0].split_off(child, state.shards[1].arc.start, Index(*index)).unwrap();
        shards.push(upper);
    }

    /// Replaces each shard by what its snapshot holds.
    pub(super) fn reload(&self) {
        for shard in &mut self.world().shards {
            let mut bytes = Vec::new();
            shard.capture().write(&mut bytes).unwrap();
            let before = std::mem::replace(shard, Shard::restore(&mut &bytes[..]).unwrap());
            assert_eq!(shard.digest(), before.digest());
        }
    }

    pub(super) fn set_unlimited(&self, policy: &str, key: &str) {
        let mut value = quorate_core::Override::new(key);
        value.unlimited = true;
        let policy = self.world().state.policy_defs().named(policy).unwrap().id;
        let key = self.world().fingerprint(policy, key.as_bytes());
        let command = ShardCommand::SetOverride { policy, key, value: value.into(), top_up: false };
        self.apply_to_all(&ShardEntry::batch(ShardVersion::NEWEST, self.now(), [CommandList::of([command])]));
    }

    pub(super) fn add_credits(&self, policy: &str, key: &str, units: u64) {
        let change = quorate_core::CreditChange::add(key, "lot", units);
        let policy = self.world().state.policy_defs().named(policy).unwrap().id;
        let command = ShardCommand::credit(policy, self.world().fingerprint(policy, key.as_bytes()), change);
        self.apply_to_all(&ShardEntry::batch(ShardVersion::NEWEST, self.now(), [CommandList::of([command])]));
    }

    /// Returns the number of entries that both shards have applied.
    pub(super) fn entries(&self) -> u64 {
        self.world().index
    }

    /// Returns the bytes of each shard's records, for keys and for handles.
    pub(super) fn record_bytes(&self) -> Vec<u64> {
        self.world()
            .shards
            .iter()
            .map(|shard| shard.inspect().idempotency_usage())
            .flat_map(|usage| [usage.key_bytes, usage.handle_bytes])
            .collect()
    }

    /// Returns a key of shard 1 and a key of shard 2.
    pub(super) fn keys(&self) -> [String; 2] {
        let state = Arc::clone(&self.world().state);
        [0, 1].map(|shard| {
            let is_owned = |key: &String| state.shards[shard].arc.contains(state.ring_secret().hash(key.as_bytes()));
            (0..).map(|number| format!("key-{number}")).find(is_owned).unwrap()
        })
    }

    /// Returns the totals of a key of shard 1, oldest first.
    pub(super) fn totals(&self, policy: &str, key: &str) -> Vec<u64> {
        let world = self.world();
        let policy = world.state.policy_defs().named(policy).unwrap().id;
        let windows =
            world.shards[0].billing().key_usage(world.now, policy, world.fingerprint(policy, key.as_bytes()), b"");
        windows.unwrap().iter().map(|window| window.used).collect()
    }

    /// Returns the units that a key has used, as its shard sees them.
    pub(super) fn used(&self, policy: &str, key: &str) -> u64 {
        let world = self.world();
        let policy = world.state.policy_defs().named(policy).unwrap().id;
        let key = world.fingerprint(policy, key.as_bytes());
        let shard = world.shards.iter().find(|shard| shard.arc().contains(key.ring)).unwrap();
        let status = shard.inspect().key_status(world.now, policy, key).unwrap();
        status.limit - status.remaining
    }
}

impl World {
    fn fingerprint(&self, policy: quorate_core::PolicyId, key: &[u8]) -> Fingerprint {
        Fingerprint::new(&self.state.ring_secret(), &self.state.table_secret(), policy, key)
    }

    /// Executes a command as the shard's leader does.
    fn apply(&mut self, shard: ShardId, home: Option<u64>, command: &v1::NodeCommand) -> v1::KeysReply {
        let unpacked = match &command.command {
            Some(v1::node_command::Command::Frame(frame)) => {
                let commands =
                    unpack_commands(frame, |policy, key| Ok::<_, ()>(self.fingerprint(policy, key))).unwrap();
                let text = |policy, _| self.state.policy_defs().get(policy)?.record_usage.then_some(&b"key"[..]);
                commands.into_iter().map(|(place, command)| (place, command.named(text))).collect()
            }
            other => node_command::unpack_correction(other.as_ref()).unwrap(),
        };
        self.index += 1;
        let (shard, index) = (&mut self.shards[shard.0 as usize - 1], Index(self.index));
        let record = node_command::Record::of(command, home).unwrap();
        let unpacked = record.wrap(unpacked).unwrap();
        let entry = ShardEntry::batch(shard.version(), self.now, [CommandList::new(None, unpacked)]);
        let results = shard.apply_log_entry(Term(1), index, &entry, true).unwrap().groups.remove(0);
        node_command::reply(shard, command, home, &results)
            .unwrap_or_else(|error| v1::KeysReply { error: Some(error), ..Default::default() })
    }
}

#[tonic::async_trait]
impl Cluster for MemoryCluster {
    fn me(&self) -> Option<NodeId> {
        Some(COORDINATOR)
    }

    fn state(&self) -> Option<Arc<ControlState>> {
        Some(Arc::clone(&self.world().state))
    }

    fn is_up_to_date(&self) -> bool {
        !self.world().is_stale
    }

    fn now(&self) -> Stamp {
        let world = self.world();
        Stamp(world.now.0 + world.clock_error_us)
    }

    fn call(&self, node: NodeId, _: Kind, body: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (cluster, call) = (self.clone(), v1::KeysCall::decode(body).unwrap());
        let (shard, home) = (ShardId(call.shard), call.ring_hash);
        let command = match call.call {
            Some(keys_call::Call::Command(command)) => command,
            Some(keys_call::Call::Frame(frame)) => {
                v1::NodeCommand { command: Some(v1::node_command::Command::Frame(frame)), ..Default::default() }
            }
            Some(keys_call::Call::Time(_)) => {
                let time = Some(v1::ShardTime { stamp_us: self.world().now.0, behind_us: 0 });
                return std::future::ready(Ok(v1::KeysReply { time, ..Default::default() }.encode_to_vec().into()))
                    .boxed();
            }
            _ => unreachable!(),
        };
        let delivery = (self.world().network)(shard, &command);
        async move {
            match delivery {
                Delivery::Unreachable => Err(CallError::Unreachable { node, problem: "refused".into() }),
                Delivery::ReplyLost => {
                    cluster.world().apply(shard, home, &command);
                    Err(CallError::Lost { node, problem: "the stream broke".into() })
                }
                Delivery::After(delay) => {
                    tokio::time::sleep(delay).await;
                    let reply = cluster.world().apply(shard, home, &command);
                    Ok(reply.encode_to_vec().into())
                }
            }
        }
        .boxed()
    }

    fn leadership(&self) -> Leadership {
        unreachable!()
    }

    async fn propose(&self, _: ControlCommand) -> Result<ControlAnswer, ProposeError> {
        unreachable!()
    }

    fn snapshot(&self, _: NodeId, _: GroupId, _: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>> {
        unreachable!()
    }

    fn status(&self) -> v1::NodeStatus {
        unreachable!()
    }

    fn record_clients(&self, _: u64, _: Vec<v1::ClientGroup>) {}

    async fn go_over(&self, _: ShardId, _: &[NodeId]) -> Result<bool, String> {
        unreachable!()
    }

    async fn hand_over_to(&self, _: GroupId, _: NodeId) -> Result<(), String> {
        unreachable!()
    }

    fn turn(&self) -> &crate::services::admin::Turn {
        unreachable!()
    }

    fn say_it_stops(&self, _: bool) {}

    fn drain(&self) {}

    async fn found(&self, _: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status> {
        unreachable!()
    }
}
