//! Factors that derive a shard's capacity from its memory budget, and a node's memory needs from its settings;
//! and the limits of the reports on memory use.

use std::time::Duration;

use quorate_core::Micros;

/// Bytes of a shard's memory budget per key of capacity. The key itself takes 53; the rest covers logs, cached
/// responses and the copies made while a snapshot is written.
pub const MEMORY_BYTES_PER_KEY: u64 = 100;
/// Minimum size of a shard's cache of session responses, however small its memory budget is. Enough for a few busy
/// clients.
pub const SESSION_MIN_BYTES: u64 = 1 << 20;
/// Bytes of a shard's session budget per session of capacity. An empty session takes 192. A client has one session on
/// each shard that it uses.
pub(crate) const MEMORY_BYTES_PER_SESSION: u64 = 256;
/// Memory that a node uses before it holds any key or serves any call, rounded up.
pub(crate) const MEMORY_IDLE_BYTES: u64 = 32 << 20;
/// Memory that a typical command uses while it waits in its shard's queue.
pub(crate) const MEMORY_BYTES_PER_QUEUED_COMMAND: usize = 128;
/// Interval at which a node makes its allocator return freed memory to the system.
pub(crate) const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(2);
/// A size for which the allocator takes a block of its own from the system's memory, and gives it back when freed.
pub(crate) const MEMORY_LARGE_BLOCK_BYTES: usize = 8 << 20;
/// Percentage of its share at or above which a policy or principal is reported as nearly full.
pub(crate) const SHARE_NEARLY_FULL_PERCENT: u64 = 80;
/// Time for which a node reports that a policy or principal got no more memory.
pub(crate) const MEMORY_REFUSAL_TTL: Micros = Micros(300 * 1_000_000);
/// Maximum number of policies or principals that a node's status names for each memory budget.
pub(crate) const STATUS_OWNERS_PER_BUDGET: usize = 8;
/// Maximum number of principals that have their own series in the metrics of each memory budget.
pub(crate) const METRIC_PRINCIPALS_PER_BUDGET: usize = 64;
