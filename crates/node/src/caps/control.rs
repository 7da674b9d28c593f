//! Limits of the control group and its database.

use std::time::Duration;

/// Maximum number of voters in the control group. All other nodes are learners.
pub(crate) const CONTROL_VOTERS: usize = 5;
/// Maximum size of one database value of the control state. sled rewrites a whole page of values at a time, so small
/// values keep commits cheap.
pub(crate) const CONTROL_PART_BYTES: usize = 60 << 10;
/// Timeout for another process to release its lock on the control database.
pub(crate) const CONTROL_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the control database's (sled's) cache.
pub(crate) const CONTROL_CACHE_BYTES: u64 = 8 << 20;
/// Free disk space that the control store requires before it writes: a few sled segments.
pub(crate) const CONTROL_MIN_FREE_BYTES: u64 = 4 << 20;
/// Time from an erasure until a node scrubs its disk. Each node waits one to five times this, so that a majority does not
/// write snapshots at once.
pub(crate) const SCRUB_DELAY: Duration = Duration::from_secs(3);
/// Minimum time between two scrubs of a node, which bounds the cost of frequent erasures.
pub(crate) const SCRUB_INTERVAL: Duration = Duration::from_secs(120);
/// Time for which a scrub waits until the node's replicas hear from their leaders.
pub(crate) const SCRUB_LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a scrub waits for one group's snapshot and purge, or for the rewriting of the log.
pub(crate) const SCRUB_STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which a scrub checks its progress.
pub(crate) const SCRUB_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The same while the disk has no space for a log segment.
pub(crate) const SCRUB_SPACE_INTERVAL: Duration = Duration::from_secs(20);
/// Number of policy changes kept in the history.
pub(crate) const POLICY_HISTORY: usize = 100;
/// Maximum number of policy names in each list (added, changed, removed) of a history record.
pub(crate) const POLICY_RECORD_NAMES: usize = 64;

const _: () = assert!(CONTROL_PART_BYTES < 64 << 10);
const _: () = assert!(3 * POLICY_RECORD_NAMES * (quorate_core::caps::POLICY_NAME_BYTES + 4) + 64 < CONTROL_PART_BYTES);
