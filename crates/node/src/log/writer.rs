//! The one task that writes the log.
//!
//! ```text
//!   requests of all groups that wait ──► one batch ──► one write, one fdatasync ──► places, votes, callbacks, in order
//! ```
//!
//! While a batch is being synced the next one gathers: nothing lingers, no timer is involved. The first error ends it for
//! good: everyone who waits is told, a failed sync is never tried again, and the node has to stop.
//!
//! Where the log is synced at intervals, a batch is told of once it is written. Even so a vote, an entry of the control group, or one
//! that says who votes in another, is told of only when it is on disk, and with it all before it; and no segment is left or unlinked
//! while anything in the log is not synced, so that what a loss of power takes is always its end.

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

/// The end of the log, where the next record goes.
pub(crate) struct Head {
    pub(crate) segment: SegmentId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) end: u32,
    /// All before it is durable.
    pub(crate) synced: u32,
    pub(crate) size: u64,
}

/// A file that is to be a segment: all zeros, and durable.
pub(crate) struct Spare {
    file: Arc<dyn File>,
    size: u64,
}

pub(crate) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) head: Head,
    /// What the records so far say, those of the batch in hand included.
    pub(super) written: BTreeMap<GroupId, Marks>,
    pub(super) batch: Batch,
    /// All that is written is vouched for by a later record, or is a mark.
    vouched: bool,
    /// When the first of what is written and not synced was.
    unsynced: Option<Instant>,
    /// When it was last written down beside the segment up to where that is synced, and up to where.
    noted: (Instant, u32),
    /// For when nobody is in a hurry.
    alarm: Pin<Box<Sleep>>,
    pub(super) spare: Option<JoinHandle<Result<Spare, LogError>>>,
    pub(super) unlinking: Option<JoinHandle<Result<(), LogError>>>,
    /// How many requests to take entries back are written; the queue knows how many there were.
    pub(super) retractions: u64,
}

/// What the next write and sync will carry.
#[derive(Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    moves: Vec<Move>,
    votes: Vec<(Arc<Group>, Ballot)>,
    done: Vec<Done>,
    cost: usize,
    entries: u64,
    /// It holds more than marks.
    counts: bool,
    /// Somebody waits for something in it that has to be durable, however seldom the log is synced.
    durable: bool,
}

