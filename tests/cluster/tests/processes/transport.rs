//! Abusive clients and unreachable peers must not affect other clients or exhaust a node's memory.
//!
//! In these tests a canary client checks continuously, and each of its decisions must be correct and on time. Abusive
//! clients connect from a separate loopback address.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use futures::future::join_all;
use prost::Message as _;
use quorate_client::admin::{Admin, NodeStatus};
use quorate_client::{AlgorithmDef, Client, ErrorKind, Micros, PolicyDef, limit};
use quorate_node::internals::caps;
use quorate_node::internals::identity::ClusterId;
use quorate_node::internals::transport::{JoinTransport as _, TonicJoinTransport};
use quorate_proto::framing::PREFACE;
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::{CLUSTER, v1};
use quorate_tests::faults::netns::Partition;
use quorate_tests::faults::raw_h2::{self, RawH2Client, dial, field, frame, headers, message, opening, send};
use quorate_tests::harness::Cluster;
use quorate_tests::harness::health;
use quorate_tests::load::canary::{self, CanaryClient};
use quorate_tests::wait::until;
use tokio::io::AsyncWriteExt as _;

const RAW_CLIENT_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Default flow-control window of a raw client's responses, in bytes.
const WINDOW: u32 = 64 << 10;
/// gRPC status codes.
const OK: u32 = 0;
const RESOURCE_EXHAUSTED: u32 = 8;
const OUT_OF_RANGE: u32 = 11;
const UNIMPLEMENTED: u32 = 12;
const INTERNAL: u32 = 13;

/// Returns the bytes to send in the nth round of a flood.
type Flood = Box<dyn Fn(u32) -> Vec<u8> + Send>;

/// Starts a one-node cluster with a canary client.
async fn with_canary() -> (Cluster, CanaryClient) {
    let cluster = Cluster::start(1);
    canary::init_for_canary(&cluster, 1).await;
    let canary = CanaryClient::start(&cluster, "canary").await;
    canary.wait_for_checks(10).await;
    (cluster, canary)
}

/// Like `with_canary`, with so many policies that their list takes almost 2 MiB.
async fn with_canary_and_many_policies() -> (Cluster, CanaryClient) {
    let cluster = Cluster::start(1);
    let admin = canary::init_for_canary(&cluster, 1).await;
    let window = AlgorithmDef::FixedWindow { limit: 1, window: Micros(1_000_000) };
    let policy = |number: u32| {
        let mut policy = PolicyDef::new(format!("policy-{number}"), window.clone());
        policy.description = "x".repeat(1_000);
        policy
    };
    let policies: Vec<_> = (0..1_900).map(policy).collect();
    until("policies are applied", || async { admin.policies().apply(&policies).await.ok() }).await;
    let canary = CanaryClient::start(&cluster, "canary").await;
    canary.wait_for_checks(10).await;
    (cluster, canary)
}

/// Encodes a request for the plain `Check` call, which clients in other languages use.
fn plain_check() -> Bytes {
    let limits =
        vec![v1::CallerLimit { policy: canary::POLICY.to_owned(), key: "else".to_owned(), ..Default::default() }];
    message(false, &v1::LimitsCheckRequest { limits, ..v1::LimitsCheckRequest::default() }.encode_to_vec())
}

/// Connects a raw client to `node`.
async fn raw_client(cluster: &Cluster, node: usize, window: u32) -> RawH2Client {
    RawH2Client::connect(&cluster.endpoints()[node], RAW_CLIENT_IP, window)
        .await
        .expect("the node accepts the connection")
}

/// Asserts that node 0's peak memory has grown by less than `mib` MiB since it was `before` bytes.
fn assert_grown_less(cluster: &Cluster, before: u64, mib: u64) {
    // The kernel's count can lag by a few pages, so the difference may be negative.
    let grown = cluster.peak_memory(0).saturating_sub(before) >> 20;
    assert!(grown < mib, "the node's memory grew by {grown} MiB; the bound is {mib} MiB");
}

