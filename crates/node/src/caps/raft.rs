//! Limits and timeouts of the Raft groups: timers, compaction, leadership transfer and recovery.

use std::time::Duration;

/// Length of the shared timer tick, as a multiple of the heartbeat interval. All groups of a process check their timers
/// on this tick. It is slightly more than 1 so that every tick sends a heartbeat and an idle node wakes only once per
/// tick. An election can start up to one tick late.
pub(crate) const TIMER_TICK_PER_HEARTBEAT: f64 = 1.1;
/// Timers shorter than this are not aligned to the shared timer tick: openraft uses a one-microsecond timer to batch
/// the log's completions.
pub(crate) const TIMER_ALIGNMENT_THRESHOLD: Duration = Duration::from_micros(100);
/// Number of syncs that one step of an election may take: the one in progress, a checkpoint, and the vote's own.
pub(crate) const ELECTION_HOLD_SYNCS: u32 = 3;
/// An election also waits for a pause in the new leader's heartbeats, but for at most the time of this many syncs.
pub(crate) const ELECTION_HOLD_PAUSE_SYNCS: u32 = 10;
/// The followers of an unreachable leader take turns to campaign, with this many turns per heartbeat interval.
pub(crate) const FAILOVER_TURNS_PER_HEARTBEAT: u32 = 2;
/// Number of log entries that are purged at once.
pub(crate) const PURGE_BATCH_ENTRIES: u64 = 512;
/// Number of entries that a replica applies before it yields to other tasks.
pub(crate) const APPLY_YIELD_ENTRIES: usize = 64;
/// A shard's replica also yields after entries of this total size, which is about a thousand commands.
pub(crate) const APPLY_YIELD_BYTES: usize = 64 << 10;
/// It also yields after this time.
pub(crate) const APPLY_YIELD_INTERVAL: Duration = Duration::from_millis(1);
/// Interval at which a node checks whether the state of a stopped replica can be freed.
pub(crate) const STOPPED_STATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After transferring its leaderships, a stopping node waits this long and checks whether it has received new ones in
/// the meantime.
pub(crate) const TRANSFER_RECHECK_DELAY: Duration = Duration::from_millis(100);
/// Time that the target of a leadership transfer has to take over before another replica is tried.
pub(crate) const TRANSFER_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest time for which a leadership transfer or a shutdown waits for a shard's escrow to close.
pub(crate) const HANDOVER_DELAY_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout of a leadership transfer, over all attempts.
pub(crate) const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a graceful shutdown, which transfers leaderships, sends pending responses and syncs the log.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a group checks whether its log has grown enough to take a snapshot.
pub const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a replica that lost its snapshot tries to fetch one from the other replicas. After that, the node
/// fails.
pub(crate) const SNAPSHOT_FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between attempts to fetch a lost snapshot.
pub(crate) const SNAPSHOT_FETCH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// If a new group's first replica has not initialized the group within this time, the other replicas do.
pub(crate) const GROUP_INIT_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that leads more shards than this sends fewer heartbeats for the idle ones.
pub(crate) const FULL_HEARTBEAT_SHARDS: usize = 16;
/// A group is idle once its log has not grown, and its followers have answered promptly, for this long.
pub(crate) const IDLE_GROUP_DELAY: Duration = Duration::from_secs(3);
