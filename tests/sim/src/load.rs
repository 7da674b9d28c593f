//! A simulated application: drives the real client library with random calls until it is stopped.

use std::future::IntoFuture as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_client::{Charge, CheckSpec, Client, Decision, Error, Limit, limit};
use quorate_core::{Algorithm, Micros, Mode, OnFull, OnUnavailable, Policy, PolicySet, Rate};
use quorate_proto::convert::policy_to_wire;
use quorate_proto::v1;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::coverage::{Coverage, Fault};
use crate::faults::Workload;
use crate::history::{Call, History, LimitRequest, Outcome};
use crate::net::MachineId;
use crate::peers::address;
use crate::wire::SimWire;

/// The policy whose keys are unique to one call, so that the checkers can find that call in the log.
pub const TAGS: &str = "tags";
/// The policy whose mode cycles through shadow, enforce and disabled.
pub const SHADOW: &str = "shadow";
/// The fixed-window policy, which fails open if the cluster is unavailable.
pub const FAIL_OPEN: &str = "window";
/// The token-bucket policy. If the cluster is unavailable, each client enforces a local share of it.
pub const LOCAL_SHARE: &str = "bucket";
/// The leaky-bucket policy.
pub const LEAKY: &str = "leaky";
/// The policies that random calls choose from: one per algorithm, and the shadow policy last.
const POLICIES: [&str; 6] = [FAIL_OPEN, "log", "counter", LOCAL_SHARE, LEAKY, SHADOW];
/// The successive settings of [`LOCAL_SHARE`], as `(capacity, (refill units, refill seconds))`.
///
/// The capacity never drops while the rate stays the same. In the reference model, refunding an earlier charge could
/// then refill the bucket, which would look as if a client had granted more than its share.
const BUCKETS: [(u64, (u64, i64)); 4] = [(8, (4, 1)), (14, (4, 1)), (20, (4, 1)), (5, (9, 2))];
/// The policy that is repeatedly added and removed. A check names no other policy with it, because a check that is
/// rejected for an unknown policy is sent again and so appears in the log twice.
const TRANSIENT: &str = "guest";
/// The number of ordinary keys, which all clients share.
const KEYS: usize = 16;
/// The number of hot keys. One client floods them, and the others also check and reset them.
const HOT_KEYS: usize = 4;
/// The number of keys in the `ManyKeys` workload, more than the shards can hold.
const MANY_KEYS: usize = 80;
/// The maximum number of concurrent calls per client.
const MAX_IN_FLIGHT: usize = 24;
/// The key prefix of the final calls, which are made after all faults are healed and must succeed.
pub const FINAL_KEY_PREFIX: &str = "last ";
/// The number of final calls by each client that ran during the faults. It is usually enough to reach every shard.
const FINAL_CALLS: usize = 8;
/// The time within which a client's final calls must succeed.
const FINAL_CALLS_TIMEOUT: Duration = Duration::from_secs(20);

/// A refundable charge and the limits of the check that made it.
type SavedCharge = (Charge, Vec<LimitRequest>);

fn secs(seconds: i64) -> Micros {
    Micros(seconds * 1_000_000)
}

