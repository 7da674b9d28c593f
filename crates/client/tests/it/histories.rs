//! Runs random calls under all faults at once. Nothing may be charged twice, and every decision must match the state
//! machine's.
//!
//! Each call uses its own key, so its actual charge can be read afterward and compared with the result that it got.
//!
//! `SEED=7 cargo test -p quorate-client --test it histories::` repeats one seed; `SEEDS=1000` runs more.

#![allow(clippy::print_stdout, reason = "prints the seed that reproduces a failure")]

use std::future::IntoFuture as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{Client, Decision, Error, limit};
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

use crate::fake::{self, Fake};

const SHARDS: u32 = 3;
const CALLERS: u64 = 12;
const CALLS: u64 = 40;

/// The range of units that may have been charged to a key, given the call's result.
#[derive(Debug)]
struct ChargeBounds {
    key: String,
    least: u64,
    most: u64,
}

#[derive(Debug, Default)]
struct Tally {
    granted: u64,
    denied: u64,
    failed: u64,
    unsure: u64,
    dropped: u64,
    refunded: u64,
}

type Records = Arc<Mutex<(Vec<ChargeBounds>, Tally)>>;

#[test]
fn nothing_is_charged_twice_and_decisions_match_the_log_for_even_seeds() {
    run_seeds(0);
}

#[test]
fn nothing_is_charged_twice_and_decisions_match_the_log_for_odd_seeds() {
    run_seeds(1);
}

/// Runs half of the seeds, so that two threads can share the crate's longest test.
fn run_seeds(parity: u64) {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = match number("SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("SEEDS").unwrap_or(60),
    };
    let seeds: Vec<_> = seeds.filter(|seed| seed % 2 == parity).collect();
    let mut all = Tally::default();
    for &seed in &seeds {
        println!("repeat with SEED={seed}");
        let (tally, _) = run(seed);
        println!("{tally:?}");
        all.granted += tally.granted;
        all.denied += tally.denied;
        all.failed += tally.failed;
        all.unsure += tally.unsure;
        all.dropped += tally.dropped;
        all.refunded += tally.refunded;
    }
    println!("{all:?}");
    if seeds.len() >= 20 {
        let calls = CALLERS * CALLS * seeds.len() as u64;
        assert!(all.granted > calls / 3 && all.denied > calls / 20, "{all:?}");
        assert!(all.unsure > 20 && all.failed > 20 && all.dropped > 20 && all.refunded > 20, "{all:?}");
    }
}

#[test]
fn the_same_seed_sends_the_same_bytes() {
    for seed in [3, 4] {
        let (first, second) = (run(seed).1, run(seed).1);
        assert_eq!(first.len(), second.len(), "SEED={seed}");
        let differs = first.iter().zip(&second).position(|(one, other)| one != other);
        assert_eq!(differs, None, "SEED={seed}: the frame at this index differs");
    }
}

/// Runs one history. Returns its outcome counts and every frame that the nodes received.
fn run(seed: u64) -> (Tally, Vec<v1::Frame>) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true).rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    builder.build().unwrap().block_on(history(seed))
}

async fn history(seed: u64) -> (Tally, Vec<v1::Frame>) {
    let fake = Fake::new(SHARDS);
    let client = fake.builder().connect_over(fake.wire(), seed).await.unwrap();
    fake.chaos(Some(seed));
    let records = Records::default();
    let faults = tokio::spawn(inject_faults(fake.clone(), seed));
    let callers: Vec<_> = (0..CALLERS)
        .map(|caller| {
            let rng = SmallRng::seed_from_u64(seed * 1_000 + caller);
            tokio::spawn(call(fake.clone(), client.clone(), records.clone(), caller, rng))
        })
        .collect();
    for caller in callers {
        caller.await.unwrap();
    }
    faults.abort();
    heal(&fake).await;
    for shard_key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        let served = client.check("plenty", shard_key).deadline(Duration::from_secs(10)).await;
        assert!(served.unwrap().allowed, "checks succeed once the faults have stopped");
    }
    client.close().await;
    let (bounds, tally) = std::mem::take(&mut *records.lock().unwrap());
    for one in bounds {
        let used = fake.used("ten", &one.key);
        assert!((one.least..=one.most).contains(&used), "{one:?}: {used} was charged");
    }
    (tally, fake.frames())
}

/// Stops all faults and waits for delayed frames to finish.
async fn heal(fake: &Fake) {
    fake.chaos(None);
    fake.set_all_down(false);
    for shard in 1..=SHARDS {
        fake.elect(shard, u64::from(shard));
    }
    fake.publish();
    sleep(Duration::from_secs(10)).await;
}

