//! Tests the real gRPC transport and the admin client, against fake nodes served on loopback.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use quorate_client::admin::{Admin, Change, ClusterPin, NewCluster, NodeRemoval};
use quorate_client::wire::{Wire, WireError};
use quorate_client::{Client, ErrorKind, NodeId, PolicyDef, PolicyDefs, PolicyVersion, ShardId, limit};
use quorate_proto::v1::admin_server::AdminServer;
use quorate_proto::v1::checks_server::ChecksServer;
use quorate_proto::v1::topology_server::TopologyServer;
use quorate_proto::{CLUSTER, capabilities, v1};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{JoinHandle, JoinSet};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::{Interceptor, InterceptorLayer};
use tonic::{Request, Response, Status, Streaming};

use crate::fake::{self, Fake};

const NO_POLICIES: &[PolicyDef] = &[];
// The expected versions that select a response of `policy_apply`.
const LARGE_RESPONSE: u64 = 100;
const TOO_MANY_PARTS: u64 = 101;

/// A fake node that is served over gRPC.
#[derive(Clone)]
pub(crate) struct Node {
    fake: Fake,
    id: u64,
    /// Notified when a `policy_remove` call arrives.
    removing: Arc<Notify>,
    /// The number of `policy_get` calls received.
    policy_gets: Arc<AtomicUsize>,
    /// The number of `policy_remove` calls received.
    policy_removes: Arc<AtomicUsize>,
    /// The response to `cluster_status`. If unset, that call fails as unavailable.
    status: Arc<OnceLock<v1::ClusterStatusResponse>>,
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn unavailable(error: &WireError) -> Status {
    Status::unavailable(error.to_string())
}

#[tonic::async_trait]
impl v1::topology_server::Topology for Node {
    type WatchStream = Answers<v1::TopologyUpdate>;

    async fn watch(&self, request: Request<v1::WatchTopologyRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let updates = self.fake.watch(&fake::address(self.id), request.into_inner()).await;
        let updates = updates.map_err(|e| unavailable(&e))?;
        Ok(Response::new(Box::pin(updates.map(|update| update.map_err(|e| unavailable(&e))))))
    }
}

#[tonic::async_trait]
impl v1::checks_server::Checks for Node {
    type FramesStream = Answers<v1::FrameAnswer>;

    async fn frames(&self, request: Request<Streaming<v1::Frame>>) -> Result<Response<Self::FramesStream>, Status> {
        let cluster = request.metadata().get(CLUSTER).map(|cluster| cluster.to_str().unwrap().to_owned());
        assert_eq!(cluster.as_deref(), Some("09".repeat(16).as_str()), "the stream names its cluster");
        let (frames, taken) = mpsc::channel(16);
        let mut input = request.into_inner();
        tokio::spawn(async move {
            while let Some(Ok(frame)) = input.next().await {
                if frames.send(frame).await.is_err() {
                    break;
                }
            }
        });
        let answers =
            Wire::frames(&*self.fake, &fake::address(self.id), &[9; 16], taken).await.map_err(|e| unavailable(&e))?;
        Ok(Response::new(Box::pin(answers.map(|answer| answer.map_err(|e| unavailable(&e))))))
    }

    async fn report_false_positive(
        &self,
        request: Request<v1::FalsePositiveReport>,
    ) -> Result<Response<v1::FalsePositiveReported>, Status> {
        self.fake.report(&fake::address(self.id), request.into_inner()).await.unwrap();
        Ok(Response::new(v1::FalsePositiveReported::default()))
    }
}

impl Node {
    /// Answers a read as the entry of `roles` for this node says. The version is the node's ID.
    async fn answer_as(&self, roles: &str) -> Result<Response<v1::PolicyGetResponse>, Status> {
        let role = roles.split(',').nth(self.id as usize - 1).unwrap();
        if role == "silent" {
            return std::future::pending().await;
        }
        let policy = self.fake.policy_defs().iter().next().map(quorate_proto::convert::def_to_wire);
        let mut answer = match role.ends_with("missing") {
            true => Err(Status::not_found("no such policy")),
            false => Ok(Response::new(v1::PolicyGetResponse { policy, version: self.id })),
        };
        if role.starts_with("stale") {
            let metadata = answer.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut);
            metadata.insert(quorate_proto::trailers::STALE, "true".parse().unwrap());
        }
        answer
    }
}

