//! TLS, tokens and refusals, against fake nodes behind TLS proxies on loopback.
//!
//! The clients fail open and have a deadline of an hour, so a refusal that was taken for an outage would hang a test or
//! grant a check.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::wire::Connector;
use quorate_client::{Client, ClientBuilder, Error, ErrorKind, OnUnavailable, Role, Tls, Token};
use quorate_tls::issue::{self, Authority};
use quorate_tls::tokio_rustls::TlsAcceptor;
use tokio::io::{AsyncWriteExt as _, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use tonic::transport::Endpoint;
use tonic::{Request, Status};

use crate::fake::Fake;
use crate::grpc::serve_behind;
use crate::wire::{Faults, FaultyWire};

const HOUR: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct Pki(Authority, tempfile::TempDir);

impl Pki {
    fn new() -> Pki {
        let directory = tempfile::tempdir().unwrap();
        Pki(issue::init(directory.path()).unwrap(), directory)
    }

    fn trusting(&self) -> Tls {
        Tls::from_ca_file(self.1.path().join("ca.crt")).unwrap()
    }

    fn port(&self, host: &str) -> Port {
        let dir = self.1.path();
        self.0.node("node", &[host]).unwrap().replace(dir, "node").unwrap();
        Port::Tls(Tls::for_node(dir.join("ca.crt"), dir.join("node.crt"), dir.join("node.key")).unwrap())
    }
}

/// The way in which a node's proxy treats connections.
#[derive(Clone)]
enum Port {
    Tls(Tls),
    Plaintext,
    /// Closes each connection at once.
    Cut,
}

#[derive(Default)]
struct Tokens {
    valid: BTreeSet<&'static str>,
    /// The tokens of all accepted calls.
    accepted: Vec<String>,
}

/// Three nodes that require a token. Node 1 leads the only shard.
struct Cluster {
    fake: Fake,
    pki: Pki,
    addresses: Vec<String>,
    /// Sending closes the node's connections.
    ports: Vec<watch::Sender<Port>>,
    tokens: Arc<Mutex<Tokens>>,
    servers: Vec<oneshot::Sender<()>>,
}

impl Cluster {
    async fn start() -> Cluster {
        let tokens = Arc::new(Mutex::new(Tokens { valid: ["good"].into(), ..Tokens::default() }));
        let (addresses, ports, servers) = Default::default();
        let mut cluster = Cluster { fake: Fake::new(1), pki: Pki::new(), addresses, ports, tokens, servers };
        for id in 1..=3 {
            let tokens = Arc::clone(&cluster.tokens);
            let authenticate = move |request: Request<()>| {
                let header = request.metadata().get("authorization").map_or("", |value| value.to_str().unwrap());
                let (token, mut tokens) = (header.trim_start_matches("Bearer ").to_owned(), tokens.lock().unwrap());
                if !tokens.valid.contains(token.as_str()) {
                    return Err(Status::unauthenticated("the token is unknown"));
                }
                tokens.accepted.push(token);
                Ok(request)
            };
            let (behind, server, _) = serve_behind(&cluster.fake, id, authenticate).await;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (address, port) = (listener.local_addr().unwrap().to_string(), cluster.pki.port("127.0.0.1"));
            let port = watch::Sender::new(port);
            tokio::spawn(proxy(listener, behind, port.clone()));
            cluster.fake.set_address(id, address.clone());
            cluster.addresses.push(address);
            cluster.ports.push(port);
            cluster.servers.push(server);
        }
        cluster.fake.publish();
        cluster
    }

    fn plaintext_builder(&self) -> ClientBuilder {
        let builder = Client::builder().endpoints(&self.addresses).deadline(HOUR).connect_timeout(HOUR);
        builder.on_unavailable("plenty", OnUnavailable::FailOpen)
    }

    fn builder(&self) -> ClientBuilder {
        self.plaintext_builder().tls(self.pki.trusting()).token("good")
    }

    fn admin(&self) -> Admin {
        Admin::new(&self.addresses).unwrap().deadline(HOUR)
    }

    fn set_ports(&self, port: &Port) {
        self.ports.iter().for_each(|one| drop(one.send_replace(port.clone())));
    }

    /// Replaces the valid tokens, and closes all connections.
    fn accept_only(&self, token: &'static str) {
        self.tokens.lock().unwrap().valid = [token].into();
        self.ports.iter().for_each(|port| port.send_modify(|_| {}));
    }
}

async fn proxy(listener: TcpListener, behind: String, port: watch::Sender<Port>) {
    while let Ok((mut near, _)) = listener.accept().await {
        let (mut changes, mut far) = (port.subscribe(), TcpStream::connect(&behind).await.unwrap());
        let port = changes.borrow().clone();
        near.set_nodelay(true).and(far.set_nodelay(true)).unwrap();
        let pass = async move {
            let tls = match port {
                Port::Tls(tls) => tls,
                Port::Plaintext => return copy_bidirectional(&mut near, &mut far).await.map(drop),
                Port::Cut => return Ok(()),
            };
            match TlsAcceptor::from(tls.server_config().unwrap()).accept(near).into_fallible().await {
                Ok(mut near) => copy_bidirectional(&mut near, &mut far).await.map(drop),
                // Closing with unread input would reset the connection, and could lose the alert.
                Err((_, mut near)) => near.shutdown().await.and(copy(&mut near, &mut sink()).await.map(drop)),
            }
        };
        tokio::spawn(Box::pin(async move {
            tokio::select! { biased; _ = changes.changed() => {}, _ = pass => {} }
        }));
    }
}

/// Makes a check that only the cluster may decide.
async fn check(client: &Client) -> Result<(), Error> {
    let decision = client.check("plenty", "alice").await?;
    assert!(decision.allowed && !decision.degraded, "{decision:?}");
    Ok(())
}

async fn until_accepted(client: &Client) {
    while let Err(error) = check(client).await {
        assert_eq!(error.kind(), ErrorKind::Forbidden, "{error}");
        sleep(POLL_INTERVAL).await;
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, cause: &str) {
    let error = result.unwrap_err();
    assert!(error.kind() == ErrorKind::Forbidden && error.to_string().contains(cause), "{cause}: {error:?}");
}

#[tokio::test]
async fn client_and_admin_use_tls_and_the_token() {
    let cluster = Cluster::start().await;
    let endpoints = cluster.addresses.iter().map(|address| format!("https://{address}/"));
    let builder = Client::builder().endpoints(endpoints).deadline(HOUR).tls(cluster.pki.trusting()).token("good");
    let admin = cluster.admin().tls(cluster.pki.trusting()).token(Token::from_fn(|| "good".into()));
    assert!(!format!("{builder:?}{admin:?}").contains("good"));
    check(&builder.connect().await.unwrap()).await.unwrap();
    assert_eq!(cluster.fake.used("plenty", "alice"), 1);
    assert!(!admin.policies().list().await.unwrap().as_slice().is_empty());
}

#[tokio::test]
async fn token_is_sent_in_plaintext_only_on_request() {
    let cluster = Cluster::start().await;
    cluster.set_ports(&Port::Plaintext);
    let (builder, admin) = (cluster.plaintext_builder().token("good"), cluster.admin().token("good"));
    for error in [builder.clone().connect_lazily().unwrap_err(), admin.policies().list().await.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("in plaintext"), "{error}");
    }
    assert_eq!(cluster.tokens.lock().unwrap().accepted, [""; 0]);
    check(&builder.allow_plaintext_token(true).connect().await.unwrap()).await.unwrap();
    admin.allow_plaintext_token(true).policies().list().await.unwrap();
}

#[tokio::test]
async fn refusal_names_its_cause_and_fails_connect_lazy_calls_and_admin_calls() {
    let (cluster, other) = (Cluster::start().await, Pki::new());
    let (trusting, good) = (cluster.pki.trusting(), cluster.pki.port("127.0.0.1"));
    let foreign = other.0.client("eve", Role::Admin).unwrap();
    let foreign = trusting.clone().with_identity_pem(foreign.certificate, foreign.key).unwrap();
    for (port, tls, cause) in [
        (&good, Some(trusting.clone()), "the token is unknown"),
        (&good, Some(other.trusting()), "unknown CA: this caller"),
        (&good, Some(foreign), "unknown CA: the node"),
        (&good, None, "plaintext to a TLS port"),
        (&cluster.pki.port("elsewhere.test"), Some(trusting.clone()), "wrong host name"),
        (&Port::Plaintext, Some(trusting.clone()), "TLS to a plaintext port"),
    ] {
        cluster.set_ports(port);
        let builder = tls.iter().cloned().fold(cluster.plaintext_builder(), ClientBuilder::tls);
        assert_refused(check(&builder.clone().connect_lazily().unwrap()).await, cause);
        assert_refused(builder.connect().await, cause);
        assert_refused(tls.into_iter().fold(cluster.admin(), Admin::tls).policies().list().await, cause);
    }
}

#[tokio::test]
async fn revoked_client_never_falls_back_and_recovers_with_a_new_token() {
    let (cluster, token) = (Cluster::start().await, Token::new("good"));
    let client = cluster.builder().token(token.clone()).connect().await.unwrap();
    check(&client).await.unwrap();
    cluster.accept_only("new");
    let lazy = cluster.builder().token(token.clone()).connect_lazily().unwrap();
    for client in [&client, &lazy] {
        for _ in 0..100 {
            assert_refused(check(client).await, "the token is unknown");
        }
        assert_refused(client.reset("plenty", "alice").await, "nothing was charged");
    }
    assert_eq!(cluster.fake.used("plenty", "alice"), 1);
    token.set("new");
    tokio::join!(until_accepted(&client), until_accepted(&lazy));
}

#[tokio::test(start_paused = true)]
async fn check_that_times_out_right_after_a_revocation_does_not_fall_back() {
    let fake = Fake::new(1);
    let wire = FaultyWire::new(&fake, Faults::default());
    let builder = fake.builder().deadline(Duration::from_millis(50)).on_unavailable("plenty", OnUnavailable::FailOpen);
    let client = builder.connect_over(wire.clone(), 1).await.unwrap();
    check(&client).await.unwrap();
    wire.revoke();
    for _ in 0..15 {
        assert_refused(check(&client).await, "revoked");
    }
    sleep(Duration::from_secs(1)).await;
    assert!(client.check("plenty", "alice").await.unwrap().degraded, "no node has confirmed the refusal");
}

#[tokio::test]
async fn running_client_is_refused_by_a_new_ca_until_its_file_has_it() {
    let (cluster, new) = (Cluster::start().await, Pki::new());
    let client = cluster.builder().connect().await.unwrap();
    check(&client).await.unwrap();
    cluster.set_ports(&new.port("127.0.0.1"));
    assert_refused(check(&client).await, "unknown CA");
    std::fs::copy(new.1.path().join("ca.crt"), cluster.pki.1.path().join("ca.crt")).unwrap();
    until_accepted(&client).await;
}

#[tokio::test]
async fn open_stream_moves_to_a_new_token_without_a_failed_or_repeated_check() {
    let (cluster, token) = (Cluster::start().await, Token::new("good"));
    let client = cluster.builder().token(token.clone()).connect().await.unwrap();
    check(&client).await.unwrap();
    cluster.tokens.lock().unwrap().valid.insert("new");
    token.set("new");
    let (mut checks, mut after_rotation) = (1, 0);
    while after_rotation < 20 {
        check(&client).await.unwrap();
        checks += 1;
        after_rotation += u32::from(cluster.tokens.lock().unwrap().accepted.iter().any(|token| token == "new"));
        sleep(POLL_INTERVAL).await;
    }
    assert_eq!(cluster.fake.used("plenty", "alice"), checks);
}

#[tokio::test]
async fn one_misconfigured_node_and_cut_handshakes_are_outages() {
    let cluster = Cluster::start().await;
    cluster.ports[0].send_replace(Pki::new().port("127.0.0.1"));
    let client = cluster.builder().connect().await.unwrap();
    let falls_back = async || client.check("plenty", "a").deadline(Duration::from_millis(150)).await.unwrap().degraded;
    assert!(falls_back().await, "the leader alone has a wrong certificate");
    cluster.ports[1..].iter().for_each(|port| drop(port.send_replace(Port::Cut)));
    assert!(falls_back().await, "the others are down as well");

    cluster.set_ports(&Port::Cut);
    let error = cluster.builder().connect_timeout(Duration::from_millis(100)).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let error = cluster.admin().tls(cluster.pki.trusting()).policies().list().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("interrupted"), "{error}");
}

#[tokio::test]
async fn migrating_connector_uses_plaintext_only_if_the_port_has_no_tls() {
    let cluster = Cluster::start().await;
    let is_tls = async || {
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.addresses[0])).unwrap();
        let opened = Connector::new(HOUR).tls_or_plaintext(cluster.pki.trusting()).open_peer(endpoint).await;
        opened.map(|(_, chain)| chain.is_some())
    };
    assert!(is_tls().await.unwrap());
    cluster.set_ports(&Port::Plaintext);
    assert!(!is_tls().await.unwrap());
    cluster.set_ports(&Pki::new().port("127.0.0.1"));
    assert!(is_tls().await.unwrap_err().is_refusal());
}
