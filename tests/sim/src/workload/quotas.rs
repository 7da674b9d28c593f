//! The calls of a run in which one node crashes in a loop: steady checks of one quota, and peeks at unused keys.

use std::sync::Mutex;
use std::time::Duration;

use quorate_client::Client;
use quorate_core::Override;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::application::Application;
use super::history::LimitRequest;
use super::policies::{BUSY_QUOTA, IDLE_QUOTA};

/// The start of the keys that no call charges.
pub const UNUSED_KEY_PREFIX: &str = "unused ";
/// The number of unused keys per quota. It is usually enough to reach every shard.
const UNUSED_KEYS: usize = 16;
/// The limit of every second unused key. One escrow of the policy would be more than all of it.
const OVERRIDDEN_LIMIT: u64 = 90;

fn unused_keys() -> impl Iterator<Item = (&'static str, String)> {
    let keys = |policy| (0..UNUSED_KEYS).map(move |nth| (policy, format!("{UNUSED_KEY_PREFIX}{nth}")));
    [IDLE_QUOTA, BUSY_QUOTA].into_iter().flat_map(keys)
}

/// Returns the overrides that the operator sets before the first crash, with their policies.
pub fn overrides() -> impl Iterator<Item = (&'static str, Override)> {
    unused_keys().step_by(2).map(|(policy, key)| {
        let mut value = Override::new(key);
        value.limit = Some(OVERRIDDEN_LIMIT);
        (policy, value)
    })
}

impl Application {
    pub(super) async fn check_busy_quota(&self, client: &Client, random: &mut SmallRng) {
        let one = LimitRequest { policy: BUSY_QUOTA, ..Self::random_limit(random) };
        let deadline = Duration::from_millis(random.random_range(300..2_000));
        self.check(client, &Mutex::default(), vec![one], None, (deadline, Duration::MAX)).await;
    }

    /// Peeks at each unused key.
    pub async fn peek_at_unused_keys(&self, client: &Client) {
        for (policy, key) in unused_keys() {
            self.peek(
                client,
                LimitRequest { policy, key, cost: 1, limit: None, extras: Default::default() },
                Duration::from_secs(20),
            )
            .await;
        }
    }
}