/// An admin service with canned responses.
#[tonic::async_trait]
impl v1::admin_server::Admin for Node {
    async fn cluster_init(
        &self,
        request: Request<v1::ClusterInitRequest>,
    ) -> Result<Response<v1::ClusterInitResponse>, Status> {
        let nodes = (1..=request.into_inner().nodes.len() as u64).collect();
        let made =
            v1::ClusterInitResponse { cluster_id: vec![9; 16].into(), name: "quorate".into(), nodes, shards: 12 };
        Ok(Response::new(made))
    }

    async fn cluster_status(
        &self,
        _: Request<v1::ClusterStatusRequest>,
    ) -> Result<Response<v1::ClusterStatusResponse>, Status> {
        let seen = self.status.get().cloned().map(Response::new);
        seen.ok_or_else(|| Status::unavailable("no majority of the control group"))
    }

    async fn policy_apply(
        &self,
        request: Request<v1::PolicyApplyRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        let request = request.into_inner();
        if request.expected_version == 4 {
            return Err(Status::aborted("version 5 is in force, not 4"));
        }
        let added = |policy: v1::Policy| v1::PolicyChange { name: policy.name, kind: 1 };
        let changes = request.policies.into_iter().map(added).collect();
        let warnings = match request.expected_version {
            LARGE_RESPONSE => vec!["w".repeat(5 << 20)],
            TOO_MANY_PARTS => vec![String::new(); quorate_core::caps::MESSAGE_PARTS + 1],
            _ => vec!["a warning".into()],
        };
        Ok(Response::new(v1::PolicyApplyResponse { version: 6, changes, warnings, ..Default::default() }))
    }

    async fn policy_list(
        &self,
        request: Request<v1::PolicyListRequest>,
    ) -> Result<Response<v1::PolicyListResponse>, Status> {
        // Only node 1 implements the reports. The others act like an older release.
        if request.get_ref().false_positives && self.id > 1 {
            return Err(Status::unimplemented(""));
        }
        let set = PolicyDefs::new(PolicyVersion(6), self.fake.policy_defs().iter().cloned());
        Ok(Response::new(v1::PolicyListResponse {
            policies: Some(quorate_proto::convert::defs_to_wire(&set)),
            ..Default::default()
        }))
    }

    async fn policy_get(
        &self,
        request: Request<v1::PolicyGetRequest>,
    ) -> Result<Response<v1::PolicyGetResponse>, Status> {
        let name = request.into_inner().name;
        match (name.as_str(), self.policy_gets.fetch_add(1, Ordering::Relaxed)) {
            ("leaderless", 0) => Err(Status::unavailable("no majority of the control group")),
            ("leaderless", _) => std::future::pending().await,
            (roles, _) if roles.contains(',') => self.answer_as(roles).await,
            _ => Err(Status::not_found(format!("no policy {name:?}"))),
        }
    }

    async fn policy_remove(
        &self,
        _: Request<v1::PolicyRemoveRequest>,
    ) -> Result<Response<v1::PolicyApplyResponse>, Status> {
        self.policy_removes.fetch_add(1, Ordering::Relaxed);
        self.removing.notify_one();
        std::future::pending().await
    }

    async fn policy_log(&self, _: Request<v1::PolicyLogRequest>) -> Result<Response<v1::PolicyLogResponse>, Status> {
        Err(Status::unimplemented("not used by this client"))
    }

    type SnapshotSaveStream = BoxStream<'static, Result<v1::SnapshotSaveResponse, Status>>;