/// Sends `bytes` repeatedly on many streams of `method` without reading any response. Asserts that the node applies
/// backpressure, bounds its memory and keeps serving the canary.
async fn assert_backpressure(
    (cluster, canary): (Cluster, CanaryClient),
    method: &str,
    headers: &[(&'static str, &str)],
    bytes: Bytes,
) {
    let before = cluster.peak_memory(0);
    let sent = Arc::<AtomicU64>::default();
    let mut raw_clients = Vec::new();
    for _ in 0..16 {
        let mut raw = raw_client(&cluster, 0, 1).await;
        for _ in 0..8 {
            let (answers, mut messages) = raw.call(method, headers).await.expect("the node takes the call");
            let answers = answers.await.expect("the node sends response headers");
            assert!(!answers.headers().contains_key("grpc-status"), "{answers:?}");
            let (sent, bytes) = (Arc::clone(&sent), bytes.clone());
            tokio::spawn(async move {
                while send(&mut messages, bytes.clone(), false).await.is_ok() {
                    sent.fetch_add(1, Ordering::Release);
                }
                drop(answers);
            });
        }
        raw_clients.push(raw);
    }
    canary.wait_until_stalled(&sent).await;
    assert_grown_less(&cluster, before, 96);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn client_that_reads_no_responses_gets_backpressure() {
    // The frame names an unknown shard, so answering it takes no queue capacity from the canary.
    let frame = v1::Frame { tag: 1, shard: 9, keys: vec![0; 64 << 10].into(), ..v1::Frame::default() };
    assert_backpressure(with_canary().await, "Checks/Frames", &[], message(false, &frame.encode_to_vec())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn peer_that_reads_no_responses_gets_backpressure() {
    let (cluster, canary) = with_canary().await;
    // The cluster ID that peer calls need is public: `Identify` returns it to any caller.
    let node = TonicJoinTransport.identify(&cluster.endpoints()[0]).await.expect("the node identifies itself");
    let its = ClusterId::from_bytes(&node.cluster_id).expect("the node is in a cluster").to_string();
    let headers = [(CLUSTER, its.as_str()), ("quorate-to", "1")];
    // Each status request takes four bytes, and its response takes hundreds.
    let ask = v1::PeerRequest { kind: Kind::Status.into(), ..v1::PeerRequest::default() };
    let requests = v1::PeerRequests { requests: vec![ask; caps::LINK_MESSAGE_CALLS] };
    let bytes = message(false, &requests.encode_to_vec());
    assert_backpressure((cluster, canary), "Peer/Exchange", &headers, bytes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn one_message_uses_bounded_memory() {
    let (cluster, canary) = with_canary().await;
    let before = cluster.peak_memory(0);
    let mut raw = raw_client(&cluster, 0, WINDOW).await;

    // A gzip bomb that inflates to 2 GiB.
    let mut deflated = vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
    let mut block = Vec::with_capacity(1 << 20);
    let zeros = vec![0; 16 << 20];
    Compress::new(Compression::best(), false).compress_vec(&zeros, &mut block, FlushCompress::Full).expect("zeros");
    (0..128).for_each(|_| deflated.extend(&block));
    for method in ["Limits/Check", "Checks/Frames", "Admin/PolicyApply", "Peer/Identify"] {
        let gzip = [("grpc-encoding", "gzip")];
        let refused = raw.ask(method, &gzip, message(true, &deflated)).await.expect("the call ends with a status");
        assert_eq!(refused.0, UNIMPLEMENTED, "{method}: {refused:?}");
        let refused = raw.ask(method, &[], message(true, &deflated)).await.expect("the call ends with a status");
        assert_eq!(refused.0, INTERNAL, "{method}: {refused:?}");
    }

    // Messages one byte over each method's size limit.
    for (method, kib) in
        [("Checks/Frames", 4 << 10), ("Limits/Check", 64), ("Admin/PolicyApply", 8 << 10), ("Peer/Assign", 32 << 10)]
    {
        let refused = raw.ask(method, &[], message(false, &vec![0; (kib << 10) + 1])).await;
        let (status, text) = refused.expect("the call ends with a status");
        assert!(status == OUT_OF_RANGE && text.contains("the limit is"), "{method}: {status} {text}");
    }

    // Messages of the maximum size that consist only of empty repeated fields.
    let crowds = [
        ("Checks/Frames", 17, 4),
        ("Checks/ReportFalsePositive", 1, 4),
        ("Admin/PolicyApply", 1, 8),
        ("Admin/ClusterInit", 1, 8),
        ("Peer/Assign", 4, 32),
    ];
    for (method, field, mib) in crowds {
        let mut part = Vec::new();
        // A length-delimited protobuf field of length 0.
        for number in [(field << 3) | 2, 0] {
            prost::encode_length_delimiter(number, &mut part).expect("writing to a Vec cannot fail");
        }
        let empty_parts = part.repeat((mib << 20) / part.len());
        let (status, text) =
            raw.ask(method, &[], message(false, &empty_parts)).await.expect("the call ends with a status");
        assert!(status == OUT_OF_RANGE && text.contains("too many parts"), "{method}: {status} {text}");
    }
    // Other calls on the same connection still work.
    let answered = raw.ask("Limits/Check", &[], plain_check()).await;
    assert_eq!(answered.expect("the call ends with a status").0, OK);
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

/// Opens 100 calls of `methods` and sends `bytes` (about 4 MiB) on each without closing it. Asserts that the node
/// rejects some of them and bounds its memory.
async fn assert_open_calls_are_bounded(methods: &[&str], bytes: Bytes) {
    let (cluster, canary) = with_canary().await;
    let before = cluster.peak_memory(0);
    let mut raw = raw_client(&cluster, 0, WINDOW).await;
    let (mut open, mut refused) = (Vec::new(), 0);
    for method in methods.iter().cycle().take(100) {
        let (answer, mut request) = raw.call(method, &[]).await.expect("the node takes the call");
        if send(&mut request, bytes.clone(), false).await.is_ok() {
            open.push((answer, request));
        } else {
            let (status, text) = raw_h2::status(answer).await.expect("the call ends with a status");
            assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
            refused += 1;
        }
    }
    canary.wait_for_checks(10).await;
    // Flow control lets a sender finish a message before the node has read it, so a refusal may come later.
    let (answers, _requests): (Vec<_>, Vec<_>) = open.into_iter().unzip();
    let late = answers.into_iter().map(|answer| tokio::time::timeout(Duration::from_secs(1), raw_h2::status(answer)));
    for ended in futures::future::join_all(late).await.into_iter().flatten() {
        let (status, text) = ended.expect("the call ends with a status");
        assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
        refused += 1;
    }
    assert!(refused > 0);
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn incomplete_messages_use_bounded_memory() {
    // A message of the maximum size, minus its last byte.
    let mut partial = message(false, &vec![0; 4 << 20]);
    partial.truncate(partial.len() - 1);
    assert_open_calls_are_bounded(&["Checks/Frames", "Limits/Check"], partial).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn request_buffers_count_against_the_budget_until_the_stream_ends() {
    // A frame of almost the maximum size for an unknown shard, which the node answers at once.
    let frame = v1::Frame { tag: 1, shard: 9, keys: vec![0; (4 << 20) - 64].into(), ..v1::Frame::default() };
    assert_open_calls_are_bounded(&["Checks/Frames"], message(false, &frame.encode_to_vec())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn unread_responses_use_bounded_memory() {
    let (cluster, canary) = with_canary_and_many_policies().await;
    let before = cluster.peak_memory(0);

    let mut raw = raw_client(&cluster, 0, 1).await;
    let mut unread = Vec::new();
    for _ in 0..120 {
        let (answer, mut request) = raw.call("Admin/PolicyList", &[]).await.expect("the node takes the call");
        send(&mut request, message(false, &[]), true).await.expect("the request is sent");
        unread.push(answer.await.expect("the node sends response headers"));
    }
    let mut reader = raw_client(&cluster, 0, WINDOW).await;
    let (status, text) =
        reader.ask("Admin/PolicyList", &[], message(false, &[])).await.expect("the call ends with a status");
    assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
    canary.wait_for_checks(10).await;
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn response_buffers_count_against_the_budget_until_the_stream_ends() {
    let (cluster, canary) = with_canary_and_many_policies().await;
    let before = cluster.peak_memory(0);
    let mut open = Vec::new();
    let (status, text) = loop {
        let mut raw = raw_client(&cluster, 0, WINDOW).await;
        let (answer, mut request) = raw.call("Topology/Watch", &[]).await.expect("the node takes the call");
        send(&mut request, message(false, &[]), true).await.expect("the request is sent");
        // Read the first update only, and keep the stream open.
        match raw_h2::first(answer).await.expect("the node answers") {
            Ok(rest) => open.push((raw, rest)),
            Err(refused) => break refused,
        }
        assert!(open.len() < 120, "the node accepted too many streams that each keep a 2 MiB buffer");
    };
    assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
    canary.wait_for_checks(10).await;
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_key_table_rejects_new_keys_and_keeps_existing_ones() {
    // The smallest allowed state budget, all of it for one shard.
    let cluster = Cluster::start_with(1, &["--memory-state-bytes", "1048576"]);
    canary::init_for_canary(&cluster, 1).await;
    let canary = CanaryClient::start(&cluster, "canary").await;
    canary.wait_for_checks(10).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = client.connect().await.expect("the cluster can be reached");
    let check =
        async |keys: &[String]| client.check_many(keys.iter().map(|key| limit(canary::POLICY, key.as_str()))).await;
    // The bound grows to at least one key per 100 bytes. One policy gets 8/9 of those 10,485, and the canary uses one.
    let keys: Vec<String> = (1..9_710).map(|key| format!("key-{key}")).collect();
    let (fitting, rest) = keys.split_at(9_319);
    for keys in fitting.chunks(500) {
        let are_granted = async || check(keys).await.into_iter().all(|it| it.is_ok_and(|decision| decision.allowed));
        until("the bound has grown", || async { are_granted().await.then_some(()) }).await;
    }
    // The bound may still be growing, but the minimums of the other budgets leave the policy at most 9,708.
    let refused: Vec<_> = check(rest).await.into_iter().filter_map(Result::err).collect();
    assert!(1 + keys.len() - refused.len() <= 9_708, "only {} keys were refused", refused.len());
    assert!(refused.iter().all(|error| error.kind() == ErrorKind::TableFull), "{refused:?}");
    canary.wait_for_checks(10).await;
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn one_address_cannot_take_all_connection_slots() {
    const SLOTS: usize = 128;
    let mut cluster = Cluster::start_with(3, &["--connections", "128"]);
    let admin = canary::init_for_canary(&cluster, 3).await;
    health::healthy(&admin).await;
    let canary = CanaryClient::start(&cluster, "canary").await;
    canary.wait_for_checks(10).await;
    let before = cluster.peak_memory(0);

    // Open one call on each connection, and the maximum number of calls on two of them.
    let mut raw_clients = Vec::new();
    for endpoint in cluster.endpoints() {
        let connected = (0..2 * SLOTS).map(|_| RawH2Client::connect(&endpoint, RAW_CLIENT_IP, WINDOW));
        for (nth, raw) in join_all(connected).await.into_iter().enumerate() {
            // A refused connection may only fail at its first call.
            let Ok(mut raw) = raw else { continue };
            let mut calls = Vec::new();
            while calls.len() < if nth < 2 { 256 } else { 1 }
                && let Ok(call) = raw.call("Checks/Frames", &[]).await
            {
                calls.push(call);
            }
            raw_clients.push((raw, calls));
        }
    }
    canary.wait_for_checks(10).await;
    until("the node has free connection slots", || async { (cluster.connections(0) < SLOTS).then_some(()) }).await;

    // New connections from nodes, operators and clients must still be accepted.
    assert!(cluster.stop(2));
    cluster.restart(2);
    health::healthy(&admin).await;
    Client::builder().endpoints(cluster.endpoints()).connect().await.expect("another client can connect");
    canary.wait_for_checks(10).await;
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

/// Connects clients to `endpoint`, each from its own loopback address, until the node refuses one.
async fn fill_slots(endpoint: &str, clients: &mut Vec<RawH2Client>) {
    loop {
        let [high, low] = (clients.len() as u16 + 1).to_be_bytes();
        let from = Ipv4Addr::new(127, 1, high, low);
        let Ok(mut client) = RawH2Client::connect(endpoint, from, WINDOW).await else { return };
        let Ok((answers, _frames)) = client.call("Checks/Frames", &[]).await else { return };
        match answers.await {
            Ok(answers) if !answers.headers().contains_key("grpc-status") => clients.push(client),
            _ => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs many loopback addresses")]
async fn clients_cannot_take_the_slots_of_nodes_and_operators() {
    let mut cluster = Cluster::start_with(3, &["--connections", "64"]);
    let admin = canary::init_for_canary(&cluster, 3).await;
    health::healthy(&admin).await;

    // Stop a node, and let clients grab every slot that is free on the others. Repeat, since refused clients retry.
    assert!(cluster.stop(2));
    let (endpoints, mut clients) = (cluster.endpoints(), Vec::new());
    for endpoint in endpoints[..2].iter().cycle().take(8) {
        fill_slots(endpoint, &mut clients).await;
    }
    assert!(clients.len() > 64, "only {} clients connected, too few to fill two nodes", clients.len());
    cluster.restart(2);
    health::healthy(&admin).await;

    // A connected client's plain check must succeed, although the node forwards it to itself or a full peer as a client
    // would.
    fill_slots(&endpoints[2], &mut clients).await;
    let caller = clients.last_mut().expect("some clients are connected");
    let (status, text) = caller.ask("Limits/Check", &[], plain_check()).await.expect("the call ends with a status");
    assert_eq!(status, OK, "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn http2_frame_floods_are_throttled_or_disconnected() {
    let (cluster, canary) = with_canary().await;
    let before = cluster.peak_memory(0);
    let call = headers("Checks/Frames");
    let reset =
        move |nth: u32| [frame(1, 4, 2 * nth + 1, &call), frame(3, 0, 2 * nth + 1, &8_u32.to_be_bytes())].concat();
    let more = frame(9, 0, 1, &field("more", &"x".repeat(100)).repeat(100));
    // Each flood is a prefix, followed by bytes that are sent repeatedly.
    let floods: [(Vec<u8>, Flood); 5] = [
        // Streams that are reset immediately (rapid reset).
        (Vec::new(), Box::new(reset)),
        // Endless CONTINUATION frames.
        (frame(1, 0, 1, &headers("Checks/Frames")), Box::new(move |_| more.clone())),
        // PING and SETTINGS frames, each of which requires an acknowledgment.
        (Vec::new(), Box::new(|_| frame(6, 0, 0, &[0; 8]).repeat(100))),
        (Vec::new(), Box::new(|_| frame(4, 0, 0, &[]).repeat(100))),
        // Empty DATA frames.
        (frame(1, 4, 1, &headers("Checks/Frames")), Box::new(|_| frame(0, 0, 1, &[]).repeat(100))),
    ];
    for (start, next) in floods {
        let sent = Arc::<AtomicU64>::default();
        let mut stream = dial(&cluster.endpoints()[0], RAW_CLIENT_IP).await.expect("the node accepts the connection");
        let count = Arc::clone(&sent);
        let flood = tokio::spawn(async move {
            stream.write_all(&[opening(), start].concat()).await?;
            for nth in 0.. {
                stream.write_all(&next(nth)).await?;
                count.fetch_add(1, Ordering::Release);
            }
            std::io::Result::Ok(stream)
        });
        canary.wait_until_stalled(&sent).await;
        flood.abort();
    }
    assert_grown_less(&cluster, before, 64);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn framed_connections_use_bounded_memory() {
    let (cluster, canary) = with_canary().await;
    let before = cluster.peak_memory(0);
    let open = async || {
        let mut stream = dial(&cluster.endpoints()[0], RAW_CLIENT_IP).await.expect("the node accepts the connection");
        // The preface, and empty headers.
        stream.write_all(&[&PREFACE[..], &[0; 5]].concat()).await.expect("the handshake is sent");
        stream
    };

    // Empty frames, whose answers are much longer and are never read.
    let (sent, mut stream) = (Arc::<AtomicU64>::default(), open().await);
    let count = Arc::clone(&sent);
    let flood = tokio::spawn(async move {
        while stream.write_all(&[1, 0, 0, 0, 0].repeat(1_000)).await.is_ok() {
            count.fetch_add(1, Ordering::Release);
        }
    });
    canary.wait_until_stalled(&sent).await;
    flood.abort();

    // Messages of the maximum size, minus their last byte.
    let (partial, mut streams) = ([&[1, 0, 0x40, 0, 0][..], &vec![0; (4 << 20) - 1]].concat(), Vec::new());
    for _ in 0..100 {
        let mut stream = open().await;
        // This fails if the node has closed the connection because the budget is exhausted.
        let _ = stream.write_all(&partial).await;
        streams.push(stream);
    }
    canary.wait_for_checks(10).await;
    assert_grown_less(&cluster, before, 192);
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc and 127.0.0.2")]
async fn silently_dropped_connections_are_detected() {
    let cluster = Cluster::proxied(3).await.started();
    let admin = canary::init_for_canary(&cluster, 1).await;
    health::healthy(&admin).await;
    let canary = CanaryClient::start(&cluster, "canary").await;
    canary.wait_for_checks(10).await;
    let leader = health::leader(&admin, &cluster).await;
    let away = (leader + 1) % 3;
    let mut raw_clients = Vec::new();
    for _ in 0..16 {
        raw_clients.push(raw_client(&cluster, away, WINDOW).await);
    }
    until("the node has accepted the connections", || async {
        (cluster.connections(away) > raw_clients.len()).then_some(())
    })
    .await;

    cluster.partition(away, Some(Partition::Both));
    until("the node has closed the dead connections", || async { (cluster.connections(away) == 0).then_some(()) })
        .await;
    let noticed = || async { cluster.log(leader).contains("peer link lost").then_some(()) };
    until("the leader logs the broken link", noticed).await;
    canary.wait_for_checks(10).await;
    cluster.partition(away, None);
    health::healthy(&admin).await;
    canary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_leader_gives_up_leadership() {
    let cluster = Cluster::proxied(3).await.started();
    let admin = canary::init_for_canary(&cluster, 1).await;
    health::healthy(&admin).await;
    let deaf = health::leader(&admin, &cluster).await;
    let mut others = cluster.endpoints();
    let address = others.remove(deaf);
    let others = Admin::new(others).expect("endpoints are addresses");

    // The proxy only blocks inbound connections, so the leader keeps its quorum over its outbound ones.
    cluster.partition(deaf, Some(Partition::Both));
    until("another node leads the shard", || async {
        let status = others.status().await.ok()?;
        let leads = |node: &NodeStatus| node.leads > 0 && node.address != address;
        status.nodes.iter().any(leads).then_some(())
    })
    .await;
    cluster.partition(deaf, None);
    health::healthy(&admin).await;
}
