//! The configuration of the write-ahead log.

use std::time::Duration;

use crate::caps;

/// The configuration of a [`Log`](super::Log).
#[derive(Clone, Debug)]
pub struct LogSettings {
    /// The size of a segment, in bytes. A larger entry gets a larger segment.
    pub segment_bytes: u32,
    /// Bytes of its newest entries that each group caches in memory.
    pub tail_bytes: usize,
    /// Maximum bytes of entries queued for writing. Appends wait while the queue is full.
    pub queue_bytes: usize,
    /// If set, entries are acknowledged once written, and the log is synced at this interval. Votes, control group
    /// entries, membership entries and [`GroupLog::flush`](super::GroupLog::flush) still wait for a sync.
    /// If `None`, nothing is acknowledged before it is synced.
    pub sync_every: Option<Duration>,
    /// Allows creating a new log if the directory has none, or has only an unused log of another identity. Must be
    /// false for a node that has ever been a cluster member.
    pub may_create: bool,
}

impl Default for LogSettings {
    fn default() -> Self {
        LogSettings {
            segment_bytes: caps::SEGMENT_BYTES,
            tail_bytes: caps::LOG_TAIL_BYTES,
            queue_bytes: caps::LOG_QUEUE_BYTES,
            sync_every: None,
            may_create: true,
        }
    }
}
