//! Memory of a shard with ten million keys of three policies, all told, and what is given back once they have expired.
//!
//! `just bench-memory [KEYS]`. What is measured is what the system says that the process has, with the allocator that a node has.
#![allow(clippy::print_stdout, missing_docs, reason = "a measurement")]

use std::time::Duration;

use quorate_bench::load::Load;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// An idle shard's time is moved on that often while something in it awaits expiry.
const TICK_US: i64 = 100_000;
/// Beyond the life of every key.
const EXPIRED_US: i64 = 3 * 3_600_000_000;
/// How long the allocator may take to give back what it holds.
const REST: Duration = Duration::from_secs(3);

fn main() {
    let keys = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(10_000_000);
    let before = resident();
    let mut load = Load::of(&["token_bucket", "fixed_window", "sliding_counter"], keys);
    let full = resident().saturating_sub(before);
    println!("{keys} keys: {:.1} bytes a key, {:.1} MB", full as f64 / keys as f64, full as f64 / 1e6);
    load.pass(EXPIRED_US);
    let mut ticks = 0;
    while load.keys() > 0 {
        load.pass(TICK_US);
        ticks += 1;
    }
    println!("gone after {:.1} s of logical time", f64::from(ticks) * TICK_US as f64 / 1e6);
    #[expect(clippy::disallowed_methods, reason = "the allocator goes by the clock")]
    std::thread::sleep(REST);
    load.pass(TICK_US);
    println!("{:.1} MB stay with the process", resident().saturating_sub(before) as f64 / 1e6);
}

/// Bytes of memory that this process has.
fn resident() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap_or(0) << 10
}
