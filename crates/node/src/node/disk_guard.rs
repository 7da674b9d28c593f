//! Decides whether a node's disk is nearly full or slow, and builds the warnings for both.
//!
//! A node with such a disk should not lead: its remaining space is needed for the entries that other leaders commit,
//! and a slow leader delays every client. If all disks are in that state, however, a poor leader is better than none.
//! So the result is only a warning, and the rebalancer moves leaderships away from nodes with warnings where it can.
//!
//! A slow disk first gives advice, and a warning some samples later. The rebalancer moves no leadership to a node with
//! either, so leaders stay if all disks become slow together, although the nodes do not notice at the same moment.
//!
//! [`DiskGuard`] does no I/O. The caller passes in a sample every [`caps::DISK_CHECK_INTERVAL`].

use std::time::Duration;

use quorate_proto::v1::NodeProblem;
use tokio::time::Instant;

use crate::caps;
use crate::control::placement::repair::DISK_NEARLY_FULL;
use crate::disk::real::LOCK;
use crate::disk::{Disk, Files, Space, is_out_of_space};

const SPACE_PROBE: &str = "space-probe";
const SLOW_DISK_REMEDY: &str = "check what else uses the disk, or replace it";

/// The sync latency in one sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyncSample {
    /// The slowest sync since the previous sample.
    pub(super) slowest: Duration,
    /// The shortest of the recent syncs, however long ago they were.
    pub(super) sustained: Duration,
}

/// Tracks the free space and sync latency of a node's disk.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskGuard {
    /// The size of a log segment. The disk counts as nearly full if two segments do not fit.
    segment_bytes: u64,
    /// The disk space at the last sample.
    space: Option<Space>,
    /// Whether the disk is nearly full.
    is_nearly_full: bool,
    /// Whether it refuses new files despite its free bytes, for lack of inodes or because of a quota.
    refuses_files: bool,
    /// One bit per recent sample, with the newest in the lowest bit. A set bit means that the sample saw a slow sync.
    slow_samples: u32,
    /// The slowest sync seen while the disk counts as slow, or `None` if it does not.
    slow: Option<Duration>,
    /// The sync latency if the disk shows signs of being slow, which may be too few for a warning.
    suspect: Option<Duration>,
    /// The time of the last log line about a slow disk.
    logged_at: Option<Instant>,
}

impl DiskGuard {
    /// Creates a guard with no samples, for a log with segments of `segment_bytes`.
    pub(super) fn new(segment_bytes: u64) -> DiskGuard {
        DiskGuard { segment_bytes, ..DiskGuard::default() }
    }

    /// Records the disk space, and the bytes that snapshots occupy only temporarily.
    pub(super) fn record_space(&mut self, space: Space, transient: u64) {
        self.space = Some(space);
        // The log's next segment and a snapshot must fit. On a small disk, each threshold is capped at a tenth of its
        // size.
        let segments = (2 * self.segment_bytes).min(space.total / 10);
        let reserve = segments.max(caps::DISK_RESERVE_BYTES.min(space.total / 10));
        let is_below =
            |free: u64, reserve: u64| free < if self.is_nearly_full { reserve + reserve / 4 } else { reserve };
        // Count temporary snapshot space as free. Otherwise the node would transfer all its leaderships every time it
        // writes a snapshot.
        self.is_nearly_full = is_below(space.free, segments) || is_below(space.free + transient, reserve);
    }

    /// Records a periodic sample: the space, as in [`record_space`](Self::record_space), and the sync latency.
    pub(super) fn record_sample(&mut self, space: Space, transient: u64, syncs: SyncSample) {
        self.record_space(space, transient);
        let is_slow = syncs.slowest >= caps::SLOW_SYNC_THRESHOLD || syncs.sustained >= caps::SUSTAINED_SYNC_THRESHOLD;
        let slowest = syncs.slowest.max(syncs.sustained);
        self.slow_samples = self.slow_samples << 1 | u32::from(is_slow);
        if is_slow || syncs.sustained >= caps::SUSTAINED_SYNC_ADVICE_THRESHOLD {
            self.suspect = Some(slowest);
        } else if self.slow_samples & 0b11 == 0 {
            // One fast sample is not enough, because it may fall between two slow syncs.
            self.suspect = None;
        }
        let latest = self.slow_samples & ((1 << caps::SLOW_SYNC_WINDOW_CHECKS) - 1);
        if latest.count_ones() > caps::SLOW_SYNC_WINDOW_CHECKS / 2 {
            self.slow = self.slow.max(Some(slowest));
        } else if self.slow_samples == 0 {
            self.slow = None;
        }
    }

