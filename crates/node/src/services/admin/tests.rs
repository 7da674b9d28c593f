//! Tests of the admin service against a fake three-node cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use admin_server::Admin as _;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt as _, TryStreamExt as _};
use prost::Message;
use quorate_core::{
    AlgorithmDef, GroupId, HashRange, Index, Micros, NodeId, PolicyDef, Portion, Rate, ShardId, Stamp, Term,
};
use quorate_proto::capabilities::{CURRENT, HEADER, WITHOUT_OPTIONS};
use quorate_proto::convert::def_to_wire;
use quorate_proto::v1::peer_request::Kind;
use tokio::sync::watch;
use tonic::Code;

use super::*;
use crate::clock::{ManualClock, Wall};
use crate::control::{COMMANDS_VERSION, ControlAnswer, ControlCommand, Genesis, NodeInfo, ShardInfo};
use crate::raft::types::SnapshotMeta;
use crate::raft::{Leadership, ProposeError};
use crate::server::connections::Caller;
use crate::services::peer_calls;
use crate::transport::{CallError, SnapshotOut};

const ME: NodeId = NodeId(1);
pub(super) const LEADER: NodeId = NodeId(2);

/// A fake cluster with nodes 1 to 3. Node 1 leads shard 1 and node 3 leads shard 2. All nodes share one control state.
pub(in crate::services) struct FakeCluster {
    initialized: bool,
    me: Option<NodeId>,
    pub(in crate::services) state: Mutex<ControlState>,
    pub(super) leadership: watch::Sender<Leadership>,
    /// Overrides of the policy version that a shard reports. Other shards report the control state's version.
    pinned_versions: Mutex<BTreeMap<u32, u64>>,
    unreachable: Mutex<Vec<NodeId>>,
    /// Nodes that accept calls but never respond.
    pub(super) silent: Mutex<Vec<NodeId>>,
    /// Nodes whose disks hang, so that snapshot requests to them never complete.
    hung: Mutex<Vec<NodeId>>,
    /// Snapshots that have been requested. The first request finds none, and later ones succeed.
    requested_snapshots: Mutex<BTreeSet<(NodeId, GroupId)>>,
    /// The number of upcoming commands that take effect but whose responses are lost.
    pub(super) responses_to_lose: Mutex<usize>,
    /// The last audit entry that other nodes report to have applied.
    pub(super) others_last_audit_entry: Mutex<u64>,
    stops: AtomicBool,
    turn: Turn,
    proposed: Mutex<usize>,
}

fn led_by(leader: Option<NodeId>) -> Leadership {
    Leadership { term: Term(1), leader, is_self: leader == Some(ME) }
}

pub(in crate::services) fn fake_cluster(leader: Option<NodeId>) -> Arc<FakeCluster> {
    let node = |id| NodeInfo::new(NodeId(id), format!("node-{id}:7600"), String::new());
    let half = u64::MAX / 2;
    let shard = |id, start, end_inclusive| {
        ShardInfo::new(ShardId(id), HashRange { start, end_inclusive }, (1..=3).map(NodeId).collect())
    };
    let mut state = ControlState::default();
    state.apply(ControlCommand::Genesis(Genesis {
        version: COMMANDS_VERSION,
        cluster_id: [5; 16],
        name: "quorate".into(),
        nodes: (1..=3).map(node).collect(),
        shards: vec![shard(1, 0, half), shard(2, half + 1, u64::MAX)],
        ring_secret: [1; 16],
        table_secret: [2; 16],
        replicas: 3,
    }));
    Arc::new(FakeCluster {
        initialized: true,
        me: Some(ME),
        state: Mutex::new(state),
        leadership: watch::Sender::new(led_by(leader)),
        pinned_versions: Mutex::default(),
        unreachable: Mutex::default(),
        silent: Mutex::default(),
        hung: Mutex::default(),
        requested_snapshots: Mutex::default(),
        responses_to_lose: Mutex::default(),
        others_last_audit_entry: Mutex::default(),
        stops: AtomicBool::default(),
        turn: Turn::default(),
        proposed: Mutex::default(),
    })
}

