//! Bursts of calls that make a key hot, so that the client takes leases of it.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_client::Client;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::application::{Application, SavedCharge};
use super::floors::with_random_floor;
use super::history::LimitRequest;
use super::policies::{LEASED, POLICIES, SHADOW};

impl Application {
    /// Checks one key of a leased policy many times in quick succession, with occasional pauses that outlast a lease.
    /// Some checks also name an ordinary limit, some are canceled, and some are refunded.
    pub(super) async fn burst(&self, client: &Client, random: &mut SmallRng) {
        let (policy, key) =
            (LEASED[random.random_range(0..LEASED.len())], format!("{{hot{}}}", random.random_range(0..2)));
        let (charges, max_interval_ms) = (Mutex::default(), random.random_range(4..30));
        let mut calls = FuturesUnordered::new();
        for _ in 0..random.random_range(30..150) {
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let one = LimitRequest {
                policy,
                key: key.clone(),
                cost: [1, 1, 1, 2][random.random_range(0..4)],
                limit: None,
                extras: Default::default(),
            };
            calls.push(self.hot_call(client, &charges, one, random.random()));
            let interval_ms = if random.random_range(0..60) == 0 { 1_500 } else { max_interval_ms };
            let pause = tokio::time::sleep(Duration::from_millis(random.random_range(1..interval_ms)));
            // The calls overlap, so that the key stays hot while the cluster is slow.
            let run_calls = async {
                while calls.next().await.is_some() {}
                std::future::pending().await
            };
            tokio::select! { biased; () = run_calls => {}, () = pause => {} }
        }
        while calls.next().await.is_some() {}
    }

    async fn hot_call(&self, client: &Client, charges: &Mutex<Vec<SavedCharge>>, one: LimitRequest, seed: u64) {
        let random = &mut SmallRng::seed_from_u64(seed);
        let deadline = Duration::from_millis(random.random_range(300..2_000));
        match random.random_range(0..100) {
            0..6 => self.refund(client, charges, random, deadline).await,
            6..8 => self.peek(client, one, deadline).await,
            20..24 => {
                let floored = vec![with_random_floor(client, one, random)];
                self.check(client, charges, floored, None, (deadline, Duration::MAX)).await;
            }
            8..20 => {
                let other = Self::random_limit(random);
                // A disabled policy reports no result, so the history could not tell who decided the check.
                let other =
                    LimitRequest { policy: if other.policy == SHADOW { POLICIES[1] } else { other.policy }, ..other };
                let tag = random.random::<bool>().then(|| self.tag(random, &other.key));
                let cancel_after = (random.random_range(0..8) == 0).then(|| random.random_range(0..40));
                let cancel_after = cancel_after.map_or(Duration::MAX, Duration::from_millis);
                self.check(client, charges, vec![one, other], tag, (deadline, cancel_after)).await;
            }
            _ => _ = self.check(client, charges, vec![one], None, (deadline, Duration::MAX)).await,
        }
    }
}
