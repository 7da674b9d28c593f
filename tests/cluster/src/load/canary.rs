//! A canary: a well-behaved client that checks continuously while a test abuses the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_client::admin::Admin;

use crate::harness::Cluster;
use crate::harness::operator::{apply, init_cluster, yearly};
use crate::wait::until;

/// The policy that the canary checks, at a cost of one unit per check.
pub const POLICY: &str = "canary";
const LIMIT: u64 = 1_000_000;
/// Deadline of each check, generous enough for a heavily loaded test machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Sends checks one at a time and asserts that each is granted and charged exactly once.
pub struct CanaryClient {
    answered: Arc<AtomicU64>,
    over: Arc<AtomicBool>,
    asking: tokio::task::JoinHandle<()>,
}

/// Initializes a cluster of all nodes with `shards` shards, and applies the canary's policy.
///
/// # Panics
///
/// Panics if the cluster cannot be initialized.
pub async fn init_for_canary(cluster: &Cluster, shards: u32) -> Admin {
    let admin = init_cluster(cluster.endpoints(), Some(shards)).await;
    apply(&admin, &yearly(POLICY, LIMIT)).await;
    admin
}

impl CanaryClient {
    /// Starts checking `key`, which no other client may use.
    ///
    /// # Panics
    ///
    /// Panics if the cluster is unreachable.
    pub async fn start(cluster: &Cluster, key: &'static str) -> CanaryClient {
        let client = Client::builder().endpoints(cluster.endpoints()).connect_timeout(TIMEOUT).deadline(TIMEOUT);
        let client = client.connect().await.expect("the cluster can be reached");
        let (answered, over) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let (count, ends) = (Arc::clone(&answered), Arc::clone(&over));
        let asking = tokio::spawn(async move {
            for asked in 1.. {
                let decision = client.check(POLICY, key).await.expect("a canary check is answered in time");
                assert!(decision.allowed, "{decision:?}");
                assert_eq!(decision.remaining, LIMIT - asked, "each check is charged once");
                count.store(asked, Ordering::Release);
                if ends.load(Ordering::Acquire) {
                    return;
                }
            }
        });
        CanaryClient { answered, over, asking }
    }

    /// Waits until `more` further checks have been answered.
    ///
    /// # Panics
    ///
    /// Panics if a check fails or gets a wrong decision.
    pub async fn wait_for_checks(&self, more: u64) {
        let wanted = self.answered.load(Ordering::Acquire) + more;
        until("canary checks are answered", || async {
            (self.asking.is_finished() || self.answered.load(Ordering::Acquire) >= wanted).then_some(())
        })
        .await;
        assert!(!self.asking.is_finished(), "a canary check failed or got a wrong decision");
    }

    /// Waits until `count` is nonzero and has not changed during 20 consecutive canary checks.
    ///
    /// # Panics
    ///
    /// Panics if a check fails, or if `count` keeps changing.
    pub async fn wait_until_stalled(&self, count: &AtomicU64) {
        until("the counter stops changing", || async {
            let before = count.load(Ordering::Acquire);
            self.wait_for_checks(20).await;
            (before > 0 && count.load(Ordering::Acquire) == before).then_some(())
        })
        .await;
    }

    /// Stops the canary.
    ///
    /// # Panics
    ///
    /// Panics if a check failed or got a wrong decision.
    pub async fn end(self) {
        self.over.store(true, Ordering::Release);
        self.asking.await.expect("canary checks are answered");
    }
}
