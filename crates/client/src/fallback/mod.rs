//! When the cluster cannot be asked in time: what the policies of the check want done then.
//!
//! ```text
//!  an error of a kind that is_unavailable ──► strictest wish of its enforced limits
//!                                              fail_closed ──► the error
//!                                              local ────────► this process decides, on its share     ┐ degraded:
//!                                              fail_open ────► granted, nothing known, nothing charged ┘ counted, logged
//! ```
//!
//! A wish is what the check says, else what the builder says for that policy, else what the policy says. Policies in shadow
//! mode and disabled ones have none: they are never a reason to refuse.
//!
//! Invariant: an answer that the cluster gave, whatever it is, is never replaced by one from here.

mod local;
mod share;

use std::collections::HashMap;
use std::sync::Arc;

use quorate_core::{Mode, OnUnavailable, PlaceAnswer, Policy, PolicyId, PolicyVersion, Receipt, Span};
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::backoff::Chance;
use crate::caps;
use crate::decision::{DecidedBy, Decision};
use crate::error::Error;
use crate::observe;
use crate::pack::Operation;
use crate::question::{Limit, Question};
use crate::routes::{Policies, Routes};
use crate::throttle::PolicyThrottles;
use crate::time::ClusterTime;
#[cfg(feature = "metrics")]
pub(crate) use local::LOCAL;
use local::Local;

/// What one check wants done when the cluster cannot be asked in time, whatever its policies say; from the most lenient to
/// the strictest.
///
/// ```
/// # async fn f(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
/// use quorate_client::Fallback;
/// // A health check is never refused for want of a cluster.
/// let decision = client.check("per-user", "probe").on_unavailable(Fallback::FailOpen).await?;
/// # drop(decision); Ok(()) }
/// # quorate_client::testing::example(f);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Fallback {
    /// Grant it, and charge nothing.
    FailOpen,
    /// Let this process decide, on this client's share of the limit: the share that the policy or the builder names, or one part for
    /// each live client.
    Local,
    /// Give no decision but the error.
    FailClosed,
}

impl From<OnUnavailable> for Fallback {
    fn from(wish: OnUnavailable) -> Self {
        match wish {
            OnUnavailable::FailOpen => Fallback::FailOpen,
            OnUnavailable::Local { .. } => Fallback::Local,
            OnUnavailable::FailClosed => Fallback::FailClosed,
        }
    }
}

/// What matters of a call when the cluster does not answer it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Manner {
    /// What the call itself wants.
    pub(crate) fallback: Option<Fallback>,
    /// It is a reservation of that life.
    pub(crate) reserve: Option<Span>,
}

/// What policies want, by name, where it was set in code.
pub(crate) type Overrides = HashMap<String, OnUnavailable>;

/// Answers where the cluster does not.
#[derive(Debug)]
pub(crate) struct Fallbacks {
    overrides: Overrides,
    local: Local,
    log: PolicyThrottles,
}

impl Fallbacks {
    pub(crate) fn new(overrides: Overrides, mut chance: Chance) -> Self {
        Fallbacks { overrides, local: Local::new(&mut chance), log: PolicyThrottles::default() }
    }

    /// The policies of which it was said in code.
    pub(crate) fn overridden(&self) -> impl Iterator<Item = &str> {
        self.overrides.keys().map(String::as_str)
    }

    /// Whether these policies may grant the question where the cluster does not answer.
    pub(crate) fn may_grant(&self, policies: &Policies, question: &Question<'_>, manner: Manner) -> bool {
        let enforced = question.limits.iter().filter_map(|limit| policies.named(limit.policy));
        let mut enforced = enforced.filter(|policy| policy.mode == Mode::Enforce);
        enforced.all(|policy| self.fallback(policy, manner) != Fallback::FailClosed)
    }

