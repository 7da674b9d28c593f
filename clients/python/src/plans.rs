//! Plans, overrides, credits, usage and erasure.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::admin::{Admin, CreditChange, CreditsQuery, KeyUsage, NewOverride, UsageQuery};
use quorate_client::{Error, PlanChange, Portion, Revision};

use crate::arguments::{self, Any, With as _, optional_duration};
use crate::call::Call;
use crate::credits::{Credited, KeyCredits, Unblocked, balances};
use crate::decision::repr;
use crate::erasure::Erasure;
use crate::error::invalid;
use crate::explanation::Explanation;
use crate::overrides::listed;
use crate::plan_state::PlanState;
use crate::process::Process;
use crate::subscriptions::{Assignment, PlanChangeResult, PlanWarning, Subscription};
use crate::target::Target;
use crate::times::{self, system_time};

/// A plan, with the policies that it names and the number of its keys.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Plan {
    name: String,
    policies: Vec<String>,
    keys: u64,
    scheduled_keys: u64,
}

#[pymethods]
impl Plan {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["name", "policies", "keys", "scheduled_keys"])
    }
}

/// The usage of one key in one window.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Usage {
    key: String,
    plan: Option<String>,
    start: SystemTime,
    end: SystemTime,
    used: u64,
    from_credits: Option<u64>,
    owed: Option<u64>,
    limit: Option<u64>,
    ended: bool,
    incomplete: bool,
    closing: bool,
}

#[pymethods]
impl Usage {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        let mut names = vec!["key", "plan", "start", "end", "used", "limit", "ended", "incomplete", "closing"];
        if this.get().from_credits.is_some() {
            names.push("from_credits");
        }
        repr(this, &names)
    }
}

fn rows(rows: Vec<KeyUsage>) -> Vec<Usage> {
    let row =
        |KeyUsage { key, plan, start, end, used, from_credits, owed, limit, ended, incomplete, closing, .. }| Usage {
            key,
            plan,
            start: system_time(start),
            end: system_time(end),
            used,
            from_credits,
            owed,
            limit,
            ended,
            incomplete,
            closing,
        };
    rows.into_iter().map(row).collect()
}

/// The arguments of `Client.set_override`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct OverrideFields<'py> {
    limit: Option<Any<'py>>,
    window: Option<Any<'py>>,
    anchor: Option<Any<'py>>,
    capacity: Option<Any<'py>>,
    refill: Option<String>,
    queue: Option<Any<'py>>,
    rate: Option<String>,
    unlimited: bool,
    ttl: Option<Any<'py>>,
    reason: String,
}

/// The arguments `at`, `end_period` and `as_of`.
type ChangeOptions<'py> = (Option<Any<'py>>, bool, Option<Any<'py>>);

fn with_options(change: PlanChange, (at, end_period, as_of): ChangeOptions<'_>) -> PyResult<PlanChange> {
    Ok(change.with_at(times::change_time(at)?).with_end_period(end_period).with_as_of(times::as_of(as_of)?))
}

fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(name: &str, text: Option<String>) -> PyResult<Option<T>> {
    text.map(|text| text.parse().map_err(|why| invalid(format!("{name} {text:?} is invalid: {why}")))).transpose()
}

/// The calls of a billing service.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Billing(pub(crate) Admin);

impl Billing {
    fn call<T, F>(&self, py: Python<'_>, run: impl FnOnce(Admin) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        Ok(Call::new(Process::current(py)?, Box::pin(run(self.0.clone()))))
    }

    fn send_change(&self, py: Python<'_>, change: PlanChange, warning: Option<PlanWarning>) -> PyResult<Call> {
        self.call(py, async move |admin| Ok(PlanChangeResult::new(admin.plan_change(change).await?, warning)))
    }

    pub(crate) fn change_credits(&self, py: Python<'_>, target: Target, change: CreditChange) -> PyResult<Call> {
        self.call(py, async move |admin| admin.credits_change(&target.policy, change).await.map(Credited::from))
    }