    async fn snapshot_save(
        &self,
        _: Request<v1::SnapshotSaveRequest>,
    ) -> Result<Response<Self::SnapshotSaveStream>, Status> {
        let piece = |bytes: &'static [u8]| Ok(v1::SnapshotSaveResponse { piece: bytes.into() });
        let lost = Err(Status::unavailable("group 3 cannot be saved: 1 of its 3 replicas answer"));
        Ok(Response::new(futures::stream::iter([piece(b"one"), piece(b"two"), lost]).boxed()))
    }

    async fn node_remove(
        &self,
        request: Request<v1::NodeRemoveRequest>,
    ) -> Result<Response<v1::NodeRemoveResponse>, Status> {
        Err(echo_request(&request.into_inner()))
    }

    async fn node_drain(
        &self,
        request: Request<v1::NodeDrainRequest>,
    ) -> Result<Response<v1::NodeDrainResponse>, Status> {
        Err(echo_request(&request.into_inner()))
    }

    async fn shard_move(
        &self,
        request: Request<v1::ShardMoveRequest>,
    ) -> Result<Response<v1::ShardMoveResponse>, Status> {
        Err(echo_request(&request.into_inner()))
    }

    async fn leader_transfer(
        &self,
        request: Request<v1::LeaderTransferRequest>,
    ) -> Result<Response<v1::LeaderTransferResponse>, Status> {
        Err(echo_request(&request.into_inner()))
    }
}

/// Returns an error whose message is the request, so that tests can check what was received.
fn echo_request(request: &impl std::fmt::Debug) -> Status {
    Status::failed_precondition(format!("{request:?}"))
}

/// Rejects a call that does not announce the client's capabilities, so that every test here checks them.
fn require_capabilities(request: Request<()>) -> Result<Request<()>, Status> {
    match request.metadata().get(capabilities::HEADER).is_some_and(|value| value == capabilities::CURRENT) {
        true => Ok(request),
        false => Err(Status::invalid_argument("the call announces no capabilities")),
    }
}

/// Starts a server for node `id`. Returns its address and a sender that stops it when used or dropped.
pub(crate) async fn serve(fake: &Fake, id: u64) -> (String, oneshot::Sender<()>) {
    let (address, stop, _) = serve_node(fake, id).await;
    (address, stop)
}

/// Like `serve`, but also returns the node, so that tests can inspect and configure it.
async fn serve_node(fake: &Fake, id: u64) -> (String, oneshot::Sender<()>, Node) {
    serve_behind(fake, id, Ok).await
}

/// Like `serve_node`, with an interceptor that sees every call first.
pub(crate) async fn serve_behind(
    fake: &Fake,
    id: u64,
    interceptor: impl Interceptor + Clone + Send + Sync + 'static,
) -> (String, oneshot::Sender<()>, Node) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    fake.set_address(id, address.clone());
    let (stop, stopped) = oneshot::channel::<()>();
    let node = Node {
        fake: fake.clone(),
        id,
        removing: Arc::default(),
        policy_gets: Arc::default(),
        policy_removes: Arc::default(),
        status: Arc::default(),
    };
    let server = tonic::transport::Server::builder()
        .layer(InterceptorLayer::new(interceptor))
        .layer(InterceptorLayer::new(require_capabilities))
        .add_service(TopologyServer::new(node.clone()))
        .add_service(ChecksServer::new(node.clone()))
        .add_service(AdminServer::new(node.clone()))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(async move {
        tokio::select! { served = server => served.unwrap(), _ = stopped => {} }
    });
    (address, stop, node)
}

