//! Counts the instructions per check with callgrind. Unlike timings, the counts do not depend on the machine's load.
//!
//! Run with `cargo bench -p quorate-bench --bench instructions`. Each count covers [`CHECKS`] batched checks of
//! uniformly drawn keys. Inserting ten million keys takes many minutes under valgrind, so that case runs only with
//! `QUORATE_LONG=1`.

#![allow(clippy::print_stderr, reason = "reports missing tools to the user")]
#![allow(missing_docs, reason = "gungraun generates the entry points")]

use std::hint::black_box;
use std::iter::repeat_n;
use std::num::NonZeroU32;
use std::process::{Command, ExitCode, Stdio};

use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};
use gungraun::{library_benchmark, library_benchmark_group};
use quorate_bench::keys::{self, Spread};
use quorate_bench::load::{BATCH, Load};
use quorate_bench::plain_map::PlainMap;

/// Number of checks in each measurement.
const CHECKS: usize = 80 * BATCH;

/// The gungraun version in `Cargo.toml`. The installed runner must have the same version.
const RUNNER_VERSION: &str = "0.20.0";

/// A limiter that is already filled with keys, and the keys to check.
struct Ready<L> {
    limiter: L,
    texts: Vec<String>,
}

fn ready<L>(limiter: L, keys: u64) -> Ready<L> {
    Ready { limiter, texts: keys::drawn(keys, Spread::Cold, CHECKS as u64) }
}

fn filled_shard(policy: &'static str, keys: u64) -> Ready<(Load, &'static str)> {
    ready((Load::new(policy, keys), policy), keys)
}

fn filled_shard_with_session(policy: &'static str, keys: u64) -> Ready<(Load, &'static str)> {
    ready((Load::new(policy, keys).with_session(), policy), keys)
}

/// Returns one key that has `spent` empty lots, and then `live` ones.
fn filled_wallet(spent: usize, live: usize) -> Ready<Load> {
    let (mut load, text) = (Load::with_credits(), keys::text(0));
    load.add_lots_to(&text, repeat_n(1, spent).chain(repeat_n(1_000_000, live)));
    assert_eq!(load.check_recorded(&vec![text.clone(); spent + 2]), spent + 2);
    Ready { limiter: load, texts: vec![text; CHECKS] }
}

fn filled_governor(keys: u64) -> Ready<DefaultKeyedRateLimiter<String>> {
    const PLENTY: NonZeroU32 = NonZeroU32::new(1_000_000_000).expect("the constant is nonzero");
    let limiter = RateLimiter::dashmap(Quota::per_hour(PLENTY));
    for number in 0..keys {
        let _ = limiter.check_key(&keys::text(number));
    }
    ready(limiter, keys)
}

fn filled_map(keys: u64) -> Ready<PlainMap> {
    let mut map = PlainMap::new(1_000_000_000, 3_600);
    for number in 0..keys {
        let _ = map.check(&keys::text(number));
    }
    ready(map, keys)
}

#[library_benchmark]
#[bench::token_bucket_10k(args = ("token_bucket", 10_000), setup = filled_shard)]
#[bench::token_bucket_100k(args = ("token_bucket", 100_000), setup = filled_shard)]
#[bench::token_bucket_1m(args = ("token_bucket", 1_000_000), setup = filled_shard)]
#[bench::token_bucket_100k_session(args = ("token_bucket", 100_000), setup = filled_shard_with_session)]
#[bench::fixed_window_100k(args = ("fixed_window", 100_000), setup = filled_shard)]
#[bench::sliding_counter_100k(args = ("sliding_counter", 100_000), setup = filled_shard)]
#[bench::leaky_bucket_100k(args = ("leaky_bucket", 100_000), setup = filled_shard)]
#[bench::sliding_log_10k(args = ("sliding_log", 10_000), setup = filled_shard)]
fn in_core(mut ready: Ready<(Load, &'static str)>) -> Ready<(Load, &'static str)> {
    let (load, policy) = &mut ready.limiter;
    let granted: usize = ready.texts.chunks(BATCH).map(|texts| load.check(policy, texts)).sum();
    assert_eq!(black_box(granted), CHECKS);
    // Return the input so that dropping it is not counted.
    ready
}

#[library_benchmark]
#[bench::one_lot(args = (0, 1), setup = filled_wallet)]
#[bench::live_lots_1k(args = (0, 1_000), setup = filled_wallet)]
#[bench::spent_lots_1k(args = (999, 1), setup = filled_wallet)]
fn in_wallet(mut ready: Ready<Load>) -> Ready<Load> {
    let granted: usize = ready.texts.chunks(BATCH).map(|texts| ready.limiter.check_recorded(texts)).sum();
    assert_eq!(black_box(granted), CHECKS);
    ready
}

#[library_benchmark]
#[bench::governor_100k(args = (100_000), setup = filled_governor)]
fn in_governor(ready: Ready<DefaultKeyedRateLimiter<String>>) -> Ready<DefaultKeyedRateLimiter<String>> {
    let granted = ready.texts.iter().filter(|text| ready.limiter.check_key(text).is_ok()).count();
    assert_eq!(black_box(granted), CHECKS);
    ready
}

#[library_benchmark]
#[bench::hash_map_100k(args = (100_000), setup = filled_map)]
fn in_hash_map(mut ready: Ready<PlainMap>) -> Ready<PlainMap> {
    let granted = ready.texts.iter().filter(|text| ready.limiter.check(text)).count();
    assert_eq!(black_box(granted), CHECKS);
    ready
}

#[library_benchmark]
#[bench::token_bucket_10m(args = ("token_bucket", 10_000_000), setup = filled_shard)]
fn many_keys(mut ready: Ready<(Load, &'static str)>) -> Ready<(Load, &'static str)> {
    let (load, policy) = &mut ready.limiter;
    let granted: usize = ready.texts.chunks(BATCH).map(|texts| load.check(policy, texts)).sum();
    assert_eq!(black_box(granted), CHECKS);
    ready
}

library_benchmark_group!(name = checks, benchmarks = [in_core, in_wallet, in_governor, in_hash_map]);
library_benchmark_group!(name = long, benchmarks = [many_keys]);

mod usual {
    use super::checks;
    gungraun::main!(library_benchmark_groups = checks);

    pub(super) fn run() {
        main();
    }
}

mod all {
    use super::{checks, long};
    gungraun::main!(library_benchmark_groups = checks, long);

    pub(super) fn run() {
        main();
    }
}

fn main() -> ExitCode {
    // For each measurement, the runner executes this program again under valgrind, with an empty environment.
    if std::env::args().any(|arg| arg == "--gungraun-run") {
        all::run();
        return ExitCode::SUCCESS;
    }
    let mut missing = Vec::new();
    if !is_installed("valgrind") {
        missing.push("valgrind (Debian: apt-get install valgrind)".to_owned());
    }
    if std::env::var_os("GUNGRAUN_RUNNER").is_none() && !is_installed("gungraun-runner") {
        missing.push(format!("gungraun-runner (cargo install gungraun-runner --locked --version {RUNNER_VERSION})"));
    }
    if !missing.is_empty() {
        eprintln!("instructions: this benchmark needs {}; install it and try again", missing.join(" and "));
        return ExitCode::from(2);
    }
    if std::env::var_os("QUORATE_LONG").is_some() {
        all::run()
    } else {
        usual::run()
    }
    ExitCode::SUCCESS
}

/// Returns true if `program` is installed and can be started.
fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok()
}
