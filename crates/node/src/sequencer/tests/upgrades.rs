//! Tests of how the leader brings its shard to the cluster version.

use super::*;

const OLD: ShardVersion = ShardVersion::V7;
const NEW: ShardVersion = ShardVersion::SERVING;

/// Returns a node that does not lead yet, whose shard and cluster are below the serving version.
fn old_replica() -> Harness {
    let harness = harness(LARGE_QUEUE);
    let mut state = Shard::new(ShardId(1), quorate_core::HashRange::WHOLE);
    state.apply_log_entry(Term(1), Index(0), &ShardEntry::Upgrade(OLD), false).unwrap();
    harness.fake.inner().state = state;
    harness.fake.inner().allowed_version.send_replace(OLD);
    harness
}

async fn leader() -> Harness {
    let harness = old_replica();
    harness.fake.lead(1, ME);
    harness.settle().await;
    harness
}

async fn raise_cluster_version(harness: &Harness) {
    harness.fake.inner().allowed_version.send_replace(NEW);
    harness.settle().await;
}

/// Returns the version of each uncommitted entry, and whether it is an upgrade.
fn proposed(harness: &Harness) -> Vec<(ShardVersion, bool)> {
    harness.fake.inner().waiting.iter().map(|(_, entry, _)| (entry.version(), !is_batch(entry))).collect()
}

async fn submit(harness: &Harness) {
    harness.submit(1, 1, LONG_TIMEOUT);
    harness.settle().await;
}

#[tokio::test(start_paused = true)]
async fn idle_shard_is_upgraded_once_when_the_cluster_version_rises() {
    let harness = leader().await;
    tokio::time::sleep(crate::caps::TICK_MAX_INTERVAL * 3).await;
    assert_eq!(proposed(&harness), []);
    raise_cluster_version(&harness).await;
    assert_eq!(proposed(&harness), [(NEW, true)]);
    assert!(harness.fake.commit());
    harness.fake.lead(2, ME);
    harness.settle().await;
    assert_eq!((harness.fake.version(), proposed(&harness)), (NEW, vec![]));
}

#[tokio::test(start_paused = true)]
async fn no_batch_is_proposed_until_the_shard_is_at_the_serving_version() {
    let harness = leader().await;
    submit(&harness).await;
    assert_eq!(proposed(&harness), [], "a frame is refused while the cluster version is too low");
    raise_cluster_version(&harness).await;
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(NEW, true)]);
    assert!(harness.fake.commit());
    harness.settle().await;
    assert_eq!(proposed(&harness), [(NEW, false)], "a frame waits for the upgrade's commit");
}

#[tokio::test(start_paused = true)]
async fn upgrade_rejected_by_raft_is_retried_in_the_same_term() {
    let harness = leader().await;
    raise_cluster_version(&harness).await;
    let (_, _, ticket) = harness.fake.inner().waiting.pop_front().unwrap();
    ticket.send(Err(ProposeError::NotLeader { leader: None })).unwrap();
    submit(&harness).await;
    assert_eq!(proposed(&harness), []);
    tokio::time::sleep(crate::caps::TICK_MIN_INTERVAL).await;
    harness.settle().await;
    assert_eq!(proposed(&harness), [(NEW, true)]);
}

#[tokio::test(start_paused = true)]
async fn leader_that_has_not_seen_the_raise_serves_a_shard_that_is_upgraded() {
    let harness = old_replica();
    harness.fake.inner().state.apply_log_entry(Term(1), Index(1), &ShardEntry::Upgrade(NEW), false).unwrap();
    harness.fake.lead(2, ME);
    harness.settle().await;
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(NEW, false)]);
}

#[tokio::test(start_paused = true)]
async fn batches_keep_their_version_until_a_later_upgrade_is_applied() {
    let fake = old_replica().fake;
    let mut gate = crate::sequencer::version::VersionGate::new(&fake);
    assert_eq!(gate.next_upgrade(&fake), None);
    fake.inner().allowed_version.send_replace(NEW);
    assert_eq!([gate.next_upgrade(&fake), gate.next_upgrade(&fake)], [Some(NEW), None]);
    gate.retry();
    assert_eq!((gate.next_upgrade(&fake), gate.current()), (Some(NEW), OLD));
    fake.inner().state.apply_log_entry(Term(1), Index(1), &ShardEntry::Upgrade(NEW), false).unwrap();
    assert_eq!((gate.next_upgrade(&fake), gate.current()), (None, NEW));
}
