//! Computes the memory budget for a node's shard state, and the capacity of each shard.
//!
//! ```text
//! machine memory ─ half ─► memory.state_bytes ─ ÷ shard count ─► one shard's budget: keys, logs, responses
//! ```
//!
//! After other nodes are lost, a node may have to hold every shard. The budget is therefore divided by the cluster's
//! shard count, not by the number of local replicas. A shard's capacity is part of its replicated state: each leader
//! proposes the capacity that its own memory allows.

use std::fs;
use std::path::Path;

use quorate_core::Bounds;

use crate::caps;

/// The mount point of the cgroup file system.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns the memory available to this process in bytes: the machine's memory, or its cgroup limit if that is lower.
pub fn available_bytes() -> u64 {
    // Use `sysinfo`, because the shipped systemd unit hides `/proc/meminfo`.
    let machine = rustix::system::sysinfo();
    let all = machine.totalram * u64::from(machine.mem_unit);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    limit_of(&groups, Path::new(CGROUPS)).map_or(all, |limit| limit.min(all))
}

/// Returns the lowest memory limit among a process's cgroups (v1 or v2) and their ancestors, or `None` if there is no
/// limit. `groups` is the content of `/proc/self/cgroup`.
fn limit_of(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (_, group) = line.split_once(':')?;
        let (controllers, path) = group.split_once(':')?;
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // A container may have its own cgroup mounted as the root while `groups` shows the host's full path.
        let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
        ancestors.filter_map(|group| fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok()).min()
    });
    limits.min()
}

/// Returns the default `memory.state_bytes` for a process with `memory` bytes available.
///
/// The default is half of the memory; the rest is for open calls, the log, and copies made while snapshots are written
/// or installed. It is rounded down so that machines of nearly equal size get the same value.
pub fn default_state_bytes(memory: u64) -> u64 {
    let half = (memory / 2).max(1);
    let step = 1_u64 << half.ilog2().saturating_sub(2);
    half / step * step
}

/// Returns whether a shard state of `state_bytes` would leave less than a quarter of `memory` for everything else.
pub fn lacks_headroom(memory: u64, state_bytes: u64) -> bool {
    state_bytes > memory / 4 * 3
}

/// Returns the capacity of each shard if `shards` shards share a budget of `state_bytes`.
pub fn bounds(state_bytes: u64, shards: usize) -> Bounds {
    let (part, most) = (state_bytes / shards.max(1) as u64, Bounds::default());
    let session_bytes = (part / 8).clamp(caps::SESSION_MIN_BYTES, most.session_bytes);
    Bounds {
        keys: (part / caps::MEMORY_BYTES_PER_KEY).min(most.keys),
        log_bytes: (part / 4).min(most.log_bytes),
        sessions: session_bytes / caps::MEMORY_BYTES_PER_SESSION,
        session_bytes,
    }
}

// Names from release 0.1.0.
#[doc(hidden)]
#[deprecated(note = "renamed to `available_bytes`")]
pub use self::available_bytes as of_machine;
#[doc(hidden)]
#[deprecated(note = "renamed to `default_state_bytes`")]
pub use self::default_state_bytes as usual;
#[doc(hidden)]
#[deprecated(note = "renamed to `lacks_headroom`")]
pub use self::lacks_headroom as is_short;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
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

    #[test]
    fn budget_meant_for_a_larger_machine_lacks_headroom() {
        for (gib, short) in [(2, true), (4, true), (5, true), (6, false), (8, false), (16, false)] {
            assert_eq!(lacks_headroom(gib * GIB, 4 * GIB), short, "{gib} GiB");
        }
        assert!(!lacks_headroom(GIB, default_state_bytes(GIB)));
    }

    #[test]
    fn lowest_limit_among_ancestor_cgroups_applies() {
        let root = tempfile::tempdir().unwrap();
        let set = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let limit = |groups: &str| limit_of(groups, root.path());
        set("system.slice/quorated.service/memory.max", "max\n");
        assert_eq!(limit("0::/system.slice/quorated.service\n"), None);
        set("system.slice/memory.max", "2147483648\n");
        assert_eq!(limit("0::/system.slice/quorated.service\n"), Some(2 * GIB));
        // cgroup v1, in a container where the listed path does not exist.
        set("memory/memory.limit_in_bytes", "1073741824\n");
        assert_eq!(limit("5:cpu,cpuacct:/docker/1f\n4:memory:/docker/1f\n0::/\n"), Some(GIB));
    }
}
