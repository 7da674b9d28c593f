//! Follows the policies that rules name and the cluster lacks, for the health check and the metrics.

use std::sync::{Mutex, PoisonError};

use tokio::time::Instant;

use crate::{caps, metrics};

/// The missing policies of one kind of rules.
#[derive(Debug, Default)]
pub(crate) struct MissingPolicies {
    /// The time since which the rules have been unusable.
    since: Mutex<Option<Instant>>,
}

impl MissingPolicies {
    /// Records that the `rules` name `missing` policies that do not exist, and whether that makes them unusable.
    pub(crate) fn record(&self, rules: &'static str, missing: usize, are_unusable: bool) {
        metrics::missing_policies(rules, missing);
        let mut since = self.since.lock().unwrap_or_else(PoisonError::into_inner);
        *since = are_unusable.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns whether the rules have been unusable for longer than creating their policies takes.
    pub(crate) fn fails_health_check(&self) -> bool {
        let since = self.since.lock().unwrap_or_else(PoisonError::into_inner);
        since.is_some_and(|since| since.elapsed() >= caps::MISSING_POLICY_GRACE)
    }
}
