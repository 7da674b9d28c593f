//! Preallocates segment files, and switches the writer to the next segment.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_client::task;
use tokio::task::JoinHandle;

use super::{WriteHead, Writer};
use crate::caps;
use crate::disk::{Disk, File, ensure_free_space, ignore_not_found};
use crate::log::error::LogError;
use crate::log::record::SegmentId;
use crate::log::segment::{DIR, SPARE_PATH, encode_start};
use crate::log::segments::Segment;
use crate::log::shared::Shared;

/// A preallocated file for the next segment, filled with zeros and synced.
pub(crate) struct Spare {
    file: Arc<dyn File>,
    size: u64,
}

impl Writer {
    /// Switches to a new segment with space for `len` bytes of records, larger than usual if necessary. The current
    /// segment must be fully synced.
    pub(super) async fn roll(&mut self, len: u64) -> Result<(), LogError> {
        let min_size = self.encode_next_start(0).len() as u64 + len;
        let spare = match self.spare.take() {
            Some(spare) => self.shared.counters.blocked_on(spare).await.ok().and_then(Result::ok),
            None => None,
        };
        let spare = match spare.filter(|spare| spare.size >= min_size) {
            Some(spare) => spare,
            // The preallocated file is missing or too small. If the disk was full earlier, it may have space now.
            None => self.await_spare(min_size).await?,
        };
        self.shared.waits_for_space.store(false, Ordering::Relaxed);
        // Encode the group states only now, because more may have been purged during the wait.
        let (segment, bytes) = (self.head.segment.next(), self.encode_next_start(spare.size));
        self.head = self.shared.counters.blocked_on(start_segment(&self.shared.disk, spare, segment, bytes)).await?;
        self.last_checkpoint.1 = 0;
        tracing::debug!(node = self.shared.identity.node.0, segment = segment.0, "started a new log segment");
        let entry = Segment { file: self.head.file.clone(), size: self.head.size, live: 0 };
        self.shared.segments.insert(segment, entry);
        Ok(())
    }

    /// Starts to free all segments up to `segment`, which may be the newest.
    pub(super) fn retire(&mut self, segment: SegmentId) {
        self.retired = self.retired.max(Some(segment));
        // The disk may have space again.
        if self.shared.is_out_of_space.load(Ordering::Relaxed)
            && self.spare.take_if(|spare| spare.is_finished()).is_some()
        {
            self.prepare_spare();
        }
    }

    /// Returns true if the newest segment is retired, and the disk may have space for its successor.
    pub(super) fn is_leaving_head(&self) -> bool {
        self.retired >= Some(self.head.segment) && !self.shared.is_out_of_space.load(Ordering::Relaxed)
    }

