//! Tests of the gate in front of a stub service, on paused time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use quorate_core::Stamp;
use quorate_proto::{NODE, v1};
use quorate_tls::{Identity, Role};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::secret::tests::issue;
use super::*;
use crate::caps;
use crate::control::state::tests::sample_state;
use crate::control::tokens::tests::token;
use crate::control::{ControlCommand, ControlState};
use crate::metrics::AccessCounts;
use crate::server::authorizer::Authorizer as _;
use crate::server::connections::Caller;

/// A call that any role may make, and whose response never ends.
const WATCH: &str = "/grpc.health.v1.Health/Watch";

struct Node {
    gate: Gate,
    state: Arc<Mutex<Option<ControlState>>>,
    services: Routes,
}

/// Creates a node whose clock starts at 0.
fn node(mode: AuthMode, state: Option<ControlState>) -> Node {
    let (state, began) = (Arc::new(Mutex::new(state)), Instant::now());
    let shared = Arc::clone(&state);
    let now = move || Stamp(began.elapsed().as_micros() as i64);
    let gate = Gate::new(mode, move || shared.lock().unwrap().clone().map(Arc::new), now);
    Node { gate, state, services: Routes::new(tonic_health::server::health_reporter().1) }
}

fn request(path: &str, caller: Caller, token: Option<&str>) -> Request<Body> {
    let empty_message = http_body_util::Full::new(bytes::Bytes::from_static(&[0; 5]));
    let mut request = Request::post(path).extension(caller).body(Body::new(empty_message)).unwrap();
    request.headers_mut().extend(token.map(|token| (http::header::AUTHORIZATION, token.parse().unwrap())));
    request
}

fn with_token(token: &str) -> Request<Body> {
    request(WATCH, Caller::for_test(true, None), Some(&format!("Bearer {token}")))
}

impl Node {
    async fn call(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let response = self.gate.call(request, self.services.clone()).await;
        Status::from_header_map(response.headers()).map_or(Ok(response), Err)
    }