    /// Records whether the disk refuses new files.
    pub(super) fn set_refuses_files(&mut self, refuses_files: bool) {
        self.refuses_files = refuses_files;
    }

    /// Returns the disk space at the last sample, or `None` before the first.
    pub(super) fn space(&self) -> Option<Space> {
        self.space
    }

    /// Returns whether the disk has enough free space.
    pub(super) fn has_space(&self) -> bool {
        !self.is_nearly_full && !self.refuses_files
    }

    /// Returns the advice about a disk that is slow, but has no warning for that.
    pub(super) fn advice(&self) -> Option<NodeProblem> {
        let latency = self.suspect.filter(|_| self.slow.is_none())?;
        let summary = format!("its disk took {:.1} s for a sync, which delays checks", latency.as_secs_f64());
        Some(NodeProblem::new("disk_slow", summary, SLOW_DISK_REMEDY))
    }

    /// Returns the sync latency if the disk is slow and a log line about that is due.
    pub(super) fn take_slow_report(&mut self, now: Instant) -> Option<Duration> {
        let is_due = self.logged_at.is_none_or(|last| now >= last + caps::SLOW_DISK_LOG_INTERVAL);
        self.suspect.filter(|_| is_due).inspect(|_| self.logged_at = Some(now))
    }

    /// Returns the operator warnings for the disk.
    pub(super) fn warnings(&self) -> impl Iterator<Item = NodeProblem> {
        let short = self.space.filter(|_| self.is_nearly_full).map(|space| {
            let summary = format!(
                "its disk is nearly full ({} of {} MiB free), so leaderships move to other nodes where possible",
                space.free >> 20,
                space.total >> 20
            );
            NodeProblem::new(DISK_NEARLY_FULL, summary, "free disk space before log writes stall")
        });
        let short = short.or_else(|| {
            let summary =
                "its disk has free bytes but refuses new files, so leaderships move to other nodes where possible";
            let remedy = "free inodes (`df -i`) or raise the disk quota before log writes stall";
            self.refuses_files.then(|| NodeProblem::new(DISK_NEARLY_FULL, summary, remedy))
        });
        let slow = self.slow.map(|slow| {
            let summary = format!(
                "its disk took {:.1} s for a sync, so leaderships move to other nodes where possible",
                slow.as_secs_f64()
            );
            NodeProblem::new("disk_slow", summary, SLOW_DISK_REMEDY)
        });
        short.into_iter().chain(slow)
    }
}

/// Returns whether creating a small file fails for lack of space.
pub(super) fn refuses_files(files: &dyn Files) -> bool {
    let written = files.create(SPACE_PROBE).and_then(|file| file.write_at(0, &[0; 4096]));
    // This also removes a file that a crash has left.
    let _ = files.remove(SPACE_PROBE);
    written.is_err_and(|error| is_out_of_space(&error))
}

/// Logs that the disk took `latency` for a sync.
pub(super) fn log_slow_disk(latency: Duration) {
    let sync_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
    tracing::warn!(sync_ms, "the disk is slow, which delays checks and elections; {SLOW_DISK_REMEDY}");
}