fn rate((units, seconds): (u64, i64)) -> Rate {
    Rate { units, period: secs(seconds) }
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
    let turns = |offset: usize| (changes + offset) / (POLICIES.len() + 1);

    let (limit, seconds) = [(12, 4), (9, 3), (14, 5)][turns(0) % 3];
    let mut window = Policy::new(FAIL_OPEN, Algorithm::FixedWindow { limit, window: secs(seconds) });
    window.on_unavailable = OnUnavailable::FailOpen;
    let (limit, seconds) = [(9, 3), (9, 5), (6, 2)][turns(1) % 3];
    let log = Policy::new("log", Algorithm::SlidingLog { limit, window: secs(seconds) });
    let (limit, seconds) = [(12, 4), (12, 3), (8, 5)][turns(2) % 3];
    let mut counter = Policy::new("counter", Algorithm::SlidingCounter { limit, window: secs(seconds) });
    let (capacity, refill) = BUCKETS[turns(3) % BUCKETS.len()];
    let mut bucket = Policy::new(LOCAL_SHARE, Algorithm::TokenBucket { capacity, refill: rate(refill) });
    bucket.on_unavailable = OnUnavailable::Local { share_ppm: Some(500_000) };
    // The other policies reject new keys if the table is full.
    (counter.on_full, bucket.on_full) = (OnFull::Evict, OnFull::Evict);
    let (queue, drain) = [(5, (3, 1)), (5, (7, 2)), (8, (3, 1))][turns(4) % 3];
    let leaky = Policy::new(LEAKY, Algorithm::LeakyBucket { queue, rate: rate(drain) });
    let mut shadow = Policy::new(SHADOW, Algorithm::TokenBucket { capacity: 5, refill: rate((3, 1)) });
    shadow.mode = [Mode::Shadow, Mode::Enforce, Mode::Disabled][turns(5) % 3];
    let transient = Policy::new(TRANSIENT, Algorithm::FixedWindow { limit: 4, window: secs(3) });
    let tags = Policy::new(TAGS, Algorithm::FixedWindow { limit: 1_000, window: secs(366 * 24 * 3600) });

    let transient = (turns(6) % 2 == 0).then_some(transient);
    [window, log, counter, bucket, leaky, shadow, tags].into_iter().chain(transient).collect()
}

/// Returns whether `set` equals one of the sets that [`policies`] returns, ignoring policy IDs.
pub fn is_applied(set: &PolicySet) -> bool {
    let has =
        |requested: &Policy| set.policies.iter().any(|policy| *policy == Policy { id: policy.id, ..requested.clone() });
    // Each policy cycles through 2, 3 or 4 settings, so the sequence repeats after 12 rounds.
    (0..12 * (POLICIES.len() + 1)).map(policies).any(|all| all.len() == set.policies.len() && all.iter().all(has))
}

/// Returns the request that applies the policy set after `changes` changes and removes all other policies.
pub fn apply_request(changes: usize) -> v1::PolicyApplyRequest {
    let policies = policies(changes).iter().map(policy_to_wire).collect();
    v1::PolicyApplyRequest { policies, prune: true, ..v1::PolicyApplyRequest::default() }
}

/// Converts recorded limits to the client library's type.
fn to_client_limits(requested: &[LimitRequest]) -> impl Iterator<Item = Limit<'_>> {
    requested.iter().map(|one| limit(one.policy, one.key.as_str()).cost(one.cost))
}

/// One simulated application, which makes calls through a [`Client`] and records them in the history.
#[derive(Clone)]
pub struct Application {
    /// The index of this client in the history.
    pub index: usize,
    /// Whether this client only floods hot keys with checks, most of which are denied.
    pub floods: bool,
    /// The mix of calls to make, unless `floods` is set.
    pub workload: Workload,
    /// The number of machines whose addresses the client gets as endpoints.
    pub nodes: usize,
    /// The client's transport.
    pub wire: SimWire,
    /// The fault counters.
    pub coverage: Coverage,
    /// The history that records every call.
    pub history: History,
    /// The flag that tells the client to make its final calls and stop.
    pub stop: Arc<AtomicBool>,
    /// The simulated time at which the client machine booted, and its runtime's time at that moment.
    pub time_origin: (i64, Instant),
}

impl Application {
    fn now(&self) -> i64 {
        self.time_origin.0 + self.time_origin.1.elapsed().as_micros() as i64
    }

    /// Connects a new client. Some node must be reachable within a minute under any faults, so a failure is recorded as
    /// a failed final call, which the liveness checker reports.
    pub async fn connect(&self, seed: u64) -> Option<Client> {
        let endpoints = (0..self.nodes).map(address as fn(MachineId) -> String);
        // Calls have deadlines both below and above this default. An open circuit breaker rejects those below it.
        let builder = Client::builder().endpoints(endpoints).deadline(Duration::from_secs(1));
        let builder = builder.connect_timeout(Duration::from_secs(60));
        // Disable the denial cache so that repeated checks reach the nodes, as they would from many separate clients.
        let builder = if self.floods || self.workload != Workload::Mixed {
            builder.remember_denials(Duration::ZERO)
        } else {
            builder
        };
        let connected = builder.connect_over(Arc::new(self.wire.clone()), seed).await;
        if let Err(error) = &connected {
            let op = self.history.begin(self.index, Call::Peek(self.final_limit(0)), None, self.now());
            self.history.end(op, Outcome::from(error), self.now());
        }
        connected.ok()
    }