    async fn code(&self, request: Request<Body>) -> Code {
        self.call(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    fn security(&self) -> v1::SecurityStatus {
        let mut status = v1::NodeStatus::default();
        self.gate.report(&mut status);
        status.security.unwrap()
    }
}

/// Reads a response to its end, and returns its status.
async fn end_of(response: Response<Body>) -> Status {
    Status::from_header_map(response.into_body().collect().await.unwrap().trailers().unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn node_that_may_not_know_a_token_yet_reports_an_outage() {
    let mut newer = sample_state();
    let token = issue(&mut newer, token("a", 0, 0).info);
    assert_eq!(node(AuthMode::Required, None).code(with_token(&token)).await, Code::Unavailable);
    let behind = node(AuthMode::Required, Some(sample_state()));
    assert_eq!(behind.code(with_token(&token)).await, Code::Unavailable);
    let catch_up = async {
        sleep(caps::CATCH_UP_TIMEOUT / 2).await;
        *behind.state.lock().unwrap() = Some(newer);
    };
    assert_eq!(tokio::join!(behind.code(with_token(&token)), catch_up).0, Code::Ok);
    assert_eq!(behind.gate.counts(), AccessCounts::default());
}

#[tokio::test(start_paused = true)]
async fn revocation_and_expiry_end_open_streams_within_five_seconds() {
    let mut state = sample_state();
    let [lasting, revoked, expiring] =
        [("a", 0), ("b", 0), ("c", 60_000_000)].map(|(name, expiry)| issue(&mut state, token(name, 0, expiry).info));
    let (node, began) = (node(AuthMode::Required, Some(state)), Instant::now());
    let open = async |token| tokio::spawn(end_of(node.call(with_token(token)).await.unwrap()));
    let (lasting_stream, revoked_stream, expiring_stream) =
        (open(&lasting).await, open(&revoked).await, open(&expiring).await);
    sleep(Duration::from_secs(10)).await;
    let revoke = ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: "b".into(), id: 0 });
    node.state.lock().unwrap().as_mut().unwrap().apply(revoke);
    for (stream, token, at, cause) in
        [(revoked_stream, &revoked, 10, "revoked"), (expiring_stream, &expiring, 60, "expired")]
    {
        let (end, again) = (stream.await.unwrap(), node.call(with_token(token)).await.unwrap_err());
        assert!((at..at + 5).contains(&began.elapsed().as_secs()), "{cause} after {:?}", began.elapsed());
        assert!([end, again].iter().all(|one| one.code() == Code::Unauthenticated && one.message().contains(cause)));
    }
    assert!(timeout(Duration::from_secs(60), lasting_stream).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn request_that_is_withheld_until_after_its_token_ends_is_refused() {
    let mut state = sample_state();
    let [lasting, expiring] =
        [("a", 0), ("b", 10_000_000)].map(|(name, at)| issue(&mut state, token(name, 0, at).info));
    let node = node(AuthMode::Required, Some(state));
    for (token, expected) in [(expiring, Code::Unauthenticated), (lasting, Code::Ok)] {
        let message = Ok::<_, Status>(http_body::Frame::data(bytes::Bytes::from_static(&[0; 5])));
        let late = futures::stream::once(sleep(Duration::from_secs(15)).map(|()| message));
        let request = with_token(&token).map(|_| Body::new(http_body_util::StreamBody::new(late)));
        assert_eq!(node.code(request).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn bad_credentials_are_refused_at_once_without_being_repeated() {
    let mut state = sample_state();
    let valid = issue(&mut state, token("a", 0, 0).info);
    let (node, began) = (node(AuthMode::Optional, Some(state)), Instant::now());
    let header = |value: &str| request(WATCH, Caller::for_test(true, None), Some(value));
    let unissued = format!("Bearer qrt_{}", "x".repeat(64));
    for bad in ["", "Bearer", &valid, &format!("Basic {valid}"), &format!("Bearer {}", valid.repeat(500)), &unissued] {
        let refusal = node.call(header(bad)).await.unwrap_err();
        assert!(refusal.code() == Code::Unauthenticated && !refusal.message().contains("qrt_"), "{refusal}");
    }
    assert_eq!(node.code(header(&format!("bearer  {valid} "))).await, Code::Ok);
    assert_eq!((node.gate.counts().unauthenticated, began.elapsed()), (6, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn node_without_a_certificate_ignores_credentials() {
    let node = node(AuthMode::Off, Some(sample_state()));
    let call = |path| request(path, Caller::for_test(false, None), Some("Bearer for a proxy"));
    assert_eq!((node.code(call(WATCH)).await, node.code(call("/other/Call")).await), (Code::Ok, Code::Unimplemented));
    assert_eq!((node.gate.counts(), node.security().insecure_callers), (AccessCounts::default(), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn optional_authentication_counts_insecure_callers_and_binds_the_others() {
    let node = node(AuthMode::Optional, Some(sample_state()));
    let viewer = || Caller::for_test(true, Some(Identity::new("v", Role::Viewer)));
    let stream = node.call(request(WATCH, Caller::for_test(false, None), None)).await.unwrap();
    assert_eq!(node.code(request(WATCH, Caller::for_test(true, None), None)).await, Code::Ok);
    assert_eq!(node.code(request(WATCH, viewer(), None)).await, Code::Ok);
    assert_eq!(node.code(request("/quorate.v1.Admin/PolicyApply", viewer(), None)).await, Code::PermissionDenied);
    sleep(Duration::from_secs(7)).await;
    let security = node.security();
    let callers: Vec<_> =
        security.insecure_callers.iter().map(|one| (one.plaintext, one.open_calls, one.idle_us)).collect();
    assert_eq!((security.plaintext_calls, security.anonymous_calls), (1, 2));
    assert_eq!(callers, [(true, 1, 0), (false, 0, 7_000_000)]);
    drop(stream);
}

#[tokio::test]
async fn reserved_capacity_needs_a_privileged_role_and_not_a_claim() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let is_privileged = |role: Option<Role>| {
        let caller = Caller::for_test(true, role.map(|role| Identity::new("x", role)));
        let mut request = request("/quorate.v1.Peer/Exchange", caller, None);
        request.headers_mut().insert(NODE, "true".parse().unwrap());
        node.gate.is_privileged(&request)
    };
    assert_eq!([None, Some(Role::Client), Some(Role::Viewer)].map(is_privileged), [false; 3]);
    assert_eq!([Role::Operator, Role::Admin, Role::Node].map(Some).map(is_privileged), [true; 3]);
}
