//! Limits and intervals for rebalancing replicas and leaderships, and for monitoring membership.

use std::time::Duration;

/// Maximum number of shards that move at once. A move copies the shard to its new replica while the existing replicas
/// keep serving.
pub(crate) const CONCURRENT_MOVES: usize = 2;
/// Minimum uptime of a node before the rebalancer transfers leaderships to it.
pub const LEADER_MIN_UPTIME: Duration = Duration::from_secs(5);
/// Maximum of the uptime that a node needs for that after repeated crashes, each of which doubles it.
pub const LEADER_BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Uninterrupted uptime after which one of a node's crashes no longer counts toward that backoff.
pub(crate) const CRASH_DECAY_INTERVAL: Duration = Duration::from_secs(600);
/// A repair may lower a shard's capacity only so far that this percentage of it is in use. One owner stops at 8/9.
pub(crate) const REPAIR_USAGE_PERCENT: u64 = 80;
/// A replica that lags by at most this many entries counts as caught up, and may become a voter or the leader.
pub const CAUGHT_UP_LAG_ENTRIES: u64 = 1_000;
/// A cluster that splits by itself does so until no node has to lead more than this percentage of an even share.
pub(crate) const MAX_LEADER_LOAD_PERCENT: u64 = 140;
/// It also splits a shard that has used this percentage of the fixed limit of a budget.
pub(crate) const SPLIT_USAGE_PERCENT: u64 = 70;
/// It also splits a shard that holds more than one of this many parts of `memory.state_bytes`. A node that receives a snapshot
/// holds two copies of the shard, and has this part to spare.
pub(crate) const SPLIT_MEMORY_PARTS: u64 = 3;
/// A smaller shard is never split for that reason. Each shard gets some memory beyond `memory.state_bytes`, so the splits of a
/// tiny node would not end.
pub(crate) const SPLIT_MIN_BYTES: u64 = 8 << 20;
/// The number of members must stay the same for this long before it causes a split, because a node that joins may only
/// be replacing another.
pub(crate) const SPLIT_SETTLE_DELAY: Duration = Duration::from_secs(15);
/// Timeout for a shard's leader to commit new bounds.
pub(crate) const RESIZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval over which a node measures its load.
pub(crate) const LOAD_INTERVAL: Duration = Duration::from_secs(2);
/// A node's load is 100% if one of its serving threads has work for this percentage of the time.
pub(crate) const NEVER_IDLE_PERCENT: u32 = 95;
/// A node is saturated if its load is at least this.
pub(crate) const SATURATED_PERCENT: u32 = 85;
/// If a node does not count its decisions, the leaders spread without a trial once theirs has been saturated this long.
pub(crate) const SPREAD_DELAY: Duration = Duration::from_secs(2);
/// Minimum time over which the rate of a placement is measured. The last load that a node reports lies within it.
pub(crate) const RATE_INTERVAL: Duration = Duration::from_secs(5);
/// The leaders spread if either half of a trial yields no rate for this long.
pub(crate) const TRIAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Spread leaders win a trial with more than this percentage of the rate of one node.
pub(crate) const SPREAD_GAIN_PERCENT: u64 = 110;
/// They also win with more than this percentage, if they end the saturation.
pub(crate) const SPREAD_PARITY_PERCENT: u64 = 95;
/// The delay after a trial is at least this many times its length.
pub(crate) const TRIAL_DELAY_FACTOR: u32 = 20;
/// That delay doubles whenever a trial repeats the last verdict, up to this many times.
pub(crate) const TRIAL_DELAY_DOUBLINGS: u32 = 4;
/// A round of the rebalancer may transfer one leadership for every so many shards.
pub(crate) const SHARDS_PER_TRANSFER: usize = 16;
/// It starts no further transfer after this long, because its status is then out of date.
pub(crate) const TRANSFERS_TIMEOUT: Duration = Duration::from_millis(500);
/// The leaders gather without a trial once the loads of all nodes together have been below this for [`GATHER_DELAY`].
/// One node then has less to do than that sum.
pub(crate) const GATHER_PERCENT: u32 = 70;
pub(crate) const GATHER_DELAY: Duration = Duration::from_secs(600);
/// A new leader of the control group leaves spread leaders in place if that sum is at least this.
pub(crate) const STAY_SPREAD_PERCENT: u32 = 140;
/// The first delay between the campaigns of a split's child. It doubles until the other replicas have started.
pub(crate) const CHILD_CAMPAIGN_DELAY: Duration = Duration::from_millis(2);
/// Interval at which a call that waits for a split looks at the control state.
pub(crate) const SPLIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time for which a frame's answers wait for the other side of a split.
pub(crate) const SPLIT_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after which Raft may try again to send a snapshot that is still being written.
pub(crate) const UNWRITTEN_SNAPSHOT_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the control group's leader checks the placement of replicas and leaderships.
pub const REBALANCE_INTERVAL: Duration = Duration::from_secs(3);
/// Replaces [`REBALANCE_INTERVAL`] while a move is in progress.
pub(crate) const REBALANCE_ACTIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A new leader of the control group waits this long before it publishes a client count, so that clients of a failed
/// node have reconnected to another.
pub(crate) const CLIENT_RECONNECT_GRACE: Duration = Duration::from_secs(5);
/// Interval at which a member checks whether another process runs with its node ID.
pub(crate) const DUPLICATE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a group's leader to add or remove replicas.
pub(crate) const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a removed node stays a learner of the control group, so that it learns of its removal.
pub(crate) const REMOVAL_GRACE: Duration = Duration::from_secs(1);
/// A member that receives no call from another member for this long asks the cluster whether it is still a member.
pub const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

const _: () = assert!(PEER_SILENCE_TIMEOUT.as_millis() > 3 * REBALANCE_INTERVAL.as_millis());
const _: () = assert!(RATE_INTERVAL.as_millis() > 2 * LOAD_INTERVAL.as_millis());
// Otherwise a node that crashes whenever it has received leaderships would never reach the longest backoff.
const _: () = assert!(CRASH_DECAY_INTERVAL.as_millis() >= 2 * LEADER_BACKOFF_MAX.as_millis());

/// The most of its pool, in percent, that a node may need after a move that gives a shard less memory. The minimums of the
/// other budgets take most of the rest.
pub(crate) const MOVE_USAGE_PERCENT: u64 = 85;
