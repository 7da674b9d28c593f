//! The write-ahead log. Each node has one, which stores the entries, votes and marks of all its Raft groups in strict
//! order.
//!
//! ```text
//!   GroupLog ─► group's memory ──────► queue ─► writer ─► segment files      one fdatasync for all waiting groups
//!      ▲              │  newest entries                       │
//!      └── reads ─────┴──────────── older entries ────────────┘
//! ```
//!
//! **Invariants.** Acknowledged data (an append whose callback ran, a vote whose call returned) survives any crash.
//! Unacknowledged data may be lost, but only as a suffix of each group's records. Every bad record is detected. If it
//! lies before the point known to have been synced, it is corruption and the log does not open. If it lies after that
//! point, it is a torn write and is truncated. Nothing is written after the first error.
//!
//! **Files.** `record`, `segment` and `membership` define the on-disk encodings, and `marks` a group's metadata.
//! `scan`, `replay` and `open` read a log at startup. `group`, `segments` and `shared` hold the in-memory state.
//! `queue` and `writer` append records and reclaim old segments, and `read` reads entries back. `dump` gives
//! read-only access to a stopped node's log. `rounds` paces the groups' proposals, so that they share syncs.

pub(crate) mod dump;
mod entry;
mod error;
mod group;
mod handle;
mod integers;
mod marks;
pub(crate) mod membership;
mod open;
mod queue;
mod read;
mod record;
mod replay;
mod rounds;
mod scan;
mod segment;
mod segments;
mod settings;
mod shared;
mod writer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_client::task;
use quorate_core::GroupId;
use tokio::sync::{Semaphore, watch};

pub use entry::{Ballot, Entry, EntryId, EntryKind};
pub(crate) use error::LogError;
pub use handle::GroupLog;
pub use marks::Marks;
pub(crate) use queue::Done;
pub use record::SegmentId;
pub(crate) use rounds::RoundMember;
pub(crate) use rounds::{Rounds, Seat};
pub(crate) use segment::DIR;
pub use settings::LogSettings;
pub(crate) use shared::LogUsage;

use crate::caps;
use crate::disk::Disk;
use crate::identity::Identity;
use crate::metrics::DurationHistogram;
use crate::mutex::locked;
use group::Group;
use queue::{Queue, Request};
use replay::ReplayedGroup;
use segments::{Segment, Segments};
use shared::{Counters, Shared};
use writer::{WriteHead, Writer, rollover};

/// A node's write-ahead log. Clones refer to the same log. The writer task ends when the last clone and the last
/// [`GroupLog`] are dropped.
#[derive(Clone, Debug)]
pub struct Log(Arc<Guard>);

#[derive(Debug)]
struct Guard(Arc<Shared>);

impl Log {
    /// Opens a node's log and truncates any torn write at its end. Must be called within a tokio runtime, on which it
    /// spawns the writer task.
    ///
    /// # Errors
    /// Fails if the log is corrupt, belongs to another node, has a newer format, or is missing and may not be created,
    /// or if the disk fails. Each error tells the operator what to do.
    pub async fn open(disk: Disk, identity: Identity, settings: LogSettings) -> Result<Log, LogError> {
        Log::open_boxed(disk, identity, settings).await
    }

