//! The fallback: decides a check according to `on_unavailable` if the cluster does not respond in time.
//!
//! ```text
//!  an error whose kind is_unavailable ──► strictest setting of the check's enforced limits
//!                                          fail_closed ──► the error
//!                                          local ────────► this client decides on its share          ┐ degraded:
//!                                          fail_open ────► allowed; nothing checked, nothing charged ┘ counted, logged
//! ```
//!
//! A limit's setting comes from the check, else from the builder's override for the policy, else from the policy. The
//! settings of shadow and disabled policies never cause a rejection.
//!
//! Invariant: the fallback never replaces a response from the cluster.

mod limiter;
mod share;
mod zero_share;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use quorate_core::{CommandResult, Micros, Mode, OnUnavailable, PolicyDef, PolicyId, PolicyVersion, Receipt};
use smallvec::SmallVec;
use tokio::time::Instant;

use self::limiter::LocalLimiter;
use self::zero_share::ZeroShares;
use crate::backoff::Jitter;
use crate::caps;
use crate::error::{Error, ErrorKind};
use crate::local::denied_keys::DeniedKeys;
use crate::queue::frame::KeyCommand;
use crate::queue::routes::Routes;
use crate::telemetry::log_sampler::PolicyLogSamplers;
use crate::telemetry::observe;
use crate::time::ClusterTime;
use crate::types::check_spec::{CheckSpec, Limit};
use crate::types::decision::{DecidedBy, Decision};
use crate::types::policies::{LostPolicies, Policies, outage_setting};
use crate::types::topology::Topology;

/// The outcome of a check if the cluster does not respond in time. Setting it on a call overrides the policies'
/// `on_unavailable`.
///
/// The variants are ordered from the most lenient to the strictest.
///
/// # Examples
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::Fallback;
/// // A health check should pass even if the cluster is down.
/// let decision = client.check("per-user", "probe").on_unavailable(Fallback::FailOpen).await?;
/// # drop(decision); Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Fallback {
    /// Allow the request, and charge nothing.
    FailOpen,
    /// Decide in this process, on this client's share of the limit. The share is the one set in the policy or the
    /// builder, or else an equal part for each live client.
    Local,
    /// Return the error instead of a decision.
    FailClosed,
}

impl From<OnUnavailable> for Fallback {
    fn from(setting: OnUnavailable) -> Self {
        match setting {
            OnUnavailable::FailOpen => Fallback::FailOpen,
            OnUnavailable::Local { .. } => Fallback::Local,
            OnUnavailable::FailClosed => Fallback::FailClosed,
        }
    }
}

/// The options of a call that matter only if the cluster does not respond.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FallbackOptions {
    /// The call's own override of `on_unavailable`.
    pub(crate) fallback: Option<Fallback>,
    /// The TTL, if the call is a reservation.
    pub(crate) reserve: Option<Micros>,
}

/// The builder's settings for outages.
#[derive(Clone, Debug, Default)]
pub(crate) struct FallbackSettings {
    /// The settings that replace the policies' own, by policy name.
    pub(crate) overrides: HashMap<String, OnUnavailable>,
    /// The policies that fail open while neither the cluster nor `remembered` has told them.
    pub(crate) open_until_connected: HashSet<String>,
    /// The policies that an earlier process on this machine has had.
    pub(crate) remembered: Option<Arc<Policies>>,
}

/// Decides the checks that the cluster does not answer.
#[derive(Debug)]
pub(crate) struct Fallbacks {
    settings: FallbackSettings,
    has_local_override: bool,
    local: LocalLimiter,
    zero_shares: ZeroShares,
    log: PolicyLogSamplers,
}

impl Fallbacks {
    pub(crate) fn new(settings: FallbackSettings, mut jitter: Jitter) -> Self {
        Fallbacks {
            has_local_override: settings.overrides.values().any(|it| matches!(it, OnUnavailable::Local { .. })),
            settings,
            local: LocalLimiter::new(&mut jitter),
            zero_shares: ZeroShares::default(),
            log: PolicyLogSamplers::default(),
        }
    }

    /// Returns the keys that the `local` fallback denies whatever their share.
    pub(crate) fn lockouts(&self) -> &DeniedKeys {
        &self.local.lockouts
    }

    /// Returns the names of the policies for which the builder has a setting.
    pub(crate) fn overridden(&self) -> impl Iterator<Item = &str> {
        self.settings.overrides.keys().chain(&self.settings.open_until_connected).map(String::as_str)
    }

    /// Returns whether the builder or the call may have chosen `local` for a policy that has another setting.
    #[inline]
    pub(crate) fn may_choose_local(&self, options: FallbackOptions) -> bool {
        self.has_local_override || options.fallback == Some(Fallback::Local)
    }

