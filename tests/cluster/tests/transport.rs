//! Strangers and sick peers on the wire hurt nobody but themselves.
//!
//! In each of these an ordinary client asks all the time, and every answer has to be right and in time. Strangers come from
//! addresses of their own, as they would.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flate2::{Compress, Compression, FlushCompress};
use futures::future::join_all;
use prost::Message as _;
use quorate_client::admin::{Admin, Apply, NodeStatus};
use quorate_client::{Algorithm, Client, ErrorKind, Policy, Span, limit};
use quorate_node::caps;
use quorate_node::identity::ClusterId;
use quorate_node::transport::{Newcomers as _, TonicNewcomers};
use quorate_proto::v1::peer_request::Kind;
use quorate_proto::{CLUSTER, v1};
use quorate_tests::lab::Cut;
use quorate_tests::ordinary::{self, Ordinary};
use quorate_tests::stranger::{self, Stranger, dial, field, frame, headers, message, opening, send};
use quorate_tests::{Cluster, health, until};
use tokio::io::AsyncWriteExt as _;

const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// What a stranger leaves for answers, unless it is to be stingy.
const WINDOW: u32 = 64 << 10;
/// gRPC's numbers of what a call can end with.
const OK: u32 = 0;
const RESOURCE_EXHAUSTED: u32 = 8;
const OUT_OF_RANGE: u32 = 11;
const UNIMPLEMENTED: u32 = 12;
const INTERNAL: u32 = 13;

/// The next bytes of a flood.
type Flood = Box<dyn Fn(u32) -> Vec<u8> + Send>;

/// One node and an ordinary client of it.
async fn served() -> (Cluster, Ordinary) {
    let cluster = Cluster::start(1);
    ordinary::made(&cluster, 1).await;
    let ordinary = Ordinary::begin(&cluster, "somebody").await;
    ordinary.served(10).await;
    (cluster, ordinary)
}

/// The same with policies of which a list has almost 2 MiB.
async fn served_with_much_to_tell() -> (Cluster, Ordinary) {
    let cluster = Cluster::start(1);
    let admin = ordinary::made(&cluster, 1).await;
    let window = Algorithm::FixedWindow { limit: 1, window: Span(1_000_000) };
    let policy = |number: u32| {
        let name = format!("policy-{number}");
        Policy { description: "x".repeat(1_000), ..Policy::new(name, window) }
    };
    let apply = Apply { policies: (0..1_900).map(policy).collect(), ..Apply::default() };
    until("policies are applied", || async { admin.policy_apply(apply.clone()).await.ok() }).await;
    let ordinary = Ordinary::begin(&cluster, "somebody").await;
    ordinary.served(10).await;
    (cluster, ordinary)
}

/// A check as other languages make it.
fn plain_check() -> Bytes {
    let limits = vec![v1::NamedLimit { policy: ordinary::POLICY.to_owned(), key: "else".to_owned(), cost: None }];
    message(false, &v1::CheckRequest { limits, ..v1::CheckRequest::default() }.encode_to_vec())
}

/// A stranger whose connection that node takes.
async fn taken(cluster: &Cluster, node: usize, window: u32) -> Stranger {
    Stranger::connect(&cluster.endpoints()[node], STRANGER, window).await.expect("the node takes it")
}

/// Fails if a node has held so much more memory than it had held by then.
fn assert_grown_less(cluster: &Cluster, before: u64, mib: u64) {
    // The system's count may be a few pages behind.
    let grown = cluster.peak_memory(0).saturating_sub(before) >> 20;
    assert!(grown < mib, "its memory grew by {grown} MiB; less than {mib} were to be");
}

