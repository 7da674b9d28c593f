//! A simulated application: drives the real client library with random calls until it is stopped.

use std::future::IntoFuture as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_client::{Charge, Client, Decision, Error, Limit, Question, limit};
use quorate_core::{Algorithm, Mode, OnFull, OnUnavailable, Policy, PolicySet, Rate, Span};
use quorate_proto::convert::policy_to_wire;
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::faults::Mood;
use crate::fired::{Fault, Fired};
use crate::history::{Asked, Call, History, Outcome};
use crate::net::Machine;
use crate::peers::address;
use crate::wire::SimWire;

/// The policy whose keys are unique to one call, so that the checkers can find that call in the log.
pub const TAGS: &str = "tags";
/// The policy whose mode cycles through shadow, enforce and disabled.
pub const SHADOW: &str = "shadow";
/// The fixed-window policy, which fails open if the cluster is unavailable.
pub const OPEN: &str = "window";
/// The token-bucket policy. If the cluster is unavailable, each client enforces a local share of it.
pub const SHARED: &str = "bucket";
/// The leaky-bucket policy.
pub const LEAKY: &str = "leaky";
/// The policies that random calls choose from: one per algorithm, and the shadow policy last.
const POLICIES: [&str; 6] = [OPEN, "log", "counter", SHARED, LEAKY, SHADOW];
/// The successive settings of [`LOCAL_SHARE`], as `(capacity, (refill units, refill seconds))`.
///
/// The capacity never drops while the rate stays the same. In the reference model, refunding an earlier charge could
/// then refill the bucket, which would look as if a client had granted more than its share.
const BUCKETS: [(u64, (u64, i64)); 4] = [(8, (4, 1)), (14, (4, 1)), (20, (4, 1)), (5, (9, 2))];
/// The policy that is repeatedly added and removed. A check names no other policy with it, because a check that is
/// rejected for an unknown policy is sent again and so appears in the log twice.
const GUEST: &str = "guest";
/// The number of ordinary keys, which all clients share.
const KEYS: usize = 16;
/// The number of hot keys. One client floods them, and the others also check and reset them.
const HOT: usize = 4;
/// The number of keys in the `ManyKeys` workload, more than the shards can hold.
const CROWD: usize = 80;
/// The maximum number of concurrent calls per client.
const UNDER_WAY: usize = 24;
/// The key prefix of the final calls, which are made after all faults are healed and must succeed.
pub const LAST: &str = "last ";
/// The number of final calls by each client that ran during the faults. It is usually enough to reach every shard.
const LAST_KEYS: usize = 8;
/// The time within which a client's final calls must succeed.
const LAST_PATIENCE: Duration = Duration::from_secs(20);

/// A refundable charge and the limits of the check that made it.
type Kept = (Charge, Vec<Asked>);

fn second(seconds: i64) -> Span {
    Span(seconds * 1_000_000)
}

fn rate((units, seconds): (u64, i64)) -> Rate {
    Rate { units, period: second(seconds) }
}

/// Returns a client's local share (one half) of [`LOCAL_SHARE`], given the share's capacity. Returns `None` if no
/// setting of the policy has such a share.
pub fn share(capacity: u64) -> Option<Algorithm> {
    let (_, (units, seconds)) = *BUCKETS.iter().find(|(whole, _)| whole / 2 == capacity)?;
    Some(Algorithm::TokenBucket { capacity, refill: rate((units, 2 * seconds)) })
}