    /// Warns about each policy of `spec` whose local share is 0.
    #[cold]
    pub(crate) fn review_shares(&self, routes: &Routes, spec: &CheckSpec<'_>, options: FallbackOptions) {
        for policy in spec.limits.iter().filter_map(|limit| routes.policies.named(limit.policy)) {
            if self.fallback(policy, options) == Fallback::Local {
                self.zero_shares.review(policy, self.on_unavailable(policy), routes.topology.clients_of(policy.id));
            }
        }
    }

    /// Returns whether the fallback could allow `spec`, that is, whether none of its enforced policies fails closed.
    pub(crate) fn may_allow(&self, policies: &Policies, spec: &CheckSpec<'_>, options: FallbackOptions) -> bool {
        let enforced = spec.limits.iter().filter_map(|limit| policies.named(limit.policy));
        let mut enforced = enforced.filter(|policy| policy.mode == Mode::Enforce);
        enforced.all(|policy| self.fallback(policy, options) != Fallback::FailClosed)
    }

    /// Applies the fallback to a check that failed with `error`. Returns the error if it is not an availability error,
    /// or if the check fails closed.
    pub(crate) fn decide(
        &self,
        (policies, topology): (&Policies, &Topology),
        time: &ClusterTime,
        spec: &mut CheckSpec<'_>,
        options: FallbackOptions,
        error: Error,
    ) -> Result<Decision, Error> {
        // Resolve the policies again: they may have changed since the check was sent.
        if !error.kind().is_unavailable() || spec.resolve(policies).is_err() {
            return Err(error);
        }
        let set = &policies.set;
        let mut strictest = Fallback::FailOpen;
        let mut local: SmallVec<[usize; 1]> = SmallVec::new();
        for (ordinal, limit) in spec.limits.iter().enumerate() {
            let Some(policy) = set.get(limit.policy_id()).filter(|policy| policy.mode != Mode::Disabled) else {
                continue;
            };
            let setting = self.fallback(policy, options);
            if policy.mode == Mode::Enforce {
                if quorate_core::planted!(FallbackUsesLastLimit) {
                    strictest = setting;
                }
                strictest = strictest.max(setting);
            }
            if setting == Fallback::Local {
                local.push(ordinal);
            }
        }
        let now = Instant::now();
        let decided = match strictest {
            Fallback::FailClosed => return Err(error),
            Fallback::FailOpen => fail_open_decision(set.version()),
            Fallback::Local => {
                let share_of =
                    |policy: &PolicyDef, clients| share::LocalShare::of(self.on_unavailable(policy), clients);
                let table = (policies, topology);
                let local_part = self.local.decide(table, share_of, time, now, (spec, &local), options.reserve);
                let (receipt, core) = match local_part {
                    Ok(decided) => decided,
                    Err(refusal) => return Err(refusal.charged(error.may_have_charged()).caused_by(error)),
                };
                let mut decision = Decision::new(receipt, &core, spec);
                decision.cap_retry_after(caps::LOCAL_RETRY_AFTER_MAX);
                Decision { decided_by: DecidedBy::Local, policy_version: set.version(), ..decision }
            }
        };
        let local_part = decided.limits.iter().map(|limit| (limit.id, &limit.policy, decided.decided_by));
        // Limits that failed open are not in the decision. They are the ones whose resolved policy is still in `spec`.
        let granted = spec.limits.iter().filter_map(|limit| limit.resolved.as_ref());
        let granted = granted.map(|policy| (policy.id, &policy.name, DecidedBy::FailOpen));
        for (id, name, by) in local_part.chain(granted) {
            observe::degraded(name, by, error.kind());
            self.log_degraded(id, name, by, &error, now);
        }
        Ok(Decision { degraded: true, cause: Some(error), ..decided })
    }

    /// Logs a degraded decision, at most once a second per policy, with the number of them since the last message.
    fn log_degraded(&self, policy: PolicyId, name: &str, by: DecidedBy, error: &Error, now: Instant) {
        if let Some(answers) = self.log.sample(policy, now) {
            let reason = error.kind().as_str();
            tracing::warn!(policy = name, by = by.as_str(), answers, reason, %error,
                "degraded: the cluster gave no decision for a check, so the fallback decided");
        }
    }

    pub(crate) fn has_remembered_policies(&self) -> bool {
        self.settings.remembered.is_some()
    }

    /// Like [`may_allow`](Self::may_allow), before the first topology has arrived.
    pub(crate) fn may_allow_without_topology(&self, spec: &CheckSpec<'_>, options: FallbackOptions) -> bool {
        let setting = |name| self.by_name(name, |name| self.assumed(name));
        let fallback = |name| options.fallback.or_else(|| setting(name)).unwrap_or(Fallback::FailClosed);
        spec.limits.iter().all(|limit| fallback(limit.policy) != Fallback::FailClosed)
    }

