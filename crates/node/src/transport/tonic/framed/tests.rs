//! Tests of links over real sockets, to a node that echoes each call.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, ready};
use quorate_core::{GroupId, Index, NodeId};
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::v1::peer_server::{Peer, PeerServer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Streaming};

use super::*;
use crate::identity::{ClusterId, Identity};
use crate::transport::tonic::connection::add_identity;
use crate::transport::tonic::{PeerService, TonicPeers};
use crate::transport::{Call, CallError, Directory, Handler, SnapshotOut, Transport as _};

const CALLER: Identity = Identity { cluster: ClusterId(7), node: NodeId(1) };
const RECEIVER: NodeId = NodeId(2);

struct Echo {
    /// Whether gRPC carries calls too. Otherwise its stream ends after the offer.
    serves_grpc: bool,
}

impl Handler for Echo {
    fn handle(&self, call: Call) -> BoxFuture<'static, Result<Bytes, String>> {
        ready(Ok(call.body)).boxed()
    }

    fn install(&self, _: SnapshotOut) -> BoxFuture<'static, Result<Bytes, String>> {
        std::future::pending().boxed()
    }

    fn snapshot(&self, _: GroupId, _: Index) -> BoxFuture<'static, Result<Option<SnapshotOut>, String>> {
        std::future::pending().boxed()
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Peer for Echo {
    type ExchangeStream = ReceiverStream<Responses>;
    type FetchSnapshotStream = BoxStream<'static, Result<v1::SnapshotPart, Status>>;

    async fn exchange(&self, request: Request<Streaming<v1::PeerRequests>>) -> Reply<Self::ExchangeStream> {
        let service = PeerService::new(Identity { node: RECEIVER, ..CALLER }, Arc::new(Echo { ..*self }));
        let ended = ReceiverStream::new(mpsc::channel(1).1);
        Ok(service.exchange(request)?.map(|responses| if self.serves_grpc { responses } else { ended }))
    }

    async fn install_snapshot(&self, _: Request<Streaming<v1::SnapshotPart>>) -> Reply<v1::PeerResponse> {
        Err(Status::unimplemented(""))
    }

    async fn fetch_snapshot(&self, _: Request<v1::FetchSnapshotRequest>) -> Reply<Self::FetchSnapshotStream> {
        Err(Status::unimplemented(""))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Reply<v1::IdentifyResponse> {
        Err(Status::unimplemented(""))
    }

    async fn assign(&self, _: Request<v1::AssignRequest>) -> Reply<v1::AssignResponse> {
        Err(Status::unimplemented(""))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Reply<v1::JoinResponse> {
        Err(Status::unimplemented(""))
    }
}

async fn listen() -> (TcpListener, String, TonicPeers) {
    let (listener, directory) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Directory::default());
    let address = listener.local_addr().unwrap().to_string();
    directory.set([(RECEIVER, address.clone())]);
    (listener, address, TonicPeers::new(CALLER, directory))
}

/// Serves only framed links, until the returned sender is dropped.
fn serve_framed(listener: TcpListener) -> oneshot::Sender<()> {
    let (stop, stopped) = oneshot::channel();
    let routes = Routes::new(PeerServer::new(Echo { serves_grpc: false }));
    tokio::spawn(crate::server::serve(
        listener,
        caps::CONNECTIONS_MIN,
        routes,
        Default::default(),
        None,
        Default::default(),
        stopped.map(drop),
    ));
    stop
}

async fn echo(peers: &TonicPeers, body: Bytes) -> Result<Bytes, CallError> {
    peers.call(RECEIVER, Call { group: GroupId(1), kind: Kind::Status, body }, Duration::from_secs(60)).await
}

/// Opens a framed connection for the call at `path`, which is meant for the node `to`.
async fn handshake(address: &str, path: &'static str, to: NodeId) -> Result<Framed<TcpStream>, FramingError> {
    let mut metadata = MetadataMap::new();
    add_identity(&mut metadata, CALLER, to);
    metadata.insert(framing::CALL, path.parse().unwrap());
    let mut framed = Framed::new(TcpStream::connect(address).await?, 1 << 20, Duration::from_secs(60));
    framed.request(&metadata.into_headers()).await.map(|_| framed)
}

#[tokio::test]
async fn framed_link_carries_many_and_large_calls_until_the_node_stops() {
    let (listener, _, peers) = listen().await;
    let stop = serve_framed(listener);
    // On a busy machine the second connection can take too long, and the link is then opened again.
    while echo(&peers, Bytes::new()).await.is_err() {
        tokio::time::sleep(caps::RECONNECT_MAX_BACKOFF).await;
    }
    let sizes = (0..5_000).map(|number| if number % 1_000 == 0 { caps::CLIENT_MESSAGE_BYTES + 1 } else { number % 9 });
    let bodies = Vec::from_iter(sizes.zip(0_u32..).map(|(size, number)| Bytes::from(vec![number as u8; size])));
    let echoed = join_all(bodies.iter().map(|body| echo(&peers, body.clone()))).await;
    assert!(echoed.into_iter().eq(bodies.into_iter().map(Ok)));

    drop(stop);
    tokio::time::sleep(2 * caps::CONNECTION_END_GRACE).await;
    assert!(echo(&peers, Bytes::new()).await.is_err());
}

#[tokio::test]
async fn link_stays_on_grpc_if_only_http2_reaches_the_node() {
    let (listener, _, peers) = listen().await;
    let service = PeerServer::new(Echo { serves_grpc: true });
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, TcpIncoming::from(listener)));
    assert_eq!(echo(&peers, "hello".into()).await, Ok("hello".into()));
}

#[tokio::test]
async fn framed_link_is_refused_like_a_grpc_call() {
    let (listener, address, _) = listen().await;
    let _stop = serve_framed(listener);
    let refusal = async |path, to| handshake(&address, path, to).await.unwrap_err().to_string();
    assert!(refusal(EXCHANGE_PATH, NodeId(3)).await.contains("the caller expected node 3"));
    assert_eq!(refusal("/quorate.v1.Peer/Join", RECEIVER).await, "this call is served only by gRPC");

    let mut framed = handshake(&address, EXCHANGE_PATH, RECEIVER).await.unwrap();
    framed.send(&v1::PeerRequests { requests: vec![v1::PeerRequest::default(); caps::LINK_MESSAGE_CALLS + 1] });
    poll_fn(|cx| framed.poll_flush(cx)).await.unwrap();
    let closed = poll_fn(|cx| framed.poll_receive::<v1::PeerResponses>(cx)).await.unwrap_err();
    assert_eq!(closed.to_string(), "a message has too many calls");
}
