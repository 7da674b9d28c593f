//! Estimates the number of clients in the whole cluster. If the cluster is unreachable, clients with a local fallback
//! divide each limit by this number, so the estimate errs on the high side.
//!
//! Each client has one topology stream, to any node. The control group's leader sums the nodes' stream counts and sends
//! the total to every node. That total misses clients if a node is unreachable or there is no leader, so sessions are a
//! second source: a client opens one on each shard that it uses, every replica knows all of them, and a crashed
//! client's session lingers for a while. The highest of these numbers is used. [`client_groups`](super::client_groups)
//! derives each policy's number from it.
//!
//! Invariant: the published number rarely changes. Small numbers are exact, and large ones are rounded up in steps of
//! at most an eighth, so that each arriving or departing client does not trigger an update to all the others.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, Weak};

use quorate_core::{PolicyDefs, PolicyVersion, ShardId};
use quorate_proto::v1;
use tokio::sync::watch;

use super::client_groups::Counts;
use crate::caps;
use crate::mutex::locked;

type SessionCounter = Box<dyn Fn() -> u64 + Send + Sync>;

/// This node's estimate of the number of clients.
#[derive(Default)]
pub(super) struct ClientCount {
    replicas: Mutex<BTreeMap<ShardId, SessionCounter>>,
    /// The latest cluster-wide numbers from the control group's leader.
    reported: Mutex<Clients>,
    published: Mutex<Published>,
}

/// The number of all clients, and those of them that have policy patterns.
#[derive(Clone, Debug, Default, PartialEq)]
struct Clients {
    all: u64,
    groups: Vec<v1::ClientGroup>,
}

#[derive(Debug, Default)]
struct Published {
    clients: Clients,
    /// The counts that follow from `clients` under one version of the policies.
    counts: Option<(PolicyVersion, Counts)>,
}

impl fmt::Debug for ClientCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientCount").field("published", &self.published).finish_non_exhaustive()
    }
}

impl ClientCount {
    pub(super) fn set_total(&self, all: u64, groups: Vec<v1::ClientGroup>) {
        *locked(&self.reported) = Clients { all, groups };
    }

    pub(super) fn add(&self, shard: ShardId, sessions: impl Fn() -> u64 + Send + Sync + 'static) {
        locked(&self.replicas).insert(shard, Box::new(sessions));
    }

    pub(super) fn remove(&self, shard: ShardId) {
        locked(&self.replicas).remove(&shard);
    }

    /// Returns the numbers that are published to clients.
    pub(super) fn published(&self, policies: &PolicyDefs) -> Counts {
        let Published { clients, counts } = &mut *locked(&self.published);
        counts.take_if(|(version, _)| *version != policies.version());
        counts
            .get_or_insert_with(|| (policies.version(), Counts::new(clients.all, &clients.groups, policies)))
            .1
            .clone()
    }

    /// Counts the clients again, and returns whether the published numbers may have changed.
    fn recount(&self) -> bool {
        let sessions = locked(&self.replicas).values().map(|sessions| sessions()).max().unwrap_or(0);
        let mut clients = locked(&self.reported).clone();
        clients.all = clients.all.max(sessions);
        let mut published = locked(&self.published);
        let has_changed = published.clients != clients;
        if has_changed {
            *published = Published { clients, counts: None };
        }
        has_changed
    }
}

/// Recomputes the count periodically, and signals `changes` when it changes. Returns once the count is dropped.
pub(super) async fn recount_periodically(client_count: Weak<ClientCount>, changes: watch::Sender<u64>) {
    loop {
        tokio::time::sleep(caps::CLIENT_COUNT_INTERVAL).await;
        let Some(client_count) = client_count.upgrade() else { return };
        if client_count.recount() {
            changes.send_modify(|change| *change += 1);
        }
    }
}

/// Returns `count` itself up to 16. Above that, rounds up to a multiple of an eighth of the largest power of two in
/// `count`.
pub(super) fn round_up(count: u64) -> u64 {
    let step = (count.max(1).ilog2().saturating_sub(3)).min(60);
    match count {
        0..=16 => count,
        _ => count.div_ceil(1 << step) << step,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn large_counts_are_rounded_up_by_at_most_an_eighth() {
        let published: Vec<_> = [0, 1, 15, 16, 17, 18, 31, 33, 100, 1000].map(round_up).into();
        assert_eq!(published, [0, 1, 15, 16, 18, 18, 32, 36, 104, 1024]);
        for count in 0..20_000_u64 {
            let published = round_up(count);
            assert!(
                published >= count && published * 8 <= count.max(1) * 9 && round_up(published) == published,
                "{count}: {published}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn highest_count_is_published_only_when_it_changes() {
        let client_count = Arc::<ClientCount>::default();
        let sessions = Arc::new(AtomicU64::new(3));
        let counted = Arc::clone(&sessions);
        client_count.add(ShardId(1), || 2);
        client_count.add(ShardId(2), move || counted.load(Ordering::Relaxed));
        let (changes, mut seen) = watch::channel(0);
        let task = tokio::spawn(recount_periodically(Arc::downgrade(&client_count), changes));
        seen.changed().await.unwrap();
        assert_eq!(client_count.published(&PolicyDefs::default()).live_clients, 3);
        seen.mark_unchanged();
        tokio::time::sleep(caps::CLIENT_COUNT_INTERVAL * 3).await;
        assert!(!seen.has_changed().unwrap());
        sessions.store(1, Ordering::Relaxed);
        seen.changed().await.unwrap();
        assert_eq!(client_count.published(&PolicyDefs::default()).live_clients, 2);
        client_count.set_total(7, Vec::new());
        seen.changed().await.unwrap();
        assert_eq!(client_count.published(&PolicyDefs::default()).live_clients, 7);
        drop(client_count);
        task.await.unwrap();
    }
}
