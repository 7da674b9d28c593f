//! Calls that use floors, fixed parts and blocks on request.
//!
//! They leave out the policy with a `local` fallback, whose checker knows none of the three.

use std::time::Duration;

use quorate_client::Client;
use quorate_core::Floor;
use quorate_law::subject::Extras;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::application::Application;
use super::history::{Call, LimitRequest, Outcome};
use super::policies::{LEAKY, LOCAL_SHARE};
use super::supplied::MOVING;

/// Returns whether `one` may have a floor or be blocked. Only a run with operations has floors.
pub(super) fn may_use_floors(client: &Client, one: &LimitRequest) -> bool {
    one.policy != LOCAL_SHARE && client.policy_defs().named(MOVING).is_some()
}

/// Returns `one`, half of the time with a floor.
pub(super) fn with_random_floor(client: &Client, one: LimitRequest, random: &mut SmallRng) -> LimitRequest {
    let floor = match random.random_range(0..4) {
        _ if one.policy == LEAKY || !may_use_floors(client, &one) => Floor::NONE,
        0 => Floor::from(random.random_range(1..7)),
        1 => Floor::percent(random.random_range(10..90)),
        _ => Floor::NONE,
    };
    LimitRequest { extras: Extras { floor, ..one.extras }, ..one }
}

impl Application {
    /// Blocks a key once or twice, so that the second block may be the shorter one.
    pub(super) async fn block(&self, client: &Client, one: LimitRequest, random: &mut SmallRng, deadline: Duration) {
        for _ in 0..random.random_range(1..3) {
            let duration = Duration::from_millis(random.random_range(1..1_500));
            let op =
                self.history.begin(self.index, Call::Block(one.clone(), duration.as_micros() as i64), None, self.now());
            let blocked = client.block(one.policy, &one.key, duration).deadline(deadline).await;
            self.history.end(op, blocked.map_or_else(|error| Outcome::from(&error), |_| Outcome::Done), self.now());
        }
    }

    /// Reserves `one` as the fixed part, beside another limit of its key.
    pub(super) async fn reserve_fixed(
        &self,
        client: &Client,
        one: LimitRequest,
        random: &mut SmallRng,
        deadline: Duration,
    ) {
        let held = LimitRequest { key: one.key.clone(), ..Self::random_limit(random) };
        let is_reservable = ![one.policy, LEAKY, LOCAL_SHARE].contains(&held.policy);
        let fixed = LimitRequest { extras: Extras { is_fixed: true, ..one.extras }, ..one };
        let limits = [fixed].into_iter().chain(is_reservable.then_some(held)).collect();
        self.reserve(client, limits, random, deadline).await;
    }
}
