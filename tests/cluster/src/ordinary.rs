//! A client as any service has one, which asks all the time, whatever others do to its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;

use crate::operator::{apply, found, yearly};
use crate::{Cluster, until};

/// What it asks about, a unit at a time.
pub const POLICY: &str = "ordinary";
const LIMIT: u64 = 1_000_000;
/// How long it waits for an answer: far longer than one takes on a machine that does ten other things.
const PATIENCE: Duration = Duration::from_secs(30);

/// Checks one after another, each of which has to be granted as if nobody else were there.
pub struct Ordinary {
    answered: Arc<AtomicU64>,
    over: Arc<AtomicBool>,
    asking: tokio::task::JoinHandle<()>,
}

/// Makes a cluster of all its nodes, with one policy, and so many shards.
///
/// # Panics
///
/// When it cannot be made.
pub async fn made(cluster: &Cluster, shards: u32) -> Admin {
    let admin = found(cluster.endpoints(), Some(shards)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    admin
}

impl Ordinary {
    /// Begins to ask about that key, of which nobody else asks.
    ///
    /// # Panics
    ///
    /// When the cluster cannot be reached.
    pub async fn begin(cluster: &Cluster, key: &'static str) -> Ordinary {
        let client = Client::builder().endpoints(cluster.endpoints()).connect_timeout(PATIENCE).deadline(PATIENCE);
        let client = client.connect().await.expect("the cluster can be reached");
        let (answered, over) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (count, ends) = (Arc::clone(&answered), Arc::clone(&over));
        let asking = tokio::spawn(async move {
            for asked in 1.. {
                let decision = client.check(POLICY, key).await.expect("an ordinary check is answered in time");
                assert!(decision.allowed, "{decision:?}");
                assert_eq!(decision.remaining, LIMIT - asked, "each check is charged once");
                count.store(asked, Ordering::Release);
                if ends.load(Ordering::Acquire) {
                    return;
                }
            }
        });
        Ordinary { answered, over, asking }
    }

    /// Waits until so many more checks were answered.
    ///
    /// # Panics
    ///
    /// When one is not.
    pub async fn served(&self, more: u64) {
        let wanted = self.answered.load(Ordering::Acquire) + more;
        until("ordinary checks are answered", || async {
            (self.asking.is_finished() || self.answered.load(Ordering::Acquire) >= wanted).then_some(())
        })
        .await;
        assert!(!self.asking.is_finished(), "an ordinary check was not answered as it ought to be");
    }

    /// Waits until that count has stood still while checks were answered all the time.
    ///
    /// # Panics
    ///
    /// When one is not answered, or it never stands still.
    pub async fn served_until_still(&self, count: &AtomicU64) {
        until("nothing moves any more", || async {
            let before = count.load(Ordering::Acquire);
            self.served(20).await;
            (before > 0 && count.load(Ordering::Acquire) == before).then_some(())
        })
        .await;
    }

    /// Asks nothing more.
    ///
    /// # Panics
    ///
    /// When a check was not answered as it ought to be.
    pub async fn end(self) {
        self.over.store(true, Ordering::Release);
        self.asking.await.expect("ordinary checks are answered");
    }
}
