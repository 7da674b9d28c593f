//! The state that all fake nodes share: shards, policies, topology and the active faults.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::Duration;

use quorate_core::{
    Fingerprint, FrameId, HashRange, PolicyDef, PolicyDefs, PolicyId, PolicyVersion, Ring, RingSecret, ShardId,
    TableSecret,
};
use quorate_proto::{convert, v1};
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, watch};
use tonic::Status;

use super::Nodes;
use super::limits::Records;
use crate::testing::clock::Clock;
use crate::testing::fake_shard::{Commands, FakeShard, Forced};
use crate::testing::outcome::FrameOutcome;
use crate::transport::wire::WireError;

pub(super) const RING: RingSecret = RingSecret([3; 16]);
pub(super) const TABLE: TableSecret = TableSecret([4; 16]);
/// The number of nodes in every fake cluster.
pub(super) const NODES: u64 = 3;

/// The sending half of a frame stream's responses.
pub(super) type Responder = mpsc::Sender<Result<v1::FrameAnswer, WireError>>;

/// The text of keys, by their table hashes.
pub(super) type KeyTexts = BTreeMap<u64, Vec<u8>>;

pub(super) struct ClusterState {
    pub(super) shards: BTreeMap<u32, FakeShard>,
    pub(super) ring: Ring,
    pub(super) policies: PolicyDefs,
    pub(super) last_id: PolicyId,
    pub(super) clock: Clock,
    pub(super) down: HashSet<u64>,
    pub(super) hung: HashSet<u64>,
    /// The nodes and shards whose frames are never executed, each with the error that they get, if any.
    pub(super) stuck: Vec<((u64, u32), Option<quorate_proto::v1::ErrorCode>)>,
    pub(super) stalled: HashSet<u64>,
    pub(super) overloaded: HashSet<u32>,
    pub(super) script: VecDeque<FrameOutcome>,
    pub(super) chaos: Option<SmallRng>,
    pub(super) slow: Duration,
    /// The frames and calls received since `Nodes::hold`, or `None` if they are not being held.
    pub(super) held: Option<Vec<Held>>,
    pub(super) records: Records,
    pub(super) forced: BTreeMap<PolicyId, Forced>,
    /// Every frame received, if auditing is on.
    pub(super) frames: Option<Vec<v1::Frame>>,
    pub(super) violations: Vec<String>,
    /// One counter per node. Incrementing it breaks every stream to that node.
    pub(super) cuts: BTreeMap<u64, watch::Sender<u64>>,
    pub(super) cluster_id: u8,
    pub(super) cluster_version: u32,
    pub(super) epoch: u64,
    /// The number of nodes listed in the topology.
    pub(super) members: u64,
    /// The frozen topology that each stale node keeps reporting.
    pub(super) stale: BTreeMap<u64, v1::TopologyUpdate>,
    /// The client count that the nodes report.
    pub(super) live_clients: u64,
    /// The number of reported false positives, by policy name.
    pub(super) false_positives: HashMap<String, u64>,
    /// Real listening addresses that replace the fake ones in the topology.
    pub(super) addresses: BTreeMap<u64, String>,
}

/// Executes and answers a frame or a call that is held until `Nodes::release`.
type Held = Box<dyn FnOnce(&Nodes) + Send>;

/// Returns the fake address of a node.
pub fn address(node: u64) -> String {
    format!("node-{node}:7600")
}

/// Returns the initial leader of a shard.
pub(super) fn initial_leader(shard: u32) -> u64 {
    u64::from(shard.saturating_sub(1)) % NODES + 1
}

impl ClusterState {
    pub(super) fn new(shards: u32, audited: bool, clock: Clock) -> Self {
        let ring = Ring::even(shards.max(1));
        let fake_shard =
            |(range, id): &(HashRange, ShardId)| (id.0, FakeShard::new(*id, *range, initial_leader(id.0), audited));
        ClusterState {
            shards: ring.arcs().iter().map(fake_shard).collect(),
            ring,
            policies: PolicyDefs::default(),
            last_id: PolicyId(0),
            clock,
            down: HashSet::new(),
            hung: HashSet::new(),
            stuck: Vec::new(),
            stalled: HashSet::new(),
            overloaded: HashSet::new(),
            script: VecDeque::new(),
            chaos: None,
            slow: Duration::ZERO,
            held: None,
            records: Records::default(),
            forced: BTreeMap::new(),
            frames: audited.then(Vec::new),
            violations: Vec::new(),
            cuts: (1..=NODES).map(|node| (node, watch::channel(0).0)).collect(),
            cluster_id: 9,
            cluster_version: quorate_core::ShardVersion::NEWEST.get(),
            epoch: 1,
            members: NODES,
            stale: BTreeMap::new(),
            live_clients: 1,
            false_positives: HashMap::new(),
            addresses: BTreeMap::new(),
        }
    }

    pub(super) fn policy(&self, name: &str) -> Option<&PolicyDef> {
        self.policies.named(name)
    }

    pub(super) fn fingerprint(&self, policy: &str, key: &str) -> Option<(PolicyId, Fingerprint)> {
        let id = self.policy(policy)?.id;
        Some((id, Fingerprint::new(&RING, &TABLE, id, key.as_bytes())))
    }