/// Returns the policy set after `changes` changes. The policies take turns: each change alters one policy's parameters
/// or mode, or adds or removes the transient policy.
pub fn policies(changes: usize) -> Vec<Policy> {
    let turns = |place: usize| (changes + place) / (POLICIES.len() + 1);

    let (limit, seconds) = [(12, 4), (9, 3), (14, 5)][turns(0) % 3];
    let mut window = Policy::new(OPEN, Algorithm::FixedWindow { limit, window: second(seconds) });
    window.on_unavailable = OnUnavailable::FailOpen;
    let (limit, seconds) = [(9, 3), (9, 5), (6, 2)][turns(1) % 3];
    let log = Policy::new("log", Algorithm::SlidingLog { limit, window: second(seconds) });
    let (limit, seconds) = [(12, 4), (12, 3), (8, 5)][turns(2) % 3];
    let mut counter = Policy::new("counter", Algorithm::SlidingCounter { limit, window: second(seconds) });
    let (capacity, refill) = BUCKETS[turns(3) % BUCKETS.len()];
    let mut bucket = Policy::new(SHARED, Algorithm::TokenBucket { capacity, refill: rate(refill) });
    bucket.on_unavailable = OnUnavailable::Local { share_ppm: Some(500_000) };
    // The other policies reject new keys if the table is full.
    (counter.on_full, bucket.on_full) = (OnFull::Evict, OnFull::Evict);
    let (queue, pace) = [(5, (3, 1)), (5, (7, 2)), (8, (3, 1))][turns(4) % 3];
    let leaky = Policy::new(LEAKY, Algorithm::LeakyBucket { queue, rate: rate(pace) });
    let mut shadow = Policy::new(SHADOW, Algorithm::TokenBucket { capacity: 5, refill: rate((3, 1)) });
    shadow.mode = [Mode::Shadow, Mode::Enforce, Mode::Disabled][turns(5) % 3];
    let guest = Policy::new(GUEST, Algorithm::FixedWindow { limit: 4, window: second(3) });
    let tags = Policy::new(TAGS, Algorithm::FixedWindow { limit: 1_000, window: second(366 * 24 * 3600) });

    let guest = (turns(6) % 2 == 0).then_some(guest);
    [window, log, counter, bucket, leaky, shadow, tags].into_iter().chain(guest).collect()
}

/// Returns whether `set` equals one of the sets that [`policies`] returns, ignoring policy IDs.
pub fn is_applied(set: &PolicySet) -> bool {
    let has = |asked: &Policy| set.policies.iter().any(|policy| *policy == Policy { id: policy.id, ..asked.clone() });
    // Each policy cycles through 2, 3 or 4 settings, so the sequence repeats after 12 rounds.
    (0..12 * (POLICIES.len() + 1)).map(policies).any(|all| all.len() == set.policies.len() && all.iter().all(has))
}

/// Returns the request that applies the policy set after `changes` changes and removes all other policies.
pub fn apply_policies(changes: usize) -> v1::PolicyApplyRequest {
    let policies = policies(changes).iter().map(policy_to_wire).collect();
    v1::PolicyApplyRequest { policies, prune: true, ..v1::PolicyApplyRequest::default() }
}

/// Converts recorded limits to the client library's type.
fn named(asked: &[Asked]) -> impl Iterator<Item = Limit<'_>> {
    asked.iter().map(|one| limit(one.policy, one.key.as_str()).cost(one.cost))
}

/// One simulated application, which makes calls through a [`Client`] and records them in the history.
#[derive(Clone)]
pub struct Load {
    /// The index of this client in the history.
    pub number: usize,
    /// Whether this client only floods hot keys with checks, most of which are denied.
    pub floods: bool,
    /// The mix of calls to make, unless `floods` is set.
    pub mood: Mood,
    /// The number of machines whose addresses the client gets as endpoints.
    pub nodes: usize,
    /// The client's transport.
    pub wire: SimWire,
    /// The fault counters.
    pub fired: Fired,
    /// The history that records every call.
    pub history: History,
    /// The flag that tells the client to make its final calls and stop.
    pub stop: Arc<AtomicBool>,
    /// The simulated time at which the client machine booted, and its runtime's time at that moment.
    pub began: (i64, Instant),
}

impl Load {
    fn now(&self) -> i64 {
        self.began.0 + self.began.1.elapsed().as_micros() as i64
    }

    /// Connects a new client. Some node must be reachable within a minute under any faults, so a failure is recorded as
    /// a failed final call, which the liveness checker reports.
    pub async fn connect(&self, seed: u64) -> Option<Client> {
        let endpoints = (0..self.nodes).map(address as fn(Machine) -> String);
        // Calls have deadlines both below and above this default. An open circuit breaker rejects those below it.
        let builder = Client::builder().endpoints(endpoints).deadline(Duration::from_secs(1));
        let builder = builder.connect_timeout(Duration::from_secs(60));
        // Disable the denial cache so that repeated checks reach the nodes, as they would from many separate clients.
        let builder =
            if self.floods || self.mood != Mood::Busy { builder.remember_denials(Duration::ZERO) } else { builder };
        let connected = builder.connect_over(Arc::new(self.wire.clone()), seed).await;
        if let Err(error) = &connected {
            let op = self.history.begin(self.number, Call::Peek(self.last(0)), None, self.now());
            self.history.end(op, Outcome::from(error), self.now());
        }
        connected.ok()
    }

