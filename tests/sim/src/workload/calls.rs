//! The random calls that an [`Application`] makes, each recorded in the history.

use std::future::IntoFuture as _;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_client::{Amounts, CheckSpec, Client, Decision, Error, Limit, limit};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::application::{Application, SavedCharge};
use super::history::{Call, LimitRequest, Outcome};
use super::mix::Workload;
use super::policies::{FAIL_OPEN, LEAKY, LOCAL_SHARE, POLICIES, SHADOW, TAGS, TRANSIENT};
use crate::common::coverage::Fault;

/// The number of ordinary keys, which all clients share.
const KEYS: usize = 16;
/// The number of hot keys. One client floods them, and the others also check and reset them.
const HOT_KEYS: usize = 4;
/// The number of keys in the `ManyKeys` workload, more than the shards can hold.
const MANY_KEYS: usize = 80;
/// In a run with leases, one in this many calls is a burst.
const BURST_ONE_IN: u32 = 40;
/// In a run with operations, one in this many calls is a sequence of them.
const OPERATIONS_ONE_IN: u32 = 4;

/// Converts recorded limits to the client library's type.
fn to_client_limits(requested: &[LimitRequest]) -> impl Iterator<Item = Limit<'_>> {
    requested.iter().map(|one| {
        let plain = limit(one.policy, one.key.as_str()).cost(one.cost).leave(one.extras.floor);
        let plain = if one.extras.is_fixed { plain.fixed() } else { plain };
        one.window().into_iter().fold(one.limit.into_iter().fold(plain, Limit::limit), Limit::window)
    })
}

impl Application {
    /// Makes one random call, or one short sequence of calls.
    pub(super) async fn random_call(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        if self.floods {
            return self.flood(client, charges, random).await;
        }
        if self.bursts && random.random_range(0..BURST_ONE_IN) == 0 {
            return self.burst(client, random).await;
        }
        if self.operates && random.random_range(0..OPERATIONS_ONE_IN) == 0 {
            return self.operate(client, random).await;
        }
        match self.workload {
            Workload::Mixed => {}
            Workload::Denials | Workload::Sparse => return self.check_hot_key(client, charges, random).await,
            Workload::Peeks if self.index == 0 && random.random_range(0..4) == 0 => {
                return self.check_hot_key(client, charges, random).await;
            }
            Workload::Peeks => return self.peek_at_hot_key(client, random).await,
            Workload::ManyKeys => return self.check_many_keys(client, random).await,
            Workload::Flood if self.index == 0 => return self.fill_shard(client, random).await,
            Workload::Flood => return self.use_few_keys(client, charges, random).await,
            Workload::Steady => return self.check_busy_quota(client, random).await,
            Workload::Timed | Workload::DefaultDeadline => return self.check_tag(client, random).await,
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
            80..=84 => self.peek(client, first, deadline).await,
            85..=89 => self.refund(client, charges, random, deadline).await,
            90..=92 => self.mix_on_one_key(client, first, random, deadline).await,
            93 => self.reset(client, first, deadline).await,
            94..=96 if self.reserves_apart => {
                let mut limits = Self::distinct_limits(random);
                limits.retain(|one| one.policy != LEAKY);
                if !limits.is_empty() {
                    self.reserve(client, limits, random, deadline).await;
                }
            }
            _ => self.reserve(client, Self::reservable_limits(first, random), random, deadline).await,
        }
    }

    pub(super) fn random_limit(random: &mut SmallRng) -> LimitRequest {
        let policy = POLICIES[random.random_range(0..POLICIES.len())];
        let key = match random.random_range(0..12) {
            0 => format!("{{hot{}}}", random.random_range(0..HOT_KEYS)),
            _ => format!("{{k{}}}", random.random_range(0..KEYS)),
        };
        LimitRequest {
            policy,
            key,
            cost: [1, 1, 1, 2, 3][random.random_range(0..5)],
            limit: None,
            extras: Default::default(),
        }
    }

