//! Tests of a replica whose log or vote does not fit what a leader sends. Each covers a bug of the pinned openraft.

use super::*;
use crate::raft::types::{Entry, Membership, StoredMembership};

fn leader(term: u64) -> Vote {
    Vote::new_committed(term, NodeId(2))
}

fn blank(term: u64, index: u64) -> Entry {
    RaftEntry::new_blank(log_id(term, index))
}

fn members(learners: &[u64]) -> Membership {
    Membership::new_with_defaults(vec![[2, 3].map(NodeId).into()], learners.iter().copied().map(NodeId))
}

fn membership(term: u64, index: u64, learners: &[u64]) -> Entry {
    Entry { log_id: log_id(term, index), payload: Payload::Membership(members(learners)) }
}

fn replica(net: &FakeNetwork) -> Arc<Dispatch> {
    Arc::clone(&net.nodes.lock().unwrap()[&NodeId(1)])
}

/// Sends n1 an append of the leader of `term`, which commits nothing.
async fn append(net: &FakeNetwork, term: u64, previous: Option<LogId>, entries: Vec<Entry>) -> Result<Bytes, String> {
    let append =
        AppendEntriesRequest::<TypeConfig> { vote: leader(term), prev_log_id: previous, entries, leader_commit: None };
    replica(net).handle(Call { group: GROUP, kind: Kind::Append, body: append.encode() }).await
}

/// Returns the snapshot of an empty shard up to `last`, as the leader of term 4 sends it.
async fn snapshot(last: LogId) -> SnapshotOut {
    let (_, files) = open(2, &MemoryDisk::new(2), 128 << 10).await;
    let machine = ShardMachine::open(
        quorate_core::ShardVersion::NEWEST,
        ShardId(GROUP.0),
        quorate_core::HashRange::WHOLE,
        files,
        Arc::default(),
    )
    .await;
    let handle = machine.unwrap().get_snapshot_builder().await.build_snapshot().await.unwrap().snapshot;
    let last_membership = StoredMembership::new(Some(log_id(1, 1)), members(&[1, 4]));
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership }.encode();
    SnapshotOut { group: GROUP, vote: leader(4).encode(), meta, length: handle.len(), blocks: handle.blocks() }
}

/// Starts n1 with two memberships of term 1, and then `tail` from the leader of term 3.
async fn start_with_tail(net: &FakeNetwork, memory: &MemoryDisk, tail: Vec<Entry>) -> Group<ShardMachine> {
    let group = start(net, 1, memory).await;
    let entries = [membership(1, 0, &[1]), membership(1, 1, &[1, 4])].into_iter().chain(tail).collect();
    append(net, 3, None, entries).await.unwrap();
    group
}

/// Stops `group` as a crash would that comes after it has stored the snapshot up to `last`, and before it installs it.
async fn stop_before_install(group: Group<ShardMachine>, memory: &MemoryDisk, last: LogId) {
    let SnapshotOut { meta, length, blocks, .. } = snapshot(last).await;
    group.files().receive(SnapshotMeta::decode(meta).unwrap(), length, blocks).await.unwrap();
    group.shutdown().await;
    group.node_log().close().await;
    memory.kill();
}

async fn assert_continues_after(net: &FakeNetwork, group: &Group<ShardMachine>, last: LogId) {
    append(net, 4, Some(last), vec![blank(4, last.index + 1)]).await.unwrap();
    let marks = group.log.marks();
    assert_eq!(marks.purged, Some(to_entry_id(last)));
    assert_eq!(marks.last, Some(EntryId::new(4, last.index + 1)));
}

#[tokio::test(start_paused = true)]
async fn snapshot_replaces_every_kind_of_conflicting_tail() {
    let shorter_of_a_later_term = vec![blank(3, 2), blank(3, 3)];
    let longer_of_a_later_term = Vec::from_iter((2..9).map(|index| blank(3, index)));
    let longer_of_an_earlier_term = Vec::from_iter((2..9).map(|index| blank(1, index)));
    for tail in [shorter_of_a_later_term, longer_of_a_later_term, longer_of_an_earlier_term] {
        let net = FakeNetwork::default();
        let group = start_with_tail(&net, &MemoryDisk::new(1), tail).await;
        replica(&net).install(snapshot(log_id(2, 6)).await).await.unwrap();
        assert_continues_after(&net, &group, log_id(2, 6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn restart_purges_a_shorter_tail_of_a_later_term_than_the_snapshot() {
    // A replica that has left its group has purged its whole log, committed or not.
    for has_left in [false, true] {
        let (net, memory) = (FakeNetwork::default(), MemoryDisk::new(1));
        let group = start_with_tail(&net, &memory, vec![blank(3, 2)]).await;
        if has_left {
            group.log.purge(EntryId::new(3, 2)).unwrap();
        }
        stop_before_install(group, &memory, log_id(2, 6)).await;
        let group = start(&net, 1, &memory).await;
        assert_continues_after(&net, &group, log_id(2, 6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn restart_with_a_snapshot_of_a_later_term_than_the_vote_refuses_the_old_leader() {
    let (net, memory) = (FakeNetwork::default(), MemoryDisk::new(1));
    let group = start_with_tail(&net, &memory, vec![blank(3, 2)]).await;
    stop_before_install(group, &memory, log_id(4, 3)).await;
    let group = start(&net, 1, &memory).await;
    append(&net, 3, Some(log_id(3, 2)), vec![blank(3, 3), blank(3, 4)]).await.unwrap();
    assert_eq!(*group.divergence().borrow(), None, "the old leader's entries are no sign of lost data");
    assert_continues_after(&net, &group, log_id(4, 3)).await;
}

#[tokio::test(start_paused = true)]
async fn append_that_skips_an_index_is_refused() {
    let net = FakeNetwork::default();
    let group = start_with_tail(&net, &MemoryDisk::new(1), vec![blank(3, 2)]).await;
    for entries in [vec![blank(4, 3)], vec![blank(4, 2), blank(4, 4)]] {
        let refusal = append(&net, 4, Some(log_id(1, 1)), entries).await.unwrap_err();
        assert!(refusal.contains("do not follow its previous entry"), "{refusal}");
        assert_eq!(group.log.marks().last, Some(EntryId::new(3, 2)));
    }
}