impl FakeCluster {
    fn status_of(&self, node: NodeId) -> v1::NodeStatus {
        let version = self.state.lock().unwrap().policy_defs().version().0;
        let pinned_versions = self.pinned_versions.lock().unwrap();
        let replica = |(shard, leader)| v1::ReplicaStatus {
            shard,
            leader,
            term: 4,
            policy_version: pinned_versions.get(&shard).copied().unwrap_or(version),
            voters: vec![v1::VoterSet { nodes: vec![1, 2, 3] }],
            ..v1::ReplicaStatus::default()
        };
        let replicas = [(0, 2), (1, 1), (2, 3)].map(replica).to_vec();
        let last_audit_entry = *self.others_last_audit_entry.lock().unwrap();
        let stops = node == ME && self.stops.load(Ordering::Relaxed);
        v1::NodeStatus {
            id: node.0,
            version: "0.7.0".into(),
            commands_version: COMMANDS_VERSION,
            cluster_version: self.state.lock().unwrap().cluster_version,
            replicas,
            stops,
            security: (last_audit_entry > 0).then(|| v1::SecurityStatus { last_audit_entry, ..Default::default() }),
            ..v1::NodeStatus::default()
        }
    }

    fn apply(&self, command: ControlCommand) -> ControlAnswer {
        *self.proposed.lock().unwrap() += 1;
        self.state.lock().unwrap().apply(command)
    }

    fn unless_lost(&self, node: NodeId) -> Result<(), CallError> {
        let mut responses_to_lose = self.responses_to_lose.lock().unwrap();
        if *responses_to_lose == 0 {
            return Ok(());
        }
        *responses_to_lose -= 1;
        Err(CallError::Lost { node, problem: "the stream broke".into() })
    }

    fn answer(&self, node: NodeId, kind: Kind, body: &Bytes) -> Result<Bytes, CallError> {
        if self.unreachable.lock().unwrap().contains(&node) {
            return Err(CallError::Unreachable { node, problem: "connection refused".into() });
        }
        match kind {
            Kind::Status => Ok(self.status_of(node).encode_to_vec().into()),
            Kind::Control if node == LEADER => {
                let answer = Ok(self.apply(ControlCommand::decode(body, COMMANDS_VERSION).unwrap()));
                self.unless_lost(node)?;
                Ok(replies::reply_to_wire(answer).encode_to_vec().into())
            }
            Kind::Control => {
                let refused = Err(ProposeError::NotLeader { leader: Some(LEADER) });
                Ok(replies::reply_to_wire(refused).encode_to_vec().into())
            }
            Kind::Relay => {
                let call = v1::RelayedCall::decode(body.clone()).unwrap();
                let answer = self.answer(NodeId(call.to), call.kind(), &call.body);
                let body = answer.map_err(|error| CallError::Remote { node, problem: error.into_problem() })?;
                Ok(v1::PeerResponse { body, ..Default::default() }.encode_to_vec().into())
            }
            Kind::Clock => Ok(Bytes::new()),
            Kind::Drain => self.unless_lost(node).map(|()| Bytes::new()),
            _ => Err(CallError::Remote { node, problem: "not implemented by the fake".into() }),
        }
    }
}

#[tonic::async_trait]
impl Cluster for FakeCluster {
    fn me(&self) -> Option<NodeId> {
        self.me
    }

    fn state(&self) -> Option<Arc<ControlState>> {
        self.initialized.then(|| Arc::new(self.state.lock().unwrap().clone()))
    }

    fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    async fn propose(&self, command: ControlCommand) -> Result<ControlAnswer, ProposeError> {
        match *self.leadership.borrow() {
            Leadership { is_self: true, .. } => Ok(self.apply(command)),
            Leadership { leader, .. } => Err(ProposeError::NotLeader { leader }),
        }
    }

    fn call(&self, node: NodeId, kind: Kind, body: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        if self.silent.lock().unwrap().contains(&node) {
            return std::future::pending().boxed();
        }
        std::future::ready(self.answer(node, kind, &body)).boxed()
    }