    /// Makes calls until stopped, with a new [`Client`] for each of `lifetimes`. Each client either closes cleanly, so
    /// that its background work completes, or dies abruptly. The last one makes the final calls.
    pub async fn run(mut self, seed: u64, lifetimes: Vec<Duration>) {
        let mut random = SmallRng::seed_from_u64(seed);
        for lifetime in lifetimes {
            self.wire = self.wire.for_new_client();
            let Some(client) = self.connect(random.random()).await else { return };
            let (until, dies) = (Instant::now() + lifetime, random.random_range(0..2) == 0);
            if self.call_until(&client, until, dies, &mut random).await {
                return self.final_calls(&client).await;
            }
            self.coverage.count(if dies { Fault::ClientDied } else { Fault::ClientClosed });
        }
    }

    /// Makes calls until `until` or until stopped. Returns true if it was stopped.
    async fn call_until(&self, client: &Client, until: Instant, dies: bool, random: &mut SmallRng) -> bool {
        let in_flight = Arc::new(tokio::sync::Semaphore::new(MAX_IN_FLIGHT));
        let charges: Arc<Mutex<Vec<SavedCharge>>> = Arc::default();
        let mut calls = tokio::task::JoinSet::new();
        while Instant::now() < until && !self.stop.load(Ordering::Relaxed) {
            let max_interval_ms = if self.workload == Workload::Sparse { 1_200 } else { 180 };
            tokio::time::sleep(Duration::from_millis(random.random_range(10..max_interval_ms))).await;
            while calls.try_join_next().is_some() {}
            let Ok(permit) = Arc::clone(&in_flight).try_acquire_owned() else { continue };
            let (app, client, charges) = (self.clone(), client.clone(), Arc::clone(&charges));
            let mut random = SmallRng::seed_from_u64(random.random());
            calls.spawn(async move {
                app.random_call(&client, &charges, &mut random).await;
                drop(permit);
            });
        }
        let is_stopped = self.stop.load(Ordering::Relaxed);
        if is_stopped {
            while calls.join_next().await.is_some() {}
        } else {
            self.wire.dead.store(dies, Ordering::Relaxed);
            calls.shutdown().await;
            self.history.abandon(self.index);
        }
        is_stopped
    }

    /// Returns the limit for this client's `nth` final call.
    fn final_limit(&self, nth: usize) -> LimitRequest {
        LimitRequest { policy: TAGS, key: format!("{FINAL_KEY_PREFIX}{nth} of {}", self.index), cost: 1 }
    }

