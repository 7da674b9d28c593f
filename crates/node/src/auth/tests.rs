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

#[tokio::test(start_paused = true)]
async fn refusal_of_a_call_that_its_caller_can_do_without_is_not_counted() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let call = |path| request(path, Caller::for_test(true, Some(Identity::new("b", Role::Billing))), None);
    let mut lookup = call("/quorate.v1.Topology/Watch");
    lookup.headers_mut().insert("grpc-timeout", "1S".parse().unwrap());
    for optional in [lookup, call("/quorate.v1.Keys/Top")] {
        assert_eq!((node.code(optional).await, node.gate.counts().forbidden), (Code::PermissionDenied, 0));
    }
    let needed = call("/quorate.v1.Topology/Watch");
    assert_eq!((node.code(needed).await, node.gate.counts().forbidden), (Code::PermissionDenied, 1));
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

const DAY: Duration = Duration::from_secs(86_400);

fn of_team(name: &str, role: Role, patterns: &[&str]) -> Identity {
    let mut identity = Identity::new(name, role);
    identity.policies = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
    identity
}

impl Node {
    /// Returns the code and the summary of each piece of advice.
    fn advice(&self, is_leader: bool) -> Vec<String> {
        let advice = self.gate.advice(is_leader);
        assert!(advice.iter().all(|one| !one.summary.contains("; ") && !one.remedy.is_empty()), "{advice:?}");
        advice.iter().map(|one| format!("{}: {}", one.code, one.summary)).collect()
    }

    fn issue(&self, name: &str, expiry: Duration, policies: &[&str]) -> String {
        let policies = policies.iter().map(|pattern| (*pattern).to_owned()).collect();
        let info = v1::TokenInfo { policies, ..token(name, 0, expiry.as_micros() as i64).info };
        issue(self.state.lock().unwrap().as_mut().unwrap(), info)
    }