/// Strangers send these bytes again and again in many calls of that method, and read no answer: the node takes little, and serves others.
async fn assert_held_back(
    (cluster, ordinary): (Cluster, Ordinary),
    method: &str,
    headers: &[(&'static str, &str)],
    bytes: Bytes,
) {
    let before = cluster.peak_memory(0);
    let sent = Arc::<AtomicU64>::default();
    let mut strangers = Vec::new();
    for _ in 0..16 {
        let mut stranger = taken(&cluster, 0, 1).await;
        for _ in 0..8 {
            let (answers, mut messages) = stranger.call(method, headers).await.expect("the node takes the call");
            let answers = answers.await.expect("it begins to answer");
            assert!(!answers.headers().contains_key("grpc-status"), "{answers:?}");
            let (sent, bytes) = (Arc::clone(&sent), bytes.clone());
            tokio::spawn(async move {
                while send(&mut messages, bytes.clone(), false).await.is_ok() {
                    sent.fetch_add(1, Ordering::Release);
                }
                drop(answers);
            });
        }
        strangers.push(stranger);
    }
    ordinary.served_until_still(&sent).await;
    assert_grown_less(&cluster, before, 96);
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_does_not_read_its_answers_is_held_back() {
    // Of no shard, so that it takes nobody else's room to answer them.
    let frame = v1::Frame { tag: 1, shard: 9, keys: vec![0; 64 << 10].into(), ..v1::Frame::default() };
    assert_held_back(served().await, "Checks/Frames", &[], message(false, &frame.encode_to_vec())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_speaks_like_a_node_and_reads_nothing_is_held_back() {
    let (cluster, ordinary) = served().await;
    // It tells anybody what nodes begin with.
    let node = TonicNewcomers.identify(&cluster.endpoints()[0]).await.expect("a node says who it is");
    let its = ClusterId::from_bytes(&node.cluster_id).expect("it is in a cluster").to_string();
    let headers = [(CLUSTER, its.as_str()), ("quorate-to", "1")];
    // Of four bytes each, and answered with hundreds.
    let ask = v1::PeerRequest { kind: Kind::Status.into(), ..v1::PeerRequest::default() };
    let requests = v1::PeerRequests { requests: vec![ask; caps::LINK_MESSAGE_CALLS] };
    let bytes = message(false, &requests.encode_to_vec());
    assert_held_back((cluster, ordinary), "Peer/Exchange", &headers, bytes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_takes_no_more_memory_than_it_may() {
    let (cluster, ordinary) = served().await;
    let before = cluster.peak_memory(0);
    let mut stranger = taken(&cluster, 0, WINDOW).await;

    // Of 2 GiB, in as few bytes as may be.
    let mut deflated = vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
    let mut block = Vec::with_capacity(1 << 20);
    let zeros = vec![0; 16 << 20];
    Compress::new(Compression::best(), false).compress_vec(&zeros, &mut block, FlushCompress::Full).expect("zeros");
    (0..128).for_each(|_| deflated.extend(&block));
    for method in ["Checks/Check", "Checks/Frames", "Admin/PolicyApply", "Peer/Identify"] {
        let gzip = [("grpc-encoding", "gzip")];
        let refused = stranger.ask(method, &gzip, message(true, &deflated)).await.expect("it is told why");
        assert_eq!(refused.0, UNIMPLEMENTED, "{method}: {refused:?}");
        let refused = stranger.ask(method, &[], message(true, &deflated)).await.expect("it is told why");
        assert_eq!(refused.0, INTERNAL, "{method}: {refused:?}");
    }

    // Larger than any that there is.
    for (method, mib) in [("Checks/Frames", 4), ("Checks/Check", 4), ("Admin/PolicyApply", 8), ("Peer/Assign", 32)] {
        let refused = stranger.ask(method, &[], message(false, &vec![0; (mib << 20) + 1])).await;
        let (status, text) = refused.expect("it is told why");
        assert!(status == OUT_OF_RANGE && text.contains("the limit is"), "{method}: {status} {text}");
    }

    // As large as may be, and of nothing but parts that are empty.
    let crowds = [
        ("Checks/Frames", 17, 4),
        ("Checks/Check", 1, 4),
        ("Checks/ReportFalsePositive", 1, 4),
        ("Admin/PolicyApply", 1, 8),
        ("Admin/ClusterInit", 1, 8),
        ("Peer/Assign", 4, 32),
    ];
    for (method, field, mib) in crowds {
        let mut part = Vec::new();
        // A field of protobuf that has a length, which is 0.
        for number in [(field << 3) | 2, 0] {
            prost::encode_length_delimiter(number, &mut part).expect("a vector has room");
        }
        let crowd = part.repeat((mib << 20) / part.len());
        let (status, text) = stranger.ask(method, &[], message(false, &crowd)).await.expect("it is told why");
        assert!(status == OUT_OF_RANGE && text.contains("too many parts"), "{method}: {status} {text}");
    }
    // Nobody else on that connection was hurt.
    let answered = stranger.ask("Checks/Check", &[], plain_check()).await;
    assert_eq!(answered.expect("it is answered").0, OK);
    assert_grown_less(&cluster, before, 192);
    ordinary.end().await;
}

/// A stranger sends these bytes, some 4 MiB, in each of a hundred calls of those methods, and ends none: the node has no room for all.
async fn assert_open_calls_are_bounded(methods: &[&str], bytes: Bytes) {
    let (cluster, ordinary) = served().await;
    let before = cluster.peak_memory(0);
    let mut stranger = taken(&cluster, 0, WINDOW).await;
    let (mut open, mut refused) = (Vec::new(), 0);
    for method in methods.iter().cycle().take(100) {
        let (answer, mut request) = stranger.call(method, &[]).await.expect("the node takes the call");
        if send(&mut request, bytes.clone(), false).await.is_ok() {
            open.push((answer, request));
        } else {
            let (status, text) = stranger::status(answer).await.expect("it is told why");
            assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
            refused += 1;
        }
    }
    ordinary.served(10).await;
    assert!(refused > 0);
    assert_grown_less(&cluster, before, 192);
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_without_an_end_are_bounded() {
    // All but the last byte of the largest that there may be.
    let mut begun = message(false, &vec![0; 4 << 20]);
    begun.truncate(begun.len() - 1);
    assert_open_calls_are_bounded(&["Checks/Frames", "Checks/Check"], begun).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_stream_took_once_counts_until_it_ends() {
    // Of no shard, so that each is answered at once, and almost as large as may be.
    let frame = v1::Frame { tag: 1, shard: 9, keys: vec![0; (4 << 20) - 64].into(), ..v1::Frame::default() };
    assert_open_calls_are_bounded(&["Checks/Frames"], message(false, &frame.encode_to_vec())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_that_nobody_reads_are_bounded() {
    let (cluster, ordinary) = served_with_much_to_tell().await;
    let before = cluster.peak_memory(0);

    let mut stranger = taken(&cluster, 0, 1).await;
    let mut unread = Vec::new();
    for _ in 0..120 {
        let (answer, mut request) = stranger.call("Admin/PolicyList", &[]).await.expect("the node takes the call");
        send(&mut request, message(false, &[]), true).await.expect("the node takes the question");
        unread.push(answer.await.expect("it begins to answer"));
    }
    let mut reader = taken(&cluster, 0, WINDOW).await;
    let (status, text) = reader.ask("Admin/PolicyList", &[], message(false, &[])).await.expect("it is told why");
    assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
    ordinary.served(10).await;
    assert_grown_less(&cluster, before, 192);
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_answer_took_once_counts_until_it_ends() {
    let (cluster, ordinary) = served_with_much_to_tell().await;
    let before = cluster.peak_memory(0);
    let mut open = Vec::new();
    let (status, text) = loop {
        let mut stranger = taken(&cluster, 0, WINDOW).await;
        let (answer, mut request) = stranger.call("Topology/Watch", &[]).await.expect("the node takes the call");
        send(&mut request, message(false, &[]), true).await.expect("the node takes the question");
        // What comes later stays unread.
        match stranger::first(answer).await.expect("the node answers") {
            Ok(rest) => open.push((stranger, rest)),
            Err(refused) => break refused,
        }
        assert!(open.len() < 120, "each of them keeps a buffer as long as what it was told");
    };
    assert_eq!(status, RESOURCE_EXHAUSTED, "{text}");
    ordinary.served(10).await;
    assert_grown_less(&cluster, before, 192);
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_without_end_find_no_room_and_take_nobody_elses() {
    // The least that can be set, for one shard.
    let cluster = Cluster::start_with(1, &["--memory-state-bytes", "1048576"]);
    ordinary::made(&cluster, 1).await;
    let ordinary = Ordinary::begin(&cluster, "somebody").await;
    ordinary.served(10).await;
    let client = Client::builder().endpoints(cluster.endpoints()).deadline(Duration::from_secs(60));
    let client = client.connect().await.expect("the cluster can be reached");
    // One for every 100 bytes, of which somebody has one.
    let keys: Vec<String> = (1..10_485).map(|key| format!("key-{key}")).collect();
    for keys in keys.chunks(500) {
        for decision in client.check_many(keys.iter().map(|key| limit(ordinary::POLICY, key.as_str()))).await {
            assert!(decision.expect("a decision").allowed);
        }
    }
    let refused = client.check(ordinary::POLICY, "one too many").await.expect_err("there is no room");
    assert_eq!(refused.kind(), ErrorKind::TableFull, "{refused}");
    ordinary.served(10).await;
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_of_strangers_leave_room_for_others() {
    const PLACES: usize = 128;
    let mut cluster = Cluster::start_with(3, &["--connections", "128"]);
    let admin = ordinary::made(&cluster, 3).await;
    health::healthy(&admin).await;
    let ordinary = Ordinary::begin(&cluster, "somebody").await;
    ordinary.served(10).await;
    let before = cluster.peak_memory(0);

    // A call on each, and on some as many as there may be.
    let mut strangers = Vec::new();
    for endpoint in cluster.endpoints() {
        let connected = (0..2 * PLACES).map(|_| Stranger::connect(&endpoint, STRANGER, WINDOW));
        for (nth, stranger) in join_all(connected).await.into_iter().enumerate() {
            // Who is turned away finds out only when it goes on.
            let Ok(mut stranger) = stranger else { continue };
            let mut calls = Vec::new();
            while calls.len() < if nth < 2 { 256 } else { 1 }
                && let Ok(call) = stranger.call("Checks/Frames", &[]).await
            {
                calls.push(call);
            }
            strangers.push((stranger, calls));
        }
    }
    ordinary.served(10).await;
    until("strangers leave some places free", || async { (cluster.connections(0) < PLACES).then_some(()) }).await;

    // Nodes, operators and clients that come now find their places.
    assert!(cluster.stop(2));
    cluster.restart(2);
    health::healthy(&admin).await;
    Client::builder().endpoints(cluster.endpoints()).connect().await.expect("another client finds a place");
    ordinary.served(10).await;
    assert_grown_less(&cluster, before, 192);
    ordinary.end().await;
}

/// Clients call that node, each from an address of its own, until it takes no more of them.
async fn crowd(endpoint: &str, clients: &mut Vec<Stranger>) {
    loop {
        let [high, low] = (clients.len() as u16 + 1).to_be_bytes();
        let from = Ipv4Addr::new(127, 1, high, low);
        let Ok(mut client) = Stranger::connect(endpoint, from, WINDOW).await else { return };
        let Ok((answers, _frames)) = client.call("Checks/Frames", &[]).await else { return };
        match answers.await {
            Ok(answers) if !answers.headers().contains_key("grpc-status") => clients.push(client),
            _ => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_take_all_places_keep_no_node_and_no_operator_out() {
    let mut cluster = Cluster::start_with(3, &["--connections", "64"]);
    let admin = ordinary::made(&cluster, 3).await;
    health::healthy(&admin).await;

    // What a node that is away had at the others is theirs at once. Whoever is refused comes again, as clients do.
    assert!(cluster.stop(2));
    let (endpoints, mut clients) = (cluster.endpoints(), Vec::new());
    for endpoint in endpoints[..2].iter().cycle().take(8) {
        crowd(endpoint, &mut clients).await;
    }
    assert!(clients.len() > 64, "{} clients fill no two nodes", clients.len());
    cluster.restart(2);
    health::healthy(&admin).await;

    // Whoever has a place at that node is answered there, though it has to ask itself and the others as a client does.
    crowd(&endpoints[2], &mut clients).await;
    let caller = clients.last_mut().expect("there are many");
    let (status, text) = caller.ask("Checks/Check", &[], plain_check()).await.expect("it is answered");
    assert_eq!(status, OK, "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn floods_of_frames_are_held_back_or_ended() {
    let (cluster, ordinary) = served().await;
    let before = cluster.peak_memory(0);
    let call = headers("Checks/Frames");
    let reset =
        move |nth: u32| [frame(1, 4, 2 * nth + 1, &call), frame(3, 0, 2 * nth + 1, &8_u32.to_be_bytes())].concat();
    let more = frame(9, 0, 1, &field("more", &"x".repeat(100)).repeat(100));
    // What each begins with, and what it sends then, again and again.
    let floods: [(Vec<u8>, Flood); 5] = [
        // Calls that are reset at once.
        (Vec::new(), Box::new(reset)),
        // Headers without an end.
        (frame(1, 0, 1, &headers("Checks/Frames")), Box::new(move |_| more.clone())),
        // Pings and settings, each of which wants an answer.
        (Vec::new(), Box::new(|_| frame(6, 0, 0, &[0; 8]).repeat(100))),
        (Vec::new(), Box::new(|_| frame(4, 0, 0, &[]).repeat(100))),
        // Messages of nothing.
        (frame(1, 4, 1, &headers("Checks/Frames")), Box::new(|_| frame(0, 0, 1, &[]).repeat(100))),
    ];
    for (begin, next) in floods {
        let sent = Arc::<AtomicU64>::default();
        let mut stream = dial(&cluster.endpoints()[0], STRANGER).await.expect("the node takes it");
        let count = Arc::clone(&sent);
        let flood = tokio::spawn(async move {
            stream.write_all(&[opening(), begin].concat()).await?;
            for nth in 0.. {
                stream.write_all(&next(nth)).await?;
                count.fetch_add(1, Ordering::Release);
            }
            std::io::Result::Ok(stream)
        });
        ordinary.served_until_still(&sent).await;
        flood.abort();
    }
    assert_grown_less(&cluster, before, 64);
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_vanishes_without_a_word_is_noticed() {
    let cluster = Cluster::linked(3).await.started();
    let admin = ordinary::made(&cluster, 1).await;
    health::healthy(&admin).await;
    let ordinary = Ordinary::begin(&cluster, "somebody").await;
    ordinary.served(10).await;
    let leader = health::leader(&admin, &cluster).await;
    let away = (leader + 1) % 3;
    let mut strangers = Vec::new();
    for _ in 0..16 {
        strangers.push(taken(&cluster, away, WINDOW).await);
    }
    until("they have arrived", || async { (cluster.connections(away) > strangers.len()).then_some(()) }).await;

    cluster.cut(away, Some(Cut::Both));
    until("their places are free", || async { (cluster.connections(away) == 0).then_some(()) }).await;
    let noticed = || async { cluster.log(leader).contains("the link to another node broke").then_some(()) };
    until("the leader has noticed", noticed).await;
    ordinary.served(10).await;
    cluster.cut(away, None);
    health::healthy(&admin).await;
    ordinary.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_nobody_can_call_makes_way() {
    let cluster = Cluster::linked(3).await.started();
    let admin = ordinary::made(&cluster, 1).await;
    health::healthy(&admin).await;
    let deaf = health::leader(&admin, &cluster).await;
    let mut others = cluster.endpoints();
    let address = others.remove(deaf);
    let others = Admin::new(others).expect("endpoints are addresses");

    // What it sends over connections of its own is answered, so that it keeps its majority.
    cluster.cut(deaf, Some(Cut::Both));
    until("another leads", || async {
        let status = others.status().await.ok()?;
        let leads = |node: &NodeStatus| node.leads > 0 && node.address != address;
        status.nodes.iter().any(leads).then_some(())
    })
    .await;
    cluster.cut(deaf, None);
    health::healthy(&admin).await;
}
