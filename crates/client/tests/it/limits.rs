//! Tests the retries of the `Limits` wrapper, against scripted nodes on loopback.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_client::limits::Limits;
use quorate_client::{CheckSpec, Client, ErrorKind, RequestId, limit};
use quorate_proto::{trailers, v1};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::service::Routes;

/// The requests that the nodes have received, in order.
type Received = Arc<Mutex<Vec<Bytes>>>;

/// Starts two nodes, which fail the request with each number, counted over both, with the status from `script`.
async fn nodes(script: fn(usize) -> Status) -> (Vec<String>, Received) {
    let (mut endpoints, received) = (Vec::new(), Received::default());
    for _ in 0..2 {
        let (listener, received) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&received));
        endpoints.push(listener.local_addr().unwrap().to_string());
        let router = axum::Router::new().fallback(move |body: Bytes| async move {
            let mut received = received.lock().unwrap();
            received.push(body);
            script(received.len() - 1).into_http::<axum::body::Body>()
        });
        let server = tonic::transport::Server::builder().add_routes(Routes::from(router));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    }
    (endpoints, received)
}

fn limits(endpoints: &[String]) -> Limits {
    Client::builder().endpoints(endpoints).limits().unwrap().deadline(Duration::from_secs(60))
}

fn with_trailer(mut status: Status, key: &'static str, value: &str) -> Status {
    status.metadata_mut().insert(key, value.parse().unwrap());
    status
}

/// Fails the first request with an unknown outcome, the second without a charge, and the later ones for good.
fn lost_then_refused(number: usize) -> Status {
    match number {
        0 => with_trailer(Status::unavailable("no leader"), trailers::MAY_HAVE_CHARGED, "true"),
        1 => Status::resource_exhausted("too many calls"),
        _ => with_trailer(Status::resource_exhausted("full"), trailers::REASON, trailers::IDEMPOTENCY_FULL),
    }
}

#[tokio::test]
async fn retries_share_one_generated_id_and_end_at_a_final_error() {
    let (endpoints, received) = nodes(lost_then_refused).await;
    for may_have_charged in [true, false] {
        let error = limits(&endpoints).check(limit("api", "alice")).await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::IdempotencyFull, may_have_charged));
    }
    let received = received.lock().unwrap();
    let id = |body: &Bytes| v1::CheckWithId::decode(body.slice(5..)).unwrap().request.unwrap().id;
    // The second call is sent once more, without asking to store its denial.
    let is_first = Vec::from_iter(received.iter().map(|body| id(body) == id(&received[0])));
    assert_eq!(is_first, [true, true, true, false, false]);
}

#[tokio::test]
async fn calls_without_generated_keys_send_none() {
    let (endpoints, received) = nodes(|_| Status::not_found("")).await;
    let (limits, alice) = (limits(&endpoints).without_generated_keys(), || limit("api", "alice"));
    limits.check(alice()).await.unwrap_err();
    limits.check_refundable(alice()).await.unwrap_err();
    limits.permit(alice()).await.unwrap_err();
    limits.reserve(alice(), None).await.unwrap_err();
    limits.adjust("api", "alice", 1).await.unwrap_err();

    // Each message follows gRPC's prefix of five bytes.
    let messages: Vec<Bytes> = received.lock().unwrap().iter().map(|body| body.slice(5..)).collect();
    let of_check = |message: &Bytes| v1::LimitsCheckRequest::decode(message.clone()).unwrap().idempotency_key;
    let mut keys: Vec<String> = messages[..3].iter().map(of_check).collect();
    keys.push(v1::ReserveRequest::decode(messages[3].clone()).unwrap().idempotency_key);
    keys.push(v1::LimitsAdjustRequest::decode(messages[4].clone()).unwrap().idempotency_key);
    assert_eq!(keys, [""; 5]);
}

#[tokio::test]
async fn charge_without_a_key_is_retried_only_while_nothing_can_be_charged() {
    for call in ["check", "reserve", "adjust"] {
        let (endpoints, received) = nodes(lost_then_refused).await;
        let limits = limits(&endpoints).without_generated_keys();
        let run = async || {
            let error = match call {
                "check" => limits.check(limit("api", "alice")).await.unwrap_err(),
                "reserve" => limits.reserve(limit("api", "alice"), None).await.unwrap_err(),
                _ => limits.adjust("api", "alice", 1).await.unwrap_err(),
            };
            (error.kind(), error.may_have_charged(), received.lock().unwrap().len())
        };
        assert_eq!(run().await, (ErrorKind::Unavailable, true, 1), "{call}");
        assert_eq!(run().await, (ErrorKind::IdempotencyFull, false, 3), "{call}");
    }
}