    /// Makes the final calls: peeks at several keys, retrying each until it succeeds. The deadline is below the
    /// client's default, so the client rejects the peeks for as long as its circuit breaker for the shard is open.
    pub async fn final_calls(&self, client: &Client) {
        let until = Instant::now() + FINAL_CALLS_TIMEOUT;
        for nth in 0..FINAL_CALLS {
            let one = self.final_limit(nth);
            let op = self.history.begin(self.index, Call::Peek(one.clone()), None, self.now());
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

    fn random_limit(random: &mut SmallRng) -> LimitRequest {
        let policy = POLICIES[random.random_range(0..POLICIES.len())];
        let key = match random.random_range(0..12) {
            0 => format!("{{hot{}}}", random.random_range(0..HOT_KEYS)),
            _ => format!("{{k{}}}", random.random_range(0..KEYS)),
        };
        LimitRequest { policy, key, cost: [1, 1, 1, 2, 3][random.random_range(0..5)] }
    }

    fn tag(&self, random: &mut SmallRng, route: &str) -> String {
        format!("{route}/{}-{:x}", self.index, random.random::<u64>())
    }

    /// Draws up to three distinct limits with independent keys, which usually span several shards.
    fn distinct_limits(random: &mut SmallRng) -> Vec<LimitRequest> {
        let mut limits: Vec<LimitRequest> = Vec::new();
        for _ in 0..random.random_range(2..4) {
            let one = Self::random_limit(random);
            if limits.iter().all(|other| (other.policy, &other.key) != (one.policy, &one.key)) {
                limits.push(one);
            }
        }
        limits
    }

    /// Makes one random call, or one short sequence of calls.
    async fn random_call(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        if self.floods {
            return self.flood(client, charges, random).await;
        }
        match self.workload {
            Workload::Mixed => {}
            Workload::Denials | Workload::Sparse => return self.check_hot_key(client, charges, random).await,
            Workload::ManyKeys => return self.check_many_keys(client, charges, random).await,
        }
        let deadline = Duration::from_millis(random.random_range(300..4_000));
        let first = Self::random_limit(random);
        match random.random_range(0..100) {
            0..=14 => {
                let limits = Self::distinct_limits(random);
                let tag = self.tag(random, &limits[0].key);
                // One caller in four cancels the call at a random point.
                let cancel_after = (random.random_range(0..4) == 0).then(|| random.random_range(0..400));
                let cancel_after = cancel_after.map_or(Duration::MAX, Duration::from_millis);
                self.check(client, charges, limits, Some(tag), (deadline, cancel_after)).await;
            }
            15..=46 => {
                let tag = self.tag(random, &first.key);
                let mut limits = vec![first];
                if random.random_range(0..4) == 0 {
                    let other = LimitRequest { key: limits[0].key.clone(), ..Self::random_limit(random) };
                    if other.policy != limits[0].policy {
                        limits.push(other);
                    }
                }
                self.check(client, charges, limits, Some(tag), (deadline, Duration::MAX)).await;
            }
            47..=54 => self.repeat_check(client, charges, random, deadline).await,
            55..=65 => {
                let policy = if random.random_range(0..4) == 0 { TRANSIENT } else { first.policy };
                let one = LimitRequest { policy, ..first };
                self.check(client, charges, vec![one], None, (deadline, Duration::MAX)).await;
            }
            66..=69 => self.acquire(client, charges, random, deadline).await,
            70..=79 => self.check_batch(client, random, deadline).await,
            80..=84 => {
                let op = self.history.begin(self.index, Call::Peek(first.clone()), None, self.now());
                let answer = client.peek(first.policy, &first.key).cost(first.cost).deadline(deadline).await;
                self.end(op, answer);
            }
            85..=89 => self.refund(client, charges, random, deadline).await,
            90..=92 => self.mix_on_one_key(client, first, random, deadline).await,
            93 => self.reset(client, first, deadline).await,
            _ => self.reserve(client, Self::reservable_limits(first, random), random, deadline).await,
        }
    }

    /// Refunds a random one of `charges`, if there is any.
    async fn refund(
        &self,
        client: &Client,
        charges: &Mutex<Vec<SavedCharge>>,
        random: &mut SmallRng,
        deadline: Duration,
    ) {
        let charge = {
            let mut charges = charges.lock().unwrap_or_else(PoisonError::into_inner);
            let count = charges.len();
            (count > 0).then(|| charges.swap_remove(random.random_range(0..count)))
        };
        let Some((charge, requested)) = charge else { return };
        let call = Call::Refund(requested, charge.receipts().copied().collect());
        let op = self.history.begin(self.index, call, None, self.now());
        let outcome = match client.refund(charge).deadline(deadline).await {
            Ok(changed) => Outcome::Corrected(changed),
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }

    async fn reset(&self, client: &Client, one: LimitRequest, deadline: Duration) {
        let op = self.history.begin(self.index, Call::Reset(one.clone()), None, self.now());
        let outcome = match client.reset(one.policy, &one.key).deadline(deadline).await {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }

    /// Makes several calls on one key, so that charges, resets and refunds interact before the key's state expires.
    async fn mix_on_one_key(&self, client: &Client, one: LimitRequest, random: &mut SmallRng, deadline: Duration) {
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
    fn reservable_limits(first: LimitRequest, random: &mut SmallRng) -> Vec<LimitRequest> {
        let other = LimitRequest { key: first.key.clone(), ..Self::random_limit(random) };
        let count = random.random_range(1..3);
        let mut limits: Vec<LimitRequest> = Vec::new();
        for one in [first, other].into_iter().take(count) {
            // Leaky buckets do not support reservations.
            let policy = if one.policy == LEAKY { LOCAL_SHARE } else { one.policy };
            if limits.iter().all(|limit| limit.policy != policy) {
                limits.push(LimitRequest { policy, ..one });
            }
        }
        limits
    }

    /// Checks a hot key that other clients also check. Never refunds.
    async fn check_hot_key(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT_KEYS));
        let tag = self.tag(random, &key);
        let (policy, cost, deadline) = match self.workload {
            Workload::Sparse => (LOCAL_SHARE, 3, random.random_range(1_000..4_000)),
            _ => (FAIL_OPEN, 1, random.random_range(60..250)),
        };
        let one = LimitRequest { policy, key, cost };
        self.check(client, charges, vec![one], Some(tag), (Duration::from_millis(deadline), Duration::MAX)).await;
    }

    /// Checks one of many keys under one or two policies. Never refunds: if the key was evicted since the charge, a
    /// refund could give back units that other callers were charged.
    async fn check_many_keys(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        let enforced = &POLICIES[..POLICIES.len() - 1];
        let (key, count) = (format!("{{c{}}}", random.random_range(0..MANY_KEYS)), random.random_range(1..3));
        let cost = random.random_range(1..4);
        let limits =
            enforced.sample(random, count).map(|policy| LimitRequest { policy, key: key.clone(), cost }).collect();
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
        charges: &Mutex<Vec<SavedCharge>>,
        limits: Vec<LimitRequest>,
        tag: Option<String>,
        (deadline, cancel_after): (Duration, Duration),
    ) {
        let mut requested = limits;
        requested.extend(tag.iter().map(|key| LimitRequest { policy: TAGS, key: key.clone(), cost: 1 }));
        let op = self.history.begin(self.index, Call::Check(requested.clone()), tag, self.now());
        let check = client.check_all(to_client_limits(&requested)).deadline(deadline).into_future();
        match tokio::time::timeout(cancel_after, check).await {
            Ok(mut answer) => {
                self.save_charge(charges, &mut answer, requested);
                self.end(op, answer);
            }
            Err(_) => self.record_cancellation(op),
        }
    }

    /// Saves the decision's charge, if any, for a possible refund later.
    fn save_charge(
        &self,
        charges: &Mutex<Vec<SavedCharge>>,
        answer: &mut Result<Decision, Error>,
        requested: Vec<LimitRequest>,
    ) {
        let Ok(decision) = answer else { return };
        let elsewhere = decision.limits.iter().any(|limit| limit.receipt != decision.receipt);
        if elsewhere && !decision.allowed && !decision.remembered {
            self.coverage.count(Fault::DeniedByOtherShard);
        }
        if let Some(charge) = decision.take_charge() {
            charges.lock().unwrap_or_else(PoisonError::into_inner).push((charge, requested));
        }
    }

    /// Records that the caller canceled call `op` before its response arrived.
    fn record_cancellation(&self, op: usize) {
        self.coverage.count(Fault::CallCanceled);
        self.history.end(op, Outcome::Abandoned, self.now());
    }

    /// Repeats one check regardless of the result. Half of the time, the check also names the shadow policy.
    async fn repeat_check(
        &self,
        client: &Client,
        charges: &Mutex<Vec<SavedCharge>>,
        random: &mut SmallRng,
        deadline: Duration,
    ) {
        let one = LimitRequest { cost: 3, ..Self::random_limit(random) };
        let shadow = (one.policy != SHADOW && random.random()).then(|| LimitRequest { policy: SHADOW, ..one.clone() });
        let limits: Vec<LimitRequest> = [one].into_iter().chain(shadow).collect();
        for _ in 0..random.random_range(4..12) {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            self.check(client, charges, limits.clone(), None, (deadline, Duration::MAX)).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..200))).await;
        }
    }

