//! Many clients with default settings, each of which checks at a low rate, as the workers of a service do.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::Client;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep_until};

/// The policy that the clients check.
pub(super) const POLICY: &str = "requests";
/// The clients' deadline. A check that is decided later than this after it was due is late.
const DEADLINE: Duration = Duration::from_millis(50);

/// The time at which each finished check was due, and whether it was timely.
type Checks = Vec<(Instant, bool)>;

/// Running clients. They have a thread of their own, so that their work delays no measurement.
pub(super) struct Fleet {
    runtime: Option<Runtime>,
    checks: Arc<Mutex<Checks>>,
}

impl Fleet {
    /// Starts `clients` within one `interval`, at which each then checks.
    pub(super) fn start(addresses: &[String], clients: u32, interval: Duration) -> Result<Fleet, String> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let (checks, start) = (Arc::<Mutex<Checks>>::default(), Instant::now());
        for number in 0..clients {
            let first = start + interval * number / clients;
            runtime.spawn(run_client(addresses.to_vec(), number, first, interval, Arc::clone(&checks)));
        }
        Ok(Fleet { runtime: Some(runtime), checks })
    }

    /// Returns the number of checks that were due in the `span` after `from`, and how many of them were late.
    pub(super) fn late(&self, from: Instant, span: Duration) -> (usize, usize) {
        let checks = locked(&self.checks);
        let chosen = || checks.iter().filter(|(due, _)| (from..from + span).contains(due));
        (chosen().count(), chosen().filter(|(_, is_timely)| !is_timely).count())
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn locked(checks: &Mutex<Checks>) -> MutexGuard<'_, Checks> {
    checks.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn run_client(endpoints: Vec<String>, number: u32, first: Instant, every: Duration, checks: Arc<Mutex<Checks>>) {
    sleep_until(first).await;
    let client = loop {
        if let Ok(client) = Client::builder().endpoints(endpoints.clone()).deadline(DEADLINE).connect().await {
            break client;
        }
    };
    for count in 0.. {
        let due = first + every * count;
        sleep_until(due).await;
        // A check that is late already is not sent, because its caller has given up.
        let is_decided = due.elapsed() < DEADLINE
            && client.check(POLICY, format!("{number}:{}", count % 100)).await.is_ok_and(|it| !it.degraded);
        locked(&checks).push((due, is_decided && due.elapsed() <= DEADLINE));
    }
}
