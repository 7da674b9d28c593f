//! Computes the memory budget for a node's shard state, and the capacity of each shard, and checks that the
//! settings fit in the available memory.
//!
//! ```text
//! machine memory ─ half ─► memory.state_bytes ─ × the shard's part ─► one shard's budget: keys, logs, responses
//! ```
//!
//! A node's budget serves the shards that it holds, each in proportion to its share of the ring. All replicas of a shard
//! hold the same keys, so the node that holds the most of the ring sets the part. A shard's capacity is part of its replicated
//! state. Each leader proposes the capacity for sessions that its own memory allows. The other budgets start here, and then
//! follow their use; see `control::placement::pool`.

use quorate_core::{Bounds, ShardId};
use quorate_proto::v1::NodeProblem;

use crate::control::ControlState;
use crate::control::placement::pool;
use crate::settings::Settings;
use crate::{caps, platform};

const MIB: u64 = 1 << 20;

/// Returns the memory available to this process in bytes: the machine's memory, or its cgroup limit if that is lower.
pub(crate) fn available_bytes() -> u64 {
    platform::memory_bytes()
}

/// Returns the default `memory.state_bytes` for a process with `memory` bytes available.
///
/// The default is half of the memory; the rest is for open calls, the log, and copies made while snapshots are written
/// or installed. It is rounded down so that machines of nearly equal size get the same value.
pub(crate) fn default_state_bytes(memory: u64) -> u64 {
    let half = (memory / 2).max(1);
    let step = 1_u64 << half.ilog2().saturating_sub(2);
    half / step * step
}

/// The memory that a node's buffers may use under load, in bytes. The budget for calls from nodes and operators is left
/// out: those callers are few, and use a small part of it.
struct Buffers {
    connections: u64,
    queues: u64,
    /// The log's queue and caches, and the idle process.
    fixed: u64,
}

impl Buffers {
    fn of(settings: &Settings, shards: u64) -> Buffers {
        let connections = settings.connections.saturating_mul(caps::CALL_BUDGET_BYTES_PER_CONNECTION);
        let queue = settings.checks.queue.saturating_mul(caps::MEMORY_BYTES_PER_QUEUED_COMMAND).min(caps::QUEUE_BYTES);
        Buffers {
            connections: connections.max(caps::CALL_BUDGET_BYTES) as u64,
            queues: shards * queue as u64,
            fixed: caps::MEMORY_IDLE_BYTES + caps::LOG_QUEUE_BYTES as u64 + (shards + 1) * caps::LOG_TAIL_BYTES as u64,
        }
    }

    fn total(&self) -> u64 {
        self.connections.saturating_add(self.queues).saturating_add(self.fixed)
    }

    /// Returns the memory that these buffers and a shard state of `state_bytes` need. The state may take at most three
    /// quarters.
    fn needed_with(&self, state_bytes: u64) -> u64 {
        state_bytes.saturating_add(self.total().max(state_bytes.div_ceil(3)))
    }
}

/// Returns the problem `memory_low` if a node with these settings may need more than `memory` bytes under load.
/// `shards` is the cluster's shard count, or `None` for [`caps::SHARDS_ASSUMED`].
pub(crate) fn shortfall(settings: &Settings, memory: u64, shards: Option<usize>) -> Option<NodeProblem> {
    let shards = shards.map_or(u64::from(caps::SHARDS_ASSUMED), |shards| shards as u64);
    let buffers = Buffers::of(settings, shards);
    let state_bytes = settings.memory.state_bytes.unwrap_or_else(|| default_state_bytes(memory));
    let needed = buffers.needed_with(state_bytes);
    if needed <= memory {
        return None;
    }
    let mib = |bytes: u64| bytes.div_ceil(MIB);
    let summary = format!(
        "it has {} MiB of memory but may need {} MiB under load ({} for shard state and snapshots, {} for \
         connections, {} for queued checks, {} for the log and the program), which would get the process killed",
        memory / MIB,
        mib(needed),
        mib(needed - buffers.total()),
        mib(buffers.connections),
        mib(buffers.queues),
        mib(buffers.fixed),
    );
    // The default state budget grows with the memory, up to half of it.
    let enough = match settings.memory.state_bytes {
        Some(_) => mib(needed),
        None => mib(buffers.total().saturating_mul(2)).next_multiple_of(512),
    };
    let mut remedy = format!("give this node at least {enough} MiB");
    let fitting = memory.saturating_sub(buffers.total()).min(memory / 4 * 3) / MIB * MIB;
    if fitting > 0 {
        remedy += &format!(", or lower `memory.state_bytes` to {fitting} or less on all nodes");
    }
    let defaults = Buffers::of(&Settings::in_dir("."), shards);
    if buffers.connections > defaults.connections {
        remedy += ", or lower `connections`";
    }
    if buffers.queues > defaults.queues {
        remedy += ", or lower `checks.queue`";
    }
    Some(NodeProblem::new("memory_low", summary, &remedy))
}

/// Logs the [`shortfall`] of a starting node, if it has one.
pub(crate) fn warn_of_shortfall(settings: &Settings, memory: u64) {
    if let Some(problem) = shortfall(settings, memory, None) {
        tracing::warn!("the node's memory is too small for its settings: {problem}");
    }
}

/// Makes the allocator return freed memory to the system, and never ends.
///
/// mimalloc does that only when it next frees a large block, which an idle node never does. Such a node would keep
/// what its last burst of work has freed.
pub(crate) async fn release_freed() {
    loop {
        tokio::time::sleep(caps::MEMORY_RELEASE_INTERVAL).await;
        // The block is never written, so it takes no memory.
        drop(std::hint::black_box(Vec::<u8>::with_capacity(caps::MEMORY_LARGE_BLOCK_BYTES)));
    }
}

