//! Fills a cluster's only shard with the records of request IDs, and verifies that a sample of them replays.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use quorate_client::admin::{Admin, MemoryBudget};
use quorate_client::{Client, Decision, RequestId};
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use crate::fill::{policy_of, text};
use crate::quorate::client_error;

/// Number of keys that the checks use. It is a prime, so that the sample has keys of all policies.
pub(super) const KEYS: u64 = 30_011;
/// Number of concurrent checks, which is enough to fill a client's frames.
const CALLERS: usize = 3072;
/// Time for which the records are kept.
const TTL: Duration = Duration::from_secs(6 * 3600);
/// One of this many IDs is sampled.
const IDS_PER_SAMPLE: u64 = 4096;
/// Number of concurrent repeats, each of which is a unary call.
const REPEATS_IN_FLIGHT: usize = 64;
/// A share with less free space than this counts as full.
const FULL_MARGIN_BYTES: u64 = 4096;
/// Interval between reports of the fill's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// The number of an ID, and the remaining units in its first answer.
pub(super) type Sample = (u64, u64);

/// The state that the callers share.
#[derive(Default)]
struct Shared {
    next: Cell<u64>,
    granted: Cell<u64>,
    stopped: Cell<bool>,
    samples: RefCell<Vec<Sample>>,
    last_problem: Cell<Option<String>>,
}

/// Sends checks with new IDs until the shard holds `target` bytes of them, or for `timeout`.
pub(super) async fn fill(
    admin: &Admin,
    client: &Client,
    target: u64,
    timeout: Duration,
) -> Result<Vec<Sample>, String> {
    let shared = Rc::new(Shared::default());
    let callers: Vec<_> =
        (0..CALLERS).map(|_| tokio::task::spawn_local(call(Rc::clone(&shared), client.clone()))).collect();
    let began = Instant::now();
    let mut reported = began;
    let mut held = 0;
    while !shared.stopped.get() {
        sleep(POLL_INTERVAL).await;
        held = held_bytes(admin).await.unwrap_or(held);
        shared.stopped.set(held + FULL_MARGIN_BYTES >= target || began.elapsed() >= timeout);
        if shared.stopped.get() || reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            let problem = shared.last_problem.take().map(|problem| format!("; last refusal: {problem}"));
            println!(
                "fill: {} records, {} of {} MiB after {} s{}",
                shared.granted.get(),
                held >> 20,
                target >> 20,
                began.elapsed().as_secs(),
                problem.unwrap_or_default()
            );
        }
    }
    if held + FULL_MARGIN_BYTES < target {
        println!("THE SHARD IS NOT FULL: the fill reached --phase-timeout");
    }
    for caller in callers {
        caller.await.map_err(|error| error.to_string())?;
    }
    Ok(shared.samples.take())
}

async fn held_bytes(admin: &Admin) -> Option<u64> {
    let status = admin.status().await.ok()?;
    let budgets = status.shards.first()?.replicas.iter().flat_map(|replica| &replica.budgets);
    budgets.filter(|status| status.budget == MemoryBudget::IdempotencyKeys).map(|status| status.held).max()
}

async fn call(shared: Rc<Shared>, client: Client) {
    while !shared.stopped.get() {
        let number = shared.next.replace(shared.next.get() + 1);
        match check(&client, number, false).await {
            Ok(decision) if decision.allowed => {
                shared.granted.set(shared.granted.get() + 1);
                if number.is_multiple_of(IDS_PER_SAMPLE) {
                    shared.samples.borrow_mut().push((number, decision.remaining));
                }
            }
            // The budget grows in steps, so a refusal need not be final.
            refused => {
                shared.last_problem.set(Some(refused.err().unwrap_or_else(|| "a denial".to_owned())));
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

async fn check(client: &Client, number: u64, is_retry: bool) -> Result<Decision, String> {
    let id = RequestId::new(number.to_string()).ttl(TTL).retry(is_retry);
    let key = number % KEYS;
    client.check(policy_of(key), text(key)).request_id(id).await.map_err(client_error)
}

/// Repeats the sampled checks, and fails unless each gets its first answer.
pub(super) async fn verify(client: &Client, samples: &[Sample]) -> Result<(), String> {
    if samples.is_empty() {
        return Err("the fill stored no request ID that could be repeated".to_owned());
    }
    for batch in samples.chunks(REPEATS_IN_FLIGHT) {
        let repeats = futures::future::join_all(batch.iter().map(|(number, _)| check(client, *number, true))).await;
        for ((number, remaining), repeat) in batch.iter().zip(repeats) {
            if !repeat.as_ref().is_ok_and(|decision| decision.replayed && decision.remaining == *remaining) {
                return Err(format!("request ID {number} left {remaining} units, but its repeat got {repeat:?}"));
            }
        }
    }
    println!("all {} sampled request IDs replay their first answer", samples.len());
    Ok(())
}
