//! Factors that derive a shard's capacity from its memory budget.

/// Bytes of a shard's memory budget per key of capacity. The key itself takes 53; the rest covers logs, cached
/// responses and the copies made while a snapshot is written.
pub const MEMORY_BYTES_PER_KEY: u64 = 100;
/// Minimum size of a shard's cache of session responses, however small its memory budget is. Enough for a few busy
/// clients.
pub const SESSION_MIN_BYTES: u64 = 1 << 20;
/// Bytes of a shard's session budget per session of capacity. An empty session takes 192. A client has one session on
/// each shard that it uses.
pub const MEMORY_BYTES_PER_SESSION: u64 = 256;