    /// The box keeps each calling crate from compiling the replay and the writer.
    #[inline(never)]
    fn open_boxed(disk: Disk, identity: Identity, settings: LogSettings) -> BoxFuture<'static, Result<Log, LogError>> {
        Box::pin(Log::recover(disk, identity, settings))
    }

    async fn recover(disk: Disk, identity: Identity, settings: LogSettings) -> Result<Log, LogError> {
        let may_create = settings.may_create;
        let loaded = disk.run(move |files| {
            let checked = open::drop_cached_pages(files).and_then(|()| open::check_newest_present(files));
            let loaded = checked.and_then(|()| open::load(files, Some(identity)));
            Ok(match loaded {
                Ok(Some(loaded)) => open::finish_recovery(files, &loaded).map(|()| Some(loaded)),
                Err(found @ LogError::Foreign { .. }) if may_create => open::remove_unused(files, found).map(|()| None),
                none_or_error => none_or_error,
            })
        });
        let loaded = loaded.await.map_err(LogError::disk("reading the log"))??;
        let segments = Segments::default();
        let (head, groups) = match loaded {
            Some(loaded) => resume(identity, loaded, &segments)?,
            None if settings.may_create => (create(&disk, identity, &settings).await?, BTreeMap::new()),
            None => return Err(LogError::Missing),
        };
        let written = groups.iter().map(|(id, group)| (*id, group.marks)).collect();
        let head_segment = Segment { file: head.file.clone(), size: head.size, live: 0 };
        segments.insert(head.segment, head_segment);
        let groups: BTreeMap<_, _> = groups.into_iter().map(|(id, group)| (id, Group::new(id, group))).collect();
        for group in groups.values() {
            segments.add_live(&group.lock().runs());
        }
        let shared = Arc::new(Shared {
            disk,
            identity,
            groups: Mutex::new(groups.into_iter().map(|(id, group)| (id, Arc::new(group))).collect()),
            segments,
            queue: Queue::default(),
            rounds: Rounds::default(),
            queue_capacity: Semaphore::new(settings.queue_bytes),
            is_out_of_space: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            counters: Counters::default(),
            failed: watch::Sender::new(None),
            ended: watch::Sender::new(false),
            settings,
        });
        let usage = shared.usage();
        tracing::info!(
            node = identity.node.0,
            segments = usage.segments,
            live_bytes = usage.live_bytes,
            groups = shared.all_groups().len(),
            "opened the log"
        );
        task::spawn(Writer::new(shared.clone(), head, written).run());
        Ok(Log(Arc::new(Guard(shared))))
    }

    /// Returns the log of one group, which is empty if the group never wrote. One task may write to it, and any number
    /// may read.
    pub fn group(&self, id: GroupId) -> GroupLog {
        let mut groups = locked(&self.0.0.groups);
        let group = groups.entry(id).or_insert_with(|| Arc::new(Group::new(id, ReplayedGroup::default()))).clone();
        drop(groups);
        GroupLog::new(self.clone(), group)
    }

    /// Returns the IDs of all groups that the log knows.
    pub fn groups(&self) -> Vec<GroupId> {
        self.0.0.all_groups().iter().map(|group| group.id).collect()
    }

    /// Returns the cluster and the node that the log belongs to.
    pub fn identity(&self) -> Identity {
        self.0.0.identity
    }

    /// Returns the rounds in which this node's leaders propose.
    pub(crate) fn rounds(&self) -> &Rounds {
        &self.0.0.rounds
    }

    /// Returns the log's disk usage and sync count.
    pub fn usage(&self) -> LogUsage {
        self.0.0.usage()
    }

    /// Returns the duration of the longest sync since the last call. A sync in progress counts with its duration so
    /// far, because on a hung disk no sync ever completes.
    pub fn slowest_sync(&self) -> Duration {
        let counters = &self.0.0.counters;
        let ended = Duration::from_micros(counters.slowest.swap(0, Ordering::Relaxed));
        ended.max(counters.sync_in_progress())
    }

    /// Returns the time that a sync is expected to take at most: the longest of the recent syncs and the current one.
    pub(crate) fn sync_latency(&self) -> Duration {
        let counters = &self.0.0.counters;
        let recent = *locked(&counters.recent_syncs);
        recent.into_iter().fold(counters.sync_in_progress(), Duration::max)
    }

    /// Returns the duration of the shortest recent sync, which single stalls do not affect.
    pub(crate) fn sustained_sync_latency(&self) -> Duration {
        locked(&self.0.0.counters.recent_syncs).iter().copied().min().unwrap_or_default()
    }

    /// Returns true while a sync is in progress.
    pub(crate) fn is_syncing(&self) -> bool {
        locked(&self.0.0.counters.waiting).is_some_and(|waiting| waiting.is_batch)
    }

    /// Returns the duration of the last sync, or of the current one if that is longer.
    pub(crate) fn latest_sync_latency(&self) -> Duration {
        let counters = &self.0.0.counters;
        counters.sync_in_progress().max(locked(&counters.recent_syncs)[0])
    }

    /// Returns true if the writer has waited so long for one disk operation that it may never complete.
    pub(crate) fn is_hung(&self) -> bool {
        locked(&self.0.0.counters.waiting).is_some_and(|waiting| waiting.since.elapsed() >= caps::HUNG_SYNC_THRESHOLD)
    }

    /// Returns true while appends wait for disk space.
    pub(crate) fn waits_for_space(&self) -> bool {
        self.0.0.waits_for_space.load(Ordering::Relaxed)
    }

    /// Queues a sync whose only purpose is to measure the disk, unless the log has failed or is closed.
    pub(crate) fn probe_sync(&self) {
        let queue = self.0.0.queue.lock();
        if queue.ensure_open().is_ok() {
            self.0.0.queue.push(queue, Request::Probe);
        }
    }

    /// Moves the live entries to new segments, and returns once no segment is left that has an entry which was purged or
    /// truncated before the call. Appends go on meanwhile. On a disk without space for a segment, only this call waits.
    ///
    /// # Errors
    /// Fails if the log has failed or is closed.
    pub(crate) async fn rewrite(&self) -> Result<(), LogError> {
        let shared = self.shared();
        // A purged entry may still be queued.
        self.group(GroupId::CONTROL).flush().await?;
        let (_, newest) = shared.segments.span();
        while shared.segments.span().0 <= newest {
            {
                let queue = shared.queue.lock();
                queue.ensure_open()?;
                // A repeat makes the writer look for space again.
                shared.queue.push(queue, Request::Retire(newest));
            }
            let delay = if self.is_out_of_space() { caps::SCRUB_SPACE_INTERVAL } else { caps::SCRUB_POLL_INTERVAL };
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Returns the histogram of sync durations.
    pub fn sync_times(&self) -> DurationHistogram {
        self.0.0.counters.sync_times.clone()
    }

    /// Returns a watch channel that receives the log's first error. After that error nothing is written, every call
    /// fails, and the node must stop.
    pub fn failed(&self) -> watch::Receiver<Option<LogError>> {
        self.0.0.failed.subscribe()
    }

    /// Returns true if the last attempt to preallocate a segment failed because the disk was full.
    pub fn is_out_of_space(&self) -> bool {
        self.0.0.is_out_of_space.load(Ordering::Relaxed)
    }

    /// Makes the log fail on a full disk from now on, instead of waiting for space. Call this before stopping the node,
    /// so that groups that are blocked on the log can shut down.
    pub fn stop_waiting_for_space(&self) {
        self.0.0.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Writes and syncs all queued requests, then stops the writer. Later requests fail.
    pub async fn close(&self) {
        self.0.0.queue.close();
        let mut ended = self.0.0.ended.subscribe();
        // `wait_for` cannot fail, because this handle keeps the sender alive.
        let _ = ended.wait_for(|ended| *ended).await;
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.0.0
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.queue.close();
    }
}

/// Prepares a loaded log for appending. Returns the write position after its last record, and the replayed groups.
fn resume(
    identity: Identity,
    mut loaded: open::Loaded,
    segments: &Segments,
) -> Result<(WriteHead, BTreeMap<GroupId, ReplayedGroup>), LogError> {
    let Some(last) = loaded.segments.pop() else { return Err(LogError::Missing) };
    if loaded.is_checkpoint_corrupt {
        tracing::warn!(
            node = identity.node.0,
            file = last.id.newest_path(),
            "the log's sync checkpoint is corrupt, so data lost from the end of the log would go undetected; unless \
             this machine has just lost power, its disk is faulty: replace the node"
        );
    }
    if let Some((from, upto)) = loaded.torn {
        tracing::warn!(
            node = identity.node.0,
            file = last.id.path(),
            from,
            upto,
            "truncated a torn write at the end of the log; there is no evidence that it had been synced"
        );
    }
    for segment in loaded.segments {
        segments.insert(segment.id, Segment { file: segment.file, size: segment.size, live: 0 });
    }
    // `open::finish_recovery` has synced all existing records.
    let head = WriteHead { segment: last.id, file: last.file, end: last.end, synced: last.end, size: last.size };
    Ok((head, loaded.replay.groups))
}

/// Creates the log directory and the first segment.
async fn create(disk: &Disk, identity: Identity, settings: &LogSettings) -> Result<WriteHead, LogError> {
    let made = disk.run(|files| {
        files.make_dir(segment::DIR)?;
        files.sync_dir("")
    });
    made.await.map_err(LogError::disk("creating the log's directory"))?;
    let spare = rollover::new_spare(disk.clone(), settings.segment_bytes.into(), false).await?;
    let first = SegmentId(1);
    let bytes = segment::encode_start(identity, first, settings.segment_bytes, 0, std::iter::empty());
    rollover::start_segment(disk, spare, first, bytes).await
}

#[cfg(test)]
mod tests;
