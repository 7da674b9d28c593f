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
const PAUSE: Duration = Duration::from_millis(50);
/// The baseline sample of a shard is retried until its round trip takes no longer than this.
const SHARP: Duration = Duration::from_millis(5);
/// Maximum number of attempts at the baseline sample.
const TRIES: usize = 200;

/// Polls every shard in the background until it is stopped.
#[derive(Debug)]
pub struct Tide {
    over: watch::Sender<bool>,
    looking: JoinHandle<Strays>,
}

/// The largest drift seen on any shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Strays {
    /// Largest amount by which a bucket refilled too early.
    pub early: Duration,
    /// Largest amount by which a bucket refilled too late.
    pub late: Duration,
}

/// One poll of a shard: its start, its end, and the `retry_after` that it returned.
#[derive(Clone, Copy, Debug)]
struct Look {
    asked: Instant,
    told: Instant,
    wait: Duration,
}

impl Tide {
    /// Starts polling every shard.
    ///
    /// # Panics
    ///
    /// Panics if the cluster does not answer; it is expected to be healthy.
    pub async fn watch(client: &Client) -> Tide {
        let mut first = BTreeMap::<ShardId, (String, Look)>::new();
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
            let mut best: Option<Look> = None;
            for _ in 0..TRIES {
                // A sample can fail on a busy machine; try again.
                let Some(seen) = look(client, &key).await else { continue };
                if best.is_none_or(|best| seen.told - seen.asked < best.told - best.asked) {
                    best = Some(seen);
                }
                if best.is_some_and(|best| best.told - best.asked <= SHARP) {
                    break;
                }
            }
            first.extend(best.map(|best| (charged.receipt.shard, (key, best))));
        }
        let (over, is_over) = watch::channel(false);
        let client = client.clone();
        let looking = tokio::spawn(async move {
            let shards = first.into_values().map(|(key, first)| follow(client.clone(), key, first, is_over.clone()));
            let strays = futures::future::join_all(shards).await;
            strays.into_iter().fold(Strays::default(), Strays::worse)
        });
        Tide { over, looking }
    }

    /// Stops polling and returns the largest drift.
    ///
    /// # Panics
    ///
    /// Panics if the polling task panicked.
    pub async fn end(self) -> Strays {
        self.over.send_replace(true);
        self.looking.await.expect("the polling task does not panic")
    }
}

impl Strays {
    fn worse(self, other: Strays) -> Strays {
        Strays { early: self.early.max(other.early), late: self.late.max(other.late) }
    }
}

async fn follow(client: Client, key: String, first: Look, over: watch::Receiver<bool>) -> Strays {
    let mut worst = Strays::default();
    while !*over.borrow() {
        if let Some(now) = look(&client, &key).await {
            let went = first.wait.saturating_sub(now.wait);
            let back = now.wait.saturating_sub(first.wait);
            let early = went.saturating_sub(now.told - first.asked);
            let late = now.asked.saturating_duration_since(first.told).saturating_sub(went) + back;
            worst = worst.worse(Strays { early, late });
        }
        sleep(PAUSE).await;
    }
    worst
}

/// Takes one sample. Returns `None` if the cluster did not answer.
async fn look(client: &Client, key: &str) -> Option<Look> {
    let asked = Instant::now();
    let denied = client.check("drift", key).on_unavailable(Fallback::FailClosed).await.ok()?;
    Some(Look { asked, told: Instant::now(), wait: denied.retry_after? })
}
