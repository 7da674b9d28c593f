//! Callers that have not authenticated get bounded resources, and none of those reserved for nodes and operators.

use std::net::Ipv4Addr;

use quorate_node::internals::caps;
use quorate_tests::faults::raw_h2::{self, dial};
use quorate_tests::harness::Cluster;
use quorate_tests::wait::until;
use quorate_tls::Tls;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{DEADLINE, apply_policies, builder, connect, end_without_failure, start_load, unary_check};

const FAILED_PRECONDITION: u32 = 9;

/// Sends `records` TLS records of 15 KiB, which start a `ClientHello` of 60 KiB, and then nothing.
async fn stall(endpoint: &str, records: usize) -> TcpStream {
    const RECORD_BYTES: u16 = 15 << 10;
    let mut record = [&[22, 3, 1][..], &RECORD_BYTES.to_be_bytes(), &[1, 0, 0xf0, 0]].concat();
    record.resize(5 + usize::from(RECORD_BYTES), 0);
    let mut socket = dial(endpoint, Ipv4Addr::LOCALHOST).await.expect("the node listens");
    // The node may close the connection before it has read everything.
    let _ = socket.write_all(&record.repeat(records)).await;
    socket
}

async fn wait_until_closed(mut socket: TcpStream) {
    let closed = tokio::time::timeout(DEADLINE, socket.read_to_end(&mut Vec::new())).await;
    drop(closed.expect("the node closes the connection"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn stalled_handshakes_stay_bounded_while_others_are_served() {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("the soft limit can be raised");
    let cluster = Cluster::planned(1).with_tls().with_flags(&["--connections", "8192"]).started();
    let (endpoint, tls) = (&cluster.endpoints()[0], cluster.pki().tls("shop", "client"));
    apply_policies(&cluster.init(Some(1)).await).await;
    let (_client, load) = start_load(builder(&cluster).tls(tls.clone())).await;

    wait_until_closed(stall(endpoint, 3).await).await;
    until("the node logs the cause", || async { cluster.log(0).contains("sent more than 32768 bytes").then_some(()) })
        .await;

    let (before, mut stalled) = (cluster.peak_memory(0), Vec::new());
    for count in 1..=3 * caps::TLS_HANDSHAKES {
        stalled.push(stall(endpoint, 2).await);
        // A new caller at the same address is served. Waiting for it also keeps the listener's queue short.
        if count % 100 == 0 {
            let status = unary_check(&mut connect(endpoint, Some(&tls)).await, 0).await;
            assert_eq!(status.expect("the node answers"), (0, String::new()));
        }
    }
    let (open, grown) = (cluster.connections(0), cluster.peak_memory(0) - before);
    assert!(open <= caps::TLS_HANDSHAKES + 100, "{open} connections are open");
    assert!(grown < 2 * caps::TLS_HANDSHAKES as u64 * caps::TLS_HANDSHAKE_BYTES, "memory grew by {grown} bytes");
    wait_until_closed(stalled.swap_remove(0)).await;
    end_without_failure(load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reserved_connections_go_only_to_authenticated_nodes_and_operators() {
    let cluster = Cluster::planned(1).with_tls().with_flags(&["--connections", "64"]).started();
    let (pki, endpoint) = (cluster.pki(), &cluster.endpoints()[0]);
    drop(cluster.init(Some(1)).await);
    let (anonymous, mut held) = (pki.anonymous(), Vec::new());
    for _ in 0..32 {
        held.push(connect(endpoint, Some(&anonymous)).await);
    }
    let ask = async |tls: Tls, method: &str| {
        // A connection that the slow test machine does not use in time is closed, and tried again.
        let attempt = || async {
            let mut connection = connect(endpoint, Some(&tls)).await;
            connection.ask(method, &[(quorate_proto::NODE, "true")], raw_h2::message(false, &[])).await.ok()
        };
        until("the node answers", attempt).await.0
    };
    for (tls, method, code) in [
        (anonymous.clone(), "Peer/Identify", FAILED_PRECONDITION),
        (pki.tls("shop", "client"), "Limits/Check", FAILED_PRECONDITION),
        (pki.tls("dashboard", "viewer"), "Admin/ClusterStatus", FAILED_PRECONDITION),
        (pki.tls("oncall", "operator"), "Admin/ClusterStatus", 0),
        (pki.tls("n2", "node"), "Peer/Identify", 0),
    ] {
        assert_eq!(ask(tls.clone(), method).await, code, "{method} as {tls:?}");
    }
}
