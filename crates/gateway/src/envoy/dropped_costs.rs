//! Keeps a rule without `past_use` limiting if Envoy asks with a cost of 0, and reports the real cost afterward.
//!
//! Such a rule *drops* a cost that may be a price and does not fit, so the key never runs out. The gateway therefore
//! remembers the key, and denies its costs of 0 until its window ends, it gets more units, or a descriptor's own cost fits. No
//! charge depends on this table, and other gateways do not see it.
//!
//! In an outage, a local share cannot count past its limit, so it drops even a declared report. That is remembered likewise.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_client::Client;
use quorate_core::{AlgorithmDef, Micros, PolicyDef};
use quorate_http::throttle::Throttle;
use tokio::time::Instant;

use super::caps;
use super::config::Rule;
use super::cost::{Action, Source};
use super::request_limits::{Hit, Outcome};

const ADVICE: &str = "set `past_use: true` in the rule if its costs are reported afterward, or `past_use: false` if they are \
                      prices. QUORATE_GATEWAY_PAST_USE sets that for all rules";

/// Logs the setting that ends the guess, at the first cost of 0 under `rule`, or under a limit that has no rule.
pub(super) fn announce(rule: Option<&Rule>) {
    static WITHOUT_RULE: AtomicBool = AtomicBool::new(false);
    let is_announced = rule.map_or(&WITHOUT_RULE, |rule| &rule.is_guess_announced);
    if !is_announced.load(Ordering::Relaxed) && !is_announced.swap(true, Ordering::Relaxed) {
        let rule = rule.map(|rule| &*rule.path);
        tracing::warn!(
            ?rule,
            "Envoy sends costs of 0, so the gateway has to guess what the other costs mean; {ADVICE}"
        );
    }
}

/// A dropped cost, and the latest numbers of its key.
#[derive(Clone, Copy, Debug)]
struct Dropped {
    /// The units with which the cost would have fitted.
    needed: u64,
    limit: u64,
    remaining: u64,
    until: Instant,
    /// Whether units return with time alone, so that a few more do not end the denial.
    is_gradual: bool,
}

impl Dropped {
    /// Returns `None` if the key needs no entry. `policy` is the one that the rule names.
    fn new(hit: &Hit, outcome: Outcome, policy: Option<&PolicyDef>) -> Option<Dropped> {
        let is_above_max = policy.and_then(|policy| policy.max_cost).is_some_and(|max| hit.cost > max.get());
        let needed = if is_above_max { u64::MAX } else { hit.cost.saturating_add(hit.floor.of(outcome.limit)) };
        let algorithm = policy.map(|policy| &policy.algorithm);
        let wait = outcome.retry_after.or(Some(outcome.reset_after)).filter(|wait| !wait.is_zero());
        let wait = wait.or_else(|| Some(rest_of_window(algorithm?, outcome).min(caps::UNUSED_KEY_DROP_TTL)))?;
        // A cost above the maximum gets an error in place of the key's numbers, and so do the other hits of its check.
        let (limit, remaining) = match outcome.stamp {
            Some(_) => (outcome.limit, outcome.remaining),
            None if is_above_max => (u64::MAX, u64::MAX),
            None => return None,
        };
        let is_gradual = algorithm.is_some_and(|algorithm| algorithm.name() != "fixed_window");
        Some(Dropped { needed, limit, remaining, until: Instant::now() + wait, is_gradual })
    }

    /// Returns the rest of the denial, unless the key has recovered or got more units.
    fn rest(&mut self, now: Outcome) -> Option<Duration> {
        let has_more = now.limit > self.limit || (now.remaining > self.remaining && !self.is_gradual);
        (self.limit, self.remaining) = (now.limit, now.remaining);
        let rest = self.until.saturating_duration_since(Instant::now());
        (!has_more && now.remaining < self.needed && !rest.is_zero()).then_some(rest)
    }
}

/// Returns the rest of the window of a key without usage, whose decision does not tell it.
fn rest_of_window(algorithm: &AlgorithmDef, outcome: Outcome) -> Duration {
    let rest = outcome.stamp.and_then(|now| Some(Micros(algorithm.next_reset(now)?.0 - now.0)));
    Duration::from_micros(rest.unwrap_or_else(|| algorithm.recovery_time()).0.unsigned_abs())
}

/// The keys whose latest cost was dropped, up to [`caps::DROPPED_COSTS`].
#[derive(Debug, Default)]
pub(super) struct DroppedCosts {
    hasher: RandomState,
    /// By a hash, so that the size of an entry is fixed and no secret is kept.
    keys: Mutex<HashMap<u64, Dropped>>,
    log: Throttle,
}

impl DroppedCosts {
    /// Follows the outcome of `hit`, and makes it a denial if the hit only asks for a key whose cost was dropped.
    pub(super) fn review(&self, client: &Client, hit: &mut Hit) {
        let Some(outcome) = hit.outcome else { return };
        if !(hit.terms.is_undeclared() || outcome.is_fallback && hit.is_past_use()) {
            return;
        }
        match hit.action {
            // Under a named policy, a cost of 0 is denied whenever one of 1 is.
            Action::Charge if outcome.is_over && hit.names_policy() && hit.cost == 1 => {}
            Action::Charge if outcome.is_over && !hit.is_shadow() => self.remember(client, hit, outcome),
            Action::Report if outcome.is_over && outcome.is_fallback && !hit.is_shadow() => {
                self.remember(client, hit, outcome);
            }
            Action::Charge | Action::Report if !outcome.is_over && hit.source == Source::Own => {
                self.keys().remove(&self.name(hit));
            }
            Action::Ask if !outcome.is_over => self.deny_if_dropped(hit, outcome),
            _ => {}
        }
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<u64, Dropped>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A cost that one limit, floor or local share has dropped says nothing about another on the same counter.
    fn name(&self, hit: &Hit) -> u64 {
        self.hasher.hash_one((hit.counter(), hit.limit.size(), hit.floor, hit.outcome.map(|it| it.is_fallback)))
    }

    fn remember(&self, client: &Client, hit: &Hit, outcome: Outcome) {
        let policies = hit.names_policy().then(|| client.policy_defs());
        let policy = policies.as_ref().and_then(|policies| policies.named(hit.limit.policy()));
        let Some(dropped) = Dropped::new(hit, outcome, policy) else { return };
        let (name, mut keys) = (self.name(hit), self.keys());
        if keys.len() >= caps::DROPPED_COSTS {
            // Forgetting half bounds the work per key. Each of those keys is admitted once more.
            let (now, mut stays) = (Instant::now(), false);
            keys.retain(|_, dropped| {
                stays = !stays;
                stays && now < dropped.until
            });
        }
        keys.insert(name, dropped);
        debug_assert!(keys.len() <= caps::DROPPED_COSTS);
    }

    fn deny_if_dropped(&self, hit: &mut Hit, outcome: Outcome) {
        let (name, mut keys) = (self.name(hit), self.keys());
        let Some(dropped) = keys.get_mut(&name) else { return };
        let Some(rest) = dropped.rest(outcome) else {
            keys.remove(&name);
            return;
        };
        drop(keys);
        hit.outcome = Some(Outcome { is_over: true, retry_after: Some(rest), ..outcome });
        if hit.terms.is_undeclared() && self.log.admits() {
            let policy = hit.limit.policy();
            tracing::warn!(
                policy,
                "denied a cost of 0, because the key's last cost did not fit and was not charged; {ADVICE}"
            );
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.keys().len()
    }
}