    fn snapshot(
        &self,
        node: NodeId,
        group: GroupId,
        _: Index,
    ) -> BoxFuture<'static, Result<Option<SnapshotOut>, CallError>> {
        if self.hung.lock().unwrap().contains(&node) {
            return std::future::pending().boxed();
        }
        let is_there = !self.requested_snapshots.lock().unwrap().insert((node, group));
        let meta = crate::raft::messages::Message::encode(&SnapshotMeta::default());
        let blocks = futures::stream::empty().boxed();
        let snapshot = SnapshotOut { group, vote: Bytes::new(), meta, length: 0, blocks };
        std::future::ready(Ok(is_there.then_some(snapshot))).boxed()
    }

    fn status(&self) -> v1::NodeStatus {
        self.status_of(ME)
    }

    fn now(&self) -> Stamp {
        Stamp(77)
    }

    async fn go_over(&self, _: ShardId, _: &[NodeId]) -> Result<bool, String> {
        Err("not implemented by the fake".into())
    }

    async fn hand_over_to(&self, _: GroupId, _: NodeId) -> Result<(), String> {
        Err("not implemented by the fake".into())
    }

    fn record_clients(&self, _: u64, _: Vec<v1::ClientGroup>) {}

    fn turn(&self) -> &Turn {
        &self.turn
    }

    fn say_it_stops(&self, stops: bool) {
        self.stops.store(stops, Ordering::Relaxed);
    }

    fn drain(&self) {}

    async fn found(&self, _: v1::ClusterInitRequest) -> Result<v1::ClusterInitResponse, Status> {
        Err(Status::unimplemented("not implemented by the fake"))
    }
}

/// Returns a command that adds node 4 in the joining state.
fn joining() -> ControlCommand {
    ControlCommand::AddNode { address: "node-4:7600".into(), zone: String::new() }
}

pub(super) fn window(name: &str, limit: u64) -> v1::Policy {
    def_to_wire(&PolicyDef::new(name, AlgorithmDef::FixedWindow { limit, window: Micros(1_000_000) }))
}

fn apply_request(policies: Vec<v1::Policy>) -> v1::PolicyApplyRequest {
    v1::PolicyApplyRequest { policies, ..v1::PolicyApplyRequest::default() }
}

async fn apply(cluster: &Arc<FakeCluster>, request: v1::PolicyApplyRequest) -> Result<v1::PolicyApplyResponse, Status> {
    Admin::new(Arc::clone(cluster)).policy_apply(Request::new(request)).await.map(Response::into_inner)
}

async fn remove(cluster: &Arc<FakeCluster>, names: &[&str]) -> Result<v1::PolicyApplyResponse, Status> {
    let names = names.iter().map(|&name| name.to_owned()).collect();
    let request = v1::PolicyRemoveRequest { names, expected_version: 0, discard_credits: false };
    Admin::new(Arc::clone(cluster)).policy_remove(Request::new(request)).await.map(Response::into_inner)
}