    pub(crate) fn unblock(&self, py: Python<'_>, target: Target) -> PyResult<Call> {
        self.call(py, async move |admin| admin.unblock(&target.policy, &target.key).await.map(Unblocked::from))
    }

    pub(crate) fn set_override(
        &self,
        py: Python<'_>,
        policy: &str,
        target: Target,
        fields: OverrideFields<'_>,
    ) -> PyResult<Call> {
        let units = |name, value: Option<Any<'_>>| value.map(|value| arguments::units(name, &value)).transpose();
        let (anchor, zone) = times::anchor(fields.anchor)?;
        let new = NewOverride::new(policy, &target.key)
            .reason(fields.reason)
            .with(units("the limit", fields.limit)?, NewOverride::limit)
            .with(optional_duration("the window", fields.window)?, NewOverride::window)
            .with(anchor, NewOverride::anchor)
            .with(units("the capacity", fields.capacity)?, NewOverride::capacity)
            .with(parsed("the refill", fields.refill)?, NewOverride::refill)
            .with(units("the queue", fields.queue)?, NewOverride::queue)
            .with(parsed("the rate", fields.rate)?, NewOverride::rate)
            .with(optional_duration("the ttl", fields.ttl)?, NewOverride::lasting);
        let new = if fields.unlimited { new.unlimited() } else { new };
        self.call(py, async move |admin| {
            let _target = target;
            admin.override_set(new).await?;
            Ok(zone.as_deref().map(PlanWarning::zone_dropped))
        })
    }

    pub(crate) fn remove_override(&self, py: Python<'_>, policy: String, target: Target) -> PyResult<Call> {
        self.call(py, async move |admin| admin.override_remove(&policy, &target.key).await)
    }

    pub(crate) fn sync(
        &self,
        py: Python<'_>,
        target: Target,
        state: PlanState<'_>,
        revision: Option<String>,
    ) -> PyResult<Call> {
        let (sync, warning) = state.read()?;
        let sync = sync.with_revision(parsed::<Revision>("the revision", revision)?);
        self.call(py, async move |admin| Ok(PlanChangeResult::new(admin.plan_sync(&target.key, sync).await?, warning)))
    }

    pub(crate) fn erase(&self, py: Python<'_>, target: Target, force: bool) -> PyResult<Call> {
        self.call(py, async move |admin| {
            let erasure = if force { admin.erase_forced(&target.key).await? } else { admin.erase(&target.key).await? };
            // The key's blocks are gone, so its local lockouts end too.
            for erased in &erasure.policies {
                target.forget_denials(&erased.policy);
            }
            Ok(Erasure::from(erasure))
        })
    }
}

#[pymethods]
impl Billing {
    fn assign(&self, key: Any<'_>, plan: &str, anchor: Option<Any<'_>>, options: ChangeOptions<'_>) -> PyResult<Call> {
        let (anchor, zone) = times::anchor(anchor)?;
        let assignment = quorate_client::Assignment::new(arguments::key(&key)?, plan).with_anchor(anchor);
        let change = with_options(PlanChange::assign(assignment), options)?;
        self.send_change(key.py(), change, zone.as_deref().map(PlanWarning::zone_dropped))
    }

    fn unassign(&self, key: Any<'_>, options: ChangeOptions<'_>) -> PyResult<Call> {
        let change = with_options(PlanChange::unassign(arguments::key(&key)?), options)?;
        self.call(key.py(), async move |admin| Ok(admin.plan_change(change).await?.previous.assignment.is_some()))
    }

    fn unassign_outcome(&self, key: Any<'_>, options: ChangeOptions<'_>) -> PyResult<Call> {
        self.send_change(key.py(), with_options(PlanChange::unassign(arguments::key(&key)?), options)?, None)
    }

    fn unschedule(&self, key: Any<'_>, as_of: Option<Any<'_>>) -> PyResult<Call> {
        let change = PlanChange::unschedule(arguments::key(&key)?).with_as_of(times::as_of(as_of)?);
        self.send_change(key.py(), change, None)
    }

