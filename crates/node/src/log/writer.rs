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
//! If the log is synced at intervals, a batch is acknowledged as soon as it is written. Votes, control group entries
//! and membership entries are still acknowledged only once they, and everything before them, are synced. The writer
//! also syncs before it switches or unlinks a segment, so a power failure can lose only a suffix of the log.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_core::GroupId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep};

use super::Shared;
use super::entry::{Ballot, EntryId, EntryKind};
use super::error::LogError;
use super::group::{Group, Runs};
use super::marks::Marks;
use super::queue::{Done, Request, Work};
use super::record::{Record, SegmentId, record_len};
use super::replay::Place;
use super::segment::{DIR, SPARE, beginning};
use super::segments::Segment;
use crate::caps;
use crate::disk::{Disk, File, Files, if_there, look_for_room};
use crate::locked;

/// The write position: the newest segment, and the offset of the next record in it.
pub(crate) struct Head {
    pub(crate) segment: SegmentId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) end: u32,
    /// The offset up to which the segment is durable.
    pub(crate) synced: u32,
    pub(crate) size: u64,
}

/// A preallocated file for the next segment, filled with zeros and synced.
pub(crate) struct Spare {
    file: Arc<dyn File>,
    size: u64,
}

pub(crate) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) head: Head,
    /// Each group's marks according to the records so far, including those in the current batch.
    pub(super) written: BTreeMap<GroupId, Marks>,
    pub(super) batch: Batch,
    /// True if a later record proves that every written record, other than `Mark` records, was synced.
    vouched: bool,
    /// The time of the oldest write that has not been synced, if any.
    unsynced: Option<Instant>,
    /// The time and the synced offset of the last sync checkpoint.
    noted: (Instant, u32),
    /// The timer for idle work, reused for every wait on the queue.
    alarm: Pin<Box<Sleep>>,
    pub(super) spare: Option<JoinHandle<Result<Spare, LogError>>>,
    pub(super) unlinking: Option<JoinHandle<Result<(), LogError>>>,
    /// The number of truncations written. The queue counts the truncations requested.
    pub(super) retractions: u64,
}

/// The records and pending completions of the next write and sync.
#[derive(Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    moves: Vec<Move>,
    votes: Vec<(Arc<Group>, Ballot)>,
    done: Vec<Done>,
    cost: usize,
    entries: u64,
    /// True if the batch holds any record other than `Mark`.
    counts: bool,
    /// True if the batch must be synced before it is acknowledged, regardless of the sync interval.
    durable: bool,
}

