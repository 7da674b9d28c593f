//! Tests the retries of the `Limits` wrapper, against scripted nodes on loopback.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::limits::Limits;
use quorate_client::{Client, ErrorKind, limit};
use quorate_proto::trailers;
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

#[tokio::test]
async fn retries_share_one_generated_key_and_end_at_a_final_error() {
    let (endpoints, received) = nodes(|number| match number {
        0 => with_trailer(Status::unavailable("no leader"), trailers::MAY_HAVE_CHARGED, "true"),
        1 => Status::resource_exhausted("too many calls"),
        _ => with_trailer(Status::resource_exhausted("full"), trailers::REASON, trailers::IDEMPOTENCY_FULL),
    })
    .await;
    for may_have_charged in [true, false] {
        let error = limits(&endpoints).check(limit("api", "alice")).await.unwrap_err();
        assert_eq!((error.kind(), error.may_have_charged()), (ErrorKind::IdempotencyFull, may_have_charged));
    }
    let received = received.lock().unwrap();
    assert_eq!(received.iter().map(|request| *request == received[0]).collect::<Vec<_>>(), [true, true, true, false]);
}

#[tokio::test]
async fn silent_endpoint_is_skipped_and_old_nodes_are_named() {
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
