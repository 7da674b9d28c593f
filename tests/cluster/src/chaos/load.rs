//! Checks that are asked at a steady pace, whatever becomes of their answers; or by a few callers, who wait for them.
//!
//! At a pace, a check is asked when it is due, not when another was answered. Each key is granted [`LIMIT`] times for good and asked
//! a little more often, some keys at a time; so nearly every check is a charge that has to go through the log, and at the end every
//! key can be held against its limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::{Client, ErrorKind, Fallback};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::ledger::Place;
use crate::{load, until};

/// What each key is granted.
pub const LIMIT: u64 = 25;
/// The policy that says so.
pub const POLICY: &str = "yearly";
/// How often each key is asked.
const ASKED: u64 = LIMIT + 2;
/// Keys that are asked by turns.
const TURNS: u64 = 64;
/// How often it is looked whether a check is due.
const TICK: Duration = Duration::from_millis(1);
/// How long a caller who waits for answers pauses after each.
const PAUSE: Duration = Duration::from_millis(10);
/// What was due while this program itself was held up for longer is not made up for.
const HELD_UP: Duration = Duration::from_millis(20);

/// What a check came to.
#[derive(Clone, Copy, Debug)]
pub enum Said {
    /// It was granted, and charged there.
    Granted(Place),
    /// It was denied.
    Denied,
    /// It was given up, or refused.
    Failed(ErrorKind, MayCharge),
}

/// Whether something may have been charged all the same.
pub type MayCharge = bool;

/// A check and its answer.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// Which key it was about.
    pub key: u32,
    /// When it was asked.
    pub asked: Instant,
    /// How long it took.
    pub took: Duration,
    /// What came of it.
    pub said: Said,
}

/// Checks under way.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    driver: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    /// Checks a second; none once it is over.
    rate: AtomicU32,
    checks: Mutex<Vec<Check>>,
}

impl Shared {
    fn checks(&self) -> MutexGuard<'_, Vec<Check>> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Load {
    /// Begins to ask so many checks a second.
    pub fn begin(client: &Client, rate: u32) -> Load {
        let shared = Arc::new(Shared { rate: AtomicU32::new(rate), checks: Mutex::default() });
        Load { driver: tokio::spawn(drive(client.clone(), Arc::clone(&shared))), shared }
    }

    /// Begins to ask as so many callers do who wait for each answer: no more than a slow machine can do.
    pub fn of_callers(client: &Client, callers: usize) -> Load {
        let shared = Arc::new(Shared { rate: AtomicU32::new(1), checks: Mutex::default() });
        let next = Arc::new(AtomicU64::new(0));
        let callers: JoinSet<()> =
            (0..callers).map(|_| call(client.clone(), Arc::clone(&next), Arc::clone(&shared))).collect();
        Load { driver: tokio::spawn(async { drop(callers.join_all().await) }), shared }
    }

    /// Checks a second, where they are asked at a pace.
    pub fn rate(&self) -> u32 {
        self.shared.rate.load(Ordering::Relaxed)
    }

    /// Asks so many from now on.
    pub fn pace(&self, rate: u32) {
        self.shared.rate.store(rate.max(1), Ordering::Relaxed);
    }

    /// Waits until so many more checks are answered or given up.
    pub async fn answers(&self, more: usize) {
        let enough = self.shared.checks().len() + more;
        until("checks are answered", || async { (self.shared.checks().len() >= enough).then_some(()) }).await;
    }

    /// Asks nothing more, waits for what is under way, and returns all of it.
    ///
    /// # Panics
    ///
    /// When a check has.
    pub async fn end(self) -> Vec<Check> {
        self.shared.rate.store(0, Ordering::Relaxed);
        self.driver.await.expect("no check panics");
        std::mem::take(&mut *self.shared.checks())
    }
}

/// The text of a key.
pub fn text(key: u32) -> String {
    format!("key-{key}")
}

/// The key that a check is about.
fn key(number: u64) -> u32 {
    (number / (TURNS * ASKED) * TURNS + number % TURNS) as u32
}

async fn call(client: Client, next: Arc<AtomicU64>, shared: Arc<Shared>) {
    while shared.rate.load(Ordering::Relaxed) > 0 {
        ask(client.clone(), key(next.fetch_add(1, Ordering::Relaxed)), Arc::clone(&shared)).await;
        sleep(PAUSE).await;
    }
}

async fn drive(client: Client, shared: Arc<Shared>) {
    let (mut number, mut due, mut looked, mut under_way) = (0_u64, 0.0, Instant::now(), JoinSet::new());
    loop {
        let rate = shared.rate.load(Ordering::Relaxed);
        if rate == 0 {
            break;
        }
        let now = Instant::now();
        due += (now - looked).min(HELD_UP).as_secs_f64() * f64::from(rate);
        looked = now;
        while due >= 1.0 {
            due -= 1.0;
            under_way.spawn(ask(client.clone(), key(number), Arc::clone(&shared)));
            number += 1;
        }
        while let Some(ended) = under_way.try_join_next() {
            ended.expect("no check panics");
        }
        sleep(TICK).await;
    }
    while let Some(ended) = under_way.join_next().await {
        ended.expect("no check panics");
    }
}

async fn ask(client: Client, key: u32, shared: Arc<Shared>) {
    let asked = Instant::now();
    let said = match client.check(POLICY, text(key)).on_unavailable(Fallback::FailClosed).await {
        Ok(decision) if decision.allowed => {
            let receipt = decision.receipt;
            Said::Granted((receipt.shard.0, receipt.term.0, receipt.index.0, receipt.place))
        }
        Ok(_) => Said::Denied,
        Err(error) => Said::Failed(error.kind(), error.may_have_charged()),
    };
    let took = asked.elapsed();
    shared.checks().push(Check { key, asked, took, said });
}

/// Every key was granted its limit exactly, but for what may have been charged by checks that had no answer: asks each until it is
/// denied.
///
/// # Errors
///
/// Which was not.
///
/// # Panics
///
/// When the cluster does not answer, although it is well.
pub async fn exact(client: &Client, checks: &[Check]) -> Result<(), String> {
    let (mut granted, mut unknown) = (BTreeMap::<String, u64>::new(), BTreeMap::<String, u64>::new());
    for check in checks {
        let key = text(check.key);
        *unknown.entry(key.clone()).or_default() += u64::from(matches!(check.said, Said::Failed(_, true)));
        *granted.entry(key).or_default() += u64::from(matches!(check.said, Said::Granted(_)));
    }
    let mut left: Vec<String> = granted.keys().cloned().collect();
    while !left.is_empty() {
        let told = load::ask(client, POLICY, &left, 1, 256).await;
        assert!(told.failed.is_empty(), "a well cluster answers: {:?}", told.failed.first());
        for (key, more) in &told.granted {
            *granted.entry(key.clone()).or_default() += more;
        }
        left = told.granted.into_keys().collect();
    }
    for (key, granted) in granted {
        let unknown = unknown[&key];
        if granted > LIMIT {
            return Err(format!("{key} was granted {granted} times, over its limit or after a charge was forgotten"));
        }
        if granted + unknown < LIMIT {
            return Err(format!("{key} was granted {granted} times and {unknown} answers were lost: charged twice"));
        }
    }
    Ok(())
}