/// Measures the disk of a node that has no log yet, and logs a warning if it is slow. It syncs the lock file, so it
/// writes nothing. Errors are ignored, because the node reports them when it needs the disk.
pub(super) async fn check_unused_disk(disk: Disk) {
    let mut shortest = Duration::MAX;
    for _ in 0..caps::RECENT_SYNCS {
        let began = Instant::now();
        let synced = disk.run(|files| files.open(LOCK)?.sync()).await;
        shortest = shortest.min(began.elapsed());
        if synced.is_err() || shortest < caps::SUSTAINED_SYNC_ADVICE_THRESHOLD {
            return;
        }
    }
    log_slow_disk(shortest);
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const FAST: SyncSample = steady(2);
    const SLOW: SyncSample = SyncSample { slowest: Duration::from_secs(1), ..FAST };

    const fn steady(millis: u64) -> SyncSample {
        SyncSample { slowest: Duration::from_millis(millis), sustained: Duration::from_millis(millis) }
    }

    fn with(free: u64) -> Space {
        Space { free: free * MIB, total: 10_000 * MIB }
    }

    #[test]
    fn nearly_full_warning_has_hysteresis() {
        let mut guard = DiskGuard::new(16 * MIB);
        for (free, leads) in [(128, true), (127, false), (0, false), (159, false), (160, true), (128, true)] {
            guard.record_sample(with(free), 0, FAST);
            assert_eq!((guard.has_space(), guard.warnings().count()), (leads, usize::from(!leads)), "{free} MiB free");
        }
        let mut large = DiskGuard::new(256 * MIB);
        large.record_sample(with(511), 0, FAST);
        assert!(!large.has_space(), "two segments must fit");
        let mut small = DiskGuard::new(16 * MIB);
        small.record_sample(Space { free: 11 * MIB, total: 100 * MIB }, 0, FAST);
        assert!(small.has_space(), "a small disk reserves only a tenth of its size");
        small.record_sample(Space { free: 9 * MIB, total: 100 * MIB }, 0, FAST);
        assert!(small.warnings().next().unwrap().summary.contains("9 of 100 MiB free"));
    }

    #[test]
    fn temporary_snapshot_space_counts_as_free() {
        let mut guard = DiskGuard::new(16 * MIB);
        for written in [0, 130, 200] {
            guard.record_sample(with(250 - written), written * MIB, FAST);
            assert!(guard.has_space(), "with {written} MiB of the snapshot written");
        }
        guard.record_sample(with(31), 219 * MIB, FAST);
        assert!(!guard.has_space(), "two log segments must still fit");
        guard.record_sample(with(40), 119 * MIB, FAST);
        assert!(!guard.has_space(), "still below the threshold that clears the warning");
        guard.record_sample(with(40), 120 * MIB, FAST);
        assert!(guard.has_space());
    }

    #[test]
    fn sustained_latency_gives_advice_before_a_warning() {
        // Returns (has advice, has a warning) after each of four samples.
        let states = |syncs| {
            let mut guard = DiskGuard::new(16 * MIB);
            [(); 4].map(|()| {
                guard.record_sample(with(5_000), 0, syncs);
                (guard.advice().is_some(), guard.warnings().any(|warning| warning.code == "disk_slow"))
            })
        };
        assert_eq!(states(steady(99)), [(false, false); 4]);
        assert_eq!(states(SyncSample { slowest: Duration::from_millis(499), ..FAST }), [(false, false); 4]);
        assert_eq!(states(steady(100)), [(true, false); 4]);
        for syncs in [steady(200), steady(400), SLOW, SyncSample { slowest: Duration::ZERO, ..steady(400) }] {
            assert_eq!(states(syncs), [(true, false), (true, false), (false, true), (false, true)], "{syncs:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_disk_is_logged_once_per_interval() {
        let (mut guard, began) = (DiskGuard::new(16 * MIB), Instant::now());
        let mut report = |seconds, syncs| {
            guard.record_sample(with(5_000), 0, syncs);
            guard.take_slow_report(began + Duration::from_secs(seconds)).map(|latency| latency.as_millis())
        };
        assert_eq!(report(0, FAST), None);
        assert_eq!([1, 2, 60, 61].map(|at| report(at, steady(150))), [Some(150), None, None, Some(150)]);
        assert_eq!(report(200, FAST), None);
    }

    #[test]
    fn slow_warning_needs_repeated_slow_syncs_and_clears_with_a_delay() {
        let mut guard = DiskGuard::new(16 * MIB);
        let mut record_sample = |slowest| {
            guard.record_sample(with(5_000), 0, slowest);
            assert!(guard.has_space(), "a slow disk must not count as full");
            guard.warnings().next()
        };
        assert_eq!(
            [SLOW, FAST, SLOW, FAST, FAST, FAST, FAST].map(&mut record_sample),
            [const { None }; 7],
            "occasional slow syncs must not cause a warning"
        );
        assert_eq!([SLOW, SLOW].map(&mut record_sample), [const { None }; 2]);
        assert!(record_sample(SLOW).unwrap().summary.contains("1.0 s for a sync"));
        for _ in 0..31 {
            assert!(record_sample(FAST).is_some());
        }
        assert_eq!(record_sample(FAST), None);
    }
}
