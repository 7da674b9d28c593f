//! Tests of the gRPC services over a real TCP port, with the real client and fake shards.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt as _};
use prost::Message as _;
use quorate_client::{Client, ErrorKind, limit};
use quorate_core::{AlgorithmDef, Bounds, Micros, NodeId, PolicyDef, Term};
use quorate_proto::codec::CountingCodec;
use quorate_proto::convert::def_to_wire;
use quorate_proto::v1::{self, peer_server, topology_server};
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_health::pb::health_check_response::ServingStatus;

use super::admin::tests::fake_cluster;
use super::tests::InstantShard;
use super::*;
use crate::clock::{Clock, ClockQuery, ClusterClock, SystemClock};
use crate::control::{ControlCommand, ControlState, PutPolicies};
use crate::raft::Leadership;
use crate::server::serve;
use crate::tls::NodeTls;

/// A stub of the peer service.
struct NoPeers;

#[tonic::async_trait]
impl peer_server::Peer for NoPeers {
    type ExchangeStream = ReceiverStream<Result<v1::PeerResponses, Status>>;
    type FetchSnapshotStream = ReceiverStream<Result<v1::SnapshotPart, Status>>;

    async fn fetch_snapshot(
        &self,
        _: Request<v1::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        Err(Status::unimplemented("not implemented by the stub"))
    }

    async fn exchange(
        &self,
        _: Request<Streaming<v1::PeerRequests>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::unimplemented("not implemented by the stub"))
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<v1::PeerResponse>, Status> {
        Err(Status::unimplemented("not implemented by the stub"))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Result<Response<v1::IdentifyResponse>, Status> {
        Ok(Response::new(v1::IdentifyResponse::default()))
    }

    async fn assign(&self, _: Request<v1::AssignRequest>) -> Result<Response<v1::AssignResponse>, Status> {
        Err(Status::unimplemented("not implemented by the stub"))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        Err(Status::unimplemented("not implemented by the stub"))
    }
}

pub(super) struct TestServer {
    pub(super) address: String,
    health: Health,
    ingress: Arc<Ingress>,
    clients: super::topology::TopologySender,
    pub(super) stop: Option<oneshot::Sender<()>>,
    pub(super) server: tokio::task::JoinHandle<()>,
    /// The shards' leadership senders. Their sequencers stop when these are dropped.
    leaderships: Vec<watch::Sender<Leadership>>,
    control: Option<(watch::Sender<Arc<ControlState>>, ShardRegistry)>,
}

/// Starts a server for a node that is in no cluster yet.
pub(super) async fn node() -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let ingress = Arc::new(Ingress::new(Arc::new(SystemClock)));
    let (clients, topology_seen) = watch::channel(None);
    let health = Health::default();
    health.set_serving(false).await;
    let checks = Checks::new(Arc::clone(&ingress), Arc::default(), topology_seen.clone());
    let routes = routes(
        checks,
        Topology::new(topology_seen, Subscribers::default()),
        Admin::new(fake_cluster(Some(NodeId(1)))),
        NoPeers,
        &health,
    );
    let (stop, stopped) = oneshot::channel();
    let server = tokio::spawn(serve(
        listener,
        crate::caps::CONNECTIONS_MIN,
        routes,
        NodeTls::default(),
        None,
        Arc::default(),
        stopped.map(drop),
    ));
    TestServer { address, health, ingress, clients, stop: Some(stop), server, leaderships: Vec::new(), control: None }
}

impl TestServer {
    /// Makes this node the leader of all shards, as node 1 of a cluster with one policy, and waits until the topology
    /// is published.
    pub(super) async fn join(&mut self) {
        let mut state = fake_cluster(None).state.lock().unwrap().clone();
        let window = AlgorithmDef::FixedWindow { limit: 3, window: Micros(366 * 86_400_000_000) };
        let put = crate::control::state::tests::put_of(&[PolicyDef::new("per-user", window)]);
        state.apply(ControlCommand::PutPolicies(put));
        state.nodes.values_mut().for_each(|node| node.address.clone_from(&self.address));
        let (shards, voters) = (state.shards.clone(), state.control_voters());
        let (control, follow) = watch::channel(Arc::new(state));
        let clock = ClusterClock::new(NodeId(1), Arc::new(SystemClock));
        let ask: Box<ClockQuery> = Box::new(|_| async { Some(SystemClock.wall()) }.boxed());
        let (ingress, clients) = (Arc::clone(&self.ingress), self.clients.clone());
        let registry = ShardRegistry::start(ingress, clock, follow, move || voters.clone(), ask, clients, 4096);
        for shard in shards {
            let (fake, leadership) = InstantShard::new(shard.id, shard.arc);
            registry.add_shard(fake, shard.arc, Bounds::default(), || 0);
            self.leaderships.push(leadership);
        }
        self.control = Some((control, registry));
        self.health.set_serving(true).await;
        self.clients.subscribe().wait_for(Option::is_some).await.unwrap();
    }

