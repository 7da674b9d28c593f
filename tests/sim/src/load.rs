//! Clients that ask, each for itself, until they are told to stop.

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

/// The policy that tells calls from each other.
pub const TAGS: &str = "tags";
/// The policy that mostly watches: it is enforced now and then.
pub const SHADOW: &str = "shadow";
/// The policy that lets everybody through where the cluster cannot be asked.
pub const OPEN: &str = "window";
/// The policy of which each client has a share then.
pub const SHARED: &str = "bucket";
/// The policy that gives places in a queue.
pub const LEAKY: &str = "leaky";
/// The policies that keys are asked about, one for each algorithm and one that mostly watches.
const POLICIES: [&str; 6] = [OPEN, "log", "counter", SHARED, LEAKY, SHADOW];
/// How much [`SHARED`] holds by turns, and what comes back in how many seconds. It never comes to hold less at the same pace: by the law, a
/// refund of what was charged before can then fill it once more, which would look as if a client had granted more than its share.
const BUCKETS: [(u64, (u64, i64)); 4] = [(8, (4, 1)), (14, (4, 1)), (20, (4, 1)), (5, (9, 2))];
/// The policy that comes and goes. It is asked alone: what is refused for want of it is asked anew, and stands in the log twice.
const GUEST: &str = "guest";
/// Keys under each of them that all clients ask about.
const KEYS: usize = 16;
/// Keys that a client floods, which the others ask about and reset too.
const HOT: usize = 4;
/// Keys that are asked about where there is not room for all.
const CROWD: usize = 80;
/// Calls that one client has under way at most.
const UNDER_WAY: usize = 24;
/// How keys begin that are asked about once all is healed, when everybody has to be served.
pub const LAST: &str = "last ";
/// How many of them each client asks about that has lived through the faults: as a rule some of every shard.
const LAST_KEYS: usize = 8;
/// How long it may take until it is served again.
const LAST_PATIENCE: Duration = Duration::from_secs(20);

/// A charge, and what was asked for it.
type Kept = (Charge, Vec<Asked>);

fn second(seconds: i64) -> Span {
    Span(seconds * 1_000_000)
}

fn rate((units, seconds): (u64, i64)) -> Rate {
    Rate { units, period: second(seconds) }
}

/// A client's share of [`SHARED`], which is a half, when it holds so much; none where it never does.
pub fn share(capacity: u64) -> Option<Algorithm> {
    let (_, (units, seconds)) = *BUCKETS.iter().find(|(whole, _)| whole / 2 == capacity)?;
    Some(Algorithm::TokenBucket { capacity, refill: rate((units, 2 * seconds)) })
}

/// The policies of a world after so many changes. Each is one policy's turn: it has other numbers from then on, or another mode, or has come
/// or gone.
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
    // The others refuse new keys where a table is full.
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

/// Whether these are the policies after some number of changes, whatever their ids.
pub fn is_applied(set: &PolicySet) -> bool {
    let has = |asked: &Policy| set.policies.iter().any(|policy| *policy == Policy { id: policy.id, ..asked.clone() });
    // Each goes round in two, three or four turns.
    (0..12 * (POLICIES.len() + 1)).map(policies).any(|all| all.len() == set.policies.len() && all.iter().all(has))
}

/// What an operator asks to have them in force, and no others.
pub fn apply_policies(changes: usize) -> v1::PolicyApplyRequest {
    let policies = policies(changes).iter().map(policy_to_wire).collect();
    v1::PolicyApplyRequest { policies, prune: true, ..v1::PolicyApplyRequest::default() }
}

/// Limits as the client takes them.
fn named(asked: &[Asked]) -> impl Iterator<Item = Limit<'_>> {
    asked.iter().map(|one| limit(one.policy, one.key.as_str()).cost(one.cost))
}

/// One client of the load.
#[derive(Clone)]
pub struct Load {
    /// Its number.
    pub number: usize,
    /// Whether it does nothing but ask what is denied.
    pub floods: bool,
    /// What all the others are like.
    pub mood: Mood,
    /// The machines that nodes run on.
    pub nodes: usize,
    /// Its way to them.
    pub wire: SimWire,
    /// Where it is counted what went wrong.
    pub fired: Fired,
    /// Where everything is written down.
    pub history: History,
    /// Stops it.
    pub stop: Arc<AtomicBool>,
    /// The world's time when its machine was started, and the machine's then.
    pub began: (i64, Instant),
}

impl Load {
    fn now(&self) -> i64 {
        self.began.0 + self.began.1.elapsed().as_micros() as i64
    }

