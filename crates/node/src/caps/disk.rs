//! Thresholds for free disk space and slow syncs, and pacing of background writes.

use std::time::Duration;

/// Minimum free space that a node keeps on its disk. A small disk reserves a tenth of its size instead.
pub(crate) const DISK_RESERVE_BYTES: u64 = 128 << 20;
/// `nice` value of threads that run long background jobs. On a saturated CPU, such a thread still gets a tenth of a
/// normal thread's share, so the job finishes.
pub(crate) const BACKGROUND_NICE: i32 = 10;
/// A large file is synced after each chunk of this size, so that other syncs never wait for more data than this.
pub(crate) const DISK_SYNC_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum pause between two blocks of a file that is written in the background.
pub(crate) const BACKGROUND_WRITE_MAX_PAUSE: Duration = Duration::from_millis(50);
/// Interval at which a node checks its disk's free space and sync latency.
pub(crate) const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A sync that takes at least this long counts as slow.
pub(crate) const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(500);
/// Number of most recent syncs from which the log estimates the disk's latency.
pub(crate) const RECENT_SYNCS: usize = 3;
/// A node gives advice if each of its recent syncs took at least this long.
pub(crate) const SUSTAINED_SYNC_ADVICE_THRESHOLD: Duration = Duration::from_millis(100);
/// The recent syncs count as slow if each took at least this long.
pub(crate) const SUSTAINED_SYNC_THRESHOLD: Duration = Duration::from_millis(200);
/// A disk counts as hung while the log has waited this long for one operation.
pub(crate) const HUNG_SYNC_THRESHOLD: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about a slow disk.
pub(crate) const SLOW_DISK_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A disk counts as slow if a majority of this many most recent disk checks saw a slow sync.
pub(crate) const SLOW_SYNC_WINDOW_CHECKS: u32 = 5;

const _: () = assert!(SLOW_SYNC_WINDOW_CHECKS < u32::BITS);
