//! The calls that are in progress while a chosen shard splits.

use std::sync::Mutex;
use std::time::Duration;

use quorate_client::Client;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::application::Application;
use super::history::LimitRequest;
use super::policies::POLICIES;

/// The deadline of each call. It outlasts a split.
const DEADLINE: Duration = Duration::from_secs(4);
/// The number of consecutive checks. They take longer than the world needs to notice the first answer.
const TAGGED_CHECKS: usize = 30;

impl Application {
    /// Checks new tags with the routing prefix `route`, one after the other.
    pub async fn check_tags(&self, client: &Client, route: &str, seed: u64) {
        let mut random = SmallRng::seed_from_u64(seed);
        for _ in 0..TAGGED_CHECKS {
            let tag = self.tag(&mut random, route);
            self.check(client, &Mutex::default(), Vec::new(), Some(tag), (DEADLINE, Duration::MAX)).await;
        }
    }

    /// Reserves each of `pairs` of keys at once, and settles each within a few seconds.
    pub async fn reserve_pairs(&self, client: &Client, pairs: Vec<[String; 2]>, seed: u64) {
        let (mut random, mut calls) = (SmallRng::seed_from_u64(seed), JoinSet::new());
        for pair in pairs {
            let limits = Vec::from(pair.map(|key| LimitRequest {
                policy: POLICIES[2],
                key,
                cost: 3,
                limit: None,
                extras: Default::default(),
            }));
            let (app, client, mut random) = (self.clone(), client.clone(), SmallRng::seed_from_u64(random.random()));
            calls.spawn(async move { app.reserve(&client, limits, &mut random, DEADLINE).await });
        }
        while calls.join_next().await.is_some() {}
    }
}