/// Entries of one group whose locations change when the batch completes, as (ID, old location, new location).
struct Move {
    group: Arc<Group>,
    entries: Vec<(EntryId, Option<Place>, Place)>,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, head: Head, written: BTreeMap<GroupId, Marks>) -> Self {
        Writer {
            shared,
            head,
            written,
            batch: Batch::default(),
            vouched: false,
            unsynced: None,
            noted: (Instant::now(), 0),
            alarm: Box::pin(tokio::time::sleep(Duration::ZERO)),
            spare: None,
            unlinking: None,
            retractions: 0,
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
            self.write_again(cleaning.moves).await?;
            // Do not wait while a segment is being reclaimed. Taking the queue now picks up every request that changed
            // memory before the plan was made, so those are durable before the segment is unlinked.
            let (mut work, idle) = if cleaning.busy {
                (self.shared.queue.take(), false)
            } else {
                let restless = !self.vouched || self.unlinking.is_some();
                let (rest, note) = (self.rest(), self.next_note());
                self.shared.queue.next(&mut self.alarm, restless, rest, note).await
            };
            self.write_work(&mut work).await?;
            let at_rest = idle || work.closed;
            // A `Mark` record proves only what is already synced. If there are unsynced writes, the next iteration
            // writes it.
            if at_rest && self.unsynced.is_none() && self.batch.bytes.is_empty() && !self.vouched {
                self.put(GroupId::CONTROL, Record::Mark).await?;
            }
            self.flush(at_rest || cleaning.busy).await?;
            self.release(cleaning.free).await?;
            let ends = work.closed && self.vouched && !cleaning.busy;
            if self.next_note().is_some_and(|due| ends || Instant::now() >= due) {
                self.note().await?;
            }
            if ends {
                self.shared.queue.fail(&LogError::Closed);
                return Ok(());
            }
        }
    }

    /// Returns the time at which the next sync checkpoint is due, or `None` if the last one is up to date.
    fn next_note(&self) -> Option<Instant> {
        let (last, upto) = self.noted;
        (self.head.synced > upto).then_some(last + caps::LOG_NOTE)
    }

    /// Writes the synced offset to the newest segment's checkpoint file. Skips the checkpoint if the disk is full.
    async fn note(&mut self) -> Result<(), LogError> {
        let (segment, synced) = (self.head.segment, self.head.synced);
        let write = move |files: &dyn Files| {
            let file = files.open(&segment.newest_path())?;
            file.write_at(0, &segment.note(synced))?;
            file.sync()
        };
        let noted = self.shared.disk.run(move |files| if_there(write(files))).await;
        self.noted = (Instant::now(), synced);
        match noted.map_err(LogError::disk("writing the sync checkpoint")) {
            Err(error) if !error.is_lack_of_room() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns how long to wait for an urgent request before doing idle work or an interval sync.
    fn rest(&self) -> Duration {
        match (self.unsynced, self.shared.settings.sync_every) {
            (Some(since), Some(every)) => caps::LOG_IDLE.min((since + every).saturating_duration_since(Instant::now())),
            _ => caps::LOG_IDLE,
        }
    }

    /// Returns true if the next write must be synced. Always true if no sync interval is configured.
    fn is_due(&self, now: Instant) -> bool {
        let Some(every) = self.shared.settings.sync_every else { return true };
        self.batch.durable || self.unsynced.is_some_and(|since| now >= since + every)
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
                    let place = match self.put(group.id, record).await {
                        Ok(place) => place,
                        Err(error) => {
                            self.batch.done.extend(done.take());
                            return Err(error);
                        }
                    };
                    self.batch.moved(&group, (entry.id, None, place));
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
                self.batch.durable |= must_sync;
            }
            Request::Vote { group, ballot, done } => {
                let put = self.put(group.id, Record::Vote(ballot)).await;
                self.batch.done.push(done);
                self.batch.durable = true;
                put?;
                self.batch.votes.push((group, ballot));
            }
            Request::Purge { group, upto } => drop(self.put(group, Record::Purged(upto)).await?),
            Request::Truncate { group, after } => {
                if quorate_core::planted!(TruncationNotWritten) {
                    self.retractions += 1;
                    return Ok(());
                }
                self.put(group, Record::Truncated(after)).await?;
                self.retractions += 1;
            }
            Request::Flush { done } => {
                self.batch.done.push(done);
                self.batch.durable = true;
            }
        }
        Ok(())
    }

    /// Adds a record to the batch. Flushes the batch first if it or the segment is full.
    pub(super) async fn put(&mut self, group: GroupId, record: Record<'_>) -> Result<Place, LogError> {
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
        self.enter(group, &record)
    }

    /// Adds a record to the batch. The caller must ensure that it fits in the segment.
    pub(super) fn enter(&mut self, group: GroupId, record: &Record<'_>) -> Result<Place, LogError> {
        let offset = self.head.end + self.batch.bytes.len() as u32;
        let before = self.batch.bytes.len();
        record.encode(group, self.head.segment, offset, self.head.synced, &mut self.batch.bytes);
        if *record != Record::Mark {
            self.batch.counts = true;
            let marks = self.written.entry(group).or_default();
            marks.enter(record).map_err(|what| LogError::Invalid { group, what })?;
        }
        let len = (self.batch.bytes.len() - before) as u32;
        Ok(Place { segment: self.head.segment, offset, len })
    }

    /// Writes the batch, syncs the log if `sync` is set or a sync is due, and notifies the waiting callers.
    pub(super) async fn flush(&mut self, sync: bool) -> Result<(), LogError> {
        if quorate_core::planted!(VoteNotSynced)
            && !sync
            && self.batch.entries == 0
            && u64::from(self.head.end) + (64 << 10) < self.head.size
        {
            // The fault: acknowledge votes now, but write them only with the next entries.
            self.settle();
            return Ok(());
        }
        let now = Instant::now();
        let sync = sync || self.is_due(now);
        if !self.batch.bytes.is_empty() || (sync && self.unsynced.is_some()) {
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
            *locked(&counters.under_way) = Some(now);
            let written = written.await;
            *locked(&counters.under_way) = None;
            let mut bytes = written.map_err(LogError::disk("writing and syncing a batch"))?;
            counters.syncs.fetch_add(u64::from(sync), Ordering::Relaxed);
            let took = now.elapsed();
            counters.slowest.fetch_max(took.as_micros() as u64, Ordering::Relaxed);
            if sync {
                counters.sync_times.add(took);
            }
            self.head.end += bytes.len() as u32;
            // A batch of only `Mark` records proves that everything before it is durable, provided that all of that was
            // synced when the batch was written.
            self.vouched = !self.batch.counts && !bytes.is_empty() && self.unsynced.is_none();
            if sync {
                self.head.synced = self.head.end;
                self.unsynced = None;
            } else {
                self.unsynced.get_or_insert(now);
            }
            bytes.clear();
            bytes.shrink_to(caps::LOG_BATCH_BYTES);
            self.batch.bytes = bytes;
            // Preallocate the next segment early, but not during startup, when the node needs the disk for other work.
            if self.batch.entries > 0 && self.spare.is_none() && u64::from(self.head.end) >= self.head.size / 4 {
                self.prepare_spare();
            }
        }
        self.settle();
        Ok(())
    }

    /// Completes the written batch: publishes the entries' locations and the votes, and runs the callbacks.
    fn settle(&mut self) {
        let batch = &mut self.batch;
        for moved in batch.moves.drain(..) {
            let (mut needed, mut freed) = (Runs::default(), Runs::default());
            let mut state = moved.group.lock();
            for (id, from, place) in moved.entries {
                if state.settle(id, from, place) {
                    needed.add(place);
                    from.into_iter().for_each(|from| freed.add(from));
                }
            }
            state.trim_tail(self.shared.settings.tail_bytes);
            self.shared.segments.need(&needed);
            self.shared.segments.free(&freed);
        }
        for (group, ballot) in batch.votes.drain(..) {
            group.lock().marks.vote = Some(ballot);
        }
        batch.done.drain(..).for_each(|done| done(Ok(())));
        self.shared.room.add_permits(std::mem::take(&mut batch.cost));
        batch.entries = 0;
        batch.counts = false;
        batch.durable = false;
    }

    /// Switches to a new segment with space for `len` bytes of records, larger than usual if necessary. The current
    /// segment must be fully synced.
    async fn roll(&mut self, len: u64) -> Result<(), LogError> {
        let least = self.next_beginning(0).len() as u64 + len;
        let spare = match self.spare.take() {
            Some(spare) => spare.await.ok().and_then(Result::ok),
            None => None,
        };
        let spare = match spare.filter(|spare| spare.size >= least) {
            Some(spare) => spare,
            // The preallocated file is missing or too small. If the disk was full earlier, it may have space now.
            None => self.await_spare(least).await?,
        };
        // Encode the group states only now, because more may have been purged during the wait.
        let (segment, bytes) = (self.head.segment.next(), self.next_beginning(spare.size));
        self.head = begin(&self.shared.disk, spare, segment, bytes).await?;
        self.noted.1 = 0;
        tracing::debug!(node = self.shared.identity.node.0, segment = segment.0, "started a new log segment");
        let entry = Segment { file: self.head.file.clone(), size: self.head.size, live: 0 };
        self.shared.segments.insert(segment, entry);
        Ok(())
    }

    /// Encodes the header and the current group states for the next segment, whose file has `size` bytes.
    fn next_beginning(&self, size: u64) -> Vec<u8> {
        let groups = self.written.iter().map(|(group, marks)| (*group, marks));
        beginning(self.shared.identity, self.head.segment.next(), size as u32, self.head.end, groups)
    }

    fn prepare_spare(&mut self) {
        let (shared, size) = (self.shared.clone(), u64::from(self.shared.settings.segment_bytes));
        self.spare = Some(tokio::spawn(async move {
            let spare = shared.try_spare(size, true).await;
            if let Err(error) = &spare {
                let node = shared.identity.node.0;
                tracing::warn!(node, %error, "cannot preallocate the next log segment; will retry when the segment is needed");
            }
            spare
        }));
    }

    /// Preallocates a segment of at least `min_size` bytes that the writer needs now, waiting for disk space if
    /// necessary. The log stays intact during the wait, and appends wait too.
    async fn await_spare(&mut self, least: u64) -> Result<Spare, LogError> {
        let size = least.max(self.shared.settings.segment_bytes.into());
        let mut told = false;
        loop {
            // Wait for a pending unlink, so that the log gets the freed space before any other writer does.
            self.unlinked().await?;
            let error = match self.shared.try_spare(size, false).await {
                Err(error) if error.is_lack_of_room() && self.shared.may_wait() => error,
                spare => return spare,
            };
            let free = self.plan_cleaning().free;
            if let Some(oldest) = free
                && self.make_room(oldest).await?
            {
                continue;
            }
            // A smaller segment is enough to make progress in two cases. A dead oldest segment can be freed once the
            // queued requests or its purge records have somewhere to go, and the only segment can be freed once it has
            // a successor.
            if free.is_some() || self.shared.segments.oldest().is_none() {
                match self.shared.short_spare(least, size).await {
                    Err(error) if error.is_lack_of_room() => {}
                    short => return short,
                }
            }
            if !std::mem::replace(&mut told, true) {
                let node = self.shared.identity.node.0;
                tracing::error!(node, %error, "the log is waiting for disk space");
            }
            tokio::time::sleep(caps::ROOM_PERIOD).await;
        }
    }
}

