//! Tests of the framing on a real TCP port: its negotiation by the real client, and its admission by the real services.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use quorate_client::{Client, ClientBuilder, limit};
use quorate_proto::framing::{Framed, FramingError, PREFACE};
use quorate_proto::{CLUSTER, NODE, v1};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::wire_tests::{TestServer, node};
use crate::caps;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A proxy's response to a connection that is not HTTP/2.
#[derive(Clone, Copy)]
enum OnFramed {
    Forward,
    Close,
    Ignore,
}

/// The connections that a proxy has seen.
#[derive(Default)]
struct Seen {
    framed: usize,
    closed: usize,
}

/// Starts a member that advertises the address of a TCP proxy, and connects a client to it.
async fn behind_proxy(on_framed: OnFramed, builder: ClientBuilder) -> (TestServer, Client, watch::Receiver<Seen>) {
    let (mut node, listener) = (node().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let target: Arc<str> = std::mem::replace(&mut node.address, listener.local_addr().unwrap().to_string()).into();
    let (count, seen) = watch::channel(Seen::default());
    tokio::spawn(async move {
        while let Ok((caller, _)) = listener.accept().await {
            tokio::spawn(proxy(caller, Arc::clone(&target), on_framed, count.clone()));
        }
    });
    node.join().await;
    let client = builder.endpoints([&node.address]).deadline(TIMEOUT).connect_timeout(TIMEOUT).connect().await.unwrap();
    (node, client, seen)
}

async fn proxy(mut caller: TcpStream, target: Arc<str>, on_framed: OnFramed, count: watch::Sender<Seen>) {
    let Ok(first) = caller.read_u8().await else { return };
    let is_framed = first == PREFACE[0];
    count.send_modify(|seen| seen.framed += usize::from(is_framed));
    match on_framed {
        OnFramed::Close if is_framed => return,
        OnFramed::Ignore if is_framed => std::future::pending().await,
        _ => {}
    }
    let mut node = TcpStream::connect(&*target).await.unwrap();
    node.set_nodelay(true).and(caller.set_nodelay(true)).unwrap();
    node.write_u8(first).await.unwrap();
    let _ = copy_bidirectional(&mut caller, &mut node).await;
    count.send_modify(|seen| seen.closed += 1);
}

/// Checks `key` in several frames at once, and asserts that exactly the first three checks are allowed.
async fn assert_decided_in_order(client: &Client, key: &str) {
    let decisions = client.check_many((0..2_100).map(|_| limit("per-user", key))).await;
    let allowed = decisions.iter().enumerate().filter(|(_, decision)| decision.as_ref().unwrap().allowed);
    assert_eq!(allowed.map(|(at, _)| at).collect::<Vec<_>>(), [0, 1, 2]);
}

#[tokio::test]
async fn client_moves_to_the_framing_and_closes_its_grpc_stream() {
    let (_node, client, mut seen) = behind_proxy(OnFramed::Forward, Client::builder()).await;
    assert_decided_in_order(&client, "alice").await;
    timeout(TIMEOUT, seen.wait_for(|seen| seen.framed > 0 && seen.closed > 0)).await.unwrap().unwrap();
    assert_decided_in_order(&client, "bob").await;
}

#[tokio::test]
async fn client_stays_on_grpc_behind_a_proxy_that_speaks_only_http2() {
    for on_framed in [OnFramed::Close, OnFramed::Ignore] {
        let (_node, client, mut seen) = behind_proxy(on_framed, Client::builder()).await;
        assert_decided_in_order(&client, "alice").await;
        timeout(TIMEOUT, seen.wait_for(|seen| seen.framed > 0)).await.unwrap().unwrap();
        assert_decided_in_order(&client, "bob").await;
    }
}

#[tokio::test]
async fn grpc_only_client_opens_no_framed_connection() {
    let (_node, client, seen) = behind_proxy(OnFramed::Forward, Client::builder().grpc_only(true)).await;
    assert_decided_in_order(&client, "alice").await;
    assert_decided_in_order(&client, "bob").await;
    assert_eq!(seen.borrow().framed, 0);
}

async fn connect(node: &TestServer, headers: &[(&str, &str)]) -> Result<Framed<TcpStream>, FramingError> {
    let headers: HeaderMap =
        headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    let mut framed = Framed::new(TcpStream::connect(&node.address).await?, 1024, TIMEOUT);
    framed.request(&headers).await?;
    Ok(framed)
}

#[tokio::test]
async fn handshake_is_refused_outside_the_expected_cluster() {
    let mut node = node().await;
    assert!(connect(&node, &[]).await.unwrap_err().to_string().contains("in no cluster"));
    node.join().await;
    let refused = connect(&node, &[(CLUSTER, &"f".repeat(32))]).await.unwrap_err().to_string();
    assert!(refused.contains("the endpoints belong to several clusters"), "{refused}");
    assert!(refused.contains("after a restore, clients and gateways switch"), "{refused}");
    assert!(connect(&node, &[]).await.is_ok());
}

#[tokio::test]
async fn reserved_slots_admit_only_nodes() {
    let mut node = node().await;
    node.join().await;
    let mut open = Vec::new();
    for _ in 0..caps::CONNECTIONS_MIN / 2 {
        open.push(connect(&node, &[]).await.unwrap());
    }
    let refused = connect(&node, &[]).await.unwrap_err().to_string();
    assert!(refused.contains("connection limit is reached"), "{refused}");
    assert!(connect(&node, &[(NODE, "true")]).await.is_ok());
}

#[tokio::test]
async fn stopping_server_answers_open_connections_during_its_grace_period() {
    let mut node = node().await;
    node.join().await;
    let mut framed = connect(&node, &[]).await.unwrap();
    let start = tokio::time::Instant::now();
    node.stop = None;
    framed.send(&v1::Frame { tag: 7, ..v1::Frame::default() });
    poll_fn(|cx| framed.poll_flush(cx)).await.unwrap();
    let answer = poll_fn(|cx| framed.poll_receive::<v1::FrameAnswer>(cx)).await.unwrap().unwrap();
    assert_eq!(answer.tag, 7);
    timeout(TIMEOUT, node.server).await.unwrap().unwrap();
    assert!(start.elapsed() >= caps::STOP_GRACE, "the server must wait for the open connection");
}
