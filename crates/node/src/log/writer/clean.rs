//! Reclaims old segments, so that the log does not grow without bound.
//!
//! Only the oldest segment is ever freed, so the segment numbers on disk are contiguous and a gap means data loss. A
//! segment without live entries is unlinked. A segment that is pinned by a few entries of a quiet group is first
//! emptied by rewriting those entries at the end of the log. This order makes a crash at any point harmless:
//!
//! ```text
//!   plan from memory ─► rewrite entries ─► write all queued requests ─► sync ─► unlink ─► sync the directory
//!                       (those live when    (every in-memory change
//!                        planning)           that the plan relied on)
//! ```
//!
//! If the disk has no space for another segment, the writer stalls partway through the queue. Purge requests behind
//! that point would then wait for the very space that they can free, so they are written out of order: see
//! [`reclaim_oldest`](Writer::reclaim_oldest).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_client::task;
use quorate_core::GroupId;

use super::Writer;
use crate::caps;
use crate::log::entry::EntryId;
use crate::log::error::LogError;
use crate::log::group::Group;
use crate::log::record::{Record, SegmentId, record_len};
use crate::log::replay::Location;
use crate::log::segment::DIR;

/// A group and the current locations of its entries that are to be rewritten.
type Moved = (Arc<Group>, Vec<(EntryId, Location)>);

/// The next step in reclaiming the oldest segment.
#[derive(Default)]
pub(super) struct Cleaning {
    /// Entries to rewrite at the end of the log.
    pub(super) moves: Vec<Moved>,
    /// The segment to unlink after the next sync.
    pub(super) free: Option<SegmentId>,
    /// True if there is work to do now, so that the writer must not wait for requests.
    pub(super) busy: bool,
}

impl Writer {
    pub(super) fn plan_cleaning(&mut self) -> Cleaning {
        let Some((oldest, segment)) = self.shared.segments.oldest() else { return Cleaning::default() };
        if self.unlinking.as_ref().is_some_and(|unlinking| !unlinking.is_finished()) {
            return Cleaning::default();
        }
        if segment.live == 0 {
            return Cleaning { free: Some(oldest), busy: true, ..Cleaning::default() };
        }
        // Rewriting pays off if at most a quarter of the segment is live, or if most of the log as a whole is dead.
        let (_, size, live) = self.shared.segments.totals();
        let pays_off = segment.live * 4 <= segment.size || size >= 4 * (live + 2 * segment.size);
        if !pays_off && self.retired < Some(oldest) {
            return Cleaning::default();
        }
        let mut cleaning = Cleaning { busy: true, ..Cleaning::default() };
        let mut budget = caps::LOG_REWRITE_BYTES.min(segment.size as usize / 4);
        for group in self.shared.all_groups() {
            let entries = group.lock().in_segment(oldest, budget);
            if entries.is_empty() {
                continue;
            }
            let bytes: usize = entries.iter().map(|(_, location)| location.len as usize).sum();
            cleaning.moves.push((group, entries));
            budget = budget.saturating_sub(bytes);
            if budget == 0 {
                break;
            }
        }
        cleaning
    }

    /// Adds copies of the oldest segment's live entries to the current batch.
    pub(super) async fn rewrite_entries(&mut self, moves: Vec<Moved>) -> Result<(), LogError> {
        for (group, locations) in moves {
            let entries =
                match self.shared.counters.blocked_on(self.shared.read_locations(group.id, locations.clone())).await {
                    // While the writer waited for space for an earlier copy, these entries were purged and their segment
                    // was removed.
                    Err(LogError::Invalid { .. }) => return Ok(()),
                    entries => entries?,
                };
            for (entry, (id, from)) in entries.iter().zip(locations) {
                let record = Record::Entry { id, kind: entry.kind, payload: &entry.payload };
                let location = self.put(group.id, record).await?;
                self.batch.record_location(&group, (id, Some(from), location));
            }
        }
        Ok(())
    }

    /// Frees the oldest segment, which has no live entries, while the writer waits for disk space. Returns false if
    /// that is not possible yet. The purge records that cover the segment go into the space reserved at the end of the
    /// newest segment. They thus precede entries that are still queued; replay skips those of the entries that the
    /// purge covers.
    ///
    /// The reserved space can be used only once, and logs written by older versions have none. A truncation cannot move
    /// ahead of queued entries in this way, so nothing is freed while one is queued: until it is written, the segments
    /// still list the truncated entries as live.
    pub(super) async fn reclaim_oldest(&mut self, oldest: SegmentId) -> Result<bool, LogError> {
        let unwritten = |group: &Arc<Group>| {
            let upto = group.lock().marks.purged?;
            let written = self.written.get(&group.id)?;
            (written.purged != Some(upto)).then_some((group.id, upto))
        };
        let purged: Vec<(GroupId, EntryId)> = self.shared.all_groups().iter().filter_map(unwritten).collect();
        let end = u64::from(self.head.end) + (purged.len() * record_len(0)) as u64;
        // Check for truncations last, so that any truncation that this misses is ordered after the purges collected
        // above.
        if end > self.head.size || self.shared.queue.truncations() != self.truncations {
            return Ok(false);
        }
        for (group, upto) in purged {
            self.push_record(group, &Record::Purged(upto))?;
        }
        self.flush(true).await?;
        self.release(Some(oldest)).await?;
        Ok(true)
    }

    /// Starts unlinking a segment without live entries. Newly written entries are always in the newest segment, never
    /// in this one.
    pub(super) async fn release(&mut self, segment: Option<SegmentId>) -> Result<(), LogError> {
        if self.unlinking.as_ref().is_some_and(|unlinking| unlinking.is_finished()) {
            self.finish_unlink().await?;
        }
        // The segment may already have been removed while the writer waited for disk space.
        let Some(segment) = segment.filter(|segment| self.shared.segments.remove(*segment)) else { return Ok(()) };
        let shared = self.shared.clone();
        self.unlinking = Some(task::spawn(async move {
            let unlink = shared.disk.run(move |files| {
                files.remove(&segment.path())?;
                files.sync_dir(DIR)
            });
            unlink.await.map_err(LogError::disk("unlinking a segment"))?;
            tracing::info!(
                node = shared.identity.node.0,
                segment = segment.0,
                "deleted a log segment that has no live entries"
            );
            Ok(())
        }));
        Ok(())
    }

    /// Waits for the unlink in progress, if any, to free its disk space.
    pub(super) async fn finish_unlink(&mut self) -> Result<(), LogError> {
        let Some(unlinking) = self.unlinking.take() else { return Ok(()) };
        let unlinked = self.shared.counters.blocked_on(unlinking).await;
        unlinked.map_err(std::io::Error::other).map_err(LogError::disk("unlinking a segment"))??;
        // If preallocating the next segment failed for lack of space, discard that result so that it is retried.
        if self.shared.is_out_of_space.load(Ordering::Relaxed) {
            self.spare.take_if(|spare| spare.is_finished());
        }
        Ok(())
    }
}
