//! The server's limits and TLS, over loopback and Unix sockets.

use std::path::Path;

use axum::routing::{get, post};
use quorate_tls::issue::{Authority, Pair};
use quorate_tls::{Role, Tls};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";

fn server() -> Server {
    let router = Router::new().route("/", get(async || "hello")).route("/echo", post(async |body: String| body));
    server_of(router.route("/unlisted", get(async || "hello")))
}

fn server_of(router: Router) -> Server {
    Server::new("test", router, Index::default().with(&[("/", "a greeting"), ("/ec*", "an echo")]), 8)
}

/// Serves until the sender is dropped.
async fn start(server: Server) -> (SocketAddr, watch::Sender<()>, JoinHandle<()>) {
    let (listener, (stop, stopped)) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), watch::channel(()));
    let address = listener.local_addr().unwrap();
    (address, stop, tokio::spawn(server.run_until(Listener::Tcp(listener), stopped)))
}

/// Returns the near end of an in-memory connection from `peer`.
fn connect(server: Arc<Server>, peer: &str, stopped: watch::Receiver<()>) -> DuplexStream {
    let (near, far) = tokio::io::duplex(1 << 20);
    tokio::spawn(connection::serve(server, Box::new(far), peer.parse().ok(), Arc::new(Activity::new()), stopped));
    near
}

/// Sends `request`, and returns what arrives until the connection ends.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> String {
    let mut answer = Vec::new();
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

async fn ask(address: SocketAddr, request: &str) -> String {
    exchange(TcpStream::connect(address).await.unwrap(), request).await
}

/// Serves one in-memory connection, and returns the answer and the seconds until the server closed it.
async fn ask_slowly(request: &str) -> (String, u64) {
    let ((_stop, stopped), start) = (watch::channel(()), Instant::now());
    let near = connect(Arc::new(server()), "a socket", stopped);
    (exchange(near, request).await, start.elapsed().as_secs())
}

