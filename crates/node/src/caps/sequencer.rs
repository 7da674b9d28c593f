//! Limits of the sequencer: batching, queueing, admission control, idle ticks and the escrow.

use std::time::Duration;

use quorate_core::Micros;

use super::admin::ADMIN_MESSAGE_BYTES;

/// Maximum number of batches per shard that have been proposed but not yet applied. Opening and closing the
/// escrow may exceed it by a few entries.
pub(crate) const PROPOSALS_IN_FLIGHT: usize = 3;
/// Approximate maximum size of the frames in one batch. A single larger frame forms a batch of its own.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// Approximate maximum size of the frames in one shard's queue.
pub(crate) const QUEUE_BYTES: usize = 16 << 20;
/// One client address may occupy at most this multiple of the free space in a shard's queue, so that no address can
/// fill the queue.
pub(crate) const QUEUE_SHARE_FACTOR: usize = 8;
/// Admission control's latency target: the mean fraction of their timeout that a shard's commands may have used by the
/// time they are answered. Above it, the shard admits fewer commands.
pub(crate) const ADMISSION_TARGET_RATIO: f64 = 0.7;
/// Time for which every batch must miss the latency target before the admission limit is lowered, so that a single disk
/// stall does not count as overload. A shard is in a surge once a large batch has timed out. Smaller batches that are on time
/// then do not restart the window, and every late batch after it lowers the limit.
pub(crate) const ADMISSION_OVERLOAD_WINDOW: Micros = Micros(500_000);
/// Lower bound of a shard's admission limit: this many commands may be queued or in flight regardless of latency.
pub(crate) const ADMISSION_MIN_COMMANDS: usize = 64;
/// A shard removes its admission limit this long after the last late or rejected command, unless it is in a surge.
pub(crate) const ADMISSION_RESET_DELAY: Micros = Micros(1_000_000);
/// A surge lasts for at most this long after a large batch has timed out, and after each rejection
/// since. It exceeds the time for which the clients' circuit breakers stay open once the shard is timely again.
pub(crate) const ADMISSION_SURGE_TIMEOUT: Micros = Micros(3_000_000);
/// Admission control treats shorter caller timeouts as if they were this long.
pub(crate) const ADMISSION_MIN_TIMEOUT: Micros = Micros(10_000);
/// Longest time for which a replica holds frames in each phase of an election: until there is a winner, and until the
/// winner has applied its first entry.
pub(crate) const ELECTION_HOLD_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout for the heartbeat round that peeks wait for.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which the leader checks in-flight frames for expired deadlines.
pub(crate) const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum interval between ticks. A tick is an entry that advances the time of an idle shard so that its state can
/// expire.
pub(crate) const TICK_MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum interval between ticks of an idle shard that has state to expire, because the next expiry time can change
/// during the wait.
pub(crate) const TICK_MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The escrow opens when this many frames that it could have answered arrive within [`ESCROW_DEMAND_WINDOW`]. At that
/// rate, an open escrow writes no more entries than the frames would.
pub(crate) const ESCROW_DEMAND_FRAMES: usize = 3;
/// The time in which [`ESCROW_DEMAND_FRAMES`] frames must arrive.
pub(crate) const ESCROW_DEMAND_WINDOW: Micros = Micros(500_000);
/// Interval at which early grants are proposed. With a timer's delay, it stays within 100 ms.
pub(crate) const ESCROW_FLUSH_INTERVAL: Micros = Micros(95_000);
/// If the latest step of an open escrow is this old at a flush, the leader proposes a tick to move the horizon.
pub(crate) const ESCROW_REFRESH_AGE: Micros = Micros(200_000);
/// The escrow closes after this time without an early grant, so that a crash costs an idle shard nothing.
pub(crate) const ESCROW_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

// A frame's size estimate counts at most 64 bytes per limit and 64 per command, so no batch exceeds the maximum size of
// a log entry.
const _: () = assert!(
    BATCH_BYTES + quorate_core::caps::COMMANDS_PER_FRAME * (64 + 64 * quorate_core::caps::LIMITS_PER_CHECK) + 32
        <= quorate_core::caps::BATCH_BYTES
);
// The leader proposes its own commands, such as a policy update, as a separate batch. That batch must be able to hold
// all policies of a cluster.
const _: () = assert!(ADMIN_MESSAGE_BYTES <= quorate_core::caps::BATCH_BYTES);
// A tick has two flush intervals in which to be committed before the horizon is reached.
const _: () = assert!(ESCROW_REFRESH_AGE.0 + 3 * ESCROW_FLUSH_INTERVAL.0 <= quorate_core::caps::ESCROW_HORIZON.0);
const _: () = assert!(TICK_MIN_INTERVAL.as_micros() <= TICK_MAX_INTERVAL.as_micros());
