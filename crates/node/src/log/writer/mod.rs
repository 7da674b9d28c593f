//! The single task that writes the log.
//!
//! ```text
//!   queued requests of all groups ──► one batch ──► one write, one fdatasync ──► locations, votes, callbacks, in order
//! ```
//!
//! The next batch accumulates while the current one is being synced, so group commit needs no timer or added delay. The
//! first error ends the task permanently: every waiting caller gets the error, a failed sync is never retried, and the
//! node must stop.
//!
//! If the log is synced at intervals, a batch is acknowledged as soon as it is written. Votes, control group entries,
//! splits and membership entries are still acknowledged only once they, and everything before them, are synced. The writer
//! also syncs before it switches or unlinks a segment, so a power failure can lose only a suffix of the log.

mod clean;
pub(super) mod rollover;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::{GroupId, ShardEntry};
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep};

use super::entry::{Ballot, Entry, EntryId, EntryKind};
use super::error::LogError;
use super::group::{Group, Runs};
use super::marks::Marks;
use super::queue::{Done, Request, Work};
use super::record::{Record, SegmentId, record_len};
use super::replay::Location;
use super::shared::{DiskWait, Shared};
use crate::caps;
use crate::disk::{File, Files, ignore_not_found};
use rollover::Spare;

/// The write position: the newest segment, and the offset of the next record in it.
pub(crate) struct WriteHead {
    pub(crate) segment: SegmentId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) end: u32,
    /// The offset up to which the segment is durable.
    pub(crate) synced: u32,
    pub(crate) size: u64,
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    head: WriteHead,
    /// Each group's marks according to the records so far, including those in the current batch.
    written: BTreeMap<GroupId, Marks>,
    batch: Batch,
    /// True if a later record proves that every written record was synced, apart from those that may be lost.
    is_sync_proven: bool,
    /// The time of the oldest write that has not been synced, if any.
    unsynced_since: Option<Instant>,
    /// The time and the synced offset of the last sync checkpoint.
    last_checkpoint: (Instant, u32),
    /// The timer for idle work, reused for every wait on the queue.
    alarm: Pin<Box<Sleep>>,
    spare: Option<JoinHandle<Result<Spare, LogError>>>,
    unlinking: Option<JoinHandle<Result<(), LogError>>>,
    /// The number of truncations written. The queue counts the truncations requested.
    truncations: u64,
    /// The newest segment that must be freed, however much of it is live.
    retired: Option<SegmentId>,
}

/// The records and pending completions of the next write and sync.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    moves: Vec<Move>,
    votes: Vec<(Arc<Group>, Ballot)>,
    done: Vec<Done>,
    cost: usize,
    entries: u64,
    /// True if the batch holds any record other than `Mark` and `Committed`, whose loss is harmless.
    has_data: bool,
    /// True if the batch must be synced before it is acknowledged, regardless of the sync interval.
    must_sync: bool,
}

