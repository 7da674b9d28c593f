//! Tests that the local fallback never grants more than its share, in any burst or interval. Its decisions are compared
//! with the reference model, which uses exact rational numbers.
//!
//! `SEED=7 cargo test -p quorate-client --test it share::` repeats one seed; `SEEDS=1000` runs more.

#![allow(clippy::print_stdout, reason = "prints the seed that reproduces a failure")]

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{AlgorithmDef, Client, DecidedBy, Micros, OnUnavailable, PolicyDef, Rate};
use quorate_law::{Limiter, Rule, Time};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{advance, sleep};

use crate::fake::{self, Fake, check_one};

const CHECKS: usize = 200;

/// A client's share of a limit, as the fraction `part / whole`.
#[derive(Clone, Copy, Debug)]
struct Share {
    part: u64,
    whole: u64,
}

impl Share {
    fn of(self, units: u64) -> u64 {
        (u128::from(units) * u128::from(self.part) / u128::from(self.whole)) as u64
    }

    /// Returns the model's rule for exactly this share of the algorithm, or `None` if that is less than one queue slot.
    fn rule(self, algorithm: &AlgorithmDef) -> Option<Rule> {
        let period = |rate: Rate| Time::from(rate.period.0) * Time::from(self.whole);
        Some(match *algorithm {
            AlgorithmDef::FixedWindow { limit, window } => {
                Rule::FixedWindow { limit: self.of(limit), window: window.0.into() }
            }
            AlgorithmDef::SlidingLog { limit, window } => {
                Rule::SlidingLog { limit: self.of(limit), window: window.0.into() }
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                Rule::SlidingCounter { limit: self.of(limit), window: window.0.into() }
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let units = refill.units * self.part;
                Rule::TokenBucket { capacity: self.of(capacity), units, period: period(refill) }
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                let queue = self.of(queue + 1).checked_sub(1)?;
                Rule::LeakyBucket { queue, units: rate.units * self.part, period: period(rate) }
            }
            ref other => panic!("{other:?} is not among the policies"),
        })
    }
}

fn policies(random: &mut SmallRng, fallback: OnUnavailable) -> Vec<PolicyDef> {
    let limit = |random: &mut SmallRng| [1, 4, 9, 30, 100][random.random_range(0..5)] + random.random_range(0..3);
    let window = Micros([1_000_000, 7_000_000, 60_000_000][random.random_range(0..3)]);
    let rate = Rate { units: random.random_range(1..20), period: Micros(random.random_range(100_000..2_000_000)) };
    let algorithms = [
        AlgorithmDef::FixedWindow { limit: limit(random), window },
        AlgorithmDef::SlidingLog { limit: limit(random), window },
        AlgorithmDef::SlidingCounter { limit: limit(random), window },
        AlgorithmDef::TokenBucket { capacity: limit(random), refill: rate },
        AlgorithmDef::LeakyBucket { queue: limit(random), rate },
    ];
    let mut all = fake::policies();
    for algorithm in algorithms {
        all.push(fake::with_fallback(algorithm.name(), algorithm, fallback));
    }
    all
}

/// The reference model of every key, under the current shares.
struct Models {
    algorithms: Vec<(String, AlgorithmDef)>,
    shares: Vec<Share>,
    /// The time until which a token bucket's share may shrink but not grow.
    held_until: Time,
    keys: BTreeMap<(usize, u8), Limiter>,
}

impl Models {
    /// Returns the model's rule for a policy. A leaky bucket without a share keeps its rate, so that earlier usage is
    /// still tracked.
    fn rule(&self, policy: usize) -> Rule {
        let algorithm = &self.algorithms[policy].1;
        self.shares[policy].rule(algorithm).unwrap_or_else(|| match algorithm {
            AlgorithmDef::LeakyBucket { rate, .. } => {
                Rule::LeakyBucket { queue: 0, units: rate.units, period: rate.period.0.into() }
            }
            other => panic!("{other:?} always has a share"),
        })
    }

    fn key(&mut self, policy: usize, key: u8) -> &mut Limiter {
        let rule = self.rule(policy);
        self.keys.entry((policy, key)).or_insert_with(|| Limiter::new(rule))
    }

