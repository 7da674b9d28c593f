//! A background load of checks: either open-loop at a fixed rate, or closed-loop with a few callers.
//!
//! Each key has a lifetime limit of [`LIMIT`] and is checked slightly more often than that, a few keys at a time. So
//! nearly every check is a charge that goes through the log, and at the end every key can be verified against its
//! limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::{Client, ErrorKind, Fallback};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::load::batch;
use crate::load::ledger::LogPosition;
use crate::wait::until;

/// Number of checks that the policy grants per key.
pub const LIMIT: u64 = 25;
/// Name of the policy that the load checks.
pub const POLICY: &str = "yearly";
/// Number of checks sent for each key.
const CHECKS_PER_KEY: u64 = LIMIT + 2;
/// Number of keys that are checked round-robin before the load moves on to new keys.
const ACTIVE_KEYS: u64 = 64;
/// Interval at which the open-loop driver sends the checks that are due.
const TICK: Duration = Duration::from_millis(1);
/// Pause of a closed-loop caller after each check.
const PAUSE: Duration = Duration::from_millis(10);
/// If the driver itself stalls for longer than this, it skips the checks that were due instead of bursting.
const MAX_STALL: Duration = Duration::from_millis(20);

/// The result of one check.
#[derive(Clone, Copy, Debug)]
pub enum CheckResult {
    /// Granted, and charged at this log position.
    Granted(LogPosition),
    /// Denied by the limit.
    Denied,
    /// Failed with an error, such as a timeout or a rejection.
    Failed(ErrorKind, MayCharge),
}

/// True if a failed check may still have been charged.
pub type MayCharge = bool;

/// One completed check.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// Index of the key; see [`key_name`].
    pub key: u32,
    /// Time at which the check was sent.
    pub asked: Instant,
    /// Latency of the check.
    pub took: Duration,
    /// Result of the check.
    pub said: CheckResult,
}

/// A running load.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    driver: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    /// Checks per second. Zero tells the load to stop.
    rate: AtomicU32,
    checks: Mutex<Vec<Check>>,
}

impl Shared {
    fn checks(&self) -> MutexGuard<'_, Vec<Check>> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Load {
    /// Starts an open-loop load of `rate` checks per second.
    pub fn start(client: &Client, rate: u32) -> Load {
        let shared = Arc::new(Shared { rate: AtomicU32::new(rate), checks: Mutex::default() });
        Load { driver: tokio::spawn(drive(client.clone(), Arc::clone(&shared))), shared }
    }

    /// Starts a closed-loop load: each of `callers` tasks waits for its decision, so a slow machine is not overloaded.
    pub fn closed_loop(client: &Client, callers: usize) -> Load {
        let shared = Arc::new(Shared { rate: AtomicU32::new(1), checks: Mutex::default() });
        let next = Arc::new(AtomicU64::new(0));
        let callers: JoinSet<()> =
            (0..callers).map(|_| call(client.clone(), Arc::clone(&next), Arc::clone(&shared))).collect();
        Load { driver: tokio::spawn(async { drop(callers.join_all().await) }), shared }
    }

    /// Returns the checks per second of an open-loop load.
    pub fn rate(&self) -> u32 {
        self.shared.rate.load(Ordering::Relaxed)
    }

    /// Changes the checks per second of an open-loop load.
    pub fn pace(&self, rate: u32) {
        self.shared.rate.store(rate.max(1), Ordering::Relaxed);
    }

    /// Waits until `more` further checks have completed, successfully or not.
    pub async fn answers(&self, more: usize) {
        let enough = self.shared.checks().len() + more;
        until("checks are answered", || async { (self.shared.checks().len() >= enough).then_some(()) }).await;
    }

    /// Stops the load, waits for the checks in flight, and returns all completed checks.
    ///
    /// # Panics
    ///
    /// Panics if a check task panicked.
    pub async fn end(self) -> Vec<Check> {
        self.shared.rate.store(0, Ordering::Relaxed);
        self.driver.await.expect("no check panics");
        std::mem::take(&mut *self.shared.checks())
    }
}

/// Returns the text of the key with index `key`.
pub fn key_name(key: u32) -> String {
    format!("key-{key}")
}

