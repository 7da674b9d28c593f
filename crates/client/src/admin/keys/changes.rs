//! Changes the plans of keys with options: later, with the end of a period, or in the order of a billing system's events.

use quorate_core::{PlanChange, Subscription};
use quorate_proto::{convert, rpc, v1};

use super::plans::incomplete;
use crate::admin::Admin;
use crate::admin::call::Idempotency;
use crate::admin::policies::malformed;
use crate::caps;
use crate::error::Error;

/// The effect of a [`PlanChange`] or a [`PlanSync`](crate::PlanSync).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanChangeResult {
    /// The key's subscription before the change.
    pub previous: Subscription,
    /// The key's subscription after it.
    pub current: Subscription,
    /// Whether the change was ignored, because it is older than the key's last one.
    pub ignored: bool,
    /// The policies under which the change ends the running period now, and starts an empty one.
    pub ended_periods: Vec<String>,
    /// The effects that the caller may not expect.
    pub warnings: Vec<PlanWarning>,
    /// If the change adds the key, the number of others that count against the maximum for its `{tag}`.
    #[doc(hidden)]
    pub tag_keys: Option<u32>,
}

/// An effect of a [`PlanChange`] that its author may not expect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanWarning {
    /// `overridden`, `override_suspended`, `equal_as_of` or `nothing_scheduled`. Later releases may add others.
    pub code: String,
    /// The name of the policy, if the warning concerns one.
    pub policy: Option<String>,
    /// The cause and the remedy. It does not name the key.
    pub message: String,
}

impl PlanChangeResult {
    pub(super) fn from_wire(wire: v1::PlanChangeResult) -> Result<PlanChangeResult, Error> {
        let subscription = |wire: Option<v1::Subscription>| {
            convert::subscription_from_wire(&wire.ok_or_else(incomplete)?).map_err(|it| malformed(&it))
        };
        let warning = |v1::PlanWarning { code, policy, message }| PlanWarning {
            code,
            policy: (!policy.is_empty()).then_some(policy),
            message,
        };
        Ok(PlanChangeResult {
            previous: subscription(wire.previous)?,
            current: subscription(wire.current)?,
            ignored: wire.ignored,
            ended_periods: wire.ended_periods,
            warnings: wire.warnings.into_iter().map(warning).collect(),
            tag_keys: wire.tag_keys,
        })
    }
}

impl Admin {
    /// Makes or schedules a change of a key's plan. Otherwise it is like [`plan_assign`](Self::plan_assign).
    ///
    /// ```no_run
    /// # async fn f(admin: quorate_client::admin::Admin) -> Result<(), quorate_client::Error> {
    /// use quorate_client::{ChangeTime, PlanChange};
    /// let canceled = admin.plan_change(PlanChange::unassign("acme").with_at(ChangeTime::PeriodEnd)).await?;
    /// println!("the plan ends at {:?}", canceled.current.scheduled.map(|change| change.at));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if the plan does not exist.
    pub async fn plan_change(&self, change: PlanChange) -> Result<PlanChangeResult, Error> {
        self.plan_change_all(&[change]).await?.pop().ok_or_else(incomplete)
    }

    /// Like [`plan_change`](Self::plan_change), for any number of distinct keys. The results are in the same order.
    ///
    /// # Errors
    /// Same as [`plan_change`](Self::plan_change). Some of the keys may have been changed, and the call is safe to repeat.
    pub async fn plan_change_all(&self, changes: &[PlanChange]) -> Result<Vec<PlanChangeResult>, Error> {
        self.send_changes(changes, false).await
    }

    /// Returns what each of `changes` would do by itself, and changes nothing.
    ///
    /// # Errors
    /// Same as [`plan_change`](Self::plan_change).
    pub async fn plan_preview(&self, changes: &[PlanChange]) -> Result<Vec<PlanChangeResult>, Error> {
        self.send_changes(changes, true).await
    }

    async fn send_changes(&self, changes: &[PlanChange], dry_run: bool) -> Result<Vec<PlanChangeResult>, Error> {
        let mut all = Vec::with_capacity(changes.len());
        for chunk in changes.chunks(caps::OVERRIDES_PER_CALL) {
            let changes = chunk.iter().map(convert::plan_change_to_wire).collect();
            let request = v1::PlanChangeRequest { changes, top_up: true, dry_run };
            let idempotency = if dry_run { Idempotency::ReadOnly } else { Idempotency::Idempotent };
            let results = self.call(idempotency, request, rpc::plans::CHANGE).await.and_then(|answer| {
                if answer.results.len() != chunk.len() {
                    return Err(incomplete());
                }
                answer.results.into_iter().map(PlanChangeResult::from_wire).collect::<Result<Vec<_>, _>>()
            });
            all.extend(results.map_err(|error| if all.is_empty() || dry_run { error } else { error.charged(true) })?);
        }
        Ok(all)
    }
}