    /// Changes the models to the `wanted` share, as the client does if the number of live clients changes.
    fn follow(&mut self, now: Time, wanted: Share) {
        for policy in 0..self.shares.len() {
            let share = self.shares[policy];
            if wanted.whole == share.whole {
                continue;
            }
            if let Some(Rule::TokenBucket { capacity, units, period }) = share.rule(&self.algorithms[policy].1) {
                if wanted.whole < share.whole && now < self.held_until {
                    continue;
                }
                if wanted.whole > share.whole {
                    let fill = (Time::from(capacity) * period + Time::from(units) - 1) / Time::from(units);
                    self.held_until = self.held_until.max(now + fill);
                }
            }
            self.shares[policy] = wanted;
            let rule = self.rule(policy);
            for (_, model) in self.keys.range_mut((policy, 0)..=(policy, u8::MAX)) {
                model.pass(now);
                *model = model.clone().change(now, rule);
            }
        }
    }
}

#[derive(Debug, Default)]
struct Tally {
    granted: u64,
    denied: u64,
    refunded: u64,
    stricter: u64,
}

#[test]
fn local_grants_stay_within_the_share() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = match number("SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("SEEDS").unwrap_or(30),
    };
    let mut tally = Tally::default();
    for seed in seeds.clone() {
        println!("repeat with SEED={seed}");
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(history(seed, &mut tally));
    }
    println!("{tally:?}");
    if seeds.end - seeds.start >= 20 {
        assert!(tally.granted > 500 && tally.denied > 500 && tally.refunded > 50, "{tally:?}");
    }
}

async fn history(seed: u64, tally: &mut Tally) {
    let mut random = SmallRng::seed_from_u64(seed);
    let ppm = [None, None, Some(1_000_000), Some(100_000), Some(333_333), Some(random.random_range(1..=1_000_000))]
        [random.random_range(0..6)];
    let fake = Fake::new(1);
    let policies = policies(&mut random, OnUnavailable::Local { share_ppm: ppm });
    let algorithms =
        policies[policies.len() - 5..].iter().map(|one| (one.name.clone(), one.algorithm.clone())).collect();
    fake.apply_defs(policies);
    let builder = fake.builder().deadline(Duration::from_millis(50));
    let client: Client = builder.connect_over(fake.wire(), seed).await.unwrap();
    check_one(&client, "warm").await.unwrap();
    // The shard's leader stays down. Node 3 stays up to deliver topology updates.
    fake.set_down(1, true);
    fake.set_down(2, true);
    let first = Share { part: u64::from(ppm.unwrap_or(1)), whole: ppm.map_or(1, |_| 1_000_000) };
    let mut models = Models { algorithms, shares: vec![first; 5], held_until: 0, keys: BTreeMap::new() };
    let mut wanted = first;
    let mut charges = Vec::new();
    for id in 0..CHECKS as u64 {
        if ppm.is_none() && random.random_range(0..20) == 0 {
            let clients = random.random_range(1..=12);
            fake.set_live_clients(clients);
            while client.topology().live_clients != clients {
                sleep(Duration::from_millis(1)).await;
            }
            wanted = Share { part: 1, whole: clients };
        }
        let (policy, key) = (random.random_range(0..5), random.random_range(0..3_u8));
        let cost = [1, 1, 1, 2, 3, 7][random.random_range(0..6)];
        let name = models.algorithms[policy].0.clone();
        let decision = client.check(&name, format!("k{key}")).cost(cost).await.unwrap();
        assert_eq!(decision.decided_by, DecidedBy::Local);
        let now = Time::from(decision.receipt.stamp.0);
        models.follow(now, wanted);
        let (share, algorithm) = (models.shares[policy], &models.algorithms[policy].1);
        let has_share = share.rule(algorithm).is_some();
        let model = models.key(policy, key);
        model.pass(now);
        let grants = model.grants(cost, None) && has_share;
        let what = || format!("seed {seed}, check {id}: {cost} of {name} k{key} on {share:?}: {decision:?}");
        assert!(!decision.allowed || grants, "granted more than the share: {}", what());
        // The client rounds only periods, and not for a share of 1/n. In that case it must match the model exactly.
        if share.part == 1 || share.whole == 1 {
            assert_eq!(decision.allowed, grants, "{}", what());
            if has_share {
                assert_eq!(decision.limits[0].limit.to_string(), model.limit().to_string(), "{}", what());
            }
        }
        tally.stricter += u64::from(grants && !decision.allowed);
        if decision.allowed {
            tally.granted += 1;
            let charge = model.charge(now, id, cost, None);
            charges.push((policy, key, charge, decision, share.whole));
        } else {
            tally.denied += 1;
        }
        if random.random_range(0..12) == 0
            && let Some((policy, key, charge, decision, whole)) = charges.pop()
            // A rate change voids earlier charges.
            && whole == models.shares[policy].whole
        {
            let changed = client.refund(decision).await.unwrap();
            tally.refunded += changed as u64;
            let model = models.key(policy, key);
            model.pass(Time::from(decision_time(&client, &name).await));
            model.refund(&charge);
        }
        let wait = [0, 0, 50, 300, 2_000, 20_000][random.random_range(0..6)];
        // A sleep would run every probe and redial in that time.
        advance(Duration::from_millis(random.random_range(0..=wait))).await;
    }
}

