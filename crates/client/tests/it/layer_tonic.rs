//! Tests `RateLimitLayer` in a real tonic server, called by a real tonic client.

use std::time::Duration;

use futures::stream::{Empty, empty};
use quorate_client::identity::{ClientIp, Header, Identify as _, Parts};
use quorate_client::layer::RateLimitLayer;
use quorate_proto::v1;
use quorate_proto::v1::topology_client::TopologyClient;
use quorate_proto::v1::topology_server::{Topology, TopologyServer};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::LayerExt as _;
use tonic::transport::{Channel, Server};
use tonic::{Code, Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt as _;

use crate::fake::Fake;

/// Returns a loopback listener for a server, and a client channel to it.
async fn listen() -> (TcpListenerStream, Channel) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (TcpListenerStream::new(listener), Channel::from_shared(url).unwrap().connect_lazy())
}

async fn serve(layer: RateLimitLayer) -> HealthClient<Channel> {
    let (incoming, channel) = listen().await;
    let (_, health) = tonic_health::server::health_reporter();
    tokio::spawn(Server::builder().layer(layer).add_service(health).serve_with_incoming(incoming));
    HealthClient::new(channel)
}

async fn call(client: &mut HealthClient<Channel>, user: Option<&'static str>) -> Result<http::HeaderMap, Status> {
    let mut request = Request::new(HealthCheckRequest::default());
    if let Some(user) = user {
        request.metadata_mut().insert("x-user", user.parse().unwrap());
    }
    Ok(client.check(request).await?.metadata().clone().into_headers())
}

#[tokio::test]
async fn a_denial_is_a_status_with_its_details() {
    let fake = Fake::new(3);
    let by_user = Header::new("x-user").unwrap().or_else(ClientIp::peer());
    let mut client = serve(RateLimitLayer::new(fake.connect().await, "ten").key(by_user)).await;
    for left in (0..10).rev() {
        let headers = call(&mut client, Some("alice")).await.unwrap();
        assert_eq!(headers["x-ratelimit-remaining"], left.to_string());
    }
    let denied = call(&mut client, Some("alice")).await.unwrap_err();
    assert_eq!(denied.code(), Code::ResourceExhausted);
    assert!(denied.message().starts_with("the limit ten is used up"), "{}", denied.message());
    let wait = denied.get_details_retry_info().unwrap().retry_delay.unwrap();
    assert!(wait > Duration::from_secs(1), "RetryInfo holds the actual wait: {wait:?}");
    let quota = denied.get_details_quota_failure().unwrap();
    assert_eq!(quota.violations.len(), 1);
    assert_eq!(quota.violations[0].subject, "policy:ten");
    assert_eq!(denied.metadata().get("x-ratelimit-remaining").unwrap(), "0");

    call(&mut client, None).await.unwrap();
    assert_eq!(fake.used("ten", "%or:127.0.0.1"), 1, "the connection's address is known");
}

#[tokio::test]
async fn no_retry_info_if_waiting_cannot_help() {
    let fake = Fake::new(3);
    let layer = RateLimitLayer::new(fake.connect().await, "ten").key(Header::new("x-user").unwrap());
    let mut client = serve(layer.cost(11)).await;
    let never = call(&mut client, Some("alice")).await.unwrap_err();
    assert_eq!((never.code(), never.get_details_retry_info().is_none()), (Code::ResourceExhausted, true));
    let no_key = call(&mut client, None).await.unwrap_err();
    assert_eq!(no_key.code(), Code::InvalidArgument);
}

#[tokio::test]
async fn outage_is_unavailable_and_misconfiguration_is_internal() {
    let fake = Fake::new(3);
    let layer = RateLimitLayer::new(fake.connect().await, "ten").key(ClientIp::peer());
    let mut client = serve(layer.deadline(Duration::from_millis(50))).await;
    call(&mut client, None).await.unwrap();
    fake.set_all_down(true);
    let away = call(&mut client, None).await.unwrap_err();
    assert_eq!(away.code(), Code::Unavailable);
    assert_eq!(away.get_details_retry_info().unwrap().retry_delay, Some(Duration::from_secs(1)));
    assert!(away.get_details_quota_failure().is_none());

    let layer = RateLimitLayer::new(Fake::new(1).connect().await, "no-such-policy").key(ClientIp::peer());
    let wrong = call(&mut serve(layer).await, None).await.unwrap_err();
    assert_eq!(wrong.code(), Code::Internal);
}

/// A second gRPC service, to run beside the health service.
struct EmptyTopology;

#[tonic::async_trait]
impl Topology for EmptyTopology {
    type WatchStream = Empty<Result<v1::TopologyUpdate, Status>>;

    async fn watch(&self, _: Request<v1::WatchTopologyRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(empty()))
    }
}

#[tokio::test]
async fn each_service_of_a_server_can_have_a_policy_of_its_own() {
    let fake = Fake::new(3);
    let client = fake.connect().await;
    let limit =
        |policy: &'static str| RateLimitLayer::new(client.clone(), policy).key(|_: &Parts| Some("all".to_owned()));
    let (_, health) = tonic_health::server::health_reporter();
    let services = Server::builder()
        .add_service(limit("ten").named_layer(health))
        .add_service(limit("plenty").named_layer(TopologyServer::new(EmptyTopology)));
    let (incoming, channel) = listen().await;
    tokio::spawn(services.serve_with_incoming(incoming));
    call(&mut HealthClient::new(channel.clone()), None).await.unwrap();
    let mut topology = TopologyClient::new(channel);
    for _ in 0..2 {
        topology.watch(v1::WatchTopologyRequest::default()).await.unwrap();
    }
    assert_eq!((fake.used("ten", "all"), fake.used("plenty", "all")), (1, 2));
}

#[tokio::test]
async fn skipped_health_checks_pass_beyond_the_limit_and_in_an_outage() {
    let fake = Fake::new(3);
    let limit = RateLimitLayer::new(fake.connect().await, "ten")
        .key(quorate_client::identity::ClientIp::peer())
        .cost(10)
        .skip(|request| request.uri.path().starts_with("/grpc.health.v1.Health/"));
    let (_, health) = tonic_health::server::health_reporter();
    let services = Server::builder().layer(limit).add_service(health).add_service(TopologyServer::new(EmptyTopology));
    let (incoming, channel) = listen().await;
    tokio::spawn(services.serve_with_incoming(incoming));
    let mut health = HealthClient::new(channel.clone());
    let mut topology = TopologyClient::new(channel);
    call(&mut health, None).await.unwrap();
    topology.watch(v1::WatchTopologyRequest::default()).await.unwrap();
    let denied = topology.watch(v1::WatchTopologyRequest::default()).await.unwrap_err();
    assert_eq!(denied.code(), Code::ResourceExhausted);
    call(&mut health, None).await.unwrap();
    fake.set_all_down(true);
    call(&mut health, None).await.unwrap();
}