    /// What becomes of a check that the cluster did not answer: `error` says why.
    pub(crate) fn decide(
        &self,
        routes: &Routes,
        time: &ClusterTime,
        question: &mut Question<'_>,
        manner: Manner,
        error: Error,
    ) -> Result<Decision, Error> {
        // The policies may have changed since it was asked.
        if !error.kind().is_unavailable() || question.resolve(&routes.policies).is_err() {
            return Err(error);
        }
        let set = &routes.policies.set;
        let mut strictest = Fallback::FailOpen;
        let mut local: SmallVec<[usize; 1]> = SmallVec::new();
        for (ordinal, limit) in question.limits.iter().enumerate() {
            let Some(policy) = set.get(limit.policy_id()).filter(|policy| policy.mode != Mode::Disabled) else {
                continue;
            };
            let wish = self.fallback(policy, manner);
            if policy.mode == Mode::Enforce {
                strictest = if quorate_core::planted!(LastWishCounts) { wish } else { strictest.max(wish) };
            }
            if wish == Fallback::Local {
                local.push(ordinal);
            }
        }
        let now = Instant::now();
        let decided = match strictest {
            Fallback::FailClosed => return Err(error),
            Fallback::FailOpen => granted(set.version),
            Fallback::Local => {
                let share_of = |policy: &Policy, clients| share::Share::of(self.wish(policy), clients);
                let table = (set, &*routes.topology);
                let here = self.local.decide(table, share_of, time, now, (question, &local), manner.reserve);
                let (receipt, core) = match here {
                    Ok(decided) => decided,
                    Err(refusal) => return Err(refusal.charged(error.may_have_charged()).caused_by(error)),
                };
                let mut decision = Decision::new(receipt, &core, question);
                decision.wait_at_most(caps::LOCAL_WAIT);
                Decision { decided_by: DecidedBy::Local, policy_version: set.version, ..decision }
            }
        };
        let here = decided.limits.iter().map(|limit| (limit.id, &limit.policy, decided.decided_by));
        // Beside those that are decided here, others may just be granted: their policies are still in the question.
        let granted = question.limits.iter().filter_map(|limit| limit.resolved.as_ref());
        let granted = granted.map(|known| (known.id, &known.name, DecidedBy::FailOpen));
        for (id, name, by) in here.chain(granted) {
            observe::degraded(name, by, error.kind());
            self.note(id, name, by, &error, now);
        }
        Ok(Decision { degraded: true, cause: Some(error), ..decided })
    }

    /// Says that answers are degraded, at most once a second for each policy, and how many there were.
    fn note(&self, policy: PolicyId, name: &str, by: DecidedBy, error: &Error, now: Instant) {
        if let Some(answers) = self.log.pass(policy, now) {
            let reason = error.kind().as_str();
            tracing::warn!(policy = name, by = by.as_str(), answers, reason, %error, "degraded: the cluster could not be asked in time");
        }
    }

    /// The same where nothing was ever heard of the cluster, so that the policies are not known: only what was said in code
    /// counts, and a share of a limit that nobody knows is nothing.
    pub(crate) fn decide_unheard(
        &self,
        question: &Question<'_>,
        manner: Manner,
        error: Error,
    ) -> Result<Decision, Error> {
        let said = |name: &str| self.overrides.get(name).map(|wish| Fallback::from(*wish));
        let wish = |limit: &Limit<'_>| manner.fallback.or_else(|| said(limit.policy)).unwrap_or(Fallback::FailClosed);
        if !error.kind().is_unavailable() || question.limits.iter().any(|limit| wish(limit) != Fallback::FailOpen) {
            return Err(error);
        }
        let (decided, now) = (granted(PolicyVersion::default()), Instant::now());
        for limit in &question.limits {
            // A name that may be no policy's is nobody's label.
            let name =
                if self.overrides.contains_key(limit.policy) { limit.policy.into() } else { Arc::from("unknown") };
            observe::degraded(&name, decided.decided_by, error.kind());
            self.note(PolicyId(0), &name, decided.decided_by, &error, now);
        }
        Ok(Decision { degraded: true, cause: Some(error), ..decided })
    }

    /// The answer to what undoes or corrects a charge that was made here; none where it is the cluster's.
    pub(crate) fn undo(&self, operation: &Operation<'_, '_>, time: &ClusterTime) -> Option<PlaceAnswer> {
        self.local.undo(operation, time, Instant::now())
    }

    /// What is wanted under the policy by a call of that manner.
    fn fallback(&self, policy: &Policy, manner: Manner) -> Fallback {
        manner.fallback.unwrap_or_else(|| self.wish(policy).into())
    }

    fn wish(&self, policy: &Policy) -> OnUnavailable {
        self.overrides.get(&policy.name).copied().unwrap_or(policy.on_unavailable)
    }
}

/// Granted without asking anybody.
pub(crate) fn granted(version: PolicyVersion) -> Decision {
    let core = quorate_core::Decision { allowed: true, version, ..Default::default() };
    let mut decision = Decision::new(Receipt::default(), &core, &mut Question::default());
    decision.decided_by = DecidedBy::FailOpen;
    decision
}
