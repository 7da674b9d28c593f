//! Callers that check the [filled](crate::fill) keys at a fixed rate, and record every check.
//!
//! Latency counts from each check's scheduled time, so a stall counts against every check that it delays. Times are in
//! microseconds since the callers started.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_client::Client;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::fill::{policy_of, text};

/// Deadline of each check. It is long, so that a stall shows as latency.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// Number of callers, each with its own schedule.
const CALLERS: u64 = 500;
/// Initial capacity of the record of checks. Growing it stalls the callers, which would count as latency.
const PREALLOCATED_CHECKS: usize = 1 << 22;

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Granted,
    Denied,
    /// The check got no decision. It may have been charged.
    Failed,
}

/// A finished check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Check {
    pub(crate) due_us: u64,
    pub(crate) took_us: u32,
    /// The number of the key.
    pub(crate) key: u64,
    pub(crate) outcome: Outcome,
}

impl Check {
    pub(crate) fn ended_us(&self) -> u64 {
        self.due_us + u64::from(self.took_us)
    }
}

/// The figures of some checks. The latencies include failed checks, and are NaN if there are no checks.
pub(crate) struct Summary {
    pub(crate) checks: usize,
    pub(crate) failed: usize,
    pub(crate) p99_ms: f64,
    pub(crate) slowest_ms: f64,
}

/// The state that the callers share.
struct Shared {
    began: Instant,
    checks: RefCell<Vec<Check>>,
    failed: Cell<u64>,
    stopped: Cell<bool>,
}

/// A set of running callers.
pub(crate) struct Paced {
    shared: Rc<Shared>,
    callers: Vec<JoinHandle<()>>,
}

impl Paced {
    /// Spawns callers on the current `LocalSet`, which together send `rate` checks per second of the first `keys` keys.
    pub(crate) fn start(client: &Client, keys: u64, rate: u64) -> Paced {
        let shared = Rc::new(Shared {
            checks: RefCell::new(Vec::with_capacity(PREALLOCATED_CHECKS)),
            began: Instant::now(),
            failed: Cell::new(0),
            stopped: Cell::new(false),
        });
        let every = Duration::from_nanos(1_000_000_000 * CALLERS / rate);
        let spawn = |caller| tokio::task::spawn_local(call(Rc::clone(&shared), client.clone(), every, caller, keys));
        let callers = (0..CALLERS).map(spawn).collect();
        Paced { shared, callers }
    }

    /// Returns the time at which the callers started.
    pub(crate) fn began(&self) -> Instant {
        self.shared.began
    }

    /// Returns the recorded checks. The result must not be held across an `await`.
    pub(crate) fn checks(&self) -> Ref<'_, Vec<Check>> {
        self.shared.checks.borrow()
    }

    /// Summarizes the recorded checks for which `is_chosen` returns true.
    pub(crate) fn summary(&self, is_chosen: impl Fn(&Check) -> bool) -> Summary {
        let checks = self.checks();
        let (mut took, mut failed) = (Vec::new(), 0);
        for check in checks.iter().filter(|check| is_chosen(check)) {
            took.push(check.took_us);
            failed += usize::from(check.outcome == Outcome::Failed);
        }
        took.sort_unstable();
        let ms = |took: Option<&u32>| took.map_or(f64::NAN, |took| f64::from(*took) / 1e3);
        Summary { checks: took.len(), failed, p99_ms: ms(took.get(took.len() * 99 / 100)), slowest_ms: ms(took.last()) }
    }

    /// Forgets the recorded checks.
    pub(crate) fn clear(&self) {
        self.shared.checks.borrow_mut().clear();
    }

    /// Returns the number of failed checks since the start, including forgotten ones.
    pub(crate) fn failed(&self) -> u64 {
        self.shared.failed.get()
    }

    /// Stops the callers, and waits for their last checks.
    pub(crate) async fn stop(&mut self) -> Result<(), String> {
        self.shared.stopped.set(true);
        for caller in self.callers.drain(..) {
            caller.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

async fn call(shared: Rc<Shared>, client: Client, every: Duration, caller: u64, keys: u64) {
    let (mut due, mut key) = (shared.began + every.mul_f64(caller as f64 / CALLERS as f64), caller);
    while !shared.stopped.get() {
        sleep_until(due).await;
        key = (key + 7919 * CALLERS) % keys;
        let outcome = match client.check(policy_of(key), text(key)).await {
            Ok(decision) if decision.allowed => Outcome::Granted,
            Ok(_) => Outcome::Denied,
            Err(_) => Outcome::Failed,
        };
        shared.failed.set(shared.failed.get() + u64::from(outcome == Outcome::Failed));
        let due_us = due.saturating_duration_since(shared.began).as_micros() as u64;
        let took_us = u32::try_from(due.elapsed().as_micros()).unwrap_or(u32::MAX);
        shared.checks.borrow_mut().push(Check { due_us, took_us, key, outcome });
        due += every;
    }
}

/// Returns the microseconds that have passed since `since`.
pub(crate) fn micros(since: Instant) -> u64 {
    since.elapsed().as_micros() as u64
}