#[tokio::test]
async fn peeks_and_calls_with_a_handle_are_retried_without_a_key() {
    for is_peek in [true, false] {
        let (endpoints, received) = nodes(lost_then_refused).await;
        let error = match is_peek {
            true => limits(&endpoints).check(CheckSpec::from(limit("api", "alice")).peek()).await.unwrap_err(),
            false => limits(&endpoints).refund("handle").await.unwrap_err(),
        };
        assert_eq!((error.kind(), received.lock().unwrap().len()), (ErrorKind::IdempotencyFull, 3));
    }
}

#[tokio::test]
async fn silent_endpoint_is_skipped_and_missing_service_is_named() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (mut endpoints, _) = nodes(|_| Status::unimplemented("")).await;
    endpoints.push(silent.local_addr().unwrap().to_string());
    let error = limits(&endpoints).adjust("api", "alice", 1).await.unwrap_err();
    assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::Unsupported, false), "{error}");
    assert!(error.to_string().contains("upgrade the nodes"), "{error}");
}

#[tokio::test]
async fn invalid_input_and_plaintext_tokens_are_never_sent() {
    let (endpoints, received) = nodes(|_| Status::not_found("")).await;
    let limits = limits(&endpoints);
    for key in [String::new(), "k".repeat(256)] {
        let error = limits.clone().idempotency_key(key).check(limit("api", "alice")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    assert_eq!(limits.refund(&"A".repeat(4097)).await.unwrap_err().kind(), ErrorKind::InvalidHandle);
    assert_eq!(limits.with_token("secret").authenticate().await.unwrap_err().kind(), ErrorKind::Unauthenticated);
    assert!(received.lock().unwrap().is_empty());
}

#[tokio::test]
async fn concurrent_calls_share_a_request_and_its_unknown_outcome() {
    let (endpoints, received) = nodes(lost_then_refused).await;
    let limits = limits(&endpoints).without_generated_keys();
    let (checked, adjusted) = tokio::join!(limits.check(limit("api", "alice")), limits.adjust("api", "bob", 1));
    assert!(checked.unwrap_err().may_have_charged() && adjusted.unwrap_err().may_have_charged());
    let received = received.lock().unwrap();
    let sizes = received.iter().map(|body| v1::LimitsBatch::decode(body.slice(5..)).unwrap().calls.len());
    assert_eq!(sizes.collect::<Vec<_>>(), [2]);
}

#[tokio::test]
async fn error_of_a_retry_never_denies_an_earlier_attempt() {
    let busy: fn(usize) -> Status = |_| Status::resource_exhausted("nothing was changed");
    let forbidden = |_| Status::permission_denied("nothing was charged");
    let reused = |_| with_trailer(Status::invalid_argument(""), trailers::REASON, trailers::KEY_REUSED);
    for (script, seconds, expected) in [(busy, 0, true), (forbidden, 60, true), (reused, 60, false)] {
        let limits = limits(&nodes(script).await.0).deadline(Duration::from_secs(seconds)).request_id("r");
        assert!(!limits.clone().keep_denials(true).adjust("api", "alice", 1).await.unwrap_err().may_have_charged());
        let retry = limits.with_id(&RequestId::new("r").retry(true));
        for error in [
            retry.check(limit("api", "alice")).await.unwrap_err(),
            retry.reserve(limit("api", "alice"), None).await.unwrap_err(),
            retry.adjust("api", "alice", 1).await.unwrap_err(),
        ] {
            assert_eq!(error.may_have_charged(), expected, "{error}");
            assert!(!error.to_string().contains("nothing was"), "{error}");
        }
    }
}

#[tokio::test]
async fn loop_of_calls_that_fail_at_once_lets_other_tasks_run() {
    let limits = limits(&nodes(|_| Status::not_found("")).await.0).with_token("never sent");
    let other = tokio::spawn(async {});
    for _ in 0..1_000 {
        limits.check(limit("api", "alice")).await.unwrap_err();
    }
    assert!(other.is_finished());
}

#[tokio::test]
async fn generated_request_id_keeps_its_denial_while_there_is_memory() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let limits = limits(&[listener.local_addr().unwrap().to_string()]);
    let (sender, received) = std::sync::mpsc::channel();
    let router = axum::Router::new().fallback(move |body: Bytes| async move {
        sender.send(v1::CheckWithId::decode(body.slice(5..)).unwrap().request.unwrap().retry).unwrap();
        lost_then_refused(2).into_http::<axum::body::Body>()
    });
    let server = tonic::transport::Server::builder().add_routes(Routes::from(router));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    for (limits, expected) in [
        (limits.clone(), vec![true, false]),
        (limits.clone().keep_denials(true), vec![true]),
        (limits.clone().keep_denials(false), vec![false]),
        (limits.request_id("r"), vec![false]),
    ] {
        assert!(!limits.check(limit("api", "alice")).await.unwrap_err().may_have_charged());
        assert_eq!(Vec::from_iter(received.try_iter()), expected);
    }
}
