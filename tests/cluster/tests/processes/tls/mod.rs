//! TLS on real nodes: startup, the migration from plaintext, rotations, and callers that stall or claim too much.

mod limits;
mod migration;
mod rotation;
mod startup;

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prost::Message as _;
use quorate_client::admin::Admin;
use quorate_client::{Client, ClientBuilder};
use quorate_proto::v1;
use quorate_tests::faults::raw_h2::{self, RawH2Client};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::operator::{apply, yearly};
use quorate_tests::load::background::{Check, CheckResult, LIMIT, Load, POLICY};
use quorate_tests::wait::until;
use quorate_tls::Tls;
use quorate_tls::tokio_rustls::client::TlsStream;
use tokio::net::TcpStream;

/// Deadline of each check, generous enough for a heavily loaded test machine.
const DEADLINE: Duration = Duration::from_secs(30);
/// Number of checks to complete after each step, enough to reach every shard.
const CHECKS: usize = 40;
const HOST: &str = "127.0.0.1";
const WINDOW_BYTES: u32 = 64 << 10;
/// The policy of the unary checks, which nodes forward to each other.
const UNARY: &str = "unary";

async fn apply_policies(admin: &Admin) {
    apply(admin, &[yearly(POLICY, LIMIT), yearly(UNARY, 1_000_000)].concat()).await;
}

fn builder(cluster: &Cluster) -> ClientBuilder {
    // Without the denial cache, every check reaches a node.
    let builder = Client::builder().endpoints(cluster.endpoints()).remember_denials(Duration::ZERO);
    builder.connect_timeout(DEADLINE).deadline(DEADLINE)
}

/// Connects a client, and starts its load.
async fn start_load(builder: ClientBuilder) -> (Client, Load) {
    let client = builder.connect().await.expect("the cluster is reached");
    let load = Load::closed_loop(&client, 4);
    load.answers(CHECKS).await;
    (client, load)
}

/// Ends a load, and returns its checks, none of which may have failed.
async fn end_without_failure(load: Load) -> Vec<Check> {
    load.answers(CHECKS).await;
    let checks = load.end().await;
    let failed: Vec<_> = checks.iter().filter(|check| matches!(check.said, CheckResult::Failed(..))).collect();
    assert!(failed.is_empty(), "{} of {} checks failed: {:?}", failed.len(), checks.len(), failed.first());
    checks
}

async fn handshake(endpoint: &str, tls: &Tls) -> TlsStream<TcpStream> {
    let socket = until("the node listens", || async { raw_h2::dial(endpoint, Ipv4Addr::LOCALHOST).await.ok() }).await;
    tls.connect(HOST, socket).await.expect("the handshake succeeds")
}

/// Opens one gRPC connection, which is never replaced.
async fn connect(endpoint: &str, tls: Option<&Tls>) -> RawH2Client {
    let connected = match tls {
        Some(tls) => RawH2Client::over(handshake(endpoint, tls).await, WINDOW_BYTES).await,
        None => RawH2Client::connect(endpoint, Ipv4Addr::LOCALHOST, WINDOW_BYTES).await,
    };
    connected.expect("the node accepts the connection")
}

/// Makes a unary check, and returns its status code and message.
async fn unary_check(connection: &mut RawH2Client, key: u32) -> Result<(u32, String), h2::Error> {
    let limits = vec![v1::CallerLimit { policy: UNARY.to_owned(), key: key.to_string(), ..Default::default() }];
    static CHECKS_MADE: AtomicU64 = AtomicU64::new(0);
    // The ID lets the node resend the check if it replaces a link meanwhile.
    let id = v1::RequestId { id: CHECKS_MADE.fetch_add(1, Ordering::Relaxed).to_string(), ..Default::default() };
    let request =
        v1::CheckWithId { request: Some(id), call: Some(v1::LimitsCheckRequest { limits, ..Default::default() }) };
    connection.ask("Requests/Check", &[], raw_h2::message(false, &request.encode_to_vec())).await
}

/// Asserts that the node at `endpoint` answers unary checks for keys of every shard, so also for other nodes' shards.
async fn assert_forwards(endpoint: &str, tls: Option<&Tls>) {
    let mut connection = connect(endpoint, tls).await;
    for key in 0..12 {
        let status = unary_check(&mut connection, key).await.expect("the connection stays open");
        assert_eq!(status, (0, String::new()), "{endpoint}");
    }
}