    /// Makes calls until stopped, with a new [`Client`] for each of `lifetimes`. Each client either closes cleanly, so
    /// that its background work completes, or dies abruptly. The last one makes the final calls.
    pub async fn run(mut self, seed: u64, lives: Vec<Duration>) {
        let mut random = SmallRng::seed_from_u64(seed);
        for life in lives {
            self.wire = self.wire.anew();
            let Some(client) = self.connect(random.random()).await else { return };
            let (until, dies) = (Instant::now() + life, random.random_range(0..2) == 0);
            if self.ask_until(&client, until, dies, &mut random).await {
                return self.ask_last(&client).await;
            }
            self.fired.count(if dies { Fault::ClientDied } else { Fault::ClientGone });
        }
    }

    /// Makes calls until `until` or until stopped. Returns true if it was stopped.
    async fn ask_until(&self, client: &Client, until: Instant, dies: bool, random: &mut SmallRng) -> bool {
        let room = Arc::new(tokio::sync::Semaphore::new(UNDER_WAY));
        let charges: Arc<Mutex<Vec<Kept>>> = Arc::default();
        let mut calls = tokio::task::JoinSet::new();
        while Instant::now() < until && !self.stop.load(Ordering::Relaxed) {
            let most = if self.mood == Mood::Slow { 1_200 } else { 180 };
            tokio::time::sleep(Duration::from_millis(random.random_range(10..most))).await;
            while calls.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&room).try_acquire_owned() else { continue };
            let (load, client, charges) = (self.clone(), client.clone(), Arc::clone(&charges));
            let mut random = SmallRng::seed_from_u64(random.random());
            calls.spawn(async move {
                load.one(&client, &charges, &mut random).await;
                drop(permit);
            });
        }
        let is_stopped = self.stop.load(Ordering::Relaxed);
        if is_stopped {
            while calls.join_next().await.is_some() {}
        } else {
            self.wire.dead.store(dies, Ordering::Relaxed);
            calls.shutdown().await;
            self.history.abandon(self.number);
        }
        is_stopped
    }

    /// Returns the limit for this client's `nth` final call.
    fn last(&self, nth: usize) -> Asked {
        Asked { policy: TAGS, key: format!("{LAST}{nth} of {}", self.number), cost: 1 }
    }

    /// Makes the final calls: peeks at several keys, retrying each until it succeeds. The deadline is below the
    /// client's default, so the client rejects the peeks for as long as its circuit breaker for the shard is open.
    pub async fn ask_last(&self, client: &Client) {
        let until = Instant::now() + LAST_PATIENCE;
        for nth in 0..LAST_KEYS {
            let one = self.last(nth);
            let op = self.history.begin(self.number, Call::Peek(one.clone()), None, self.now());
            let answer = loop {
                let peek = client.peek(one.policy, &one.key).cost(one.cost).deadline(Duration::from_millis(900));
                let answer = peek.await;
                if answer.is_ok() || Instant::now() >= until {
                    break answer;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            self.end(op, answer);
        }
    }

    fn limit(random: &mut SmallRng) -> Asked {
        let policy = POLICIES[random.random_range(0..POLICIES.len())];
        let key = match random.random_range(0..12) {
            0 => format!("{{hot{}}}", random.random_range(0..HOT)),
            _ => format!("{{k{}}}", random.random_range(0..KEYS)),
        };
        Asked { policy, key, cost: [1, 1, 1, 2, 3][random.random_range(0..5)] }
    }

    fn tag(&self, random: &mut SmallRng, route: &str) -> String {
        format!("{route}/{}-{:x}", self.number, random.random::<u64>())
    }

    /// Draws up to three distinct limits with independent keys, which usually span several shards.
    fn apart(random: &mut SmallRng) -> Vec<Asked> {
        let mut limits: Vec<Asked> = Vec::new();
        for _ in 0..random.random_range(2..4) {
            let one = Self::limit(random);
            if limits.iter().all(|other| (other.policy, &other.key) != (one.policy, &one.key)) {
                limits.push(one);
            }
        }
        limits
    }

    /// Makes one random call, or one short sequence of calls.
    async fn one(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng) {
        if self.floods {
            return self.flood(client, charges, random).await;
        }
        match self.mood {
            Mood::Busy => {}
            Mood::Calm | Mood::Slow => return self.hot(client, charges, random).await,
            Mood::Crowded => return self.crowd(client, charges, random).await,
        }
        let deadline = Duration::from_millis(random.random_range(300..4_000));
        let first = Self::limit(random);
        match random.random_range(0..100) {
            0..=14 => {
                let limits = Self::apart(random);
                let tag = self.tag(random, &limits[0].key);
                // One caller in four cancels the call at a random point.
                let patience = (random.random_range(0..4) == 0).then(|| random.random_range(0..400));
                let patience = patience.map_or(Duration::MAX, Duration::from_millis);
                self.check(client, charges, limits, Some(tag), (deadline, patience)).await;
            }
            15..=46 => {
                let tag = self.tag(random, &first.key);
                let mut limits = vec![first];
                if random.random_range(0..4) == 0 {
                    let other = Asked { key: limits[0].key.clone(), ..Self::limit(random) };
                    if other.policy != limits[0].policy {
                        limits.push(other);
                    }
                }
                self.check(client, charges, limits, Some(tag), (deadline, Duration::MAX)).await;
            }
            47..=54 => self.insist(client, charges, random, deadline).await,
            55..=65 => {
                let policy = if random.random_range(0..4) == 0 { GUEST } else { first.policy };
                let one = Asked { policy, ..first };
                self.check(client, charges, vec![one], None, (deadline, Duration::MAX)).await;
            }
            66..=69 => self.acquire(client, charges, random, deadline).await,
            70..=79 => self.many(client, random, deadline).await,
            80..=84 => {
                let op = self.history.begin(self.number, Call::Peek(first.clone()), None, self.now());
                let answer = client.peek(first.policy, &first.key).cost(first.cost).deadline(deadline).await;
                self.end(op, answer);
            }
            85..=89 => self.refund(client, charges, random, deadline).await,
            90..=92 => self.dwell(client, first, random, deadline).await,
            93 => self.reset(client, first, deadline).await,
            _ => self.reserve(client, Self::reservable(first, random), random, deadline).await,
        }
    }

    /// Refunds a random one of `charges`, if there is any.
    async fn refund(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng, deadline: Duration) {
        let charge = {
            let mut charges = charges.lock().unwrap_or_else(PoisonError::into_inner);
            let count = charges.len();
            (count > 0).then(|| charges.swap_remove(random.random_range(0..count)))
        };
        let Some((charge, asked)) = charge else { return };
        let call = Call::Refund(asked, charge.receipts().copied().collect());
        let op = self.history.begin(self.number, call, None, self.now());
        let outcome = match client.refund(charge).deadline(deadline).await {
            Ok(changed) => Outcome::Undone(changed),
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }

    async fn reset(&self, client: &Client, one: Asked, deadline: Duration) {
        let op = self.history.begin(self.number, Call::Reset(one.clone()), None, self.now());
        let outcome = match client.reset(one.policy, &one.key).deadline(deadline).await {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }

    /// Makes several calls on one key, so that charges, resets and refunds interact before the key's state expires.
    async fn dwell(&self, client: &Client, one: Asked, random: &mut SmallRng, deadline: Duration) {
        let charges = Mutex::default();
        for _ in 0..8 {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            match random.random_range(0..7) {
                0 => self.reset(client, one.clone(), deadline).await,
                1 | 2 => self.refund(client, &charges, random, deadline).await,
                _ => self.check(client, &charges, vec![one.clone()], None, (deadline, Duration::MAX)).await,
            }
            tokio::time::sleep(Duration::from_millis(random.random_range(0..300))).await;
        }
    }

    /// Draws one or two limits for a reservation, all with the key of `first`.
    fn reservable(first: Asked, random: &mut SmallRng) -> Vec<Asked> {
        let other = Asked { key: first.key.clone(), ..Self::limit(random) };
        let count = random.random_range(1..3);
        let mut limits: Vec<Asked> = Vec::new();
        for one in [first, other].into_iter().take(count) {
            // Leaky buckets do not support reservations.
            let policy = if one.policy == LEAKY { SHARED } else { one.policy };
            if limits.iter().all(|limit| limit.policy != policy) {
                limits.push(Asked { policy, ..one });
            }
        }
        limits
    }

    /// Checks a hot key that other clients also check. Never refunds.
    async fn hot(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT));
        let tag = self.tag(random, &key);
        let (policy, cost, deadline) = match self.mood {
            Mood::Slow => (SHARED, 3, random.random_range(1_000..4_000)),
            _ => (OPEN, 1, random.random_range(60..250)),
        };
        let one = Asked { policy, key, cost };
        self.check(client, charges, vec![one], Some(tag), (Duration::from_millis(deadline), Duration::MAX)).await;
    }

    /// Checks one of many keys under one or two policies. Never refunds: if the key was evicted since the charge, a
    /// refund could give back units that other callers were charged.
    async fn crowd(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng) {
        let enforced = &POLICIES[..POLICIES.len() - 1];
        let (key, count) = (format!("{{c{}}}", random.random_range(0..CROWD)), random.random_range(1..3));
        let cost = random.random_range(1..4);
        let limits = enforced.sample(random, count).map(|policy| Asked { policy, key: key.clone(), cost }).collect();
        let deadline = Duration::from_millis(random.random_range(300..4_000));
        self.check(client, charges, limits, None, (deadline, Duration::MAX)).await;
    }

    fn end(&self, op: usize, answer: Result<Decision, Error>) {
        let outcome = answer.as_ref().map_or_else(Outcome::from, Outcome::of);
        self.history.end(op, outcome, self.now());
    }

    async fn check(
        &self,
        client: &Client,
        charges: &Mutex<Vec<Kept>>,
        limits: Vec<Asked>,
        tag: Option<String>,
        (deadline, patience): (Duration, Duration),
    ) {
        let mut asked = limits;
        asked.extend(tag.iter().map(|key| Asked { policy: TAGS, key: key.clone(), cost: 1 }));
        let op = self.history.begin(self.number, Call::Check(asked.clone()), tag, self.now());
        let check = client.check_all(named(&asked)).deadline(deadline).into_future();
        match tokio::time::timeout(patience, check).await {
            Ok(mut answer) => {
                self.keep(charges, &mut answer, asked);
                self.end(op, answer);
            }
            Err(_) => self.leave(op),
        }
    }

    /// Saves the decision's charge, if any, for a possible refund later.
    fn keep(&self, charges: &Mutex<Vec<Kept>>, answer: &mut Result<Decision, Error>, asked: Vec<Asked>) {
        let Ok(decision) = answer else { return };
        let elsewhere = decision.limits.iter().any(|limit| limit.receipt != decision.receipt);
        if elsewhere && !decision.allowed && !decision.remembered {
            self.fired.count(Fault::DeniedElsewhere);
        }
        if let Some(charge) = decision.take_charge() {
            charges.lock().unwrap_or_else(PoisonError::into_inner).push((charge, asked));
        }
    }

    /// Records that the caller canceled call `op` before its response arrived.
    fn leave(&self, op: usize) {
        self.fired.count(Fault::CallerGone);
        self.history.end(op, Outcome::Abandoned, self.now());
    }

    /// Repeats one check regardless of the result. Half of the time, the check also names the shadow policy.
    async fn insist(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng, deadline: Duration) {
        let one = Asked { cost: 3, ..Self::limit(random) };
        let watched = (one.policy != SHADOW && random.random()).then(|| Asked { policy: SHADOW, ..one.clone() });
        let limits: Vec<Asked> = [one].into_iter().chain(watched).collect();
        for _ in 0..random.random_range(4..12) {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            self.check(client, charges, limits.clone(), None, (deadline, Duration::MAX)).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..200))).await;
        }
    }

    /// Sends a rapid burst of checks for a hot key, so that most of them are denied.
    async fn flood(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT));
        let one = Asked { policy: OPEN, key, cost: random.random_range(1..9) };
        for _ in 0..random.random_range(5..30) {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let deadline = Duration::from_millis(random.random_range(60..250));
            self.check(client, charges, vec![one.clone()], None, (deadline, Duration::MAX)).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(5..40))).await;
        }
    }

    /// Calls `acquire`, and cancels it if it takes longer than a random timeout.
    async fn acquire(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng, deadline: Duration) {
        let policy = [LEAKY, LEAKY, SHARED][random.random_range(0..3)];
        let one = Asked { policy, ..Self::limit(random) };
        let op = self.history.begin(self.number, Call::Acquire(one.clone()), None, self.now());
        let patience = Duration::from_millis(random.random_range(0..2_500));
        let turn = client.acquire(one.policy, &one.key).cost(one.cost).deadline(deadline).into_future();
        match tokio::time::timeout(patience, turn).await {
            // This denial means that the deadline was too short. It says nothing checkable about the key.
            Ok(Ok(denied)) if !denied.allowed => self.history.end(op, Outcome::Done, self.now()),
            Ok(mut answer) => {
                self.keep(charges, &mut answer, vec![one]);
                self.end(op, answer);
            }
            Err(_) => self.leave(op),
        }
    }

    async fn many(&self, client: &Client, random: &mut SmallRng, deadline: Duration) {
        let count = random.random_range(4..16);
        let checks = (0..count).map(|_| {
            let route = Self::limit(random).key;
            vec![Asked { policy: TAGS, key: self.tag(random, &route), cost: 1 }]
        });
        self.ask_many(client, checks.collect(), deadline).await;
    }

    /// Sends `checks` with one `check_many` call. A check of a single limit, which must be under [`TAGS`], is tagged
    /// with its key.
    pub async fn ask_many(&self, client: &Client, checks: Vec<Vec<Asked>>, deadline: Duration) {
        let begin = |check: &Vec<Asked>| {
            let tag = if let [one] = &check[..] { Some(one.key.clone()) } else { None };
            self.history.begin(self.number, Call::Check(check.clone()), tag, self.now())
        };
        let ops: Vec<usize> = checks.iter().map(begin).collect();
        let questions: Vec<Question<'_>> = checks.iter().map(|check| named(check).collect()).collect();
        let answers = client.check_many(questions).deadline(deadline).await;
        for (op, answer) in ops.into_iter().zip(answers) {
            self.end(op, answer);
        }
    }

    async fn reserve(&self, client: &Client, limits: Vec<Asked>, random: &mut SmallRng, deadline: Duration) {
        let op = self.history.begin(self.number, Call::Reserve(limits.clone()), None, self.now());
        let reserve = client.reserve_all(named(&limits)).deadline(deadline);
        let reserved = match reserve.ttl(Duration::from_secs(random.random_range(1..20))).await {
            Ok(reserved) => reserved,
            Err(error) => return self.history.end(op, Outcome::from(&error), self.now()),
        };
        self.history.end(op, Outcome::of(reserved.decision()), self.now());
        tokio::time::sleep(Duration::from_millis(random.random_range(1..3_000))).await;
        if !reserved.allowed() {
            return;
        }
        let told = &reserved.decision().limits;
        let actual: Vec<u64> = told.iter().map(|limit| random.random_range(0..=limit.cost + 2)).collect();
        // The client sends a settlement only for the limits that were charged.
        let sent = told.iter().zip(&actual).filter(|(limit, _)| limit.charged).map(|(_, units)| *units).collect();
        let charged = told.iter().find(|limit| limit.charged).map(|limit| limit.receipt);
        let call = Call::Settle(limits, sent, charged.into_iter().collect());
        let op = self.history.begin(self.number, call, None, self.now());
        let outcome = match reserved.settle_each(&actual).await {
            Ok(changed) => Outcome::Undone(changed),
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::it_comes_back;
    use crate::machine::runtime;
    use crate::net::Net;
    use crate::peers::Nodes;
    use crate::trace::Trace;

    #[test]
    fn client_that_never_connects_is_a_violation() {
        let (history, fired) = (History::new(Trace::default()), Fired::default());
        let wire =
            SimWire { here: 1, net: Net::new(1, 2, fired.clone()), nodes: Nodes::default(), dead: Arc::default() };
        runtime(1).block_on(async {
            let load = Load {
                number: 3,
                floods: false,
                mood: Mood::Busy,
                nodes: 1,
                wire,
                fired,
                history: history.clone(),
                stop: Arc::default(),
                began: (0, Instant::now()),
            };
            load.run(1, vec![Duration::from_secs(600)]).await;
        });
        assert!(it_comes_back::served(&history.ops()).unwrap_err().contains("last 0 of 3"));
    }

    #[test]
    fn each_bucket_setting_has_distinct_share_capacity() {
        let first = |capacity: u64| BUCKETS.iter().position(|(other, _)| other / 2 == capacity / 2);
        assert_eq!(BUCKETS.map(|(capacity, _)| first(capacity)), [0, 1, 2, 3].map(Some));
    }

    #[test]
    fn bucket_capacity_never_drops_at_same_rate() {
        let mut turns = BUCKETS.iter().zip(BUCKETS.iter().cycle().skip(1));
        assert!(turns.all(|((before, pace), (after, then))| after >= before || pace != then));
    }
}