impl Batch {
    pub(super) fn moved(&mut self, group: &Arc<Group>, entry: (EntryId, Option<Place>, Place)) {
        match self.moves.last_mut() {
            Some(last) if Arc::ptr_eq(&last.group, group) => last.entries.push(entry),
            _ => self.moves.push(Move { group: group.clone(), entries: vec![entry] }),
        }
    }
}

impl Shared {
    /// Preallocates the next segment, and records whether the disk was too full for it.
    async fn try_spare(&self, size: u64, at_leisure: bool) -> Result<Spare, LogError> {
        let spare = new_spare(self.disk.clone(), size, at_leisure).await;
        self.is_short.store(spare.as_ref().is_err_and(LogError::is_lack_of_room), Ordering::Relaxed);
        spare
    }

    /// Preallocates a segment of half the free disk space, clamped to the given bounds. The other half is left for
    /// snapshots.
    async fn short_spare(&self, least: u64, most: u64) -> Result<Spare, LogError> {
        let space = self.disk.run(|files| files.space()).await.map_err(LogError::disk("checking the free space"))?;
        new_spare(self.disk.clone(), (space.free / 2).clamp(least, most), false).await
    }
}

/// Preallocates the file for a future segment. Set `in_background` if the writer is not waiting for it yet.
pub(crate) async fn new_spare(disk: Disk, size: u64, at_leisure: bool) -> Result<Spare, LogError> {
    let spare = disk.run(move |files| {
        if_there(files.remove(SPARE))?;
        look_for_room(files, size)?;
        let file = files.create(SPARE)?;
        let filled = file.fill(size, at_leisure);
        if filled.is_err() {
            // Remove the partial file, which would otherwise occupy the remaining space. If this fails, the next
            // attempt removes it.
            let _ = files.remove(SPARE);
        }
        filled.map(|()| Spare { file: Arc::from(file), size })
    });
    spare.await.map_err(LogError::disk("preallocating a segment"))
}

/// Turns a preallocated file into `segment`, starting with `bytes`. Both the contents and the name are durable on
/// return.
pub(crate) async fn begin(disk: &Disk, spare: Spare, segment: SegmentId, bytes: Vec<u8>) -> Result<Head, LogError> {
    let (end, Spare { file, size }) = (bytes.len() as u32, spare);
    let begun = disk.run(move |files| {
        file.write_at(0, &bytes)?;
        file.sync()?;
        files.rename(SPARE, &segment.path())?;
        // Update the `.newest` marker after renaming the segment, so that a crash never leaves it naming a missing
        // segment.
        let said = files.list(DIR)?.iter().rev().find_map(|name| SegmentId::from_newest(name));
        match said {
            Some(before) => files.rename(&before.newest_path(), &segment.newest_path())?,
            None => drop(files.create(&segment.newest_path())?),
        }
        if quorate_core::planted!(SegmentNameNotSynced) {
            return Ok(Head { segment, file, end, synced: end, size });
        }
        files.sync_dir(DIR)?;
        Ok(Head { segment, file, end, synced: end, size })
    });
    begun.await.map_err(LogError::disk("starting a segment"))
}
