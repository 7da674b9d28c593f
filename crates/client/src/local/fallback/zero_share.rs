//! Warns, before an outage, that a policy's local share has settled at 0.

use quorate_core::{Mode, OnUnavailable, PolicyDef};
use tokio::time::Instant;

use super::share::{LocalShare, scale_policy};
use crate::caps;
use crate::telemetry::log_sampler::PolicyLogSamplers;
use crate::telemetry::setup;

#[derive(Debug, Default)]
pub(super) struct ZeroShares {
    /// Lets one check per second and policy compute the share.
    reviews: PolicyLogSamplers,
    warnings: PolicyLogSamplers,
}

impl ZeroShares {
    /// Warns if `policy`, which this client has just checked, would deny everything on its share by `setting`.
    pub(super) fn review(&self, policy: &PolicyDef, setting: OnUnavailable, clients: u64) {
        // A new client is not counted yet, which is no mistake.
        let has_settled = matches!(setting, OnUnavailable::Local { share_ppm: Some(_) }) || clients > 0;
        if !has_settled || policy.mode != Mode::Enforce || self.reviews.sample(policy.id, Instant::now()).is_none() {
            return;
        }
        let limit = policy.algorithm.size();
        let scaled = scale_policy(policy, LocalShare::of(setting, clients));
        let has_units = !scaled.zero_share && scaled.policy.algorithm.size() > 0;
        if has_units || limit == 0 {
            return;
        }
        if self.warnings.sample_every(caps::SETUP_LOG_INTERVAL, policy.id, Instant::now()).is_some() {
            tracing::warn!(
                target: setup::TARGET,
                policy = policy.name,
                limit,
                clients,
                "this client's local share of the policy grants nothing, so in an outage it would deny every request; \
                 set a larger `share` in the policy, or another on_unavailable"
            );
        }
    }
}
