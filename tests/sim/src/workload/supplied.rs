//! The policies under which callers supply numbers, and the calls that use them.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::Client;
use quorate_core::{AlgorithmDef, PolicyDef, Portion};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::application::Application;
use super::floors::with_random_floor;
use super::history::LimitRequest;
use super::mix::OptionMix;
use super::policies::secs;

/// The policy whose windows start at the first use.
pub(super) const FIRST_USE: &str = "plan-first-use";
/// The sliding log that takes the caller's window.
pub(super) const MOVING: &str = "plan-moving";
/// The policy that has both callers' limits and an escrow.
pub(super) const ESCROWED: &str = "plan-escrow";

/// Returns the policies after `turns` changes.
pub(super) fn policies(turns: usize, mix: OptionMix) -> [PolicyDef; 3] {
    let (limit, window) = (8, secs(2 + (turns % 2) as i64));
    let mut first_use = PolicyDef::new(FIRST_USE, AlgorithmDef::FirstUseWindow { limit, window });
    let mut escrowed = PolicyDef::new(ESCROWED, AlgorithmDef::FixedWindow { limit, window: secs(6) });
    (first_use.caller_limit, first_use.caller_window, escrowed.caller_limit) = (true, true, true);
    escrowed.escrow = mix.escrow.then_some(Portion::Ppm([250_000, 150_000, 400_000][turns % 3]));
    let mut moving = PolicyDef::new(MOVING, AlgorithmDef::SlidingLog { limit, window });
    (moving.caller_limit, moving.caller_window) = (true, true);
    [first_use, escrowed, moving]
}

impl LimitRequest {
    /// Returns the window that the caller brings. It follows from the caller's limit.
    pub(super) fn window(&self) -> Option<Duration> {
        self.limit
            .filter(|_| [FIRST_USE, MOVING].contains(&self.policy))
            .map(|limit| Duration::from_millis(500 * (1 + limit % 4)))
    }
}

impl Application {
    /// Checks a few keys with varying limits, often enough for their leaders to open the escrow.
    pub(super) async fn check_escrowed(&self, client: &Client, random: &mut SmallRng) {
        for _ in 0..random.random_range(10..40) {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let (key, limit) = (format!("{{k0}}{}", random.random_range(0..3)), random.random_range(2..30));
            let one = LimitRequest { policy: ESCROWED, key, cost: 1, limit: Some(limit), extras: Default::default() };
            let one = with_random_floor(client, one, random);
            self.check(client, &Mutex::default(), vec![one], None, (Duration::from_secs(2), Duration::MAX)).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..30))).await;
        }
    }
}