    pub(super) fn fake_shard(&self, ring_hash: u64) -> Option<&FakeShard> {
        self.shards.get(&self.ring.shard_of(ring_hash).0)
    }

    pub(super) fn shard_of(&self, key: &str) -> ShardId {
        self.ring.shard_of(RING.hash(key.as_bytes()))
    }

    /// Returns the shard that owns `key`. Fails if it has no leader.
    pub(super) fn led_shard(&self, key: &str) -> Result<ShardId, Status> {
        self.led(self.shard_of(key))
    }

    /// Returns `shard`. Fails if it has no leader.
    pub(super) fn led(&self, shard: ShardId) -> Result<ShardId, Status> {
        match self.shards.get(&shard.0) {
            Some(fake_shard) if fake_shard.leader != 0 && !self.down.contains(&fake_shard.leader) => Ok(shard),
            _ => Err(Status::unavailable(format!("shard {} has no leader", shard.0))),
        }
    }

    /// Installs `policies` on every shard as the next version of the policy set. The escrow is never opened.
    pub(super) fn install(&mut self, policies: Vec<PolicyDef>) {
        self.policies = PolicyDefs::new(PolicyVersion(self.policies.version().0 + 1), policies);
        let stamp = self.clock.stamp();
        for fake_shard in self.shards.values_mut() {
            fake_shard.install(stamp, &self.policies);
        }
    }

    /// Builds the topology update that the nodes currently report.
    pub(super) fn update(&self) -> v1::TopologyUpdate {
        let address = |id| self.addresses.get(&id).cloned().unwrap_or_else(|| address(id));
        let node = |id| v1::Node { id, address: address(id), ..Default::default() };
        let shard = |(range, id): &(HashRange, ShardId)| {
            let (leader, term) =
                self.shards.get(&id.0).map_or((0, 0), |fake_shard| (fake_shard.leader, fake_shard.term));
            let (first, last) = (range.start, range.end_inclusive);
            v1::Shard { id: id.0, first, last, replicas: (1..=NODES).collect(), leader, term, ..Default::default() }
        };
        v1::TopologyUpdate {
            policy_difference: None,
            cluster_version: self.cluster_version,
            cluster_id: vec![self.cluster_id; 16].into(),
            cluster_name: "fake".into(),
            epoch: self.epoch,
            nodes: (1..=self.members).map(node).collect(),
            shards: self.ring.arcs().iter().map(shard).collect(),
            ring_secret: RING.0.to_vec().into(),
            policies: Some(convert::defs_to_wire(&self.policies)),
            live_clients: self.live_clients,
            policy_clients: Vec::new(),
        }
    }

    pub(super) fn take_report(
        &mut self,
        report: &v1::FalsePositiveReport,
    ) -> Result<v1::FalsePositiveReported, Status> {
        if let Some(unknown) = report.policies.iter().find(|name| self.policy(name).is_none()) {
            return Err(Status::not_found(format!("no policy is named {unknown:?}")));
        }
        for name in &report.policies {
            *self.false_positives.entry(name.clone()).or_default() += 1;
        }
        Ok(v1::FalsePositiveReported {})
    }

    /// Picks the outcome of the next frame. The script applies only to frames that belong to a session.
    pub(super) fn outcome(&mut self, in_session: bool) -> FrameOutcome {
        if let Some(rng) = &mut self.chaos {
            return FrameOutcome::draw(rng);
        }
        match if in_session { self.script.pop_front() } else { None } {
            Some(outcome) => outcome,
            None if self.slow > Duration::ZERO => FrameOutcome::AnsweredLate(self.slow),
            None => FrameOutcome::Served,
        }
    }

    /// Returns the commands of `frame`, and the text of their keys.
    pub(super) fn decode(&self, frame: &v1::Frame) -> Result<(Commands, KeyTexts), String> {
        let mut texts = KeyTexts::new();
        let hash = |policy, text: &[u8]| {
            let key = Fingerprint::new(&RING, &TABLE, policy, text);
            texts.insert(key.table, text.to_vec());
            Ok::<_, String>(key)
        };
        let commands = convert::unpack_commands(frame, hash).map_err(|problem| format!("{problem:?}"))?;
        Ok((convert::limits::with_recorded_keys(commands, &texts, &self.policies), texts))
    }

    /// Decodes a frame and records any protocol violations in it. Fails if the frame is malformed or its shard does not
    /// exist.
    pub(super) fn unpack(&mut self, frame: &v1::Frame) -> Result<(Option<FrameId>, Commands), String> {
        let head = convert::unpack_head(frame).map_err(|problem| problem.to_string())?;
        let (commands, _) = self.decode(frame)?;
        let Some(fake_shard) = self.shards.get_mut(&frame.shard) else {
            return Err(format!("there is no shard {}", frame.shard));
        };
        if let Some(id) = head.frame {
            fake_shard.audit_frame(id, &commands);
        }
        if frame.budget_us == 0 {
            self.violations.push("a frame has no time budget".to_owned());
        }
        if frame.policy_version > self.policies.version().0 {
            self.violations
                .push(format!("a frame names policy version {}, which does not exist yet", frame.policy_version));
        }
        Ok((head.frame, commands))
    }
}
