//! The table of existing segments, with the number of live bytes in each.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};

use super::group::Runs;
use super::record::SegmentId;
use crate::disk::File;
use crate::mutex::locked;

/// All segments, by number.
#[derive(Debug, Default)]
pub(crate) struct Segments(Mutex<BTreeMap<SegmentId, Segment>>);

/// An open segment file and its usage.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) file: Arc<dyn File>,
    /// The file's size, in bytes.
    pub(crate) size: u64,
    /// Bytes of entry records that have not been purged, truncated or rewritten.
    pub(crate) live: u64,
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Segment {{ size: {}, live: {} }}", self.size, self.live)
    }
}

impl Segments {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<SegmentId, Segment>> {
        locked(&self.0)
    }

    pub(crate) fn insert(&self, id: SegmentId, segment: Segment) {
        self.lock().insert(id, segment);
    }

    /// Removes a segment from the table. Returns true if it was present.
    pub(crate) fn remove(&self, id: SegmentId) -> bool {
        self.lock().remove(&id).is_some()
    }

    pub(crate) fn file(&self, id: SegmentId) -> Option<Arc<dyn File>> {
        self.lock().get(&id).map(|segment| segment.file.clone())
    }

    /// Returns the oldest segment, unless it is the only one.
    pub(crate) fn oldest(&self) -> Option<(SegmentId, Segment)> {
        let segments = self.lock();
        let (id, segment) = segments.first_key_value()?;
        (segments.len() > 1).then(|| (*id, segment.clone()))
    }

    /// Returns the numbers of the oldest and the newest segment.
    pub(crate) fn span(&self) -> (SegmentId, SegmentId) {
        let segments = self.lock();
        let id = |entry: Option<(&SegmentId, _)>| entry.map_or_else(SegmentId::default, |(id, _)| *id);
        (id(segments.first_key_value()), id(segments.last_key_value()))
    }

    /// Returns the number of segments, their total bytes, and their live bytes.
    pub(crate) fn totals(&self) -> (u64, u64, u64) {
        let segments = self.lock();
        let sum = |part: fn(&Segment) -> u64| segments.values().map(part).sum();
        (segments.len() as u64, sum(|segment| segment.size), sum(|segment| segment.live))
    }

    pub(crate) fn add_live(&self, runs: &Runs) {
        self.change(runs, |live, bytes| live + bytes);
    }

    pub(crate) fn remove_live(&self, runs: &Runs) {
        self.change(runs, u64::saturating_sub);
    }

    fn change(&self, runs: &Runs, how: fn(u64, u64) -> u64) {
        if runs.0.is_empty() {
            return;
        }
        let mut segments = self.lock();
        for (id, bytes) in &runs.0 {
            if let Some(segment) = segments.get_mut(id) {
                segment.live = how(segment.live, *bytes);
            }
        }
    }
}