/// Injects faults forever: leader changes, node outages, broken streams, expired sessions and late topology updates.
async fn inject_faults(fake: Fake, seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed ^ 0xdead);
    loop {
        sleep(Duration::from_millis(rng.random_range(1..150))).await;
        let (node, shard) = (rng.random_range(1..=3), rng.random_range(1..=SHARDS));
        match rng.random_range(0..10) {
            0..3 => fake.elect(shard, rng.random_range(0..=3)),
            3..6 => fake.publish(),
            6 => fake.cut(node),
            7 => {
                fake.set_down(node, true);
                sleep(Duration::from_millis(rng.random_range(1..400))).await;
                fake.set_down(node, false);
            }
            8 => fake.expire_sessions(shard),
            _ => fake.apply_defs(fake::policies()),
        }
    }
}

async fn call(fake: Fake, client: Client, records: Records, caller: u64, mut rng: SmallRng) {
    for n in 0..CALLS {
        let key = format!("{caller}/{n}");
        let cost = rng.random_range(1..=12);
        sleep(Duration::from_micros(rng.random_range(0..30_000))).await;
        match rng.random_range(0..10) {
            0 => many(&fake, &client, &records, &key, &mut rng).await,
            1 => {
                let max_wait = Duration::from_micros(rng.random_range(0..30_000));
                let check = client.check("ten", key.as_str()).cost(cost);
                match timeout(max_wait, check.into_future()).await {
                    Ok(result) => record_result(&fake, &records, &key, cost, &result),
                    Err(_) => record(&records, key, 0, cost, |tally| &mut tally.dropped),
                }
            }
            2 => {
                let deadline = Duration::from_millis(rng.random_range(1..200));
                let result = client.check("ten", key.as_str()).cost(cost).deadline(deadline).await;
                record_result(&fake, &records, &key, cost, &result);
            }
            3 => refunded(&fake, &client, &records, &key, cost).await,
            _ => {
                let result = client.check("ten", key.as_str()).cost(cost).await;
                record_result(&fake, &records, &key, cost, &result);
            }
        }
    }
}

async fn many(fake: &Fake, client: &Client, records: &Records, key: &str, rng: &mut SmallRng) {
    let asked: Vec<_> =
        (0..rng.random_range(1..50)).map(|i| (format!("{key}/{i}"), rng.random_range(1..=12))).collect();
    let specs = asked.iter().map(|(key, cost)| limit("ten", key.as_str()).cost(*cost));
    for ((key, cost), result) in asked.iter().zip(client.check_many(specs).await) {
        record_result(fake, records, key, *cost, &result);
    }
}

async fn refunded(fake: &Fake, client: &Client, records: &Records, key: &str, cost: u64) {
    let decision = match client.check("ten", key).cost(cost).await {
        Ok(decision) if decision.allowed => decision,
        other => return record_result(fake, records, key, cost, &other),
    };
    match client.refund(decision).await {
        Ok(changed) => {
            assert_eq!(changed, 1);
            record(records, key.to_owned(), 0, 0, |tally| &mut tally.refunded);
        }
        Err(error) if error.may_have_charged() => record(records, key.to_owned(), 0, cost, |tally| &mut tally.unsure),
        Err(_) => record(records, key.to_owned(), cost, cost, |tally| &mut tally.failed),
    }
}

fn record_result(fake: &Fake, records: &Records, key: &str, cost: u64, result: &Result<Decision, Error>) {
    let key = key.to_owned();
    match result {
        Ok(decision) => {
            fake.assert_matches_log(decision);
            assert_eq!(decision.allowed, cost <= 10);
            assert_eq!(decision.limits[0].key, key);
            let charged = if decision.allowed { cost } else { 0 };
            record(
                records,
                key,
                charged,
                charged,
                |tally| if charged > 0 { &mut tally.granted } else { &mut tally.denied },
            );
        }
        Err(error) if error.may_have_charged() => record(records, key, 0, cost, |tally| &mut tally.unsure),
        Err(_) => record(records, key, 0, 0, |tally| &mut tally.failed),
    }
}

fn record(records: &Records, key: String, least: u64, most: u64, counter: impl FnOnce(&mut Tally) -> &mut u64) {
    let mut records = records.lock().unwrap();
    // A cost above the limit is never charged.
    let (least, most) = if most > 10 { (0, 0) } else { (least, most) };
    records.0.push(ChargeBounds { key, least, most });
    *counter(&mut records.1) += 1;
}