    async fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://{}", self.address)).unwrap().connect().await.unwrap()
    }
}

async fn health(node: &TestServer, service: &str) -> ServingStatus {
    let mut client = tonic_health::pb::health_client::HealthClient::new(node.channel().await);
    let request = tonic_health::pb::HealthCheckRequest { service: service.to_owned() };
    client.check(request).await.unwrap().into_inner().status()
}

#[tokio::test]
async fn client_checks_are_allowed_and_denied_over_grpc() {
    let mut node = node().await;
    node.join().await;
    let client = Client::builder()
        .endpoints([&node.address])
        .deadline(Duration::from_secs(20))
        .connect_timeout(Duration::from_secs(20))
        .connect()
        .await
        .unwrap();
    let mut allowed = Vec::new();
    for _ in 0..4 {
        allowed.push(client.check("per-user", "alice").await.unwrap().allowed);
    }
    assert_eq!(allowed, [true, true, true, false]);
    let specs = (0..500).map(|i| limit("per-user", format!("user-{i}")));
    let decisions = client.check_many(specs.collect::<Vec<_>>()).await;
    assert!(decisions.iter().all(|decision| decision.as_ref().unwrap().allowed));
    assert!(client.peek("per-user", "bob").await.unwrap().allowed);
    client.reset("per-user", "alice").await.unwrap();
    assert!(client.check("per-user", "alice").await.unwrap().allowed);
    assert_eq!(client.check("nobody", "alice").await.unwrap_err().kind(), ErrorKind::UnknownPolicy);
}

#[tokio::test]
async fn health_and_reflection_are_served() {
    let mut node = node().await;
    assert_eq!(health(&node, "").await, ServingStatus::NotServing);
    assert_eq!(health(&node, "quorate.v1.Admin").await, ServingStatus::Serving);
    node.join().await;
    assert_eq!(health(&node, "").await, ServingStatus::Serving);
    assert_eq!(health(&node, "quorate.v1.Checks").await, ServingStatus::Serving);

    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let mut client =
        tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient::new(node.channel().await);
    let request = tonic_reflection::pb::v1::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut answers = client.server_reflection_info(stream::iter([request])).await.unwrap().into_inner();
    let Some(MessageResponse::ListServicesResponse(list)) = answers.message().await.unwrap().unwrap().message_response
    else {
        panic!("expected a ListServicesResponse");
    };
    let names: Vec<_> = list.service.iter().map(|service| service.name.as_str()).collect();
    for wanted in ["quorate.v1.Checks", "quorate.v1.Admin", "quorate.v1.Topology", "grpc.health.v1.Health"] {
        assert!(names.contains(&wanted), "{wanted} is not among {names:?}");
    }
}

#[tokio::test]
async fn server_stops_although_streams_are_open() {
    let mut node = node().await;
    node.join().await;
    let mut topology = v1::topology_client::TopologyClient::new(node.channel().await);
    let mut updates = topology.watch(v1::WatchTopologyRequest::default()).await.unwrap().into_inner();
    let first = updates.message().await.unwrap().unwrap();
    assert_eq!((first.nodes.len(), first.shards.len(), first.shards[0].leader), (3, 2, 1));
    drop(node.stop.take());
    (&mut node.server).await.unwrap();
}

#[tokio::test]
async fn empty_policy_set_is_sent_explicitly() {
    let mut node = node().await;
    node.join().await;
    let mut topology = v1::topology_client::TopologyClient::new(node.channel().await);
    let mut updates = topology.watch(v1::WatchTopologyRequest::default()).await.unwrap().into_inner();
    let mut next = async || updates.message().await.unwrap().unwrap();
    assert_eq!(next().await.policies.unwrap().policies.len(), 1);
    node.leaderships[0].send_replace(Leadership { term: Term(9), leader: Some(NodeId(2)), is_self: false });
    loop {
        let update = next().await;
        assert_eq!(update.policies, None, "unchanged policies must be omitted");
        if update.shards[0].leader == 2 {
            break;
        }
    }
    node.control.as_ref().unwrap().0.send_modify(|state| {
        let put = PutPolicies { remove: vec!["per-user".into()], ..PutPolicies::default() };
        Arc::make_mut(state).apply(ControlCommand::PutPolicies(put));
    });
    assert!(next().await.policies.unwrap().policies.is_empty());
}