/// Starts a TCP proxy to `to`. Aborting the returned task breaks the proxy's connections.
async fn tcp_proxy(to: String) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = tokio::spawn(async move {
        let mut passing = JoinSet::new();
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(&to).await.unwrap();
            passing.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    (address, task)
}

#[tokio::test]
async fn connection_lost_during_a_call_names_the_node_and_the_cause() {
    let fake = Fake::new(1);
    let (behind, _stop, node) = serve_node(&fake, 1).await;
    let (address, passing) = tcp_proxy(behind).await;
    let admin = Admin::new([&address]).unwrap().deadline(Duration::from_secs(60));
    let call = tokio::spawn(async move { admin.policies().remove(["ten"]).await });
    node.removing.notified().await;
    passing.abort();
    let error = call.await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, true), "{error}");
    let text = error.to_string();
    assert!(text.starts_with(&format!("{address}: connection lost during the call (")), "{text}");
    assert!(text.contains("it may have been done") && !text.contains("transport error"), "{text}");
}

#[tokio::test]
async fn deadline_during_a_retry_reports_the_earlier_failure() {
    let fake = Fake::new(1);
    let (address, _stop, node) = serve_node(&fake, 1).await;
    // Long enough for the first response on a slow machine. The second response never comes.
    let admin = Admin::new([address]).unwrap().deadline(Duration::from_secs(4));
    let error = admin.policies().get("leaderless").await.unwrap_err();
    assert_eq!((error.kind(), node.policy_gets.load(Ordering::Relaxed)), (ErrorKind::NoLeader, 2), "{error}");
    assert!(error.to_string().contains("no majority of the control group"), "{error}");
    assert!(error.to_string().contains("deadline of 4s"), "{error}");
}

#[tokio::test]
async fn stale_answer_counts_only_if_no_node_is_current() {
    let fake = Fake::new(2);
    let ((first, _stop_first), (second, _stop_second)) = (serve(&fake, 1).await, serve(&fake, 2).await);
    for (roles, expected) in [
        ("stale,current", (Ok(2), false)),
        ("stale missing,current", (Ok(2), false)),
        ("stale,missing", (Err(ErrorKind::NotFound), false)),
        ("stale,stale", (Ok(1), true)),
        ("stale,silent", (Ok(1), true)),
        ("stale missing,stale missing", (Err(ErrorKind::NotFound), true)),
    ] {
        let pin = ClusterPin::default();
        let admin = Admin::new([&first, &second]).unwrap().deadline(Duration::from_secs(600)).within(&pin);
        let version = admin.policies().get(roles).await.map(|(_, version)| version.0).map_err(|error| error.kind());
        assert_eq!((version, pin.has_stale_read()), expected, "{roles}");
    }
}

#[tokio::test]
async fn cluster_init_rejects_a_duplicate_node() {
    let admin = Admin::new(["127.0.0.1:1", "127.0.0.1:1"]).unwrap();
    let nodes = vec!["a:1".to_owned(), "b:1".to_owned(), "http://A:1".to_owned()];
    let error = admin.cluster_init(NewCluster { nodes, ..NewCluster::default() }).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(error.to_string(), "node A:1 is named twice; name each node once");
}

#[tokio::test]
async fn checks_over_grpc_survive_the_loss_of_a_node() {
    let fake = Fake::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(serve(&fake, id).await);
    }
    let endpoints: Vec<_> = nodes.iter().map(|(address, _)| format!("http://{address}")).collect();
    let long_deadline = Duration::from_secs(20);
    let client = Client::builder().endpoints(endpoints).deadline(long_deadline).connect().await.unwrap();
    let results = client.check_many((0..300).map(|i| limit("ten", format!("k{i}")).cost(4))).await;
    for result in results {
        fake.assert_matches_log(&result.unwrap());
    }
    let keys: Vec<_> = (0..20).map(|i| format!("k{i}")).collect();

    // Stop node 1, which breaks its connections, and move its shard's leadership to node 2.
    let (_, stop) = nodes.remove(0);
    fake.set_down(1, true);
    drop(stop);
    fake.elect(1, 2);
    fake.publish();
    for key in &keys {
        let decision = client.check("ten", key.as_str()).cost(4).await.unwrap();
        assert!(decision.allowed);
        fake.assert_matches_log(&decision);
        assert_eq!(fake.used("ten", key), 8);
    }
    client.close().await;
    assert_eq!(fake.sessions(), 0);
}

