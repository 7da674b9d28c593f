//! Code shared by the core benchmarks.
//!
//! This is a separate package with no test targets, so that `cargo test` does not build the other rate limiters or the
//! benchmark harnesses.

pub mod keys;
pub mod load;
pub mod plain_map;

/// Returns the resident memory of this process in bytes.
pub fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0) << 10
}
