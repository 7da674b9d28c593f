//! Keeps a rule limiting under credits if Envoy asks with a cost of 0, and reports the real cost afterward.
//!
//! Without `past_use`, a cost that does not fit is not charged, so the key never runs out. The gateway therefore remembers
//! such a key, and denies its costs of 0 until it has more units or its window ends. No charge depends on this table.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_http::throttle::Throttle;
use tokio::time::Instant;

use super::request_limits::{Action, Hit, Outcome};

/// The most keys that are remembered.
const MAX_KEYS: usize = 65_536;
/// The time for which a key is remembered if the end of its window is unknown, because it has no usage.
const UNUSED_KEY_TTL: Duration = Duration::from_secs(3600);

/// The keys whose latest own cost did not fit their credits.
#[derive(Debug, Default)]
pub(super) struct UnpaidKeys {
    hasher: RandomState,
    /// By the hash of the counter: the units that the key had left, and the end of its window.
    keys: Mutex<HashMap<u64, (u64, Instant)>>,
    log: Throttle,
}

impl UnpaidKeys {
    /// Follows the outcome of `hit`, and makes it a denial if the hit only asks for a key that could not pay.
    pub(super) fn review(&self, hit: &mut Hit) {
        let Some(outcome) = hit.outcome.filter(|outcome| outcome.has_credits && hit.may_be_past_use) else { return };
        let is_unpaid = hit.action == Action::Charge && outcome.is_over;
        if !is_unpaid && hit.action != Action::Ask {
            return;
        }
        let (key, now) = (self.hasher.hash_one(hit.counter()), Instant::now());
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if is_unpaid {
            if keys.len() >= MAX_KEYS {
                // Dropping half bounds the work per key. Each dropped key is admitted once more.
                let mut stays = false;
                keys.retain(|_, (_, until)| {
                    stays = !stays;
                    stays && now < *until
                });
            }
            let ttl = if outcome.reset_after.is_zero() { UNUSED_KEY_TTL } else { outcome.reset_after };
            keys.insert(key, (outcome.remaining, now + ttl));
        } else if keys.get(&key).is_some_and(|(remaining, until)| outcome.remaining <= *remaining && now < *until) {
            hit.outcome = Some(Outcome { is_over: true, ..outcome });
            if self.log.admits() {
                tracing::warn!(
                    policy = hit.limit.policy(),
                    "denied a cost of 0, because the key's last cost did not fit its credits and was not charged; set \
                     `past_use: true` in the rule if its costs are reported afterward, or `past_use: false` if they are prices"
                );
            }
        } else {
            keys.remove(&key);
        }
    }
}