#[tokio::test]
async fn frames_for_another_cluster_are_rejected() {
    let mut node = node().await;
    node.join().await;
    let mut checks = v1::checks_client::ChecksClient::new(node.channel().await);
    let id = node.clients.borrow().as_ref().unwrap().topology.cluster_id.clone();
    let own: String = id.iter().map(|byte| format!("{byte:02x}")).collect();
    for (cluster, refused) in [(own, None), ("0".repeat(32), Some(tonic::Code::FailedPrecondition))] {
        let mut request = tonic::Request::new(stream::iter([v1::Frame { tag: 1, ..v1::Frame::default() }]));
        request.metadata_mut().insert(quorate_proto::CLUSTER, cluster.parse().unwrap());
        let answered = checks.frames(request).await;
        assert_eq!(answered.err().map(|status| status.code()), refused, "{cluster}");
    }
}

#[tokio::test]
async fn node_in_no_cluster_rejects_the_frame_stream() {
    let mut node = node().await;
    let mut checks = v1::checks_client::ChecksClient::new(node.channel().await);
    let mut refused = async || {
        let frames = stream::iter([v1::Frame { tag: 1, ..v1::Frame::default() }]);
        checks.frames(frames).await.err().map(|status| status.code())
    };
    assert_eq!(refused().await, Some(tonic::Code::FailedPrecondition));
    node.join().await;
    assert_eq!(refused().await, None);
}

#[tokio::test]
async fn oversized_message_ends_the_stream_with_out_of_range() {
    let mut node = node().await;
    node.join().await;
    let mut checks = v1::checks_client::ChecksClient::new(node.channel().await);
    let large =
        v1::Frame { tag: 2, keys: vec![0; crate::caps::CLIENT_MESSAGE_BYTES + 1].into(), ..v1::Frame::default() };
    let frames = stream::iter([v1::Frame { tag: 1, ..v1::Frame::default() }, large]);
    let mut answers = checks.frames(frames).await.unwrap().into_inner();
    let first = answers.message().await.unwrap().unwrap();
    assert_eq!((first.tag, first.error.unwrap().code()), (1, v1::ErrorCode::Invalid));
    assert_eq!(answers.message().await.unwrap_err().code(), tonic::Code::OutOfRange);
}

#[tokio::test]
async fn apply_with_an_unknown_policy_field_is_refused() {
    let node = node().await;
    let mut grpc = tonic::client::Grpc::new(node.channel().await);
    let mut apply = async |extra: &[u8]| {
        let policy = PolicyDef::new("p", AlgorithmDef::FixedWindow { limit: 3, window: Micros(1_000_000) });
        // A byte vector is encoded as field 1, which makes it the request's only policy.
        let request = Request::new([&def_to_wire(&policy).encode_to_vec(), extra].concat());
        let codec = CountingCodec::<Vec<u8>, v1::PolicyApplyResponse>::default();
        grpc.ready().await.unwrap();
        grpc.unary(request, "/quorate.v1.Admin/PolicyApply".parse().unwrap(), codec).await
    };
    let refused = apply(&[15 << 3, 20]).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
    assert!(refused.message().contains("field 15 of Policy"), "{refused}");
    assert_eq!(apply(&[]).await.unwrap().into_inner().version, 1, "the refused request must not have made a version");
}

/// A topology service that sends one update and keeps the stream open.
struct FixedTopology(v1::TopologyUpdate);

#[tonic::async_trait]
impl topology_server::Topology for FixedTopology {
    type WatchStream = BoxStream<'static, Result<v1::TopologyUpdate, Status>>;

    async fn watch(&self, _: Request<v1::WatchTopologyRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(stream::iter([Ok(self.0.clone())]).chain(stream::pending()).boxed()))
    }
}

#[tokio::test]
async fn policy_of_an_unknown_kind_is_decided_by_the_leader_and_fails_closed() {
    let mut node = node().await;
    node.join().await;
    let mut update = node.clients.borrow().as_ref().unwrap().message(&mut None);
    let policy = &mut update.policies.as_mut().unwrap().policies[0];
    policy.algorithm = None;
    policy.set_on_unavailable(v1::OnUnavailable::Local);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let routes = tonic::service::Routes::new(topology_server::TopologyServer::new(FixedTopology(update)));
    tokio::spawn(serve(
        listener,
        crate::caps::CONNECTIONS_MIN,
        routes,
        NodeTls::default(),
        None,
        Arc::default(),
        std::future::pending(),
    ));

    let timeout = Duration::from_secs(20);
    let client = Client::builder().endpoints([address]).deadline(timeout).connect_timeout(timeout).connect();
    let client = client.await.unwrap();
    assert!(client.policy_defs().as_slice()[0].description.starts_with("[stand-in"));
    for expected in [(true, 2), (true, 1), (true, 0), (false, 0)] {
        let decision = client.check("per-user", "alice").await.unwrap();
        assert_eq!((decision.allowed, decision.limits[0].remaining), expected);
    }
    node.leaderships.clear();
    let error = client.check("per-user", "bob").deadline(Duration::from_millis(100)).await.unwrap_err();
    assert!(error.kind().is_unavailable(), "{error}");
}
