//! Runs openraft's storage test suite against the log, and tests the behavior that the suite does not cover.

use std::sync::{Arc, Mutex};

use futures::TryStreamExt;
use openraft::storage::{EntryResponder, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftLogReader, StorageError};
use quorate_core::GroupId;

use super::*;
use crate::disk::MemoryDisk;
use crate::identity::{ClusterId, Identity};
use crate::log::{Log, LogSettings};
use crate::raft::codec::{from_log, to_log};
use crate::raft::types::{Payload, Proposal, Snapshot, SnapshotMeta, StoredMembership, log_id};

/// A minimal state machine that records only the last applied entry, the membership and the last snapshot's metadata.
#[derive(Clone, Default)]
struct Machine(Arc<Mutex<(SnapshotMeta, Option<SnapshotMeta>)>>);

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = self.0.lock().unwrap().0.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let apply = |(entry, responder): EntryResponder<TypeConfig>| {
            assert!(responder.is_none());
            let mut state = self.0.lock().unwrap();
            state.0.last_log_id = Some(entry.log_id);
            if let Payload::Membership(membership) = entry.payload {
                state.0.last_membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            futures::future::ready(Ok(()))
        };
        entries.try_for_each(apply).await
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, (): ()) -> Result<(), io::Error> {
        *self.0.lock().unwrap() = (meta.clone(), Some(meta.clone()));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<()>>, io::Error> {
        Ok(self.0.lock().unwrap().1.clone().map(|meta| Snapshot { meta, snapshot: () }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> Result<Snapshot<()>, io::Error> {
        let mut state = self.0.lock().unwrap();
        state.1 = Some(state.0.clone());
        Ok(Snapshot { meta: state.0.clone(), snapshot: () })
    }
}

struct Builder {
    tail_bytes: usize,
}

impl Builder {
    async fn open(&self, memory: &MemoryDisk) -> Log {
        let identity = Identity { cluster: ClusterId(5), node: NodeId(1) };
        let settings = LogSettings { segment_bytes: 4096, tail_bytes: self.tail_bytes, ..LogSettings::default() };
        Log::open(memory.mount().unwrap(), identity, settings).await.unwrap()
    }
}

impl StoreBuilder<TypeConfig, LogStorage, Machine, Log> for Builder {
    async fn build(&self) -> Result<(Log, LogStorage, Machine), StorageError<TypeConfig>> {
        let log = self.open(&MemoryDisk::new(1)).await;
        let storage = LogStorage::new(log.group(GroupId(3)));
        Ok((log, storage, Machine::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn openraft_suite_passes_with_cached_entries() {
    Suite::test_all(Builder { tail_bytes: 1 << 20 }).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn openraft_suite_passes_with_entries_read_from_segments() {
    Suite::test_all(Builder { tail_bytes: 0 }).await.unwrap();
}

fn proposal(index: u64, len: usize) -> Entry {
    Entry { log_id: log_id(1, index), payload: Payload::Normal(Proposal(vec![index as u8; len].into())) }
}

#[tokio::test(start_paused = true)]
async fn reads_are_bounded_by_bytes() {
    let builder = Builder { tail_bytes: 0 };
    let log = builder.open(&MemoryDisk::new(1)).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    let entries: Vec<Entry> = (0..10).map(|index| proposal(index, caps::LOG_READ_BYTES / 4)).collect();
    storage.blocking_append(entries.clone()).await.unwrap();
    let read = storage.limited_get_log_entries(0, 10).await.unwrap();
    assert_eq!(read, entries[..3]);
    assert_eq!(storage.try_get_log_entries(..).await.unwrap(), entries);
    let streamed: Vec<Entry> = storage.entries_stream(2..9).await.try_collect().await.unwrap();
    assert_eq!(streamed, entries[2..9]);
}

#[tokio::test(start_paused = true)]
async fn leader_bounded_stream_fails_when_the_leader_changes() {
    let log = Builder { tail_bytes: 0 }.open(&MemoryDisk::new(1)).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    storage.blocking_append((0..10).map(|index| proposal(index, caps::LOG_READ_BYTES))).await.unwrap();
    let leader = LeaderId { term: 1, voted_for: NodeId(1) };
    storage.save_vote(&Vote { leader_id: leader, committed: true }).await.unwrap();
    let mut reader = storage.clone();
    let mut stream = reader.leader_bounded_stream(leader, 0..10).await;
    assert_eq!(stream.next().await.unwrap().unwrap().log_id, log_id(1, 0));
    let next = LeaderId { term: 2, voted_for: NodeId(2) };
    storage.save_vote(&Vote { leader_id: next, committed: false }).await.unwrap();
    let changed = stream.next().await.unwrap();
    assert!(matches!(changed, Err(LeaderBoundedStreamError::LeaderChanged(_))), "{changed:?}");
}

#[tokio::test(start_paused = true)]
async fn entries_and_vote_survive_a_crash() {
    let builder = Builder { tail_bytes: 0 };
    let memory = MemoryDisk::new(3);
    let log = builder.open(&memory).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    let members = [NodeId(1), NodeId(2)].into();
    let membership = crate::raft::Membership::new_with_defaults(vec![members], [NodeId(9)]);
    let first = Entry { log_id: log_id(0, 0), payload: Payload::Membership(membership) };
    let entries = vec![first, Entry { log_id: log_id(1, 1), payload: Payload::Blank }, proposal(2, 50)];
    for entry in &entries {
        assert_eq!(from_log(to_log(entry.clone())).as_ref(), Ok(entry));
    }
    storage.blocking_append(entries.clone()).await.unwrap();
    let vote = Vote { leader_id: LeaderId { term: 4, voted_for: NodeId(2) }, committed: true };
    storage.save_vote(&vote).await.unwrap();
    memory.crash();
    let log = builder.open(&memory).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    assert_eq!(storage.try_get_log_entries(..).await.unwrap(), entries);
    assert_eq!(storage.read_vote().await.unwrap(), Some(vote));
    let state = storage.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (None, Some(log_id(1, 2))));
}

#[tokio::test(start_paused = true)]
async fn reconcile_removes_entries_that_conflict_with_the_applied_one() {
    let log = Builder { tail_bytes: 0 }.open(&MemoryDisk::new(1)).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    let blank = |(term, index)| Entry { log_id: log_id(term, index), payload: Payload::Blank };
    storage.blocking_append([(1, 0), (1, 1), (5, 2), (5, 3)].map(blank)).await.unwrap();
    for fits in [None, Some(log_id(1, 1)), Some(log_id(5, 3)), Some(log_id(6, 4))] {
        storage.reconcile_with_applied(fits).await.unwrap();
        assert_eq!(storage.get_log_state().await.unwrap().last_log_id, Some(log_id(5, 3)), "{fits:?}");
    }
    storage.reconcile_with_applied(Some(log_id(6, 2))).await.unwrap();
    assert_eq!(storage.get_log_state().await.unwrap().last_log_id, Some(log_id(1, 1)));
    storage.reconcile_with_applied(Some(log_id(6, 0))).await.unwrap();
    assert_eq!(storage.get_log_state().await.unwrap().last_log_id, None);
    // An uncommitted entry of a later term is truncated too. A committed one is an error.
    storage.blocking_append([(1, 0), (5, 1), (5, 2)].map(blank)).await.unwrap();
    storage.save_committed(Some(log_id(1, 0))).await.unwrap();
    storage.reconcile_with_applied(Some(log_id(4, 2))).await.unwrap();
    assert_eq!(storage.get_log_state().await.unwrap().last_log_id, Some(log_id(5, 1)));
    storage.save_committed(Some(log_id(5, 1))).await.unwrap();
    assert!(storage.reconcile_with_applied(Some(log_id(4, 1))).await.is_err());
    assert_eq!(storage.get_log_state().await.unwrap().last_log_id, Some(log_id(5, 1)));
    storage.purge(log_id(6, 9)).await.unwrap();
    for (applied, purged) in [((6, 9), (6, 9)), ((5, 8), (6, 9)), ((7, 9), (7, 9)), ((7, 12), (7, 9))] {
        storage.reconcile_with_applied(Some(log_id(applied.0, applied.1))).await.unwrap();
        let state = storage.get_log_state().await.unwrap();
        let expected = Some(log_id(purged.0, purged.1));
        assert_eq!((state.last_purged_log_id, state.last_log_id), (expected, expected), "{applied:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reconcile_keeps_a_shorter_log_whose_later_term_is_committed() {
    let log = Builder { tail_bytes: 0 }.open(&MemoryDisk::new(1)).await;
    let mut storage = LogStorage::new(log.group(GroupId(3)));
    let blank = |(term, index)| Entry { log_id: log_id(term, index), payload: Payload::Blank };
    storage.blocking_append([(1, 0), (3, 1)].map(blank)).await.unwrap();
    storage.save_committed(Some(log_id(3, 1))).await.unwrap();
    let problem = storage.reconcile_with_applied(Some(log_id(2, 6))).await.unwrap_err().to_string();
    assert!(problem.contains("replace this node"), "{problem}");
    assert_eq!(storage.get_log_state().await.unwrap().last_log_id, Some(log_id(3, 1)));
}
