//! Measures how far the cluster's clock drifts from a steady clock, as seen by callers.
//!
//! The probe empties a bucket that takes a year to refill, and polls its `retry_after`. After a minute that value must
//! be one minute smaller; any difference is how early or late all buckets of the shard refill at that moment. The
//! latency of each poll is counted in the cluster's favor.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, Fallback};
use quorate_core::ShardId;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Number of keys to try, enough to find one key on every shard.
const KEYS: usize = 200;
/// Interval between two polls of a shard.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The baseline sample of a shard is retried until its round trip takes no longer than this.
const MAX_BASELINE_RTT: Duration = Duration::from_millis(5);
/// Maximum number of attempts at the baseline sample.
const TRIES: usize = 200;

/// Polls every shard in the background until it is stopped.
#[derive(Debug)]
pub struct DriftProbe {
    over: watch::Sender<bool>,
    polling: JoinHandle<Drift>,
}

/// The largest drift seen on any shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drift {
    /// Largest amount by which a bucket refilled too early.
    pub early: Duration,
    /// Largest amount by which a bucket refilled too late.
    pub late: Duration,
}

/// One poll of a shard: its start, its end, and the `retry_after` that it returned.
#[derive(Clone, Copy, Debug)]
struct Sample {
    asked: Instant,
    answered: Instant,
    wait: Duration,
}

impl DriftProbe {
    /// Starts polling every shard.
    ///
    /// # Panics
    ///
    /// Panics if the cluster does not answer; it is expected to be healthy.
    pub async fn watch(client: &Client) -> DriftProbe {
        let mut first = BTreeMap::<ShardId, (String, Sample)>::new();
        for number in 0..KEYS {
            let key = format!("drift-{number}");
            let charged = client
                .check("drift", &key)
                .deadline(Duration::from_secs(10))
                .await
                .expect("the healthy cluster answers");
            if first.contains_key(&charged.receipt.shard) {
                continue;
            }
            let mut best: Option<Sample> = None;
            for _ in 0..TRIES {
                // A sample can fail on a busy machine; try again.
                let Some(seen) = sample(client, &key).await else { continue };
                if best.is_none_or(|best| seen.answered - seen.asked < best.answered - best.asked) {
                    best = Some(seen);
                }
                if best.is_some_and(|best| best.answered - best.asked <= MAX_BASELINE_RTT) {
                    break;
                }
            }
            first.extend(best.map(|best| (charged.receipt.shard, (key, best))));
        }
        let (over, is_over) = watch::channel(false);
        let client = client.clone();
        let polling = tokio::spawn(async move {
            let shards = first.into_values().map(|(key, first)| follow(client.clone(), key, first, is_over.clone()));
            let drift = futures::future::join_all(shards).await;
            drift.into_iter().fold(Drift::default(), Drift::worse)
        });
        DriftProbe { over, polling }
    }

    /// Stops polling and returns the largest drift.
    ///
    /// # Panics
    ///
    /// Panics if the polling task panicked.
    pub async fn end(self) -> Drift {
        self.over.send_replace(true);
        self.polling.await.expect("the polling task does not panic")
    }
}

impl Drift {
    fn worse(self, other: Drift) -> Drift {
        Drift { early: self.early.max(other.early), late: self.late.max(other.late) }
    }
}

async fn follow(client: Client, key: String, first: Sample, over: watch::Receiver<bool>) -> Drift {
    let mut worst = Drift::default();
    while !*over.borrow() {
        if let Some(now) = sample(&client, &key).await {
            let went = first.wait.saturating_sub(now.wait);
            let back = now.wait.saturating_sub(first.wait);
            let early = went.saturating_sub(now.answered - first.asked);
            let late = now.asked.saturating_duration_since(first.answered).saturating_sub(went) + back;
            worst = worst.worse(Drift { early, late });
        }
        sleep(POLL_INTERVAL).await;
    }
    worst
}

/// Takes one sample. Returns `None` if the cluster did not answer.
async fn sample(client: &Client, key: &str) -> Option<Sample> {
    let asked = Instant::now();
    let denied = client.check("drift", key).on_unavailable(Fallback::FailClosed).await.ok()?;
    Some(Sample { asked, answered: Instant::now(), wait: denied.retry_after? })
}