/// Returns the key index for the check with sequence number `number`.
fn key(number: u64) -> u32 {
    (number / (ACTIVE_KEYS * CHECKS_PER_KEY) * ACTIVE_KEYS + number % ACTIVE_KEYS) as u32
}

async fn call(client: Client, next: Arc<AtomicU64>, shared: Arc<Shared>) {
    while shared.rate.load(Ordering::Relaxed) > 0 {
        ask(client.clone(), key(next.fetch_add(1, Ordering::Relaxed)), Arc::clone(&shared)).await;
        sleep(PAUSE).await;
    }
}

async fn drive(client: Client, shared: Arc<Shared>) {
    let (mut number, mut due, mut looked, mut in_flight) = (0_u64, 0.0, Instant::now(), JoinSet::new());
    loop {
        let rate = shared.rate.load(Ordering::Relaxed);
        if rate == 0 {
            break;
        }
        let now = Instant::now();
        due += (now - looked).min(MAX_STALL).as_secs_f64() * f64::from(rate);
        looked = now;
        while due >= 1.0 {
            due -= 1.0;
            in_flight.spawn(ask(client.clone(), key(number), Arc::clone(&shared)));
            number += 1;
        }
        while let Some(ended) = in_flight.try_join_next() {
            ended.expect("no check panics");
        }
        sleep(TICK).await;
    }
    while let Some(ended) = in_flight.join_next().await {
        ended.expect("no check panics");
    }
}

async fn ask(client: Client, key: u32, shared: Arc<Shared>) {
    let asked = Instant::now();
    let said = match client.check(POLICY, key_name(key)).on_unavailable(Fallback::FailClosed).await {
        Ok(decision) if decision.allowed => {
            let receipt = decision.receipt;
            CheckResult::Granted((receipt.shard.0, receipt.term.0, receipt.index.0, receipt.place))
        }
        Ok(_) => CheckResult::Denied,
        Err(error) => CheckResult::Failed(error.kind(), error.may_have_charged()),
    };
    let took = asked.elapsed();
    shared.checks().push(Check { key, asked, took, said });
}

/// Verifies that every key was granted exactly its limit. Checks each key until it is denied, and allows for failed
/// checks that may have been charged.
///
/// # Errors
///
/// Returns a description of the first key that was granted too often or too rarely.
///
/// # Panics
///
/// Panics if a check fails; the cluster is expected to be healthy.
pub async fn verify_limits(client: &Client, checks: &[Check]) -> Result<(), String> {
    let (mut granted, mut unknown) = (BTreeMap::<String, u64>::new(), BTreeMap::<String, u64>::new());
    for check in checks {
        let key = key_name(check.key);
        *unknown.entry(key.clone()).or_default() += u64::from(matches!(check.said, CheckResult::Failed(_, true)));
        *granted.entry(key).or_default() += u64::from(matches!(check.said, CheckResult::Granted(_)));
    }
    let mut left: Vec<String> = granted.keys().cloned().collect();
    while !left.is_empty() {
        let result = batch::ask(client, POLICY, &left, 1, 256).await;
        assert!(result.failed.is_empty(), "a check failed on a healthy cluster: {:?}", result.failed.first());
        for (key, more) in &result.granted {
            *granted.entry(key.clone()).or_default() += more;
        }
        left = result.granted.into_keys().collect();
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

#[cfg(test)]
mod tests {
    use quorate_client::testing::FakeCluster;

    use super::*;
    use crate::harness::operator::yearly;

    /// A load that keeps sending to a slow cluster would make the process tests depend on the machine's speed.
    #[tokio::test]
    async fn closed_loop_caller_has_one_check_in_flight() {
        let cluster = FakeCluster::from_toml(&yearly(POLICY, LIMIT)).expect("the policy is valid");
        let client = cluster.connect().await.expect("the fake cluster is reachable");
        let load = Load::closed_loop(&client, 1);
        load.answers(2).await;
        cluster.set_unavailable(true);
        load.answers(3).await;
        let checks = load.end().await;
        assert!(checks.iter().any(|check| matches!(check.said, CheckResult::Failed(..))));
        assert!(checks.windows(2).all(|pair| pair[0].asked + pair[0].took <= pair[1].asked), "{checks:?}");
    }
}
