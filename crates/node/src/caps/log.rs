//! Limits of the write-ahead log and the snapshot files.

use std::time::Duration;

/// Default size of a log segment. A starting node reads the whole newest segment from disk.
pub(crate) const SEGMENT_BYTES: u32 = 16 << 20;
/// Size of each group's in-memory cache of its newest entries.
pub(crate) const LOG_TAIL_BYTES: usize = 512 << 10;
/// Maximum size of the entries queued for the log writer. Further appends wait.
pub const LOG_QUEUE_BYTES: usize = 64 << 20;
/// Approximate maximum amount of data that the log writes per sync.
pub(crate) const LOG_BATCH_BYTES: usize = 4 << 20;
/// Maximum size of the entries that one log read returns, unless a single entry is larger. Must fit in a message
/// between nodes.
pub(crate) const LOG_READ_BYTES: usize = 2 << 20;
/// Maximum amount of live entries that are copied out of an old segment between two write batches, in order to free
/// that segment.
pub(crate) const LOG_REWRITE_BYTES: usize = 1 << 20;
/// Amount added to each entry's size when deciding whether a snapshot is due. It accounts for the entry's in-memory
/// index slot and for the cost of scanning the entry at startup.
pub(crate) const LOG_ENTRY_OVERHEAD_BYTES: u64 = 1 << 10;
/// Time without urgent requests after which the log writer does its idle work, such as recording how far it is synced.
pub(crate) const LOG_IDLE_DELAY: Duration = Duration::from_millis(20);
/// Time after the start of a round of proposals during which other leaders on the node may still join it.
pub(crate) const ROUND_JOIN_WINDOW: Duration = Duration::from_micros(200);
/// Time after which the next round of proposals starts although the current one has not been committed.
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_millis(4);
/// Minimum interval between checkpoints, which record the log's synced offset in a separate file.
pub(crate) const LOG_MARK_INTERVAL: Duration = Duration::from_secs(5);
/// Size of a block in a snapshot file. Each block has its own checksum.
pub(crate) const SNAPSHOT_BLOCK_BYTES: usize = 64 << 10;
/// Number of snapshot files kept per group.
pub(crate) const SNAPSHOTS_KEPT: usize = 2;
/// Maximum size of a snapshot's metadata.
pub(crate) const SNAPSHOT_META_BYTES: usize = 1 << 20;

const _: () = assert!(quorate_core::caps::BATCH_BYTES <= SEGMENT_BYTES as usize / 2);
const _: () = assert!(LOG_BATCH_BYTES <= LOG_QUEUE_BYTES);
const _: () = assert!(LOG_QUEUE_BYTES <= u32::MAX as usize);