/// While the number of clients changes, the net grants never exceed what the largest share alone would grant.
#[tokio::test(start_paused = true)]
async fn temporarily_smaller_bucket_keeps_its_usage() {
    for seed in 0..20 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (capacity, period) = (random.random_range(20..200), random.random_range(10_000..500_000));
        let refill = Rate { units: 1, period: Micros(period) };
        let fake = Fake::new(1);
        let fallback = OnUnavailable::Local { share_ppm: None };
        let algorithm = AlgorithmDef::TokenBucket { capacity, refill };
        let mut policies = fake::policies();
        policies.push(fake::with_fallback("refilled", algorithm, fallback));
        fake.apply_defs(policies);
        fake.set_live_clients(2);
        let builder = fake.builder().deadline(Duration::from_millis(50));
        let client: Client = builder.connect_over(fake.wire(), seed).await.unwrap();
        check_one(&client, "warm").await.unwrap();
        fake.set_down(1, true);
        fake.set_down(2, true);
        let (mut granted, mut last) = (Vec::new(), None);
        for _ in 0..CHECKS {
            if random.random_range(0..8) == 0 {
                let clients = random.random_range(2..=20);
                fake.set_live_clients(clients);
                while client.topology().live_clients != clients {
                    sleep(Duration::from_millis(1)).await;
                }
            }
            let cost = random.random_range(1..=capacity / 4);
            let decision = client.check("refilled", "a").cost(cost).await.unwrap();
            if decision.allowed {
                granted.push((Time::from(decision.receipt.stamp.0), cost));
                last = Some(decision);
                assert_eq!(overdrawn(&granted, capacity / 2, Time::from(period) * 2), None, "seed {seed}");
            }
            if random.random_range(0..5) == 0
                && let Some(decision) = last.take()
                && client.refund(decision).await.unwrap() > 0
            {
                granted.pop();
            }
            advance(Duration::from_micros(random.random_range(0..period as u64 * capacity / 8))).await;
        }
        assert!(granted.len() > 5, "seed {seed}");
    }
}

/// Returns the index of the first charge that would overdraw a bucket of `capacity` that refills one unit per `period`.
fn overdrawn(charges: &[(Time, u64)], capacity: u64, period: Time) -> Option<usize> {
    let full = Time::from(capacity) * period;
    let (mut level, mut last) = (full, 0);
    charges.iter().position(|(at, cost)| {
        level = (level + (at - last)).min(full) - Time::from(*cost) * period;
        last = *at;
        level < 0
    })
}

/// Returns the local fallback's current time, read from the receipt of a zero-cost check.
async fn decision_time(client: &Client, policy: &str) -> i64 {
    client.check(policy, "time").cost(0).await.unwrap().receipt.stamp.0
}
