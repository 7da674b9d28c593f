//! Tests of link backpressure and of commit index throttling.

use std::sync::Mutex;

use async_trait::async_trait;
use quorate_core::{Index, Micros};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::*;
use crate::clock::ManualClock;
use crate::raft::messages::AppendEntriesResponse;
use crate::raft::types::{Entry, Payload, Proposal, log_id};

/// A fake transport that records requests, and responds only when the test makes it.
#[derive(Debug)]
struct StalledTransport {
    calls: Mutex<Vec<(Kind, Bytes, oneshot::Sender<Bytes>)>>,
    capacity: Arc<Semaphore>,
}

impl StalledTransport {
    /// Returns each pending request's kind, and whether its body exceeds 1,000 bytes.
    fn pending(&self) -> Vec<(Kind, bool)> {
        self.calls.lock().unwrap().iter().map(|(kind, body, _)| (*kind, body.len() > 1_000)).collect()
    }
}

#[async_trait]
impl Transport for StalledTransport {
    fn call(&self, to: NodeId, call: Call, _timeout: Duration) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let (answer, answered) = oneshot::channel();
        self.calls.lock().unwrap().push((call.kind, call.body, answer));
        let lost = move |_| CallError::Lost { node: to, problem: "the test dropped the request".to_owned() };
        answered.map(move |answer| answer.map_err(lost)).boxed()
    }

    async fn room(&self, _to: NodeId, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.capacity).acquire_many_owned(u32::try_from(bytes).unwrap()).await.ok()
    }

    async fn send_snapshot(&self, to: NodeId, _snapshot: SnapshotOut) -> Result<Bytes, CallError> {
        Err(CallError::Unreachable { node: to, problem: "this fake transport cannot send snapshots".to_owned() })
    }

    async fn fetch_snapshot(
        &self,
        from: NodeId,
        _group: GroupId,
        _at_least: Index,
    ) -> Result<Option<SnapshotOut>, CallError> {
        Err(CallError::Unreachable { node: from, problem: "this fake transport cannot fetch snapshots".to_owned() })
    }
}

fn append(entries: Vec<Entry>) -> AppendEntriesRequest<TypeConfig> {
    let vote = Vote::new_committed(1, NodeId(1));
    AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None }
}

fn entry(index: u64, len: usize) -> Entry {
    Entry { log_id: log_id(1, index), payload: Payload::Normal(Proposal(vec![7; len].into())) }
}

fn peer(group: u32, transport: &Arc<StalledTransport>) -> Peer {
    let lease = LeaderLease::new(Arc::new(ManualClock::default()), Duration::from_secs(1));
    Peer {
        group: GroupId(group),
        to: NodeId(2),
        transport: transport.clone(),
        lease,
        hold: ElectionHold::default(),
        recoveries: Recoveries::default(),
        sends_heartbeats: false,
    }
}

fn option() -> RPCOption {
    RPCOption::new(Duration::from_secs(1))
}

#[tokio::test]
async fn only_appends_with_entries_wait_for_link_capacity() {
    let transport = Arc::new(StalledTransport { calls: Mutex::default(), capacity: Arc::new(Semaphore::new(25_000)) });
    let long = |index| append(vec![entry(index, 10_000)]);
    let (mut one, mut other, mut third) = (peer(1, &transport), peer(2, &transport), peer(3, &transport));
    let entries = futures::stream::iter([1, 2, 3].map(long));
    let mut answers = one.stream_append(entries, option()).await.unwrap();
    assert!(answers.next().now_or_never().is_none());
    let two = [(Kind::Append, true); 2];
    assert_eq!(transport.pending(), two, "the link has no capacity for a third append");

    let mut beats = other.stream_append(futures::stream::iter([append(Vec::new())]), option()).await.unwrap();
    assert!(beats.next().now_or_never().is_none());
    let vote =
        VoteRequest::<TypeConfig> { vote: Vote::new(2, NodeId(1)), last_log_id: None, leadership_transfer_from: None };
    let mut voted = std::pin::pin!(third.vote(vote, option()));
    assert!((&mut voted).now_or_never().is_none());
    assert_eq!(transport.pending()[2..], [(Kind::Append, false), (Kind::Vote, false)]);

    let (_, _, answer) = transport.calls.lock().unwrap().remove(0);
    let appended = Appended { response: AppendEntriesResponse::Success, patience: Some(Micros(1)) };
    answer.send(appended.encode()).unwrap();
    assert!(matches!(answers.next().await, Some(Ok(Ok(_)))));
    assert!(answers.next().now_or_never().is_none());
    assert_eq!(
        transport.pending().last(),
        Some(&(Kind::Append, true)),
        "the response freed capacity for the third append"
    );
}

#[tokio::test]
async fn shard_followers_receive_the_commit_index_periodically() {
    // Returns (entry index, commit index) for each append that is sent. The entry index is 0 for an empty append.
    let sent = async |group, first: u64| {
        let transport =
            Arc::new(StalledTransport { calls: Mutex::default(), capacity: Arc::new(Semaphore::new(1 << 20)) });
        let of = |index, entries| AppendEntriesRequest {
            leader_commit: Some(log_id(1, index)),
            prev_log_id: Some(log_id(1, index)),
            ..append(entries)
        };
        let mut appends: Vec<_> = (first..first + 12).map(|index| of(index, vec![entry(index + 1, 40)])).collect();
        appends.insert(2, of(first + 2, Vec::new()));
        let mut peer = peer(group, &transport);
        let mut answers = peer.stream_append(futures::stream::iter(appends), option()).await.unwrap();
        assert!(answers.next().now_or_never().is_none());
        let calls = transport.calls.lock().unwrap();
        let read = |body: &Bytes| AppendEntriesRequest::<TypeConfig>::decode(body.clone()).unwrap();
        let indexes = |read: AppendEntriesRequest<TypeConfig>| {
            (read.entries.first().map_or(0, |entry| entry.log_id.index()), read.leader_commit.unwrap().index())
        };
        calls.iter().map(|(_, body, _)| indexes(read(body))).collect::<Vec<_>>()
    };
    assert_eq!(caps::COMMIT_UPDATE_ENTRIES, 8);
    let one = [(2, 1), (3, 1), (4, 1), (5, 1), (6, 1), (7, 1), (8, 7), (9, 7), (10, 7), (11, 7), (12, 7), (13, 7)];
    assert_eq!(sent(1, 1).await, one);
    // A stream to another follower that started later advances the commit index at the same entries.
    let other =
        [(6, 5), (7, 5), (8, 7), (9, 7), (10, 7), (11, 7), (12, 7), (13, 7), (14, 7), (15, 7), (16, 15), (17, 15)];
    assert_eq!(sent(1, 5).await, other);
    // The control group's followers receive every commit index, even in an append without entries.
    let all =
        [(2, 1), (3, 2), (0, 3), (4, 3), (5, 4), (6, 5), (7, 6), (8, 7), (9, 8), (10, 9), (11, 10), (12, 11), (13, 12)];
    assert_eq!(sent(GroupId::CONTROL.0, 1).await, all);
}