/// Entries of one group whose locations change when the batch completes, as (ID, old location, new location).
struct Move {
    group: Arc<Group>,
    entries: Vec<(EntryId, Option<Location>, Location)>,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, head: WriteHead, written: BTreeMap<GroupId, Marks>) -> Self {
        Writer {
            shared,
            head,
            written,
            batch: Batch::default(),
            is_sync_proven: false,
            unsynced_since: None,
            last_checkpoint: (Instant::now(), 0),
            alarm: Box::pin(tokio::time::sleep(Duration::ZERO)),
            spare: None,
            unlinking: None,
            truncations: 0,
            retired: None,
        }
    }

    /// Serves requests until the log is closed or fails.
    pub(crate) async fn run(mut self) {
        if let Err(error) = self.serve().await {
            self.shared.fail(error.clone());
            self.batch.done.drain(..).for_each(|done| done(Err(error.clone())));
            self.shared.queue.fail(&error);
        }
        if let Some(spare) = self.spare {
            spare.abort();
        }
        self.shared.ended.send_replace(true);
    }

    async fn serve(&mut self) -> Result<(), LogError> {
        loop {
            let cleaning = self.plan_cleaning();
            self.rewrite_entries(cleaning.moves).await?;
            // Do not wait while a segment is being reclaimed. Taking the queue now picks up every request that changed
            // memory before the plan was made, so those are durable before the segment is unlinked.
            let (mut work, idle) = if cleaning.busy {
                (self.shared.queue.take(), false)
            } else {
                let has_idle_work = !self.is_sync_proven || self.unlinking.is_some() || self.is_leaving_head();
                let (idle_timeout, checkpoint_due) = (self.idle_timeout(), self.next_checkpoint());
                self.shared.queue.next(&mut self.alarm, has_idle_work, idle_timeout, checkpoint_due).await
            };
            self.write_work(&mut work).await?;
            let is_idle = idle || work.closed;
            // A `Mark` record proves only what is already synced. If there are unsynced writes, the next iteration
            // writes it.
            if is_idle && self.unsynced_since.is_none() && self.batch.bytes.is_empty() && !self.is_sync_proven {
                self.put(GroupId::CONTROL, Record::Mark).await?;
            }
            self.flush(is_idle || cleaning.busy).await?;
            self.release(cleaning.free).await?;
            if self.is_leaving_head() && !work.closed {
                self.leave_head().await?;
            }
            let is_finished = work.closed && self.is_sync_proven && !cleaning.busy;
            if self.next_checkpoint().is_some_and(|due| is_finished || Instant::now() >= due) {
                self.write_checkpoint().await?;
            }
            if is_finished {
                self.shared.queue.fail(&LogError::Closed);
                return Ok(());
            }
        }
    }

    /// Returns the time at which the next sync checkpoint is due, or `None` if the last one is up to date.
    fn next_checkpoint(&self) -> Option<Instant> {
        let (last, upto) = self.last_checkpoint;
        (self.head.synced > upto).then_some(last + caps::LOG_MARK_INTERVAL)
    }

    /// Writes the synced offset to the newest segment's checkpoint file. Skips the checkpoint if the disk is full.
    async fn write_checkpoint(&mut self) -> Result<(), LogError> {
        let (segment, synced) = (self.head.segment, self.head.synced);
        let write = move |files: &dyn Files| {
            let file = files.open(&segment.newest_path())?;
            file.write_at(0, &segment.encode_checkpoint(synced))?;
            file.sync()
        };
        let written = self.shared.disk.run(move |files| ignore_not_found(write(files)));
        let result = self.shared.counters.blocked_on(written).await;
        self.last_checkpoint = (Instant::now(), synced);
        match result.map_err(LogError::disk("writing the sync checkpoint")) {
            Err(error) if !error.is_out_of_space() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns how long to wait for an urgent request before doing idle work or an interval sync.
    fn idle_timeout(&self) -> Duration {
        match (self.unsynced_since, self.shared.settings.sync_every) {
            (Some(since), Some(every)) => {
                caps::LOG_IDLE_DELAY.min((since + every).saturating_duration_since(Instant::now()))
            }
            _ => caps::LOG_IDLE_DELAY,
        }
    }

    /// Returns true if the next write must be synced. Always true if no sync interval is configured.
    fn is_due(&self, now: Instant) -> bool {
        let Some(every) = self.shared.settings.sync_every else { return true };
        self.batch.must_sync || self.unsynced_since.is_some_and(|since| now >= since + every)
    }

    async fn write_work(&mut self, work: &mut Work) -> Result<(), LogError> {
        let mut requests = std::mem::take(&mut work.requests).into_iter();
        while let Some(request) = requests.next() {
            if let Err(error) = self.write_request(request).await {
                requests.for_each(|request| request.fail(&error));
                return Err(error);
            }
        }
        for (group, upto) in std::mem::take(&mut work.committed) {
            self.put(group, Record::Committed(upto)).await?;
        }
        Ok(())
    }

    async fn write_request(&mut self, request: Request) -> Result<(), LogError> {
        match request {
            Request::Append { group, entries, cost, done } => {
                // From here on, every error path must pass `done` to the batch, so that the caller is notified.
                let mut done = Some(done);
                for entry in &entries {
                    let record = Record::Entry { id: entry.id, kind: entry.kind, payload: &entry.payload };
                    let location = match self.put(group.id, record).await {
                        Ok(location) => location,
                        Err(error) => {
                            self.batch.done.extend(done.take());
                            return Err(error);
                        }
                    };
                    self.batch.record_location(&group, (entry.id, None, location));
                    self.batch.entries += 1;
                }
                self.batch.cost += cost;
                self.batch.done.extend(done);
                // Control group entries and membership changes are always synced. They must never be lost, because a
                // shard's previous replicas discard their data after the change.
                let changes_membership = entries.iter().any(|entry| entry.kind == EntryKind::Membership);
                let mut must_sync = group.id == GroupId::CONTROL || changes_membership;
                if quorate_core::planted!(ControlSyncedLate) {
                    must_sync = changes_membership;
                }
                // A parent that lost its split would decide keys that its child has too.
                let is_split =
                    |entry: &Entry| entry.kind == EntryKind::Proposal && ShardEntry::is_split(&entry.payload);
                self.batch.must_sync |= must_sync || entries.iter().any(is_split);
            }
            Request::Vote { group, ballot, done } => {
                let put = self.put(group.id, Record::Vote(ballot)).await;
                self.batch.done.push(done);
                self.batch.must_sync = true;
                put?;
                self.batch.votes.push((group, ballot));
            }
            Request::Purge { group, upto } => drop(self.put(group, Record::Purged(upto)).await?),
            Request::Truncate { group, after } => {
                if quorate_core::planted!(TruncationNotWritten) {
                    self.truncations += 1;
                    return Ok(());
                }
                self.put(group, Record::Truncated(after)).await?;
                self.truncations += 1;
            }
            Request::Probe => {
                self.put(GroupId::CONTROL, Record::Mark).await?;
                self.batch.must_sync = true;
            }
            Request::Retire(segment) => self.retire(segment),
            Request::Flush { done } => {
                self.batch.done.push(done);
                self.batch.must_sync = true;
            }
        }
        Ok(())
    }

    /// Adds a record to the batch. Flushes the batch first if it or the segment is full.
    async fn put(&mut self, group: GroupId, record: Record<'_>) -> Result<Location, LogError> {
        let payload = if let Record::Entry { payload, .. } = &record { payload.len() } else { 0 };
        if self.batch.bytes.len() > caps::LOG_BATCH_BYTES {
            self.flush(false).await?;
        }
        // Reserve space for one purge record per group at the end of the segment: see `reclaim_oldest`.
        let len = (record_len(payload) + (self.written.len() + 1) * record_len(0)) as u64;
        if u64::from(self.head.end) + self.batch.bytes.len() as u64 + len > self.head.size {
            self.flush(true).await?;
            self.roll(len).await?;
        }
        self.push_record(group, &record)
    }

    /// Adds a record to the batch. The caller must ensure that it fits in the segment.
    fn push_record(&mut self, group: GroupId, record: &Record<'_>) -> Result<Location, LogError> {
        let offset = self.head.end + self.batch.bytes.len() as u32;
        let before = self.batch.bytes.len();
        record.encode(group, self.head.segment, offset, self.head.synced, &mut self.batch.bytes);
        if *record != Record::Mark {
            self.batch.has_data |= !matches!(record, Record::Committed(_));
            let marks = self.written.entry(group).or_default();
            marks.apply(record).map_err(|error| LogError::Invalid { group, what: error.to_string() })?;
        }
        let len = (self.batch.bytes.len() - before) as u32;
        Ok(Location { segment: self.head.segment, offset, len })
    }

    /// Writes the batch, syncs the log if `sync` is set or a sync is due, and notifies the waiting callers.
    async fn flush(&mut self, sync: bool) -> Result<(), LogError> {
        if quorate_core::planted!(VoteNotSynced)
            && !sync
            && self.batch.entries == 0
            && u64::from(self.head.end) + (64 << 10) < self.head.size
        {
            // The fault: acknowledge votes now, but write them only with the next entries.
            self.complete_batch();
            return Ok(());
        }
        let now = Instant::now();
        let sync = sync || self.is_due(now);
        if !self.batch.bytes.is_empty() || (sync && self.unsynced_since.is_some()) {
            let bytes = std::mem::take(&mut self.batch.bytes);
            let (file, at) = (self.head.file.clone(), u64::from(self.head.end));
            let written = self.shared.disk.run(move |_| {
                if !bytes.is_empty() {
                    file.write_at(at, &bytes)?;
                }
                if sync {
                    file.sync()?;
                }
                Ok(bytes)
            });
            let counters = &self.shared.counters;
            let written = counters.wait_for(DiskWait { since: now, is_batch: true }, written).await;
            let mut bytes = written.map_err(LogError::disk("writing and syncing a batch"))?;
            counters.syncs.fetch_add(u64::from(sync), Ordering::Relaxed);
            let took = now.elapsed();
            counters.slowest.fetch_max(took.as_micros() as u64, Ordering::Relaxed);
            if sync {
                counters.record_sync(took);
            }
            self.head.end += bytes.len() as u32;
            // A batch without data proves that everything before it is durable, provided that all of that was synced
            // when the batch was written.
            self.is_sync_proven = !self.batch.has_data && !bytes.is_empty() && self.unsynced_since.is_none();
            if sync {
                self.head.synced = self.head.end;
                self.unsynced_since = None;
            } else {
                self.unsynced_since.get_or_insert(now);
            }
            bytes.clear();
            bytes.shrink_to(caps::LOG_BATCH_BYTES);
            self.batch.bytes = bytes;
            // Preallocate the next segment early, but not during startup, when the node needs the disk for other work.
            if self.batch.entries > 0 && self.spare.is_none() && u64::from(self.head.end) >= self.head.size / 4 {
                self.prepare_spare();
            }
        }
        self.complete_batch();
        Ok(())
    }

    /// Completes the written batch: publishes the entries' locations and the votes, and runs the callbacks.
    fn complete_batch(&mut self) {
        let batch = &mut self.batch;
        for moved in batch.moves.drain(..) {
            let (mut needed, mut freed) = (Runs::default(), Runs::default());
            let mut state = moved.group.lock();
            for (id, from, location) in moved.entries {
                if state.relocate(id, from, location) {
                    needed.add(location);
                    from.into_iter().for_each(|from| freed.add(from));
                }
            }
            state.trim_tail(self.shared.settings.tail_bytes);
            self.shared.segments.add_live(&needed);
            self.shared.segments.remove_live(&freed);
        }
        for (group, ballot) in batch.votes.drain(..) {
            group.lock().marks.vote = Some(ballot);
        }
        batch.done.drain(..).for_each(|done| done(Ok(())));
        self.shared.queue_capacity.add_permits(std::mem::take(&mut batch.cost));
        batch.entries = 0;
        batch.has_data = false;
        batch.must_sync = false;
    }
}

impl Batch {
    fn record_location(&mut self, group: &Arc<Group>, entry: (EntryId, Option<Location>, Location)) {
        match self.moves.last_mut() {
            Some(last) if Arc::ptr_eq(&last.group, group) => last.entries.push(entry),
            _ => self.moves.push(Move { group: group.clone(), entries: vec![entry] }),
        }
    }
}
