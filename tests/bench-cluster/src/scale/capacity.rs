//! Measures the number of keys that one policy can hold in a cluster.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use quorate_client::admin::{Admin, NodeStatus};
use quorate_client::{Client, ErrorKind, limit};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::settle::POLL_INTERVAL;
use crate::fill::{self, text};
use crate::quorate::client_error;

const POLICY: &str = fill::POLICY_NAMES[0];
/// The cluster counts as full once it grants at most this many keys of a batch. A narrow shard that still has space
/// gets more than that.
const MAX_GRANTS_IF_FULL: u64 = 2;
/// Pause before the keys that got no decision are sent again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The number of keys that a cluster has admitted.
#[derive(Debug, Serialize)]
pub(super) struct Capacity {
    /// The count when all shards were full.
    pub(super) keys: u64,
    /// The count when the first shard was full. The calls in flight make it inexact.
    pub(super) keys_at_first_refusal: u64,
}

/// Replaces all policies with a new one, and fills that until the shards refuse its keys.
pub(super) async fn measure(admin: &Admin, client: &Client, timeout: Duration) -> Result<Capacity, String> {
    // Keys of other policies would lower the count. The sweep visits two keys per check, so it drops them early on.
    let [policy, ..] = fill::policies();
    admin.policies().apply([policy]).prune(true).await.map_err(client_error)?;
    let (keys, first_refusal, until) = (Cell::new(0_u64), Cell::new(None::<u64>), Instant::now() + timeout);
    let send = async |numbers: Range<u64>| -> Result<ControlFlow<()>, String> {
        let granted = admit(client, numbers.collect(), until).await?;
        keys.set(keys.get() + granted);
        if granted < fill::BATCH_KEYS && first_refusal.get().is_none() {
            first_refusal.set(Some(keys.get()));
        }
        Ok(if granted <= MAX_GRANTS_IF_FULL { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    };
    fill::in_batches(u64::MAX, send).await?;
    Ok(Capacity { keys: keys.get(), keys_at_first_refusal: first_refusal.get().unwrap_or_default() })
}

/// Checks each key until it is granted or refused as `table_full`, and returns the number granted. A check without a
/// decision may have created its key, so skipping it would make the count too low.
async fn admit(client: &Client, mut pending: Vec<u64>, until: Instant) -> Result<u64, String> {
    let mut granted = 0;
    while Instant::now() < until {
        let results = client.check_many(pending.iter().map(|number| limit(POLICY, text(*number)))).await;
        let mut undecided = Vec::new();
        for (number, result) in pending.into_iter().zip(results) {
            match result {
                Ok(decision) => granted += u64::from(decision.allowed),
                Err(error) if error.kind() == ErrorKind::TableFull => {}
                // The new policy may not have reached the client yet.
                Err(error) if error.kind().is_transient() || error.kind() == ErrorKind::UnknownPolicy => {
                    undecided.push(number);
                }
                Err(error) => return Err(client_error(error)),
            }
        }
        if undecided.is_empty() {
            return Ok(granted);
        }
        pending = undecided;
        sleep(RETRY_DELAY).await;
    }
    Err("the shards were not full in time; raise --timeout or lower --state-mib".to_owned())
}

/// Removes the policy that [`measure`] has filled, and waits until no replica has a key.
pub(super) async fn clear(admin: &Admin, timeout: Duration) -> Result<(), String> {
    admin.policies().remove([POLICY]).await.map_err(client_error)?;
    let is_empty = |node: &NodeStatus| node.reachable && node.replicas.iter().all(|replica| replica.keys == 0);
    let until = Instant::now() + timeout;
    while Instant::now() < until {
        if admin.status().await.map_err(client_error)?.nodes.iter().all(is_empty) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(format!("the keys of the removed policy were not gone within {} s; raise --timeout", timeout.as_secs()))
}