#[tokio::test]
async fn refused_connection_is_reported() {
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let connect = Client::builder().endpoints([&free]).connect_timeout(Duration::from_millis(200)).connect();
    let error = connect.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("refused"), "{error}");
    let error = Admin::new([&free]).unwrap().policies().list().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn admin_calls_return_the_responses_and_errors_of_the_node() {
    let fake = Fake::new(1);
    let (address, _stop) = serve(&fake, 1).await;
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
    let admin = Admin::new([free, address]).unwrap();

    let nodes = vec!["a:1".to_owned(), "b:1".to_owned()];
    let made = admin.cluster_init(NewCluster { nodes, ..NewCluster::default() }).await.unwrap();
    assert_eq!((made.nodes, made.shards), (vec![1, 2], 12));
    let policies = fake.policy_defs();
    let applied = admin.policies().apply(&policies).await.unwrap();
    assert_eq!((applied.version, applied.changes[0].1, applied.warnings.len()), (PolicyVersion(6), Change::Added, 1));
    assert_eq!(admin.policies().list().await.unwrap().as_slice(), policies.as_slice());

    let error = admin.policies().apply(NO_POLICIES).expect_version(PolicyVersion(4)).await.unwrap_err();
    assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::Conflict, "version 5 is in force, not 4"));
    let error = admin.policies().get("nonesuch").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    // The node never responds to this call. The deadline must be long enough to reach the node even on a slow machine.
    let short_deadline = admin.clone().deadline(Duration::from_secs(2));
    let error = short_deadline.policies().remove(["ten"]).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, true), "{error}");
    // On a busy machine the deadline may expire before any response, which gives a less specific error. Retry in that
    // case.
    let brief = admin.clone().deadline(Duration::from_secs(1));
    let error = loop {
        let error = brief.status().await.unwrap_err();
        if error.kind() != ErrorKind::Deadline && error.to_string().contains("no majority of the control group") {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::NoLeader);
    assert_eq!(Admin::new(["nonsense"]).unwrap_err().kind(), ErrorKind::Invalid);
}

/// Returns the status of a three-voter control group, as reported by a node that can reach the nodes in `hears`.
fn seen(hears: &[u64], leader: u64) -> v1::ClusterStatusResponse {
    let replica = |node| v1::ReplicaStatus { node, voter: true, ..Default::default() };
    let node = |id| v1::NodeStatus { id, reachable: hears.contains(&id), ..Default::default() };
    v1::ClusterStatusResponse {
        cluster_id: vec![9; 16].into(),
        nodes: (1..=3).map(node).collect(),
        control: Some(v1::ShardStatus { leader, replicas: (1..=3).map(replica).collect(), ..Default::default() }),
        ..Default::default()
    }
}

#[tokio::test]
async fn status_prefers_the_majority_view_over_a_partitioned_node() {
    // A node that reaches the others but has missed an election gets no partition warning.
    for (hears, cut_off) in [(&[1][..], vec![NodeId(1)]), (&[1, 2, 3], vec![])] {
        let fake = Fake::new(1);
        let ((first, _stop, isolated), (second, _stop_too, other)) =
            (serve_node(&fake, 1).await, serve_node(&fake, 2).await);
        isolated.status.set(seen(hears, 0)).unwrap();
        other.status.set(seen(&[2, 3], 2)).unwrap();
        for endpoints in [[&first, &second], [&second, &first]] {
            let status = Admin::new(endpoints).unwrap().status().await.unwrap();
            assert_eq!(status.control.and_then(|control| control.leader), Some(NodeId(2)));
            let warned =
                status.nodes.iter().filter(|node| node.warning_details.iter().any(|it| it.code == "partitioned"));
            assert_eq!(warned.map(|node| node.id).collect::<Vec<_>>(), cut_off, "{endpoints:?}");
            assert_eq!(status.nodes[0].reachable, !cut_off.is_empty());
        }
    }
}