    /// Takes the next step toward a new segment. No append waits for its preallocation.
    pub(super) async fn leave_head(&mut self) -> Result<(), LogError> {
        match self.spare.as_ref().map(JoinHandle::is_finished) {
            None => self.prepare_spare(),
            // Ask again, because the preallocation may have failed just now.
            Some(true) if self.is_leaving_head() => {
                self.flush(true).await?;
                self.roll(0).await?;
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Encodes the header and the current group states for the next segment, whose file has `size` bytes.
    fn encode_next_start(&self, size: u64) -> Vec<u8> {
        let groups = self.written.iter().map(|(group, marks)| (*group, marks));
        encode_start(self.shared.identity, self.head.segment.next(), size as u32, self.head.end, groups)
    }

    pub(super) fn prepare_spare(&mut self) {
        let (shared, size) = (self.shared.clone(), u64::from(self.shared.settings.segment_bytes));
        self.spare = Some(task::spawn(async move {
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
    async fn await_spare(&mut self, min_size: u64) -> Result<Spare, LogError> {
        let size = min_size.max(self.shared.settings.segment_bytes.into());
        loop {
            // Wait for a pending unlink, so that the log gets the freed space before any other writer does.
            self.finish_unlink().await?;
            let error = match self.shared.counters.blocked_on(self.shared.try_spare(size, false)).await {
                Err(error) if error.is_out_of_space() && self.shared.may_wait() => error,
                spare => return spare,
            };
            let free = self.plan_cleaning().free;
            if let Some(oldest) = free
                && self.reclaim_oldest(oldest).await?
            {
                continue;
            }
            // A smaller segment is enough to make progress in two cases. A dead oldest segment can be freed once the
            // queued requests or its purge records have somewhere to go, and the only segment can be freed once it has
            // a successor.
            if free.is_some() || self.shared.segments.oldest().is_none() {
                match self.shared.counters.blocked_on(self.shared.small_spare(min_size, size)).await {
                    Err(error) if error.is_out_of_space() => {}
                    result => return result,
                }
            }
            if !self.shared.waits_for_space.swap(true, Ordering::Relaxed) {
                let node = self.shared.identity.node.0;
                tracing::error!(node, %error, "the log is waiting for disk space");
            }
            tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
        }
    }
}

impl Shared {
    /// Preallocates the next segment, and records whether the disk was too full for it.
    async fn try_spare(&self, size: u64, in_background: bool) -> Result<Spare, LogError> {
        let spare = new_spare(self.disk.clone(), size, in_background).await;
        self.is_out_of_space.store(spare.as_ref().is_err_and(LogError::is_out_of_space), Ordering::Relaxed);
        spare
    }

    /// Preallocates a segment of half the free disk space, clamped to the given bounds. The other half is left for
    /// snapshots.
    async fn small_spare(&self, min_size: u64, max_size: u64) -> Result<Spare, LogError> {
        let space = self.disk.run(|files| files.space()).await.map_err(LogError::disk("checking the free space"))?;
        new_spare(self.disk.clone(), (space.free / 2).clamp(min_size, max_size), false).await
    }
}

/// Preallocates the file for a future segment. Set `in_background` if the writer is not waiting for it yet.
pub(crate) async fn new_spare(disk: Disk, size: u64, in_background: bool) -> Result<Spare, LogError> {
    let spare = disk.run(move |files| {
        ignore_not_found(files.remove(SPARE_PATH))?;
        ensure_free_space(files, size)?;
        let file = files.create(SPARE_PATH)?;
        let filled = file.fill(size, in_background);
        if filled.is_err() {
            // Remove the partial file, which would otherwise occupy the remaining space. If this fails, the next
            // attempt removes it.
            let _ = files.remove(SPARE_PATH);
        }
        filled.map(|()| Spare { file: Arc::from(file), size })
    });
    spare.await.map_err(LogError::disk("preallocating a segment"))
}

/// Turns a preallocated file into `segment`, starting with `bytes`. Both the contents and the name are durable on
/// return.
pub(crate) async fn start_segment(
    disk: &Disk,
    spare: Spare,
    segment: SegmentId,
    bytes: Vec<u8>,
) -> Result<WriteHead, LogError> {
    let (end, Spare { file, size }) = (bytes.len() as u32, spare);
    let started = disk.run(move |files| {
        file.write_at(0, &bytes)?;
        file.sync()?;
        files.rename(SPARE_PATH, &segment.path())?;
        // Update the `.newest` marker after renaming the segment, so that a crash never leaves it naming a missing
        // segment.
        let marked = files.list(DIR)?.iter().rev().find_map(|name| SegmentId::from_newest(name));
        match marked {
            Some(before) => files.rename(&before.newest_path(), &segment.newest_path())?,
            None => drop(files.create(&segment.newest_path())?),
        }
        if quorate_core::planted!(SegmentNameNotSynced) {
            return Ok(WriteHead { segment, file, end, synced: end, size });
        }
        files.sync_dir(DIR)?;
        Ok(WriteHead { segment, file, end, synced: end, size })
    });
    started.await.map_err(LogError::disk("starting a segment"))
}
