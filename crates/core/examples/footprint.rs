//! Measures the memory and speed of one shard's key table: bytes per key (from the growth of the process's RSS),
//! nanoseconds per check through [`Shard::apply_log_entry`], and the time that capturing the state takes.
//!
//! Run with `cargo run --release -p quorate-core --example footprint -- [keys] [checks per batch] [checks]`. The
//! defaults are 10,000,000, 1 and 1,000,000. Linux only.
#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and reads the real clock"
)]

use std::time::Instant;

use quorate_core::*;

fn rss() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

fn mix(i: u64) -> u64 {
    let z = (i ^ i >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

fn policies() -> PolicyDefs {
    let rate = Rate { units: 100, period: Micros(60_000_000) };
    let algorithms = [
        AlgorithmDef::TokenBucket { capacity: 200, refill: rate },
        AlgorithmDef::FixedWindow { limit: 100, window: Micros(3_600_000_000) },
        AlgorithmDef::SlidingCounter { limit: 100, window: Micros(3_600_000_000) },
    ];
    let policy = |(id, algorithm)| PolicyDef::new(format!("p{id}"), algorithm).with_id(PolicyId(id));
    PolicyDefs::new(PolicyVersion(1), (1..).zip(algorithms).map(policy))
}

fn check(i: u64, policies: u64) -> ShardCommand {
    let policy = PolicyId((i % policies) as u32 + 1);
    let key = Fingerprint { table: mix(i), ring: mix(!i) };
    let limits = [Limit { policy, key, cost: Cost::ONE }].into_iter().collect();
    ShardCommand::Check(Check { limits, ..Check::default() })
}

fn batch(stamp: i64, commands: Vec<(u32, ShardCommand)>) -> ShardEntry {
    ShardEntry::batch(ShardVersion::FIRST, Stamp(stamp), [CommandList::new(None, commands)])
}

struct Load {
    shard: Shard,
    index: u64,
    stamp: i64,
}

impl Load {
    fn apply(&mut self, commands: Vec<(u32, ShardCommand)>) {
        self.index += 1;
        self.stamp += 10;
        self.shard.apply_log_entry(Term(1), Index(self.index), &batch(self.stamp, commands), false).unwrap();
    }
}

/// Returns the mean nanoseconds per check over `count` checks, applied in batches of `per`. `key` builds each check;
/// the time spent building batches is excluded.
fn time(load: &mut Load, count: u64, per: u64, key: impl Fn(u64) -> ShardCommand) -> f64 {
    let mut spent = 0;
    let mut done = 0;
    while done < count {
        let batches: Vec<ShardEntry> = (0..1024_u64.div_ceil(per))
            .map(|_| {
                let commands = (0..per).map(|place| (place as u32, key(done + place))).collect();
                done += per;
                load.stamp += 10;
                batch(load.stamp, commands)
            })
            .collect();
        let start = Instant::now();
        for batch in &batches {
            load.index += 1;
            load.shard.apply_log_entry(Term(1), Index(load.index), batch, false).unwrap();
        }
        spent += start.elapsed().as_nanos() as u64;
    }
    spent as f64 / done as f64
}

fn main() {
    let mut args = std::env::args().skip(1).map(|arg| arg.replace('_', "").parse::<u64>().unwrap());
    let (keys, per) = (args.next().unwrap_or(10_000_000), args.next().unwrap_or(1));
    let checks = args.next().unwrap_or(1_000_000);
    let mut load = Load { shard: Shard::new(ShardId(1), HashRange::WHOLE), index: 0, stamp: 1_700_000_000_000_000 };
    load.apply(vec![(0, ShardCommand::ChangePolicies(PolicyChange::new(&PolicyDefs::default(), &policies())))]);
    let before = rss();
    let start = Instant::now();
    for at in (0..keys).step_by(1000) {
        load.apply((at..keys.min(at + 1000)).map(|i| ((i - at) as u32, check(i, 3))).collect());
    }
    let held = load.shard.keys();
    println!("keys             {held}, inserted in {:.0} ns each", start.elapsed().as_nanos() as f64 / keys as f64);
    println!("bytes per key    {:.1}", (rss() - before) as f64 / held as f64);

    let cold = time(&mut load, checks, per, |i| check(mix(i + 7) % keys, 3));
    println!("check, any key   {cold:.0} ns");
    let token = time(&mut load, checks, per, |i| check(mix(i + 9) % keys / 3 * 3, 3));
    println!("token bucket     {token:.0} ns");
    let hot = time(&mut load, checks, per, |i| check(i % 100 * 3, 3));
    println!("hot token bucket {hot:.0} ns");

    let start = Instant::now();
    let captured = load.shard.capture();
    println!("capture          {:.1} us", start.elapsed().as_nanos() as f64 / 1e3);
    let copying = time(&mut load, checks / 3, per, |i| check(mix(i + 11) % keys, 3));
    println!("check, captured  {copying:.0} ns");
    let (start, mut bytes) = (Instant::now(), Count(0));
    captured.write(&mut bytes).unwrap();
    println!("snapshot written {:.1} MB in {:.2} s", bytes.0 as f64 / 1e6, start.elapsed().as_secs_f64());
    drop(captured);

    let start = Instant::now();
    let mut ticks = 0;
    load.stamp += 7_200_000_000;
    while load.shard.keys() > 0 && ticks < 10_000 {
        load.stamp += 100_000;
        load.apply(vec![(0, ShardCommand::Tick)]);
        ticks += 1;
    }
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "swept            in {ticks} ticks of 100 ms, {seconds:.2} s, {:.1} MB left",
        (rss() - before) as f64 / 1e6
    );

    // The allocator reuses the memory that it kept, so inserting the same keys again should not grow the process.
    let emptied = rss();
    for at in (0..keys).step_by(1000) {
        load.apply((at..keys.min(at + 1000)).map(|i| ((i - at) as u32, check(i, 3))).collect());
    }
    let more = (rss() as f64 - emptied as f64) / 1e6;
    println!("reinserted       {} keys, {more:.1} MB more than when empty", load.shard.keys());
}

struct Count(u64);

impl std::io::Write for Count {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
