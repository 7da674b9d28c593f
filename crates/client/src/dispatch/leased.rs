//! Decides checks from leases, and starts a lease once a key is hot.
//!
//! In a check of several limits, those that a lease covers are charged provisionally, and only the others are sent. If
//! they deny or fail, or the call is canceled, the provisional charges go back to their slices. A slice that
//! had to be settled meanwhile keeps its charge, and the result says so.

use std::sync::Arc;

use quorate_core::PolicyVersion;
use tokio::time::Instant;

use super::retry::RetryState;
use super::{Dispatcher, lease_task, multi_shard};
use crate::error::Error;
use crate::local::fallback::FallbackOptions;
use crate::local::leases::{Leases, Miss, Spend};
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{Decision, LimitDecision};

/// The limits of a check that leases have granted. Dropping it undoes the charges that are still provisional.
pub(super) struct LeasedLimits<'d> {
    leases: &'d Leases,
    granted: Vec<(LimitDecision, PolicyVersion)>,
}

impl Dispatcher {
    /// Returns the grant of a validated check, if it has one limit and a lease covers that.
    #[inline]
    pub(crate) fn leased_decision(self: &Arc<Self>, spec: &mut CheckSpec<'_>, now: Instant) -> Option<Decision> {
        let how = if spec.peek { Spend::Peek } else { Spend::Charge };
        let [limit] = &mut spec.limits[..] else { return None };
        let (mut granted, version) = self.spend(self.leases_for(limit)?, limit, how, now)?;
        granted.key = std::mem::take(&mut limit.key);
        Some(Decision::from_lease(granted, version))
    }

    /// Returns whether a check may be decided in parts, so that it needs [`decide`](Self::decide): its keys belong to
    /// several shards, or a lease may cover some of its limits.
    pub(crate) fn may_split(&self, spec: &CheckSpec<'_>) -> bool {
        spec.limits.len() > 1
            && (spec.limits.iter().any(|limit| self.leases_for(limit).is_some()) || self.is_multi_shard(spec))
    }

    /// Provisionally charges the limits of `spec` that leases cover. Returns `None` if there are none.
    pub(super) fn leased_limits(self: &Arc<Self>, spec: &CheckSpec<'_>) -> Option<LeasedLimits<'_>> {
        let (how, now) = (if spec.peek { Spend::Peek } else { Spend::Provisional }, Instant::now());
        let spend = |limit: &Limit<'_>| {
            let (granted, version) = self.spend(self.leases_for(limit)?, limit, how, now)?;
            Some((LimitDecision { key: limit.key.clone(), ..granted }, version))
        };
        let (leases, granted) = (self.leases.as_deref()?, spec.limits.iter().filter_map(spend).collect::<Vec<_>>());
        (!granted.is_empty()).then_some(LeasedLimits { leases, granted })
    }

    /// Returns whether a limit that denied `decision` belongs to a policy with leases.
    pub(super) fn is_denied_by_leased_policy(&self, decision: &Decision) -> bool {
        let is_leased = |name: &str| {
            self.engine.policy_version.may_have_lease(name)
                && self.engine.routes.load().as_ref().is_some_and(|routes| routes.policies.leased(name).is_some())
        };
        decision.limits.iter().any(|limit| !limit.allowed && is_leased(&limit.policy))
    }

    /// Returns the table of leases, unless the limit's policy certainly has no lease, or the limit has options.
    #[inline]
    fn leases_for(&self, limit: &Limit<'_>) -> Option<&Arc<Leases>> {
        if quorate_core::planted!(FloorSpendsLease) && limit.options.limit.is_none() && limit.options.window.is_none() {
            return self.leases.as_ref().filter(|_| self.engine.policy_version.may_have_lease(limit.policy));
        }
        let may_have_lease = self.engine.policy_version.may_have_lease(limit.policy) && limit.options.is_empty();
        self.leases.as_ref().filter(|_| may_have_lease)
    }

    #[inline]
    fn spend(
        self: &Arc<Self>,
        leases: &Arc<Leases>,
        limit: &Limit<'_>,
        how: Spend,
        now: Instant,
    ) -> Option<(LimitDecision, PolicyVersion)> {
        match leases.spend(limit, how, &self.engine.policy_version, now) {
            Ok(granted) => return Some(granted),
            Err(Miss::NoLease) if how != Spend::Peek && limit.cost > 0 => self.lease_if_hot(leases, limit, now),
            Err(_) => {}
        }
        None
    }

    fn lease_if_hot(self: &Arc<Self>, leases: &Arc<Leases>, limit: &Limit<'_>, now: Instant) {
        let routes = self.engine.routes.load();
        if let Some(lease) = routes.as_ref().and_then(|routes| leases.count(limit, &routes.policies, now)) {
            leases.runtime.spawn(lease_task::run(Arc::clone(self), lease));
        }
    }
}

impl LeasedLimits<'_> {
    /// Sends the other limits of `spec`, if there are any, and returns the decision for the whole check.
    pub(super) async fn decide(
        mut self,
        dispatcher: &Arc<Dispatcher>,
        spec: &mut CheckSpec<'_>,
        retry: RetryState<'_>,
        deadline: Instant,
        options: FallbackOptions,
    ) -> Result<Decision, Error> {
        // The metrics name only resolved policies. An unknown one is reported below.
        if let Some(routes) = dispatcher.engine.routes.load().as_ref() {
            let _ = spec.resolve(&routes.policies);
        }
        let is_leased = |limit: &Limit<'_>| self.granted.iter().any(|(granted, _)| granted.is_for(limit));
        let limits = spec.limits.iter().filter(|limit| !is_leased(limit)).cloned().collect();
        let mut others = CheckSpec { limits, request: None, late: spec.late.clone(), ..*spec };
        let mut parts = Vec::with_capacity(self.granted.len() + 1);
        if !others.limits.is_empty() {
            match multi_shard::run(dispatcher, &mut others, retry, deadline, options).await {
                Ok(part) => parts.push(part),
                Err(error) => {
                    let stays_charged = self.release(true).iter().any(|(granted, _)| granted.charged);
                    return Err(if stays_charged { error.charged(true) } else { error });
                }
            }
        }
        let is_allowed = parts.iter().all(|part| part.allowed);
        parts
            .extend(self.release(!is_allowed).into_iter().map(|(limit, version)| Decision::from_lease(limit, version)));
        // The client refunds what a denied check has charged, so the caller must not.
        Ok(Decision { charge_taken: !is_allowed, ..multi_shard::merge(spec, parts) })
    }

    /// Makes the provisional charges final, or undoes those that can still be undone. Returns the limits' results.
    fn release(&mut self, undo: bool) -> Vec<(LimitDecision, PolicyVersion)> {
        let mut released = std::mem::take(&mut self.granted);
        for (granted, _) in released.iter_mut().filter(|(granted, _)| granted.charged) {
            if self.leases.release(granted, undo) && undo {
                granted.mark_refunded();
            }
        }
        released
    }
}

impl Drop for LeasedLimits<'_> {
    fn drop(&mut self) {
        self.release(true);
    }
}