    /// Like [`decide`](Self::decide), before the first topology has arrived. Unless all policies are remembered, only
    /// `fail_open` can allow the check: an unknown limit has no local share.
    pub(crate) fn decide_without_topology(
        &self,
        time: &ClusterTime,
        spec: &mut CheckSpec<'_>,
        options: FallbackOptions,
        error: Error,
    ) -> Result<Decision, Error> {
        let has_all = |policies: &&Policies| spec.limits.iter().all(|limit| policies.named(limit.policy).is_some());
        match self.settings.remembered.as_deref().filter(has_all) {
            Some(policies) => self.decide((policies, &Topology::default()), time, spec, options, error),
            None => self.fail_open_by_name(spec, options, error, |name| self.assumed(name)),
        }
    }

    /// Returns the setting of the policy `name` before the first topology has arrived.
    fn assumed(&self, name: &str) -> Option<OnUnavailable> {
        let remembered = self.settings.remembered.as_ref().and_then(|policies| policies.named(name));
        remembered.map(outage_setting).or(self
            .settings
            .open_until_connected
            .contains(name)
            .then_some(OnUnavailable::FailOpen))
    }

    /// Like [`decide`](Self::decide), for a check that has failed for an unknown policy. That is an outage if the cluster
    /// has replaced one that had each policy that it lacks.
    pub(crate) fn decide_lost(
        &self,
        policies: &Policies,
        lost: &LostPolicies,
        spec: &CheckSpec<'_>,
        options: FallbackOptions,
        error: Error,
    ) -> Result<Decision, Error> {
        let is_replaced =
            |earlier: &&Policies| earlier.cluster != policies.cluster && policies.set.as_slice().is_empty();
        let earlier = self.settings.remembered.as_deref().filter(is_replaced);
        let last_known = |name: &str| lost.get(name).or_else(|| earlier?.named(name).map(outage_setting));
        let mut unknown = spec.limits.iter().map(|limit| limit.policy).filter(|name| policies.find(name).is_none());
        let first = match unknown.next() {
            Some(first) if last_known(first).is_some() && unknown.all(|name| last_known(name).is_some()) => first,
            _ => return Err(error),
        };
        let text = format!("the cluster has lost the policy {first:?}; apply the policies, or restore a backup");
        let outage = Error::new(ErrorKind::Unavailable, text).charged(error.may_have_charged()).caused_by(error);
        let own_setting = |name: &str| policies.named(name).map(outage_setting).or_else(|| last_known(name));
        self.fail_open_by_name(spec, options, outage, own_setting)
    }

    /// Returns the builder's override for the policy `name`, or else its `own_setting`.
    fn by_name(&self, name: &str, own_setting: impl Fn(&str) -> Option<OnUnavailable>) -> Option<Fallback> {
        self.settings.overrides.get(name).copied().or_else(|| own_setting(name)).map(Fallback::from)
    }

    /// Allows a check whose policies cannot be resolved, if all its limits fail open. `own_setting` returns that of a policy.
    fn fail_open_by_name(
        &self,
        spec: &CheckSpec<'_>,
        options: FallbackOptions,
        error: Error,
        own_setting: impl Fn(&str) -> Option<OnUnavailable>,
    ) -> Result<Decision, Error> {
        let by_name = |name: &str| self.by_name(name, &own_setting);
        let setting =
            |limit: &Limit<'_>| options.fallback.or_else(|| by_name(limit.policy)).unwrap_or(Fallback::FailClosed);
        if !error.kind().is_unavailable() || spec.limits.iter().any(|limit| setting(limit) != Fallback::FailOpen) {
            return Err(error);
        }
        let (decided, now) = (fail_open_decision(PolicyVersion::default()), Instant::now());
        for limit in &spec.limits {
            // Keep metric labels bounded: an arbitrary name from a caller must not become one.
            let name = if by_name(limit.policy).is_some() { limit.policy.into() } else { Arc::from("unknown") };
            observe::degraded(&name, decided.decided_by, error.kind());
            self.log_degraded(PolicyId(0), &name, decided.decided_by, &error, now);
        }
        Ok(Decision { degraded: true, cause: Some(error), ..decided })
    }

    /// Applies a refund, settlement or renewal of a local charge. Returns `None` if the cluster made the charge.
    pub(crate) fn undo(&self, operation: &KeyCommand<'_, '_>, time: &ClusterTime) -> Option<CommandResult> {
        self.local.undo(operation, time, Instant::now())
    }

    /// Returns the effective fallback of `policy` for a call with `options`.
    fn fallback(&self, policy: &PolicyDef, options: FallbackOptions) -> Fallback {
        options.fallback.unwrap_or_else(|| self.on_unavailable(policy).into())
    }

    /// Returns the builder's override for `policy`, or else the policy's own setting.
    fn on_unavailable(&self, policy: &PolicyDef) -> OnUnavailable {
        self.settings.overrides.get(&policy.name).copied().unwrap_or(policy.on_unavailable)
    }
}

/// Returns a decision that allows a request without checking any limit.
pub(crate) fn fail_open_decision(version: PolicyVersion) -> Decision {
    let core = quorate_core::Decision { allowed: true, version, ..Default::default() };
    let mut decision = Decision::new(Receipt::default(), &core, &mut CheckSpec::default());
    decision.decided_by = DecidedBy::FailOpen;
    decision
}