#[tokio::test(start_paused = true)]
async fn read_is_labeled_stale_unless_the_leader_confirms_it() {
    use quorate_proto::trailers::STALE;
    for (leader, is_silent, is_stale) in
        [(Some(ME), false, false), (Some(LEADER), false, false), (Some(LEADER), true, true), (None, false, true)]
    {
        let cluster = fake_cluster(leader);
        cluster.silent.lock().unwrap().extend(is_silent.then_some(LEADER));
        let admin = Admin::new(cluster);
        let list = admin.policy_list(Request::new(v1::PolicyListRequest::default())).await.unwrap();
        let missing = admin.policy_get(Request::new(v1::PolicyGetRequest { name: "a".into() })).await.unwrap_err();
        let dry_run = v1::PolicyApplyRequest { dry_run: true, ..apply_request(vec![window("a", 1)]) };
        let diff = admin.policy_apply(Request::new(dry_run)).await.unwrap();
        assert_eq!(missing.code(), Code::NotFound);
        let labels = [list.metadata(), missing.metadata(), diff.metadata()].map(|it| it.contains_key(STALE));
        assert_eq!(labels, [is_stale; 3], "{leader:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn policies_are_applied_with_a_local_or_remote_control_leader() {
    for leader in [ME, LEADER] {
        let cluster = fake_cluster(Some(leader));
        let done = apply(&cluster, apply_request(vec![window("a", 1), window("b", 2)])).await.unwrap();
        assert_eq!((done.version, done.changes.len(), done.warnings.len()), (1, 2, 0));
        let mut changed = window("a", 1);
        let refill = Some(v1::Rate { units: 1, period_us: 1_000_000 });
        changed.algorithm = Some(v1::policy::Algorithm::TokenBucket(v1::TokenBucket { capacity: 5, refill }));
        let done = apply(&cluster, apply_request(vec![window("b", 2), changed])).await.unwrap();
        assert_eq!(done.version, 2);
        assert_eq!(done.changes.iter().map(|change| change.kind).collect::<Vec<_>>(), [0, 2]);
        assert!(done.warnings[0].contains("all of its keys are reset"), "{:?}", done.warnings);
        assert_eq!(remove(&cluster, &["a"]).await.unwrap().version, 3);
    }
}

#[tokio::test(start_paused = true)]
async fn all_invalid_policies_are_reported_and_nothing_is_applied() {
    let cluster = fake_cluster(Some(ME));
    let nameless = window("", 1);
    let algorithmless = v1::Policy { name: "x".into(), ..v1::Policy::default() };
    let slow =
        PolicyDef::new("slow", AlgorithmDef::TokenBucket { capacity: 1, refill: Rate { units: 0, period: Micros(5) } });
    let refused =
        apply(&cluster, apply_request(vec![window("good", 1), nameless, algorithmless, def_to_wire(&slow)])).await;
    let status = refused.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    for text in ["policies[1]", "policies[2]", "algorithm: missing", "policies[3]", "nothing was applied"] {
        assert!(status.message().contains(text), "{text}: {status:?}");
    }
    assert_eq!(*cluster.proposed.lock().unwrap(), 0);
    let many = apply(&cluster, apply_request(vec![window("", 1); 50])).await.unwrap_err();
    assert!(many.message().contains("and 30 more"), "{many:?}");
    let none = apply(&cluster, apply_request(vec![])).await.unwrap_err();
    assert_eq!(none.code(), Code::InvalidArgument);
    let too_many = apply(&cluster, apply_request(vec![window("a", 1); 4097])).await.unwrap_err();
    assert!(too_many.message().contains("at most 4096"), "{too_many:?}");
}

#[tokio::test(start_paused = true)]
async fn dry_run_changes_nothing() {
    let cluster = fake_cluster(Some(ME));
    let request = v1::PolicyApplyRequest { dry_run: true, ..apply_request(vec![window("a", 1)]) };
    let preview = apply(&cluster, request).await.unwrap();
    assert_eq!((preview.version, preview.changes[0].kind), (0, 1));
    assert_eq!(*cluster.proposed.lock().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn refusals_keep_their_status_code_when_forwarded() {
    for leader in [ME, LEADER] {
        let cluster = fake_cluster(Some(leader));
        let request = v1::PolicyApplyRequest { expected_version: 9, ..apply_request(vec![window("a", 1)]) };
        assert_eq!(apply(&cluster, request).await.unwrap_err().code(), Code::Aborted);
        assert_eq!(remove(&cluster, &["nobody"]).await.unwrap_err().code(), Code::NotFound);
        assert_eq!(remove(&cluster, &[]).await.unwrap_err().code(), Code::InvalidArgument);
    }
}

#[tokio::test(start_paused = true)]
async fn apply_waits_for_all_shards_or_names_the_lagging_ones() {
    let cluster = fake_cluster(Some(ME));
    cluster.pinned_versions.lock().unwrap().extend([(1, 0), (2, 0)]);
    let waiting = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move { apply(&cluster, apply_request(vec![window("a", 1)])).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    cluster.pinned_versions.lock().unwrap().clear();
    assert_eq!(waiting.await.unwrap().unwrap().version, 1);

    cluster.pinned_versions.lock().unwrap().insert(2, 1);
    cluster.unreachable.lock().unwrap().push(LEADER);
    let status = apply(&cluster, apply_request(vec![window("b", 1)])).await.unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
    assert!(status.message().contains("not enforce them yet: s2 (unreachable: n2)"), "{status:?}");
    assert!(status.metadata().contains_key(quorate_proto::AGREED), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn only_idempotent_commands_are_retried_after_a_lost_response() {
    let cluster = fake_cluster(Some(LEADER));
    *cluster.responses_to_lose.lock().unwrap() = 1;
    assert_eq!(apply(&cluster, apply_request(vec![window("a", 1)])).await.unwrap().version, 1);
    assert_eq!(*cluster.proposed.lock().unwrap(), 2);
    *cluster.responses_to_lose.lock().unwrap() = 1;
    let status = remove(&cluster, &["a"]).await.unwrap_err();
    assert_eq!(status.code(), Code::Unknown);
    assert_eq!(*cluster.proposed.lock().unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn lost_response_is_reported_as_an_unknown_outcome() {
    let cluster = fake_cluster(Some(LEADER));
    *cluster.responses_to_lose.lock().unwrap() = 1;
    let waiting = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move { apply(&cluster, apply_request(vec![window("a", 1)])).await }
    });
    // By now the first attempt's response is lost. Remove the leader, so that no retry can be sent.
    tokio::time::sleep(caps::ADMIN_RETRY_DELAY / 2).await;
    cluster.leadership.send_replace(led_by(None));
    assert_eq!(waiting.await.unwrap().unwrap_err().code(), Code::Unknown);
    assert_eq!(*cluster.proposed.lock().unwrap(), 1);

    let admin = Admin::new(Arc::clone(&cluster));
    *cluster.responses_to_lose.lock().unwrap() = 1;
    let request = v1::NodeDrainRequest { node: LEADER.0, force: false };
    let status = admin.node_drain(Request::new(request)).await.unwrap_err();
    assert_eq!(status.code(), Code::Unknown);

    // The first attempt removes the node, so the retry is refused because the node does not exist.
    cluster.state.lock().unwrap().apply(joining());
    cluster.leadership.send_replace(led_by(Some(LEADER)));
    *cluster.responses_to_lose.lock().unwrap() = 1;
    let request = v1::NodeRemoveRequest { node: 4, heir: 0, undo: false };
    let status = admin.node_remove(Request::new(request)).await.unwrap_err();
    assert_eq!(status.code(), Code::Unknown);
    assert!(status.message().contains("the cluster has no n4"), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn replica_moves_only_to_a_reachable_node_and_can_move_back() {
    let cluster = fake_cluster(Some(ME));
    for command in [joining(), ControlCommand::NodeArrived(NodeId(4))] {
        cluster.state.lock().unwrap().apply(command);
    }
    let admin = Admin::new(Arc::clone(&cluster));
    let move_replica = async |from, to| {
        let request = v1::ShardMoveRequest { shard: 1, from, to };
        admin.shard_move(Request::new(request)).await.map(drop).map_err(|status| status.code())
    };
    cluster.unreachable.lock().unwrap().push(NodeId(4));
    assert_eq!(move_replica(1, 4).await, Err(Code::FailedPrecondition));
    assert_eq!(*cluster.proposed.lock().unwrap(), 0);

    cluster.unreachable.lock().unwrap().clear();
    assert_eq!(move_replica(1, 4).await, Ok(()));
    // The target node dies before the move completes.
    cluster.unreachable.lock().unwrap().push(NodeId(4));
    assert_eq!(
        move_replica(2, 4).await,
        Err(Code::FailedPrecondition),
        "a second move must be rejected while the shard is moving"
    );
    assert_eq!(move_replica(4, 1).await, Ok(()));
    let shard = cluster.state.lock().unwrap().shard(ShardId(1)).cloned().unwrap();
    assert_eq!((shard.replicas, shard.leaving), ([1, 2, 3].map(NodeId).to_vec(), vec![NodeId(4)]));
}

/// The status codes must match the documentation of `quorate_client::admin`.
#[tokio::test(start_paused = true)]
async fn unknown_shards_and_nodes_get_the_documented_status_codes() {
    let admin = Admin::new(fake_cluster(Some(ME)));
    let moves = [(9, 1, 4, Code::NotFound), (1, 9, 4, Code::InvalidArgument), (1, 1, 9, Code::FailedPrecondition)];
    for (shard, from, to, code) in moves {
        let request = v1::ShardMoveRequest { shard, from, to };
        assert_eq!(admin.shard_move(Request::new(request)).await.unwrap_err().code(), code, "{request:?}");
    }
    for (shard, to, code) in [(9, 1, Code::NotFound), (1, 9, Code::InvalidArgument)] {
        let request = v1::LeaderTransferRequest { shard, to };
        assert_eq!(admin.leader_transfer(Request::new(request)).await.unwrap_err().code(), code, "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_drain_withdraws_the_stopping_flag() {
    let cluster = fake_cluster(Some(ME));
    cluster.silent.lock().unwrap().push(LEADER);
    let asked = tokio::time::timeout(Duration::from_millis(100), drain::stop(&*cluster, false)).await;
    assert!(asked.is_err(), "the drain should still be waiting for the silent node's status");
    assert!(!cluster.status().stops);
}

#[tokio::test(start_paused = true)]
async fn apply_fails_without_a_control_leader_and_succeeds_once_there_is_one() {
    let cluster = fake_cluster(None);
    let status = apply(&cluster, apply_request(vec![window("a", 1)])).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    cluster.leadership.send_replace(led_by(Some(NodeId(3))));
    let waiting = tokio::spawn({
        let cluster = Arc::clone(&cluster);
        async move { apply(&cluster, apply_request(vec![window("a", 1)])).await }
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!waiting.is_finished());
    cluster.leadership.send_replace(led_by(Some(LEADER)));
    assert_eq!(waiting.await.unwrap().unwrap().version, 1);
}

#[tokio::test(start_paused = true)]
async fn short_client_timeout_still_gets_a_specific_error() {
    let admin = Admin::new(fake_cluster(None));
    let mut request = Request::new(apply_request(vec![window("a", 1)]));
    request.set_timeout(Duration::from_secs(2));
    let answer = tokio::time::timeout(Duration::from_secs(2), admin.policy_apply(request)).await;
    let status = answer.expect("the node should respond before the client's timeout").unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("no leader is known to this node"), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn policies_can_be_listed_and_fetched_by_name() {
    let cluster = fake_cluster(Some(ME));
    apply(&cluster, apply_request(vec![window("a", 1)])).await.unwrap();
    let admin = Admin::new(cluster);
    let list =
        admin.policy_list(Request::new(v1::PolicyListRequest::default())).await.unwrap().into_inner().policies.unwrap();
    assert_eq!((list.version, list.policies.len()), (1, 1));
    let get = |name: &str| admin.policy_get(Request::new(v1::PolicyGetRequest { name: name.to_owned() }));
    assert_eq!(get("a").await.unwrap().into_inner().policy.unwrap().id, 1);
    assert_eq!(get("b").await.unwrap_err().code(), Code::NotFound);
}

/// Returns `window("a", 5)` with an escrow, as the cluster's first policy.
fn escrowed() -> v1::Policy {
    let mut policy = PolicyDef::new("a", AlgorithmDef::FixedWindow { limit: 5, window: Micros(1_000_000) });
    policy.escrow = Some(Portion::Units(2));
    v1::Policy { id: 1, ..def_to_wire(&policy) }
}

fn announcing<T>(capabilities: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(HEADER, capabilities.parse().unwrap());
    request
}

#[tokio::test(start_paused = true)]
async fn only_callers_with_the_capability_see_and_replace_an_escrow() {
    let admin = Admin::new(fake_cluster(Some(LEADER)));
    let without_options = format!("{CURRENT},{WITHOUT_OPTIONS}");
    let apply = |caller, policy| admin.policy_apply(announcing(caller, apply_request(vec![policy])));
    apply(CURRENT, escrowed()).await.unwrap();
    let plain = v1::Policy { id: 1, ..window("a", 5) };
    for old in ["", &without_options] {
        let dry_run = v1::PolicyApplyRequest { dry_run: true, ..apply_request(vec![plain.clone()]) };
        for refused in [admin.policy_apply(announcing(old, dry_run)).await, apply(old, plain.clone()).await] {
            let refused = refused.unwrap_err();
            assert!(refused.code() == Code::Aborted && refused.message().contains("\"a\" uses escrow"), "{refused:?}");
        }
        apply(old, window("b", 1)).await.unwrap();
    }
    for (caller, seen) in [("", &plain), (CURRENT, &escrowed())] {
        let got = admin.policy_get(announcing(caller, v1::PolicyGetRequest { name: "a".into() })).await.unwrap();
        let list = admin.policy_list(announcing(caller, v1::PolicyListRequest::default())).await.unwrap();
        assert_eq!([&got.into_inner().policy.unwrap(), &list.into_inner().policies.unwrap().policies[0]], [seen; 2]);
    }
    assert_eq!(apply(CURRENT, plain.clone()).await.unwrap().into_inner().before, [escrowed()]);
    apply("", window("a", 6)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn changes_return_the_previous_policies_and_are_logged() {
    let cluster = fake_cluster(Some(LEADER));
    apply(&cluster, apply_request(vec![window("a", 1), window("b", 2)])).await.unwrap();
    let done = apply(&cluster, apply_request(vec![window("a", 5), window("b", 2)])).await.unwrap();
    assert_eq!(done.before, [v1::Policy { id: 1, ..window("a", 1) }]);
    remove(&cluster, &["b"]).await.unwrap();
    let log = Admin::new(cluster).policy_log(Request::new(v1::PolicyLogRequest {})).await.unwrap().into_inner();
    let record = |version| v1::PolicyRecord { version, at_us: 77, ..v1::PolicyRecord::default() };
    assert_eq!(
        log.records,
        [
            v1::PolicyRecord { added: vec!["a".into(), "b".into()], ..record(1) },
            v1::PolicyRecord { changed: vec!["a".into()], ..record(2) },
            v1::PolicyRecord { removed: vec!["b".into()], ..record(3) },
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn status_names_unreachable_nodes() {
    let cluster = fake_cluster(Some(ME));
    cluster.unreachable.lock().unwrap().push(NodeId(3));
    let admin = Admin::new(cluster);
    let status = admin.cluster_status(Request::new(v1::ClusterStatusRequest {})).await.unwrap().into_inner();
    let reached: Vec<_> = status.nodes.iter().map(|node| (node.id, node.reachable, node.leads)).collect();
    assert_eq!(reached, [(1, true, 1), (2, true, 0), (3, false, 1)]);
    assert!(status.nodes[2].problem.contains("connection refused"));
    assert_eq!(status.nodes[2].address, "node-3:7600");
    let shards: Vec<_> = status.shards.iter().map(|shard| (shard.id, shard.leader, shard.replicas.len())).collect();
    assert_eq!(shards, [(1, 1, 3), (2, 3, 3)]);
    let control = status.control.unwrap();
    assert_eq!((control.leader, control.replicas.len()), (2, 3));
    for replicas in status.shards.iter().map(|shard| &shard.replicas).chain([&control.replicas]) {
        let silent: Vec<_> =
            replicas.iter().filter(|replica| !replica.problem.is_empty()).map(|replica| replica.node).collect();
        assert_eq!(silent, [3], "{replicas:?}");
        assert_eq!(replicas[2].problem, "node is unreachable");
    }
}

#[tokio::test(start_paused = true)]
async fn status_reports_no_leader_without_a_quorum() {
    let cluster = fake_cluster(Some(ME));
    cluster.unreachable.lock().unwrap().extend([NodeId(2), NodeId(3)]);
    let status = Admin::new(cluster).cluster_status(Request::new(v1::ClusterStatusRequest {})).await.unwrap();
    let status = status.into_inner();
    let leaders: Vec<_> = status.shards.iter().map(|shard| shard.leader).collect();
    assert_eq!(leaders, [0, 0]);
    assert!(status.nodes.iter().all(|node| node.leads == 0));
}

#[tokio::test(start_paused = true)]
async fn status_names_replicas_that_are_not_running() {
    let cluster = fake_cluster(Some(ME));
    cluster.state.lock().unwrap().shards[1].id = ShardId(7);
    let admin = Admin::new(cluster);
    let status = admin.cluster_status(Request::new(v1::ClusterStatusRequest {})).await.unwrap().into_inner();
    assert!(status.shards[0].replicas.iter().all(|replica| replica.problem.is_empty()));
    let missing = &status.shards[1].replicas;
    assert_eq!((status.shards[1].leader, missing.len()), (0, 3));
    assert!(missing.iter().all(|replica| replica.problem == "replica is not running on its node"), "{missing:?}");
}

#[tokio::test(start_paused = true)]
async fn node_without_cluster_state_rejects_policy_calls_but_reports_its_status() {
    for (me, code) in [(None, Code::FailedPrecondition), (Some(ME), Code::Unavailable)] {
        let uninitialized = FakeCluster { initialized: false, me, ..Arc::into_inner(fake_cluster(None)).unwrap() };
        let admin = Admin::new(Arc::new(uninitialized));
        assert_eq!(admin.policy_list(Request::new(v1::PolicyListRequest::default())).await.unwrap_err().code(), code);
        let status = admin.cluster_status(Request::new(v1::ClusterStatusRequest {})).await.unwrap().into_inner();
        assert!(status.cluster_id.is_empty() && status.nodes[0].reachable);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_backups_are_limited_per_address_and_in_total() {
    let admin = Admin::new(fake_cluster(Some(ME)));
    let save = async |from: &str| {
        let mut request = Request::new(v1::SnapshotSaveRequest {});
        request.extensions_mut().insert(Caller { address: from.parse().unwrap(), ..Caller::for_test(false, None) });
        admin.snapshot_save(request).await.map(Response::into_inner)
    };
    let first = save("192.0.2.1").await.unwrap();
    let refused = save("192.0.2.1").await.err().unwrap();
    assert!(refused.code() == Code::Unavailable && refused.message().contains("ask another node"), "{refused:?}");
    let _second = save("192.0.2.2").await.unwrap();
    assert!(save("192.0.2.3").await.is_err());
    drop(first);
    assert!(save("192.0.2.1").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn backup_succeeds_while_one_disk_hangs() {
    for hung in 1..=3 {
        let cluster = fake_cluster(Some(ME));
        cluster.hung.lock().unwrap().push(NodeId(hung));
        let mut request = Request::new(v1::SnapshotSaveRequest {});
        // The client's timeout is shorter than the time spent waiting for the hung node.
        request.set_timeout(caps::BACKUP_REPLICA_TIMEOUT / 2);
        let chunks = Admin::new(cluster).snapshot_save(request).await.unwrap().into_inner();
        let taken = tokio::time::timeout(caps::BACKUP_SNAPSHOT_TIMEOUT, chunks.try_collect::<Vec<_>>()).await;
        assert!(!taken.expect("the backup should finish").unwrap().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn peer_calls_are_answered_and_invalid_ones_rejected() {
    let (cluster, clock) = (fake_cluster(Some(ME)), ManualClock::at(Wall(42)));
    let ask = |kind, body| peer_calls::answer(&cluster, &clock, COMMANDS_VERSION, kind, body);
    let wall = ask(Kind::Clock, Bytes::new()).await.unwrap();
    assert_eq!(crate::clock::clock_from_wire(&wall), Some(Wall(42)));
    let status = v1::NodeStatus::decode(ask(Kind::Status, Bytes::new()).await.unwrap()).unwrap();
    assert_eq!(status.id, 1);
    assert!(ask(Kind::Control, Bytes::from_static(b"\xff\xff")).await.is_err());
    assert!(ask(Kind::Append, Bytes::new()).await.is_err());
}
