//! The state that the log's handles and its writer task share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_core::GroupId;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::error::LogError;
use super::group::Group;
use super::queue::Queue;
use super::rounds::Rounds;
use super::segments::Segments;
use super::settings::LogSettings;
use crate::caps;
use crate::disk::Disk;
use crate::identity::Identity;
use crate::metrics::DurationHistogram;
use crate::mutex::locked;

/// Disk usage and activity counters of a [`Log`](super::Log).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// The number of segments on disk.
    pub segments: u64,
    /// The total size of the segments, in bytes.
    pub bytes: u64,
    /// Bytes of entries that have not been purged or truncated.
    pub live_bytes: u64,
    /// The number of syncs since the log was opened.
    pub syncs: u64,
}

pub(crate) struct Shared {
    pub(super) disk: Disk,
    pub(super) identity: Identity,
    pub(super) settings: LogSettings,
    pub(super) groups: Mutex<BTreeMap<GroupId, Arc<Group>>>,
    pub(super) segments: Segments,
    pub(super) queue: Queue,
    pub(super) rounds: Rounds,
    /// The free capacity of the queue, with one permit per byte.
    pub(super) queue_capacity: Semaphore,
    /// True if the last attempt to preallocate a segment failed because the disk was full.
    pub(super) is_out_of_space: AtomicBool,
    /// True while the writer, and so every append, waits for disk space.
    pub(super) waits_for_space: AtomicBool,
    /// Set during shutdown: a full disk fails the log instead of stalling it.
    pub(super) is_stopping: AtomicBool,
    pub(super) counters: Counters,
    pub(super) failed: watch::Sender<Option<LogError>>,
    pub(super) ended: watch::Sender<bool>,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) syncs: AtomicU64,
    /// The duration of the longest sync since the last call to `Log::slowest_sync`, in microseconds.
    pub(super) slowest: AtomicU64,
    pub(super) sync_times: DurationHistogram,
    /// The durations of the most recent syncs, newest first.
    pub(super) recent_syncs: Mutex<[Duration; caps::RECENT_SYNCS]>,
    /// The disk operation that the writer is waiting for, if any.
    pub(super) waiting: Mutex<Option<DiskWait>>,
}

/// A disk operation that blocks the writer.
#[derive(Clone, Copy)]
pub(super) struct DiskWait {
    pub(super) since: Instant,
    /// True if the operation writes and syncs a batch.
    pub(super) is_batch: bool,
}

impl Counters {
    /// Awaits a disk operation, other than the sync of a batch, that blocks the writer. Its duration counts toward
    /// detecting a hung disk, but not toward the sync latency.
    pub(super) async fn blocked_on<T>(&self, operation: impl Future<Output = T>) -> T {
        self.wait_for(DiskWait { since: Instant::now(), is_batch: false }, operation).await
    }

    /// Awaits a disk operation, and publishes `wait` in the meantime.
    pub(super) async fn wait_for<T>(&self, wait: DiskWait, operation: impl Future<Output = T>) -> T {
        *locked(&self.waiting) = Some(wait);
        let result = operation.await;
        *locked(&self.waiting) = None;
        result
    }

    /// Records the duration of a completed sync.
    pub(super) fn record_sync(&self, took: Duration) {
        self.sync_times.add(took);
        let mut recent = locked(&self.recent_syncs);
        recent.rotate_right(1);
        recent[0] = took;
    }

    /// Returns for how long the current sync has been running, or zero if there is none.
    pub(super) fn sync_in_progress(&self) -> Duration {
        locked(&self.waiting).filter(|wait| wait.is_batch).map_or(Duration::ZERO, |wait| wait.since.elapsed())
    }
}

impl Shared {
    pub(super) fn all_groups(&self) -> Vec<Arc<Group>> {
        locked(&self.groups).values().cloned().collect()
    }

    pub(super) fn usage(&self) -> LogUsage {
        let (segments, bytes, live_bytes) = self.segments.totals();
        LogUsage { segments, bytes, live_bytes, syncs: self.counters.syncs.load(Ordering::Relaxed) }
    }

    /// Returns true if the writer should wait for space on a full disk instead of failing.
    pub(super) fn may_wait(&self) -> bool {
        !self.is_stopping.load(Ordering::Relaxed) && !self.queue.is_closed()
    }

    /// Marks the log as failed, which fails all queued and future requests.
    pub(super) fn fail(&self, error: LogError) {
        if !matches!(error, LogError::Closed) {
            let first = self.failed.send_if_modified(|failed| {
                let first = failed.is_none();
                failed.get_or_insert_with(|| error.clone());
                first
            });
            if first {
                tracing::error!(node = self.identity.node.0, %error, "the write-ahead log has failed");
            }
        }
        self.queue.fail(&error);
        self.queue_capacity.close();
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").field("identity", &self.identity).field("segments", &self.segments).finish()
    }
}
