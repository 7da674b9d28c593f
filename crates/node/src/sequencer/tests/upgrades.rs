//! Tests of how the leader brings its shard to the cluster version.

use super::*;

const OLD: ShardVersion = ShardVersion::FIRST;
const NEW: ShardVersion = ShardVersion::NEWEST;

async fn leader() -> Harness {
    let harness = harness(LARGE_QUEUE);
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
async fn batches_keep_the_old_version_until_the_upgrade_is_applied() {
    let harness = leader().await;
    submit(&harness).await;
    raise_cluster_version(&harness).await;
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(OLD, false), (NEW, true), (OLD, false)]);
    while harness.fake.commit() {
        harness.settle().await;
    }
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(NEW, false)]);
}

#[tokio::test(start_paused = true)]
async fn upgrade_rejected_by_raft_is_retried_in_the_same_term() {
    let harness = leader().await;
    raise_cluster_version(&harness).await;
    let (_, _, ticket) = harness.fake.inner().waiting.pop_front().unwrap();
    ticket.send(Err(ProposeError::NotLeader { leader: None })).unwrap();
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(OLD, false)]);
    tokio::time::sleep(crate::caps::TICK_MIN_INTERVAL).await;
    harness.settle().await;
    assert_eq!(proposed(&harness), [(OLD, false), (NEW, true)]);
}

#[tokio::test(start_paused = true)]
async fn leader_that_has_not_seen_the_raise_proposes_nothing_above_it() {
    let harness = harness(LARGE_QUEUE);
    harness.fake.inner().state.apply_log_entry(Term(1), Index(1), &ShardEntry::Upgrade(NEW), false).unwrap();
    harness.fake.lead(2, ME);
    harness.settle().await;
    submit(&harness).await;
    raise_cluster_version(&harness).await;
    submit(&harness).await;
    assert_eq!(proposed(&harness), [(OLD, false), (NEW, false)]);
}