    /// Sends a rapid burst of checks for a hot key, so that most of them are denied.
    async fn flood(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT_KEYS));
        let one = LimitRequest { policy: FAIL_OPEN, key, cost: random.random_range(1..9) };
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
    async fn acquire(
        &self,
        client: &Client,
        charges: &Mutex<Vec<SavedCharge>>,
        random: &mut SmallRng,
        deadline: Duration,
    ) {
        let policy = [LEAKY, LEAKY, LOCAL_SHARE][random.random_range(0..3)];
        let one = LimitRequest { policy, ..Self::random_limit(random) };
        let op = self.history.begin(self.index, Call::Acquire(one.clone()), None, self.now());
        let cancel_after = Duration::from_millis(random.random_range(0..2_500));
        let turn = client.acquire(one.policy, &one.key).cost(one.cost).deadline(deadline).into_future();
        match tokio::time::timeout(cancel_after, turn).await {
            // This denial means that the deadline was too short. It says nothing checkable about the key.
            Ok(Ok(denied)) if !denied.allowed => self.history.end(op, Outcome::Done, self.now()),
            Ok(mut answer) => {
                self.save_charge(charges, &mut answer, vec![one]);
                self.end(op, answer);
            }
            Err(_) => self.record_cancellation(op),
        }
    }

    async fn check_batch(&self, client: &Client, random: &mut SmallRng, deadline: Duration) {
        let count = random.random_range(4..16);
        let checks = (0..count).map(|_| {
            let route = Self::random_limit(random).key;
            vec![LimitRequest { policy: TAGS, key: self.tag(random, &route), cost: 1 }]
        });
        self.check_many(client, checks.collect(), deadline).await;
    }

    /// Sends `checks` with one `check_many` call. A check of a single limit, which must be under [`TAGS`], is tagged
    /// with its key.
    pub async fn check_many(&self, client: &Client, checks: Vec<Vec<LimitRequest>>, deadline: Duration) {
        let begin = |check: &Vec<LimitRequest>| {
            let tag = if let [one] = &check[..] { Some(one.key.clone()) } else { None };
            self.history.begin(self.index, Call::Check(check.clone()), tag, self.now())
        };
        let ops: Vec<usize> = checks.iter().map(begin).collect();
        let questions: Vec<CheckSpec<'_>> = checks.iter().map(|check| to_client_limits(check).collect()).collect();
        let answers = client.check_many(questions).deadline(deadline).await;
        for (op, answer) in ops.into_iter().zip(answers) {
            self.end(op, answer);
        }
    }

    async fn reserve(&self, client: &Client, limits: Vec<LimitRequest>, random: &mut SmallRng, deadline: Duration) {
        let op = self.history.begin(self.index, Call::Reserve(limits.clone()), None, self.now());
        let reserve = client.reserve_all(to_client_limits(&limits)).deadline(deadline);
        let reserved = match reserve.ttl(Duration::from_secs(random.random_range(1..20))).await {
            Ok(reserved) => reserved,
            Err(error) => return self.history.end(op, Outcome::from(&error), self.now()),
        };
        self.history.end(op, Outcome::of(reserved.decision()), self.now());
        tokio::time::sleep(Duration::from_millis(random.random_range(1..3_000))).await;
        if !reserved.allowed() {
            return;
        }
        let results = &reserved.decision().limits;
        let actual: Vec<u64> = results.iter().map(|limit| random.random_range(0..=limit.cost + 2)).collect();
        // The client sends a settlement only for the limits that were charged.
        let sent = results.iter().zip(&actual).filter(|(limit, _)| limit.charged).map(|(_, units)| *units).collect();
        let charged = results.iter().find(|limit| limit.charged).map(|limit| limit.receipt);
        let call = Call::Settle(limits, sent, charged.into_iter().collect());
        let op = self.history.begin(self.index, call, None, self.now());
        let outcome = match reserved.settle_each(&actual).await {
            Ok(changed) => Outcome::Corrected(changed),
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
        let (history, coverage) = (History::new(Trace::default()), Coverage::default());
        let wire =
            SimWire { here: 1, net: Net::new(1, 2, coverage.clone()), nodes: Nodes::default(), dead: Arc::default() };
        runtime(1).block_on(async {
            let app = Application {
                index: 3,
                floods: false,
                workload: Workload::Mixed,
                nodes: 1,
                wire,
                coverage,
                history: history.clone(),
                stop: Arc::default(),
                time_origin: (0, Instant::now()),
            };
            app.run(1, vec![Duration::from_secs(600)]).await;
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
        assert!(turns.all(|((before, old_rate), (after, new_rate))| after >= before || old_rate != new_rate));
    }
}