/// Simulates a hung node: a listener that accepts connections and never responds.
async fn hung_node() -> (String, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap().to_string(), listener)
}

#[tokio::test]
async fn write_goes_to_a_node_that_responded_before() {
    let fake = Fake::new(1);
    let ((hung_node, _listener), (address, _stop)) = (hung_node().await, serve(&fake, 1).await);
    let one = ClusterPin::default();
    let admin = || Admin::new([&hung_node, &address]).unwrap().deadline(Duration::from_secs(60)).within(&one);
    let seen = admin().policies().list().await.unwrap();
    assert_eq!(admin().policies().apply(&seen).expect_version(seen.version()).await.unwrap().version, PolicyVersion(6));
}

#[tokio::test]
async fn first_write_passes_hung_nodes_and_reaches_one_node() {
    let fake = Fake::new(1);
    let ((hung, _listener), (hung_too, _listener_too)) = (hung_node().await, hung_node().await);
    let ((first, _stop, one), (second, _stop_too, other)) = (serve_node(&fake, 1).await, serve_node(&fake, 2).await);
    let admin = || Admin::new([&hung, &hung_too, &first, &second]).unwrap().deadline(Duration::from_secs(3));
    assert_eq!(
        admin().policies().apply(NO_POLICIES).expect_version(PolicyVersion(5)).await.unwrap().version,
        PolicyVersion(6)
    );
    // The nodes never finish this call, which must not make the client send it again.
    let error = admin().policies().remove(["ten"]).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Deadline, true), "{error}");
    assert_eq!([one, other].iter().map(|node| node.policy_removes.load(Ordering::Relaxed)).sum::<usize>(), 1);
}

#[tokio::test]
async fn write_is_not_sent_to_a_hung_node() {
    let (hung, _listener) = hung_node().await;
    let admin = Admin::new([&hung]).unwrap().deadline(Duration::from_millis(200));
    let error = admin.policies().remove(["ten"]).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unavailable, false), "{error}");
    assert!(error.to_string().contains(&format!("{hung}: no answer in time")), "{error}");
}

#[tokio::test]
async fn hung_node_does_not_delay_retries_during_an_election() {
    let fake = Fake::new(1);
    let ((address, _stop, node), (hung, _listener)) = (serve_node(&fake, 1).await, hung_node().await);
    // The deadline is shorter than the keepalive's timeout, so the dial of the hung node never finishes.
    let admin = Admin::new([address, hung]).unwrap().deadline(Duration::from_secs(3));
    let error = admin.policies().get("leaderless").await.unwrap_err();
    assert_eq!((error.kind(), node.policy_gets.load(Ordering::Relaxed)), (ErrorKind::NoLeader, 2), "{error}");
}

#[tokio::test]
async fn report_passes_a_hung_node() {
    let fake = Fake::new(1);
    let ((leader, _stop), _other) = (serve(&fake, 1).await, serve(&fake, 2).await);
    let (hung, _listener) = hung_node().await;
    fake.set_address(3, hung.clone());
    let client = Client::builder().endpoints([leader]).deadline(Duration::from_secs(20)).connect().await.unwrap();
    let denied = client.check("ten", "a").cost(11).await.unwrap();
    fake.set_address(1, hung.clone());
    let moved = async {
        while client.topology().nodes[0].address != hung {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), moved).await.expect("the client learns the leader's new address");
    client.report_false_positive(&denied, "").await.unwrap();
    assert_eq!(fake.false_positives("ten"), 1);
}

#[tokio::test]
async fn read_is_hedged_past_a_hung_node() {
    let fake = Fake::new(1);
    let ((hung_node, _listener), (address, _stop, node)) = (hung_node().await, serve_node(&fake, 1).await);
    node.status.set(seen(&[1, 2, 3], 1)).unwrap();
    // The deadline is shorter than the usual wait for a hung node. Retry, since a busy machine may miss it anyway.
    let admin = || Admin::new([&hung_node, &address]).unwrap().deadline(Duration::from_secs(2));
    let mut tries = 1;
    while let Err(error) = admin().status().await {
        assert!(tries < 20, "{error}");
        tries += 1;
    }
}