    fn revoke(&self, name: &str) {
        let revoke = ControlCommand::RevokeTokens(v1::TokenRevokeRequest { name: name.into(), id: 0 });
        self.state.lock().unwrap().as_mut().unwrap().apply(revoke);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_announces_an_expiry_thirty_days_ahead_or_in_the_last_quarter() {
    let node = node(AuthMode::Required, Some(sample_state()));
    for (name, days) in [("short", 40), ("long", 365), ("lasting", 0)] {
        node.issue(name, DAY * days, &[]);
    }
    let began = Instant::now();
    let on_day = async |day| {
        tokio::time::sleep_until(began + DAY * day).await;
        assert_eq!(node.advice(false), [""; 0]);
        node.advice(true)
    };
    assert_eq!(on_day(29).await, [""; 0]);
    assert_eq!(on_day(31).await, ["token_expiring: token:short (ID 1) expires in 9d, at 1970-02-10T00:00:00Z"]);
    assert_eq!(on_day(334).await, [""; 0], "an expired token that nobody uses needs nothing");
    assert_eq!(on_day(336).await, ["token_expiring: token:long (ID 2) expires in 29d, at 1971-01-01T00:00:00Z"]);
}

#[tokio::test(start_paused = true)]
async fn rotated_token_is_announced_only_while_it_is_in_use() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let old = node.issue("shop", DAY * 40, &[]);
    node.issue("shop", DAY * 80, &[]);
    sleep(DAY * 35).await;
    assert_eq!(node.advice(true), [""; 0]);
    let stream = tokio::spawn(end_of(node.call(with_token(&old)).await.unwrap()));
    sleep(2 * caps::RECENT_CALL_WINDOW).await;
    let expected = "token_expiring: token:shop (ID 1) expires in 4d, at 1970-02-10T00:00:00Z, and is still in use";
    assert_eq!(node.advice(false), [expected]);
    stream.abort();
    sleep(2 * caps::RECENT_CALL_WINDOW).await;
    assert_eq!(node.advice(true), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn known_caller_is_named_until_a_minute_after_its_last_refusal() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let [expired, revoked, unseen] =
        [("a", 10), ("b", 0), ("c", 0)].map(|(name, seconds)| node.issue(name, Duration::from_secs(seconds), &[]));
    assert_eq!(node.code(with_token(&revoked)).await, Code::Ok);
    node.revoke("b");
    node.revoke("c");
    sleep(Duration::from_secs(10)).await;
    let unissued = format!("qrt_{}", "x".repeat(64));
    for token in [&expired, &expired, &expired, &revoked, &revoked, &unseen, &unissued] {
        assert_eq!(node.code(with_token(token)).await, Code::Unauthenticated);
    }
    sleep(caps::RECENT_CALL_WINDOW - Duration::from_secs(1)).await;
    let advice = node.advice(false);
    let revoked = "because its token was revoked, or replaced after it had expired";
    let expected = [
        "token:a, because its token has expired (3 calls".to_owned(),
        format!("token:b, {revoked} (2 calls"),
        format!("the token with ID 3, {revoked} (1 call"),
    ];
    let starts = Vec::from_iter(advice.iter().map(|one| one.split_once(", the last from ").unwrap().0));
    assert_eq!(starts, expected.map(|one| format!("credentials_refused: it refuses {one}")));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(node.advice(false), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn only_a_service_that_keeps_making_forbidden_calls_is_named() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let shop = of_team("shop", Role::Client, &["shop-*"]);
    let forbidden = async || {
        for identity in [shop.clone(), Identity::new("ann", Role::Viewer)] {
            let call = request("/quorate.v1.Admin/PolicyApply", Caller::for_test(true, Some(identity)), None);
            assert_eq!(node.code(call).await, Code::PermissionDenied);
        }
        node.gate.certified(&shop).permit(Permission::Check, "search").unwrap_err();
    };
    forbidden().await;
    sleep(caps::FORBIDDEN_ADVICE_DELAY).await;
    assert_eq!(node.advice(false), [""; 0]);
    forbidden().await;
    let advice = node.advice(false);
    assert!(advice.len() == 2 && advice[0].contains("cert:shop, because its role does not allow"), "{advice:?}");
    assert!(advice[1].ends_with("cert:shop, because it uses a policy outside its patterns (2 calls, the last 0s ago)"));
}

#[tokio::test(start_paused = true)]
async fn advice_is_bounded_and_a_team_sees_only_that_on_its_own_tokens() {
    let node = node(AuthMode::Required, Some(sample_state()));
    let tokens: [(&str, &[&str]); 5] = [
        ("cart", &["shop-cart"]),
        ("shop", &["shop-*"]),
        ("search", &["search-*"]),
        ("both", &["shop-*", "search-*"]),
        ("all", &[]),
    ];
    for (name, policies) in tokens {
        node.issue(name, DAY, policies);
    }
    for number in 0..20 {
        node.issue(&format!("other{number}"), DAY, &["other"]);
    }
    sleep(DAY - Duration::from_secs(60)).await;
    let seen = |patterns: &[&str]| {
        let mut advice_details = node.gate.advice(true);
        advice_details.push(v1::NodeProblem::new("disk_slow", "its disk is slow", ""));
        let advice = advice_details.iter().map(ToString::to_string).collect();
        let mut status = v1::NodeStatus { advice, advice_details, ..Default::default() };
        let team = of_team("team", Role::Viewer, patterns);
        node.gate.certified(&team).hide_foreign_advice(&mut status);
        assert_eq!(status.advice, Vec::from_iter(status.advice_details.iter().map(ToString::to_string)));
        Vec::from_iter(status.advice_details.into_iter().map(|advice| advice.principal))
    };
    assert_eq!(seen(&["shop-*"]), ["token:cart", "token:shop", ""]);
    assert_eq!(seen(&["shop-?"]), [""]);
    assert_eq!(seen(&[]).len(), caps::ADVISED_PRINCIPALS + 2);
    assert_eq!(node.advice(true).last().unwrap(), "token_expiring: 9 more tokens expire soon");
}
