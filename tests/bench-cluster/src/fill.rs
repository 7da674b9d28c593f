//! Fills a cluster with numbered keys that stay for the whole run.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use quorate_client::admin::Admin;
use quorate_client::{Client, limit};
use quorate_core::{AlgorithmDef, Micros, PolicyDef, Rate};

use crate::quorate::{client_error, connect, wait_until_ready};

/// Keys per call, and the number of such calls in flight.
pub(crate) const BATCH_KEYS: u64 = 512;
const CALLS_IN_FLIGHT: u64 = 16;

/// The limit of each of the [`policies`].
pub(crate) const LIMIT: u64 = 100_000;
pub(crate) const POLICY_NAMES: [&str; 3] = ["bucket", "window", "counter"];

/// Returns policies that deny nothing and whose keys do not expire during the run.
pub(crate) fn policies() -> [PolicyDef; 3] {
    let window = Micros(366 * 86_400 * 1_000_000);
    let [bucket, fixed, counter] = POLICY_NAMES;
    [
        PolicyDef::new(
            bucket,
            AlgorithmDef::TokenBucket { capacity: LIMIT, refill: Rate { units: 1, period: window } },
        ),
        PolicyDef::new(fixed, AlgorithmDef::FixedWindow { limit: LIMIT, window }),
        PolicyDef::new(counter, AlgorithmDef::SlidingCounter { limit: LIMIT, window }),
    ]
}

/// Returns the policy under which [`fill`] charges the key with this number.
pub(crate) fn policy_of(number: u64) -> &'static str {
    POLICY_NAMES[(number % 3) as usize]
}

/// Returns the text of the key with this number.
pub(crate) fn text(number: u64) -> String {
    format!("user:{number:08}")
}

/// Applies the [`policies`], and returns a client with this `deadline` once the cluster decides its checks.
pub(crate) async fn prepare(admin: &Admin, addresses: &[String], deadline: Duration) -> Result<Client, String> {
    admin.policies().apply(policies()).await.map_err(client_error)?;
    let client = connect(Client::builder().deadline(deadline), addresses).await?;
    wait_until_ready(&client, POLICY_NAMES[0]).await?;
    Ok(client)
}

/// Charges one unit to each of the first `keys` keys.
pub(crate) async fn fill(client: &Client, keys: u64) -> Result<(), String> {
    eprintln!("filling {keys} keys");
    let send = async |numbers: Range<u64>| -> Result<ControlFlow<()>, String> {
        for decided in client.check_many(numbers.map(|number| limit(policy_of(number), text(number)))).await {
            let _ = decided.map_err(client_error)?;
        }
        Ok(ControlFlow::Continue(()))
    };
    in_batches(keys, send).await
}

/// Passes the numbers below `keys` to concurrent calls of `send`. If one breaks, those in flight still finish.
pub(crate) async fn in_batches(
    keys: u64,
    send: impl AsyncFn(Range<u64>) -> Result<ControlFlow<()>, String>,
) -> Result<(), String> {
    let next = Cell::new(0_u64);
    let work = async || {
        while next.get() < keys {
            let from = next.replace(next.get() + BATCH_KEYS);
            if send(from..(from + BATCH_KEYS).min(keys)).await?.is_break() {
                next.set(keys);
            }
        }
        Ok::<_, String>(())
    };
    futures::future::try_join_all((0..CALLS_IN_FLIGHT).map(|_| work())).await.map(drop)
}