#[tokio::test(start_paused = true)]
async fn slow_and_idle_clients_are_disconnected() {
    assert_eq!(ask_slowly("").await, (String::new(), 10));
    assert_eq!(ask_slowly("GET / HTTP/1.1\r\nHost:").await, (String::new(), 11));
    let (answer, seconds) = ask_slowly("POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhalf").await;
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("did not arrive within 10s"), "{answer}");
    assert_eq!(seconds, 10);
    let (answer, seconds) = ask_slowly("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(answer.ends_with("hello"), "{answer}");
    assert_eq!(seconds, caps::IDLE_TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn oversized_headers_get_431() {
    for headers in [format!("X: {}\r\n", "x".repeat(2 * caps::HEADER_BYTES)), "X: x\r\n".repeat(caps::HEADERS + 1)] {
        let (answer, _) = ask_slowly(&format!("GET / HTTP/1.1\r\n{headers}\r\n")).await;
        assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn route_that_the_index_lacks_is_not_served() {
    let (answer, _) = ask_slowly(&GET.replace("GET /", "GET /unlisted")).await;
    assert!(
        answer.starts_with("HTTP/1.1 404") && answer.ends_with("serves:\n/: a greeting\n/ec*: an echo\n"),
        "{answer}"
    );
}

#[tokio::test]
async fn full_listener_closes_an_idle_connection_but_not_the_callers_own_busy_one() {
    let (address, _stop, _) = start(Server { max_connections: 1, ..server() }).await;
    let idle = TcpStream::connect(address).await.unwrap();
    assert!(ask(address, GET).await.ends_with("hello"));
    assert_eq!(exchange(idle, GET).await, "");

    let mut busy = TcpStream::connect(address).await.unwrap();
    let head =
        "POST /echo HTTP/1.1\r\nHost: a\r\nConnection: close\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n";
    busy.write_all(head.as_bytes()).await.unwrap();
    busy.read_u8().await.unwrap();
    assert_eq!(ask(address, GET).await, "");
    assert!(exchange(busy, "body").await.ends_with("body"));
}

#[tokio::test(start_paused = true)]
async fn one_address_takes_at_most_half_of_the_requests_in_flight() {
    let (server, (_stop, stopped)) =
        (Arc::new(Server { requests: PerAddressBudget::new(4), ..server() }), watch::channel(()));
    let from = |peer| connect(Arc::clone(&server), peer, stopped.clone());
    let mut unfinished = [from("192.0.2.1:1"), from("192.0.2.1:2")];
    for near in &mut unfinished {
        near.write_all(b"POST /echo HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n").await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert!(exchange(from("192.0.2.1:3"), GET).await.starts_with("HTTP/1.1 503"));
    assert!(exchange(from("192.0.2.2:1"), GET).await.ends_with("hello"));
}

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_share_a_budget() {
    let (server, (_stop, stopped)) =
        (Arc::new(Server { body_budget: PerAddressBudget::new(2000), ..server() }), watch::channel(()));
    let send_all_but_one_byte = async |length: usize| {
        let mut near = connect(Arc::clone(&server), "192.0.2.1:1", stopped.clone());
        let head =
            format!("POST /echo HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", length + 1);
        near.write_all((head + &"x".repeat(length)).as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        near
    };
    let first = send_all_but_one_byte(caps::SMALL_BODY_BYTES + 1000).await;
    let refused = exchange(send_all_but_one_byte(caps::SMALL_BODY_BYTES + 1).await, "!").await;
    assert!(refused.contains("too many large bodies are unfinished"), "{refused}");
    assert!(exchange(send_all_but_one_byte(caps::SMALL_BODY_BYTES).await, "!").await.ends_with("x!"));
    assert!(exchange(first, "!").await.ends_with("x!"));
    assert!(exchange(send_all_but_one_byte(caps::SMALL_BODY_BYTES + 1000).await, "!").await.ends_with("x!"));
}

#[tokio::test(start_paused = true)]
async fn stopping_server_answers_the_next_request_of_an_idle_connection() {
    const KEEP_ALIVE: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    for earlier in ["", KEEP_ALIVE] {
        let (stop, stopped) = watch::channel(());
        let mut near = connect(Arc::new(server()), "a socket", stopped);
        near.write_all(earlier.as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(stop);
        tokio::time::sleep(caps::LAST_REQUEST_WAIT / 2).await;
        let answers = exchange(near, KEEP_ALIVE).await;
        let closes = Vec::from_iter(answers.split_terminator("hello").map(|it| it.contains("connection: close")));
        assert_eq!(closes, if earlier.is_empty() { &[true][..] } else { &[false, true] }, "{answers}");
    }
}

#[tokio::test]
async fn shutdown_finishes_the_request_in_flight() {
    let (arrived, release) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let signals = (Arc::clone(&arrived), Arc::clone(&release));
    let handler = move || async move {
        signals.0.notify_one();
        signals.1.notified().await;
        "finished"
    };
    let (address, stop, running) = start(server_of(Router::new().route("/", get(handler)))).await;
    let idle = TcpStream::connect(address).await.unwrap();
    let in_flight = tokio::spawn(ask(address, "GET / HTTP/1.1\r\nHost: a\r\n\r\n"));
    arrived.notified().await;
    drop(stop);
    assert_eq!(exchange(idle, "").await, "");
    assert!(!running.is_finished());
    release.notify_one();
    assert!(in_flight.await.unwrap().ends_with("finished"));
    running.await.unwrap();
}

#[tokio::test]
async fn unix_socket_replaces_only_an_abandoned_one() {
    let directory = tempfile::tempdir().unwrap();
    let (socket, file) = (directory.path().join("socket"), directory.path().join("file"));
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    std::fs::write(&file, "kept").unwrap();
    let (_stop, stopped) = watch::channel(());
    let running = tokio::spawn(server().run_until(Listener::unix(&socket, "X").await.unwrap(), stopped));
    assert!(Listener::unix(&socket, "X").await.is_err() && Listener::unix(&file, "X").await.is_err());
    assert!(exchange(UnixStream::connect(&socket).await.unwrap(), GET).await.ends_with("hello"));
    running.abort();
    assert!(running.await.is_err() && !socket.exists() && file.exists());
}

fn authority() -> Authority {
    Authority::new(Duration::from_secs(86_400)).unwrap()
}

fn install(directory: &Path, pair: &Pair) -> TlsFiles {
    let (chain, key) = (directory.join("server.crt"), directory.join("server.key"));
    std::fs::write(&chain, &pair.certificate).unwrap();
    std::fs::write(&key, &pair.key).unwrap();
    TlsFiles { chain, key, client_ca: None, client_name: None }
}

/// Returns whether the server speaks HTTP/2 with a client that trusts `ca` and presents `identity`.
async fn is_served(address: SocketAddr, ca: &Authority, identity: Option<&Pair>) -> bool {
    let mut tls = Tls::from_ca_pem(ca.pair().certificate.clone()).unwrap();
    if let Some(pair) = identity {
        tls = tls.with_identity_pem(pair.certificate.clone(), pair.key.clone()).unwrap();
    }
    let Ok(mut stream) = tls.connect("localhost", TcpStream::connect(address).await.unwrap()).await else {
        return false;
    };
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.is_ok() && stream.read_u8().await.is_ok()
}

#[tokio::test]
async fn client_needs_a_certificate_with_the_right_issuer_and_name() {
    let (directory, ca, other) = (tempfile::tempdir().unwrap(), authority(), authority());
    let client_ca = directory.path().join("ca.crt");
    std::fs::write(&client_ca, &ca.pair().certificate).unwrap();
    let files = TlsFiles {
        client_ca: Some(client_ca),
        client_name: Some("envoy.internal".try_into().unwrap()),
        ..install(directory.path(), &ca.node("gateway", &["localhost"]).unwrap())
    };
    let (address, _stop, _) =
        start(Server { tls: Some(Acceptor::load("tls", files).await.unwrap()), ..server() }).await;
    assert!(is_served(address, &ca, Some(&ca.node("envoy", &["envoy.internal"]).unwrap())).await);
    assert!(!is_served(address, &ca, Some(&other.node("envoy", &["envoy.internal"]).unwrap())).await);
    assert!(!is_served(address, &ca, Some(&ca.client("shop", Role::Client).unwrap())).await);
    assert!(!is_served(address, &ca, None).await);
    assert!(!ask(address, GET).await.contains("hello"));
}

#[tokio::test]
async fn certificate_is_reloaded_and_a_wrong_key_is_named() {
    let (directory, old, new) = (tempfile::tempdir().unwrap(), authority(), authority());
    let files = install(directory.path(), &old.node("gateway", &["localhost"]).unwrap());
    let tls = Some(Acceptor::load("tls", files.clone()).await.unwrap());
    let (address, _stop, _) = start(Server { tls, ..server() }).await;
    assert!(is_served(address, &old, None).await && !is_served(address, &new, None).await);

    install(directory.path(), &new.node("gateway", &["localhost"]).unwrap());
    let reloaded = async {
        while !is_served(address, &new, None).await {
            tokio::time::sleep(caps::RELOAD_INTERVAL / 5).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), reloaded).await.unwrap();

    std::fs::write(&files.key, &old.pair().key).unwrap();
    let error = Acceptor::load("tls", files).await.err().unwrap().to_string();
    assert!(error.contains("server.key does not match the first certificate in "), "{error}");
}
