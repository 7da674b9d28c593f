//! Measures what a million wallets add to a shard's memory, and how long their common expiry delays checks.
//!
//! Run with `just bench-wallets [KEYS]`. Each key has recorded usage, and then gets one lot and spends from it.
#![allow(clippy::print_stdout, missing_docs, reason = "a benchmark that prints its results")]

use std::time::{Duration, Instant};

use quorate_bench::keys::text;
use quorate_bench::load::{BATCH, Load};
use quorate_bench::resident_bytes;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The time after which all lots expire.
const EXPIRY_US: i64 = 600_000_000;
/// The longest interval between a leader's entries. Each then does the most work of the sweep.
const TICK_US: i64 = 100_000;
/// The entries of two rounds of the sweep.
const TICKS: usize = 400;

fn main() {
    let keys = std::env::args().skip(1).find_map(|argument| argument.parse().ok()).unwrap_or(1_000_000);
    let texts = Vec::from_iter((0..keys).map(text));
    let mut load = Load::with_credits();
    let mut before = resident_bytes();
    let mut report = |step: &str| {
        let after = resident_bytes();
        println!("{step}: {:.0} bytes per key", after.saturating_sub(before) as f64 / keys as f64);
        before = after;
    };
    let check_all = |load: &mut Load| texts.chunks(BATCH).map(|texts| load.check_recorded(texts)).sum::<usize>();

    assert_eq!(check_all(&mut load), texts.len());
    report("recorded usage");
    let expiry = load.after(EXPIRY_US);
    texts.chunks(BATCH).for_each(|texts| load.add_lots(texts, expiry));
    report("a lot");
    assert_eq!(check_all(&mut load), texts.len());
    report("spending from it");

    println!("slowest batch before the expiry: {:.2?}", slowest_batch(&mut load, &texts, true));
    load.advance(expiry.0 - load.after(TICK_US).0);
    println!("slowest batch from the expiry on: {:.2?}", slowest_batch(&mut load, &texts, false));
}

/// Returns the longest time that a tick and a batch of checks take together.
fn slowest_batch(load: &mut Load, texts: &[String], is_granted: bool) -> Duration {
    let mut slowest = Duration::ZERO;
    for texts in texts.chunks(BATCH).cycle().take(TICKS) {
        #[expect(clippy::disallowed_methods, reason = "measures real time")]
        let started = Instant::now();
        load.advance(TICK_US);
        let granted = load.check_recorded(texts);
        slowest = slowest.max(started.elapsed());
        assert_eq!(granted, if is_granted { texts.len() } else { 0 });
    }
    slowest
}