/// Returns the capacity of `shard` if every node has a budget of `state_bytes`, or `None` if it is not in the topology.
pub(crate) fn shard_bounds(state_bytes: u64, state: &ControlState, shard: ShardId) -> Option<Bounds> {
    Some(bounds(shard_bytes(state_bytes, state, shard)?, 1))
}

/// Returns the bound for keys with which a new `shard` fits the pool, or `None` if it is not in the topology.
pub(crate) fn first_keys(state_bytes: u64, state: &ControlState, shard: ShardId) -> Option<u64> {
    let share = shard_bytes(state_bytes, state, shard)?;
    Some(pool::keys_beside(bounds(share, 1), share))
}

fn shard_bytes(state_bytes: u64, state: &ControlState, shard: ShardId) -> Option<u64> {
    let shard = state.shard(shard)?;
    let held = shard.replicas.iter().map(|node| state.held_by(*node)).max()?;
    Some((u128::from(state_bytes) * u128::from(shard.weight()) / u128::from(held)) as u64)
}

/// Returns the capacity of each shard if `shards` shards share a budget of `state_bytes`.
pub(crate) fn bounds(state_bytes: u64, shards: usize) -> Bounds {
    let (part, most) = (state_bytes / shards.max(1) as u64, Bounds::default());
    let session_bytes = (part / 8).clamp(caps::SESSION_MIN_BYTES, most.session_bytes);
    Bounds {
        keys: (part / caps::MEMORY_BYTES_PER_KEY).min(most.keys),
        log_bytes: (part / 4).min(most.log_bytes),
        sessions: session_bytes / caps::MEMORY_BYTES_PER_SESSION,
        session_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn shard_capacity_follows_from_its_share_of_memory() {
        let [keys, log_bytes, sessions, session_bytes] = [3_579_139, 89_478_485, 174_762, 44_739_242];
        assert_eq!(bounds(4 * GIB, 12), Bounds { keys, log_bytes, sessions, session_bytes });
        let least = Bounds { keys: 10_485, log_bytes: MIB / 4, sessions: 4_096, session_bytes: MIB };
        assert_eq!(bounds(MIB, 1), least);
        let most = Bounds { sessions: 1 << 20, ..Bounds::default() };
        assert_eq!(bounds(u64::MAX, 12), most, "capacity must not exceed the core's maximum");
    }

    #[test]
    fn nearly_equal_machines_get_the_same_default() {
        // The kernel reports slightly less memory than is installed.
        for (mib, usual_mib) in [(3_750, 1_792), (3_900, 1_792), (15_600, 7_168), (15_900, 7_168), (16_384, 8_192)] {
            assert_eq!(default_state_bytes(mib * MIB), usual_mib * MIB, "{mib} MiB");
        }
        assert_eq!(default_state_bytes(0), 1);
    }

    fn settings(state_mib: Option<u64>) -> Settings {
        let mut settings = Settings::in_dir("d");
        settings.memory.state_bytes = state_mib.map(|mib| mib * MIB);
        settings
    }

    #[test]
    fn default_settings_fit_in_one_gibibyte() {
        // The kernel reports less than is installed.
        for (mib, fits) in [(128, false), (256, false), (512, false), (950, true), (1_024, true), (65_536, true)] {
            assert_eq!(shortfall(&settings(None), mib * MIB, None).is_none(), fits, "{mib} MiB");
        }
        assert_eq!(shortfall(&settings(None), u64::MAX, None), None);
    }

    #[test]
    fn shortfall_names_the_limit_the_need_and_a_remedy_that_works() {
        assert_eq!(
            shortfall(&settings(None), 512 * MIB, None).unwrap().to_string(),
            "it has 512 MiB of memory but may need 639 MiB under load (256 for shard state and snapshots, 256 for \
             connections, 24 for queued checks, 103 for the log and the program), which would get the process killed; \
             give this node at least 1024 MiB, or lower `memory.state_bytes` to 135266304 or less on all nodes"
        );
        assert_eq!(shortfall(&settings(None), 1_024 * MIB, None), None);
        assert_eq!(shortfall(&settings(Some(129)), 512 * MIB, None), None);
        let remedy = |settings: &Settings, mib| shortfall(settings, mib * MIB, None).unwrap().remedy;
        assert_eq!(remedy(&settings(Some(130)), 512).split(',').next(), Some("give this node at least 513 MiB"));
        assert_eq!(remedy(&settings(None), 256), "give this node at least 1024 MiB");
        assert_eq!(
            remedy(&settings(Some(4_096)), 5_120),
            "give this node at least 5462 MiB, or lower `memory.state_bytes` to 4026531840 or less on all nodes"
        );
    }

    #[test]
    fn connections_queues_and_shards_count_toward_the_need() {
        let many_connections = Settings { connections: 16_384, ..settings(Some(512)) };
        let problem = shortfall(&many_connections, GIB, None).unwrap();
        assert!(problem.summary.contains("1024 for connections"), "{problem}");
        assert_eq!(problem.remedy, "give this node at least 1663 MiB, or lower `connections`");
        let mut long_queues = settings(Some(512));
        long_queues.checks.queue = 1 << 20;
        let problem = shortfall(&long_queues, GIB, None).unwrap();
        assert!(problem.summary.contains("192 for queued checks"), "{problem}");
        assert!(problem.remedy.ends_with(", or lower `checks.queue`"), "{problem}");
        assert_eq!(shortfall(&long_queues, GIB, Some(4)), None);
    }
}