    pub(super) fn tag(&self, random: &mut SmallRng, route: &str) -> String {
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

    /// Draws one or two limits for a reservation, all with the key of `first`.
    pub(super) fn reservable_limits(first: LimitRequest, random: &mut SmallRng) -> Vec<LimitRequest> {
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

    /// Makes a check, and returns its index in the history.
    pub(super) async fn check(
        &self,
        client: &Client,
        charges: &Mutex<Vec<SavedCharge>>,
        limits: Vec<LimitRequest>,
        tag: Option<String>,
        (deadline, cancel_after): (Duration, Duration),
    ) -> usize {
        let mut requested = limits;
        requested.extend(tag.iter().map(|key| LimitRequest {
            policy: TAGS,
            key: key.clone(),
            cost: 1,
            limit: None,
            extras: Default::default(),
        }));
        let op = self.history.begin(self.index, Call::Check(requested.clone()), tag, self.now());
        let check = client.check_all(to_client_limits(&requested)).deadline(deadline).into_future();
        match tokio::time::timeout(cancel_after, check).await {
            Ok(mut answer) => {
                self.save_charge(charges, &mut answer, requested);
                self.end(op, answer);
            }
            Err(_) => self.record_cancellation(op),
        }
        op
    }

    pub(super) async fn peek(&self, client: &Client, one: LimitRequest, deadline: Duration) {
        let op = self.history.begin(self.index, Call::Peek(one.clone()), None, self.now());
        let peek = client.peek(one.policy, &one.key).cost(one.cost).leave(one.extras.floor).deadline(deadline);
        self.end(op, if let Some(callers) = one.limit { peek.limit(callers) } else { peek }.await);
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

    /// Refunds a random one of `charges`, if there is any.
    pub(super) async fn refund(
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

    pub(super) async fn reset(&self, client: &Client, one: LimitRequest, deadline: Duration) {
        let op = self.history.begin(self.index, Call::Reset(one.clone()), None, self.now());
        let force = deadline.as_millis().is_multiple_of(2);
        let outcome = match client.reset(one.policy, &one.key).force(force).deadline(deadline).await {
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
                _ => _ = self.check(client, &charges, vec![one.clone()], None, (deadline, Duration::MAX)).await,
            }
            tokio::time::sleep(Duration::from_millis(random.random_range(0..300))).await;
        }
    }

    /// Checks a hot key that other clients also check. Never refunds.
    async fn check_hot_key(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT_KEYS));
        let tag = self.tag(random, &key);
        let (policy, cost, deadline) = match self.workload {
            Workload::Sparse => (LOCAL_SHARE, 3, random.random_range(1_000..4_000)),
            _ => (FAIL_OPEN, 1, random.random_range(60..250)),
        };
        let one = LimitRequest { policy, key, cost, limit: None, extras: Default::default() };
        self.check(client, charges, vec![one], Some(tag), (Duration::from_millis(deadline), Duration::MAX)).await;
    }

    /// Checks only a tag. That needs a log entry, shows a second charge, and leaves no key whose expiry costs ticks.
    async fn check_tag(&self, client: &Client, random: &mut SmallRng) {
        let route = Self::random_limit(random).key;
        let tag = self.tag(random, &route);
        self.check(client, &Mutex::default(), Vec::new(), Some(tag), (self.client_deadline(), Duration::MAX)).await;
    }

    async fn peek_at_hot_key(&self, client: &Client, random: &mut SmallRng) {
        let key = format!("{{hot{}}}", random.random_range(0..HOT_KEYS));
        let one = LimitRequest {
            policy: FAIL_OPEN,
            key,
            cost: random.random_range(1..14),
            limit: None,
            extras: Default::default(),
        };
        self.peek(client, one, Duration::from_millis(random.random_range(60..1_500))).await;
    }

    /// Checks one of many keys under one or two policies, and sometimes refunds that a little later. The key may have
    /// been evicted by then. Some calls reserve nothing instead, so that their overrun needs memory for a new key.
    async fn check_many_keys(&self, client: &Client, random: &mut SmallRng) {
        let enforced = &POLICIES[..POLICIES.len() - 1];
        let (key, count) = (format!("{{c{}}}", random.random_range(0..MANY_KEYS)), random.random_range(1..3));
        let cost = random.random_range(1..4);
        if random.random_range(0..20) == 0 {
            let first = LimitRequest { key, cost: 0, ..Self::random_limit(random) };
            return self.reserve(client, Self::reservable_limits(first, random), random, Duration::from_secs(2)).await;
        }
        let limits = enforced
            .sample(random, count)
            .map(|policy| LimitRequest { policy, key: key.clone(), cost, limit: None, extras: Default::default() })
            .collect();
        let (charges, deadline) = (Mutex::default(), Duration::from_millis(random.random_range(300..4_000)));
        self.check(client, &charges, limits, None, (deadline, Duration::MAX)).await;
        if random.random_range(0..4) == 0 {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..1_000))).await;
            self.refund(client, &charges, random, deadline).await;
        }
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
        let one = LimitRequest {
            policy: FAIL_OPEN,
            key,
            cost: random.random_range(1..9),
            limit: None,
            extras: Default::default(),
        };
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
            vec![LimitRequest {
                policy: TAGS,
                key: self.tag(random, &route),
                cost: 1,
                limit: None,
                extras: Default::default(),
            }]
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

    pub(super) async fn reserve(
        &self,
        client: &Client,
        limits: Vec<LimitRequest>,
        random: &mut SmallRng,
        deadline: Duration,
    ) {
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
        let is_fixed = |policy: &str| limits.iter().any(|one| one.policy == policy && one.extras.is_fixed);
        if limits.iter().all(|one| one.extras.is_fixed) {
            let receipts = results.iter().filter(|limit| limit.charged).map(|limit| limit.receipt).collect();
            let op = self.history.begin(self.index, Call::Refund(limits, receipts), None, self.now());
            let outcome = reserved.refund().await.map_or_else(|error| Outcome::from(&error), Outcome::Corrected);
            return self.history.end(op, outcome, self.now());
        }
        // The client sends a settlement only for the limits that were charged, and are not fixed.
        let settled = || results.iter().zip(&actual).filter(|(limit, _)| limit.charged && !is_fixed(&limit.policy));
        let sent = settled().map(|(_, units)| *units).collect();
        let mut charged = Vec::new();
        for (limit, _) in settled() {
            if !charged.contains(&limit.receipt) {
                charged.push(limit.receipt);
            }
        }
        let call = Call::Settle(limits, sent, charged);
        let op = self.history.begin(self.index, call, None, self.now());
        let outcome = match reserved.settle_with(Amounts::list(&actual)).await {
            Ok(changed) => Outcome::Corrected(changed),
            Err(error) => Outcome::from(&error),
        };
        self.history.end(op, outcome, self.now());
    }
}