#[tokio::test]
async fn status_finds_the_leader_despite_a_hung_node() {
    let fake = Fake::new(1);
    let ((first, _stop, isolated), (second, _stop_too, other)) =
        (serve_node(&fake, 1).await, serve_node(&fake, 2).await);
    let (hung_node, _listener) = hung_node().await;
    isolated.status.set(seen(&[1], 0)).unwrap();
    other.status.set(seen(&[2, 3], 2)).unwrap();
    // Retry, since on a busy machine the deadline may expire before the last node responds.
    let admin = || Admin::new([&first, &hung_node, &second]).unwrap().deadline(Duration::from_secs(3));
    let mut tries = 1;
    loop {
        let leader = admin().status().await.ok().and_then(|status| status.control?.leader);
        if leader == Some(NodeId(2)) {
            break;
        }
        assert!(tries < 20, "{leader:?}");
        tries += 1;
    }
}

#[tokio::test]
async fn node_and_shard_requests_reach_the_server_intact() {
    let fake = Fake::new(1);
    let (address, _stop) = serve(&fake, 1).await;
    let admin = Admin::new([address]).unwrap();
    let removal = NodeRemoval { node: NodeId(3), heir: Some(NodeId(4)), undo: false };
    let asked = [
        (admin.node_remove(removal).await, "NodeRemoveRequest { node: 3, heir: 4, undo: false }"),
        (admin.node_drain(NodeId(3), true).await, "NodeDrainRequest { node: 3, force: true }"),
        (admin.shard_move(ShardId(7), NodeId(1), NodeId(4)).await, "ShardMoveRequest { shard: 7, from: 1, to: 4 }"),
        (admin.transfer_leader(ShardId(0), NodeId(2)).await, "LeaderTransferRequest { shard: 0, to: 2 }"),
    ];
    for (answer, echo_request) in asked {
        let error = answer.unwrap_err();
        assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::Conflict, echo_request));
    }
}

#[tokio::test]
async fn call_unimplemented_by_an_older_node_is_tried_on_the_next() {
    let fake = Fake::new(1);
    let ((old, _stop), (new, _stop_too)) = (serve(&fake, 2).await, serve(&fake, 1).await);
    let reports = Admin::new([&old, &new]).unwrap().policies().reports().await.unwrap();
    assert_eq!(reports.defs.as_slice(), fake.policy_defs().as_slice());
    let error = Admin::new([&old]).unwrap().policies().reports().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Protocol);
    assert!(error.to_string().contains("runs an older release"), "{error}");
}

#[tokio::test]
async fn interrupted_backup_returns_an_error() {
    let fake = Fake::new(1);
    let (address, _stop) = serve(&fake, 1).await;
    let admin = Admin::new([address]).unwrap();
    let mut backup = admin.snapshot_save().await.unwrap();
    assert_eq!(backup.next().await.unwrap().as_deref(), Some(&b"one"[..]));
    assert_eq!(backup.next().await.unwrap().as_deref(), Some(&b"two"[..]));
    let error = backup.next().await.unwrap_err();
    assert!(error.to_string().contains("group 3 cannot be saved"), "{error}");
}

#[tokio::test]
async fn admin_response_may_be_large_but_its_parts_are_limited() {
    let (address, _stop) = serve(&Fake::new(1), 1).await;
    let admin = Admin::new([address]).unwrap().deadline(Duration::from_secs(60));
    let apply = |version| admin.policies().apply(NO_POLICIES).expect_version(PolicyVersion(version));
    assert_eq!(apply(LARGE_RESPONSE).await.unwrap().warnings[0].len(), 5 << 20);
    let error = apply(TOO_MANY_PARTS).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("too many parts"), "{error}");
}