    fn revision(&self, key: Any<'_>) -> PyResult<Call> {
        let text = arguments::key(&key)?;
        self.call(key.py(), async move |admin| Ok(admin.plan_revision(&text).await?.to_string()))
    }

    fn erase_preview(&self, key: Any<'_>) -> PyResult<Call> {
        let text = arguments::key(&key)?;
        self.call(key.py(), async move |admin| admin.erase_preview(&text).await.map(Erasure::from))
    }

    fn explain(&self, key: Any<'_>, policy: Option<String>) -> PyResult<Call> {
        let text = arguments::key(&key)?;
        self.call(key.py(), async move |admin| admin.explain(&text, policy.as_deref()).await.map(Explanation::from))
    }

    fn overrides(&self, py: Python<'_>, policy: Option<String>) -> PyResult<Call> {
        self.call(py, async move |admin| admin.override_list(policy.as_deref()).await.map(listed))
    }

    fn usage(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        let text = arguments::key(&key)?;
        self.call(key.py(), async move |admin| admin.usage_get(&policy, &text).await.map(rows))
    }

    fn credits(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        let text = arguments::key(&key)?;
        self.call(key.py(), async move |admin| admin.credits_get(&policy, &text).await.map(KeyCredits::from))
    }

    fn list_credits(
        &self,
        py: Python<'_>,
        policy: String,
        below: Option<Any<'_>>,
        lots: bool,
        page: Option<String>,
    ) -> PyResult<Call> {
        let read = |value: Any<'_>| {
            value.extract::<i64>().map_err(|_| invalid(format!("below must be an int of 64 bits, not {value:?}")))
        };
        let mut query = CreditsQuery::new(policy);
        query.below = below.map(read).transpose()?;
        query.with_lots = lots;
        self.call(py, async move |admin| {
            let page = admin.credits_query(&query, page.as_deref()).await?;
            Ok((balances(page.items), page.next, page.closing))
        })
    }

    fn plans(&self, py: Python<'_>) -> PyResult<Call> {
        let plan = |quorate_client::admin::Plan { name, limits, keys, scheduled_keys, .. }| Plan {
            name,
            policies: limits.into_keys().collect(),
            keys,
            scheduled_keys,
        };
        self.call(py, async move |admin| Ok(admin.plan_list().await?.into_iter().map(plan).collect::<Vec<_>>()))
    }

    fn members(&self, py: Python<'_>, plan: Option<String>, page: Option<String>) -> PyResult<Call> {
        self.call(py, async move |admin| {
            let page = admin.plan_subscriptions(plan.as_deref(), page.as_deref()).await?;
            let members = page.items.into_iter().filter_map(|one| Assignment::in_force(one, plan.as_deref()));
            Ok((members.collect::<Vec<_>>(), page.next, page.closing))
        })
    }

    fn subscriptions(&self, py: Python<'_>, plan: Option<String>, page: Option<String>) -> PyResult<Call> {
        self.call(py, async move |admin| {
            let page = admin.plan_subscriptions(plan.as_deref(), page.as_deref()).await?;
            Ok((page.items.into_iter().map(Subscription::from).collect::<Vec<_>>(), page.next, page.closing))
        })
    }

    fn list_usage(
        &self,
        py: Python<'_>,
        policy: String,
        ended: bool,
        over_percent: Option<f64>,
        plan: Option<String>,
        page: Option<String>,
    ) -> PyResult<Call> {
        let ppm = over_percent.map(|percent| (percent * 1e4).round());
        if ppm.is_some_and(|ppm| !(0.0..=f64::from(u32::MAX)).contains(&ppm)) {
            return Err(invalid("over_percent must be a number from 0 to 400000, such as 80"));
        }
        let mut query = UsageQuery::new(policy);
        (query.ended, query.over, query.plan) = (ended, ppm.map(|ppm| Portion::Ppm(ppm as u32)), plan);
        self.call(py, async move |admin| {
            let page = admin.usage_list(&query, page.as_deref()).await?;
            Ok((rows(page.items), page.next, page.closing))
        })
    }
}