    /// A client of the cluster. Whatever strikes, some node can be reached within a minute: where none was, that is written down as a last
    /// question that nobody answered.
    pub async fn connect(&self, seed: u64) -> Option<Client> {
        let endpoints = (0..self.nodes).map(address as fn(Machine) -> String);
        // Some of the calls have less time than this, and some more: those with less are refused by an open breaker.
        let builder = Client::builder().endpoints(endpoints).deadline(Duration::from_secs(1));
        let builder = builder.connect_timeout(Duration::from_secs(60));
        // Who floods asks the nodes themselves, as many clients would together.
        let builder =
            if self.floods || self.mood != Mood::Busy { builder.remember_denials(Duration::ZERO) } else { builder };
        let connected = builder.connect_over(Arc::new(self.wire.clone()), seed).await;
        if let Err(error) = &connected {
            let op = self.history.begin(self.number, Call::Peek(self.last(0)), None, self.now());
            self.history.end(op, Outcome::from(error), self.now());
        }
        connected.ok()
    }

    /// Asks until it is stopped, a while with each client that it makes. One goes in peace, so that what it leaves is still looked
    /// after, the next dies on the spot. The last one has to be served when all is over.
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

    /// Asks for as long as the client lives, or until it is stopped; which of the two it was.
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

    /// What it asks when all is over.
    fn last(&self, nth: usize) -> Asked {
        Asked { policy: TAGS, key: format!("{LAST}{nth} of {}", self.number), cost: 1 }
    }

    /// Looks at some keys, at each again until it is told. It is in more of a hurry than the client is by itself, which refuses that for
    /// as long as it takes a shard to be away.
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

    /// Limits whose keys differ, so that most fall to several shards.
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
                // Every fourth caller goes away, at any step of it.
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

    /// Gives any of these charges back.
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

    /// Stays with one key, so that charges, resets and refunds meet before time has made it new.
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

    /// One limit or two, of one key.
    fn reservable(first: Asked, random: &mut SmallRng) -> Vec<Asked> {
        let other = Asked { key: first.key.clone(), ..Self::limit(random) };
        let count = random.random_range(1..3);
        let mut limits: Vec<Asked> = Vec::new();
        for one in [first, other].into_iter().take(count) {
            // A leaky bucket cannot be reserved.
            let policy = if one.policy == LEAKY { SHARED } else { one.policy };
            if limits.iter().all(|limit| limit.policy != policy) {
                limits.push(Asked { policy, ..one });
            }
        }
        limits
    }

    /// Asks for a key that others ask for as well, and gives nothing back.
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

    /// Asks for one of many keys, under one policy or two, and gives nothing back: who is refunded a charge whose key was thrown out
    /// meanwhile may be given what others were charged since.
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

    /// Keeps a charge, to give it back later, perhaps.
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

    /// The caller goes away before the answer.
    fn leave(&self, op: usize) {
        self.fired.count(Fault::CallerGone);
        self.history.end(op, Outcome::Abandoned, self.now());
    }

    /// Asks one limit again and again, whatever it says; as often as not together with the one that mostly watches.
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

    /// Asks for more than a key has left, as long as it is denied.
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

    /// Waits for a turn, or goes away before it comes.
    async fn acquire(&self, client: &Client, charges: &Mutex<Vec<Kept>>, random: &mut SmallRng, deadline: Duration) {
        let policy = [LEAKY, LEAKY, SHARED][random.random_range(0..3)];
        let one = Asked { policy, ..Self::limit(random) };
        let op = self.history.begin(self.number, Call::Acquire(one.clone()), None, self.now());
        let patience = Duration::from_millis(random.random_range(0..2_500));
        let turn = client.acquire(one.policy, &one.key).cost(one.cost).deadline(deadline).into_future();
        match tokio::time::timeout(patience, turn).await {
            // What it was told is about the deadline, and not about the key.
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

    /// Asks many checks at once. One of a single key under [`TAGS`] bears that as its tag.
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
        // What was not charged cannot be settled, and is sent to nobody.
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
    fn who_never_finds_the_cluster_is_missed() {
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
    fn no_two_buckets_have_shares_that_hold_as_much() {
        let first = |capacity: u64| BUCKETS.iter().position(|(other, _)| other / 2 == capacity / 2);
        assert_eq!(BUCKETS.map(|(capacity, _)| first(capacity)), [0, 1, 2, 3].map(Some));
    }

    #[test]
    fn no_bucket_is_lowered_that_old_refunds_can_fill() {
        let mut turns = BUCKETS.iter().zip(BUCKETS.iter().cycle().skip(1));
        assert!(turns.all(|((before, pace), (after, then))| after >= before || pace != then));
    }
}
