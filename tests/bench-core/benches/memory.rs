//! Measures the total memory of a shard with ten million keys under three policies, and how much is released after they
//! expire.
//!
//! Run with `just bench-memory [KEYS]`. The figure is the process's resident memory, with the allocator that nodes use.
#![allow(clippy::print_stdout, missing_docs, reason = "a benchmark that prints its results")]

use std::time::Duration;

use quorate_bench::load::Load;
use quorate_bench::resident_bytes;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Interval at which an idle shard's time advances while it has keys waiting to expire.
const TICK_US: i64 = 100_000;
/// A time after which every key has expired.
const EXPIRED_US: i64 = 3 * 3_600_000_000;
/// Time allowed for the allocator to return freed memory to the operating system.
const RELEASE_DELAY: Duration = Duration::from_secs(3);

fn main() {
    let keys = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(10_000_000);
    let before = resident_bytes();
    let mut load = Load::with_policies(&["token_bucket", "fixed_window", "sliding_counter"], keys);
    let full = resident_bytes().saturating_sub(before);
    println!("{keys} keys: {:.1} bytes per key, {:.1} MB", full as f64 / keys as f64, full as f64 / 1e6);
    load.advance(EXPIRED_US);
    let mut ticks = 0;
    while load.keys() > 0 {
        load.advance(TICK_US);
        ticks += 1;
    }
    println!("all keys freed after {:.1} s of logical time", f64::from(ticks) * TICK_US as f64 / 1e6);
    #[expect(clippy::disallowed_methods, reason = "the allocator releases memory after a real-time delay")]
    std::thread::sleep(RELEASE_DELAY);
    load.advance(TICK_US);
    println!("{:.1} MB remain resident", resident_bytes().saturating_sub(before) as f64 / 1e6);
}
