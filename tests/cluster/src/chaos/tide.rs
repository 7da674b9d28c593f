//! How far the cluster's time strays from a steady one, as callers see it.
//!
//! A bucket that is empty for a year says how long that is still. After a minute it has to say a minute less: whatever more or less it
//! says is how early or late every bucket of its shard is refilled just then. What a check took is left to the cluster's favour.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, Fallback};
use quorate_core::ShardId;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Keys among which there is one of every shard.
const KEYS: usize = 200;
/// How often each shard is asked.
const PAUSE: Duration = Duration::from_millis(50);
/// The first look at a shard is taken anew until it took no longer.
const SHARP: Duration = Duration::from_millis(5);
/// So often, at the most.
const TRIES: usize = 200;

/// Looks until it is told to end.
#[derive(Debug)]
pub struct Tide {
    over: watch::Sender<bool>,
    looking: JoinHandle<Strays>,
}

/// How far time strayed at the worst, over all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Strays {
    /// A bucket was refilled too early by so much.
    pub early: Duration,
    /// Or too late.
    pub late: Duration,
}

/// A look at a shard: when it was begun and over, and how long its bucket still is empty.
#[derive(Clone, Copy, Debug)]
struct Look {
    asked: Instant,
    told: Instant,
    wait: Duration,
}

impl Tide {
    /// Begins to look at every shard.
    ///
    /// # Panics
    ///
    /// When the cluster does not answer while all is well.
    pub async fn watch(client: &Client) -> Tide {
        let mut first = BTreeMap::<ShardId, (String, Look)>::new();
        for number in 0..KEYS {
            let key = format!("tide-{number}");
            let charged = client.check("tide", &key).deadline(Duration::from_secs(10)).await.expect("all is well");
            if first.contains_key(&charged.receipt.shard) {
                continue;
            }
            let mut best: Option<Look> = None;
            for _ in 0..TRIES {
                // Where a look fails all the same, the machine is busy: the next will tell.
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

    /// Ends it.
    ///
    /// # Panics
    ///
    /// When the looking has.
    pub async fn end(self) -> Strays {
        self.over.send_replace(true);
        self.looking.await.expect("looking does not panic")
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

/// None where the cluster has not answered.
async fn look(client: &Client, key: &str) -> Option<Look> {
    let asked = Instant::now();
    let denied = client.check("tide", key).on_unavailable(Fallback::FailClosed).await.ok()?;
    Some(Look { asked, told: Instant::now(), wait: denied.retry_after? })
}