/// Entries of a group that have a new place once the batch is synced.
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

    /// Serves requests until the log is closed, or fails.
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
            // While an old segment is being freed there is no waiting: all that changed memory before the plan was made
            // is taken now, and durable when the segment goes.
            let (mut work, idle) = if cleaning.busy {
                (self.shared.queue.take(), false)
            } else {
                let restless = !self.vouched || self.unlinking.is_some();
                let (rest, note) = (self.rest(), self.next_note());
                self.shared.queue.next(&mut self.alarm, restless, rest, note).await
            };
            self.write_work(&mut work).await?;
            let at_rest = idle || work.closed;
            // What is not synced yet no mark can vouch for: the next turn's can.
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

    /// When it is to write down how far the segment is synced, if that is further than it was.
    fn next_note(&self) -> Option<Instant> {
        let (last, upto) = self.noted;
        (self.head.synced > upto).then_some(last + caps::LOG_NOTE)
    }

    /// Writes down beside the segment up to where that is synced. Where the disk has no room for it, it can do without.
    async fn note(&mut self) -> Result<(), LogError> {
        let (segment, synced) = (self.head.segment, self.head.synced);
        let write = move |files: &dyn Files| {
            let file = files.open(&segment.newest_path())?;
            file.write_at(0, &segment.note(synced))?;
            file.sync()
        };
        let noted = self.shared.disk.run(move |files| if_there(write(files))).await;
        self.noted = (Instant::now(), synced);
        match noted.map_err(LogError::disk("writing down how far the log is synced")) {
            Err(error) if !error.is_lack_of_room() => Err(error),
            _ => Ok(()),
        }
    }

    /// How long to wait for somebody who is in a hurry.
    fn rest(&self) -> Duration {
        match (self.unsynced, self.shared.settings.sync_every) {
            (Some(since), Some(every)) => caps::LOG_IDLE.min((since + every).saturating_duration_since(Instant::now())),
            _ => caps::LOG_IDLE,
        }
    }

    /// Whether the next write has to be synced, as it always is where there is no interval.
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
                // Whatever fails from here on, whoever waits for this is told.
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
                // What the cluster consists of is never forgotten, nor who holds a shard: whoever held it before has let go of it.
                let says_who_holds_it = entries.iter().any(|entry| entry.kind == EntryKind::Membership);
                self.batch.durable |=
                    (group.id == GroupId::CONTROL && !quorate_core::planted!(ControlSyncedLate)) || says_who_holds_it;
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
                if !quorate_core::planted!(TruncationNotWritten) {
                    self.put(group, Record::Truncated(after)).await?;
                }
                self.retractions += 1;
            }
            Request::Flush { done } => {
                self.batch.done.push(done);
                self.batch.durable = true;
            }
        }
        Ok(())
    }

    /// Adds a record to the batch; writes what there is first if the batch or the segment is full.
    pub(super) async fn put(&mut self, group: GroupId, record: Record<'_>) -> Result<Place, LogError> {
        let payload = if let Record::Entry { payload, .. } = &record { payload.len() } else { 0 };
        if self.batch.bytes.len() > caps::LOG_BATCH_BYTES {
            self.flush(false).await?;
        }
        // At the end there is always a place left to say of every group what was purged: see `make_room`.
        let len = (record_len(payload) + (self.written.len() + 1) * record_len(0)) as u64;
        if u64::from(self.head.end) + self.batch.bytes.len() as u64 + len > self.head.size {
            self.flush(true).await?;
            self.roll(len).await?;
        }
        self.enter(group, &record)
    }

    /// Adds a record to the batch, where the segment has a place for it.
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

    /// Writes the batch and, where it is due or asked for, syncs the log; then tells everyone.
    pub(super) async fn flush(&mut self, sync: bool) -> Result<(), LogError> {
        if quorate_core::planted!(VoteNotSynced)
            && !sync
            && self.batch.entries == 0
            && u64::from(self.head.end) + (64 << 10) < self.head.size
        {
            // Votes go to disk with the next entries.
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
            // Marks alone vouch for all before them that was synced when they were written.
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
            // In good time, and not while the node starts: it has better things to do with its disk.
            if self.batch.entries > 0 && self.spare.is_none() && u64::from(self.head.end) >= self.head.size / 4 {
                self.prepare_spare();
            }
        }
        self.settle();
        Ok(())
    }

    /// The batch is durable: entries are where they are, votes are known, callbacks are called.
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

    /// Goes on in a new segment that has room for so many bytes, and is longer than others where that takes it. All of the old one is synced.
    async fn roll(&mut self, len: u64) -> Result<(), LogError> {
        let least = self.next_beginning(0).len() as u64 + len;
        let spare = match self.spare.take() {
            Some(spare) => spare.await.ok().and_then(Result::ok),
            None => None,
        };
        let spare = match spare.filter(|spare| spare.size >= least) {
            Some(spare) => spare,
            // It is too short; or there was no room, perhaps, and there may be by now.
            None => self.await_spare(least).await?,
        };
        // While it waited, more may have been purged.
        let (segment, bytes) = (self.head.segment.next(), self.next_beginning(spare.size));
        self.head = begin(&self.shared.disk, spare, segment, bytes).await?;
        self.noted.1 = 0;
        tracing::debug!(node = self.shared.identity.node.0, segment = segment.0, "the log goes on in a new segment");
        let entry = Segment { file: self.head.file.clone(), size: self.head.size, live: 0 };
        self.shared.segments.insert(segment, entry);
        Ok(())
    }

    /// What the next segment begins with, as things stand, where its file has so many bytes.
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
                tracing::warn!(node, %error, "the log's next segment cannot be prepared; it is tried again when it is needed");
            }
            spare
        }));
    }

    /// Makes the file of the segment that the log cannot go on without, of so many bytes at least: waits for room if there is none. The log
    /// is whole, and whoever appends waits, too.
    async fn await_spare(&mut self, least: u64) -> Result<Spare, LogError> {
        let size = least.max(self.shared.settings.segment_bytes.into());
        let mut told = false;
        loop {
            // What is being given back is the log's before it is anybody else's.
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
            // A segment can go once what waits is written, or there is another place to say so; the newest, once it is not the only one. A
            // short segment has room for all that.
            if free.is_some() || self.shared.segments.oldest().is_none() {
                match self.shared.short_spare(least, size).await {
                    Err(error) if error.is_lack_of_room() => {}
                    short => return short,
                }
            }
            if !std::mem::replace(&mut told, true) {
                let node = self.shared.identity.node.0;
                tracing::error!(node, %error, "the log waits for room on the disk");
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
    /// Makes the file of the next segment, and notes whether there is room for it.
    async fn try_spare(&self, size: u64, at_leisure: bool) -> Result<Spare, LogError> {
        let spare = new_spare(self.disk.clone(), size, at_leisure).await;
        self.is_short.store(spare.as_ref().is_err_and(LogError::is_lack_of_room), Ordering::Relaxed);
        spare
    }

    /// Makes the file of a segment that takes half the room that there is, within these bounds: the rest is for snapshots.
    async fn short_spare(&self, least: u64, most: u64) -> Result<Spare, LogError> {
        let space = self.disk.run(|files| files.space()).await.map_err(LogError::disk("looking for room"))?;
        new_spare(self.disk.clone(), (space.free / 2).clamp(least, most), false).await
    }
}

/// Makes the file of a future segment. `at_leisure` where nobody waits for it yet.
pub(crate) async fn new_spare(disk: Disk, size: u64, at_leisure: bool) -> Result<Spare, LogError> {
    let spare = disk.run(move |files| {
        if_there(files.remove(SPARE))?;
        look_for_room(files, size)?;
        let file = files.create(SPARE)?;
        let filled = file.fill(size, at_leisure);
        if filled.is_err() {
            // It would hold the last of the room. What cannot be removed now is when it is tried again.
            let _ = files.remove(SPARE);
        }
        filled.map(|()| Spare { file: Arc::from(file), size })
    });
    spare.await.map_err(LogError::disk("preparing a segment"))
}

/// Makes a spare file the segment that begins with `bytes`; durable, name and all.
pub(crate) async fn begin(disk: &Disk, spare: Spare, segment: SegmentId, bytes: Vec<u8>) -> Result<Head, LogError> {
    let (end, Spare { file, size }) = (bytes.len() as u32, spare);
    let begun = disk.run(move |files| {
        file.write_at(0, &bytes)?;
        file.sync()?;
        files.rename(SPARE, &segment.path())?;
        // After the segment, so that no crash leaves it ahead.
        let said = files.list(DIR)?.iter().rev().find_map(|name| SegmentId::from_newest(name));
        match said {
            Some(before) => files.rename(&before.newest_path(), &segment.newest_path())?,
            None => drop(files.create(&segment.newest_path())?),
        }
        if !quorate_core::planted!(SegmentNameNotSynced) {
            files.sync_dir(DIR)?;
        }
        Ok(Head { segment, file, end, synced: end, size })
    });
    begun.await.map_err(LogError::disk("beginning a segment"))
}
