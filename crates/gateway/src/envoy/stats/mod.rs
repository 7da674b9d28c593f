//! The statistics of envoyproxy/ratelimit, under its names.
//!
//! A rule's name is its domain, keys and values, joined with dots. Some rules and all overrides put a request's values
//! into the name. Only a bounded number of such names exist; further ones count under a name without those values.

mod export;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use super::caps;

/// The upper bounds of the response time histogram, in microseconds: the defaults of Prometheus.
const BUCKETS_US: [u64; 11] =
    [5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000, 10_000_000];

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, amount: u64) {
        if amount > 0 {
            self.0.fetch_add(amount, Ordering::Relaxed);
        }
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one rule, in units of cost.
#[derive(Debug, Default)]
pub(super) struct RuleStats {
    pub(super) total_hits: Counter,
    pub(super) total_negative_hits: Counter,
    pub(super) within_limit: Counter,
    pub(super) near_limit: Counter,
    pub(super) over_limit: Counter,
    pub(super) shadow_mode: Counter,
}

#[derive(Debug, Default)]
pub(super) struct Stats {
    rules: RwLock<Names>,
    pub(super) config_load_success: Counter,
    pub(super) config_load_error: Counter,
    pub(super) global_shadow_mode: Counter,
    pub(super) domain_not_found: Counter,
    pub(super) service_error: Counter,
    pub(super) cluster_error: Counter,
    /// The gRPC calls in each of [`BUCKETS_US`], and those beyond.
    calls: [Counter; BUCKETS_US.len() + 1],
    call_us: Counter,
}

#[derive(Debug, Default)]
struct Names {
    /// The names that the configuration determines.
    configured: HashMap<String, Arc<RuleStats>>,
    /// The names with values from requests: at most [`caps::VALUE_METRICS`].
    requested: HashMap<String, Arc<RuleStats>>,
}

impl Stats {
    /// Returns the counters for a name that the configuration determines.
    pub(super) fn of_rule(&self, name: &str) -> Arc<RuleStats> {
        let known = self.rules.read().unwrap_or_else(PoisonError::into_inner).configured.get(name).cloned();
        known.unwrap_or_else(|| {
            let mut names = self.rules.write().unwrap_or_else(PoisonError::into_inner);
            names.configured.entry(name.to_owned()).or_default().clone()
        })
    }

    /// Returns the counters for a name with values from a request, or `None` if there are too many such names.
    pub(super) fn of_values(&self, name: String) -> Option<Arc<RuleStats>> {
        {
            let names = self.rules.read().unwrap_or_else(PoisonError::into_inner);
            let known = names.requested.get(&name);
            if known.is_some() || names.requested.len() >= caps::VALUE_METRICS {
                return known.cloned();
            }
        }
        let mut names = self.rules.write().unwrap_or_else(PoisonError::into_inner);
        (names.requested.len() < caps::VALUE_METRICS).then(|| names.requested.entry(name).or_default().clone())
    }

    /// Forgets the names of rules that are no longer loaded.
    pub(super) fn prune(&self) {
        let mut names = self.rules.write().unwrap_or_else(PoisonError::into_inner);
        names.configured.retain(|_, stats| Arc::strong_count(stats) > 1);
    }

    /// Counts a gRPC call.
    pub(super) fn record_call(&self, elapsed: Duration) {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.calls[BUCKETS_US.partition_point(|bound| *bound < micros)].add(1);
        self.call_us.add(micros);
    }
}

/// Appends `.key_value`, or `.key` if the value is empty, to `start` for each entry. A long name is cut off.
pub(super) fn metric_name<'a>(start: &'a str, entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let parts = entries.into_iter().flat_map(|(key, value)| [".", key, if value.is_empty() { "" } else { "_" }, value]);
    let mut name = String::new();
    for part in [start].into_iter().chain(parts) {
        name.push_str(&part[..part.floor_char_boundary(caps::METRIC_NAME_BYTES - name.len())]);
    }
    name
}
