//! Plans, overrides, credits, usage and erasure, on a real or a fake cluster.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::admin::{Admin, CreditChange, KeyUsage, NewOverride, UsageQuery};
use quorate_client::testing::FakeCluster;
use quorate_client::{Error, ErrorKind, PlanChange, Portion, Revision};

use crate::arguments::{self, Any, With as _, optional_duration};
use crate::call::Call;
use crate::credits::{Credited, KeyCredits, Unblocked, balances};
use crate::decision::repr;
use crate::erasure::Erasure;
use crate::error::{invalid, raise, rejected};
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
    let row = |KeyUsage { key, plan, start, end, used, from_credits, limit, ended, incomplete, closing, .. }| Usage {
        key,
        plan,
        start: system_time(start),
        end: system_time(end),
        used,
        from_credits,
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

/// Ends the local lockouts of an erased key, whose blocks are gone.
fn finish_erasure(target: &Target, erasure: quorate_client::admin::Erasure) -> Erasure {
    for erased in &erasure.policies {
        target.forget_denials(&erased.policy);
    }
    erasure.into()
}

enum Backend {
    Real(Admin),
    Fake(FakeCluster),
}

/// The calls of a billing service.
#[pyclass(frozen, module = "quorate._native")]
pub(crate) struct Billing(Backend);

impl Billing {
    pub(crate) fn real(admin: Admin) -> Billing {
        Billing(Backend::Real(admin))
    }

    pub(crate) fn fake(cluster: FakeCluster) -> Billing {
        Billing(Backend::Fake(cluster))
    }

    /// Returns a call that applies `real` or `fake` to `input`.
    fn call<I, T, F>(
        &self,
        py: Python<'_>,
        input: I,
        real: impl FnOnce(Admin, I) -> F,
        fake: impl FnOnce(&FakeCluster, I) -> Result<T, Error> + Send + 'static,
    ) -> PyResult<Call>
    where
        I: Send + 'static,
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let process = Process::current(py)?;
        Ok(match &self.0 {
            Backend::Real(admin) => Call::new(process, Box::pin(real(admin.clone(), input))),
            Backend::Fake(cluster) => {
                let cluster = cluster.clone();
                Call::new(process, async move {
                    cluster.ensure_available()?;
                    fake(&cluster, input)
                })
            }
        })
    }

    fn send_change(&self, py: Python<'_>, change: PlanChange, warning: Option<PlanWarning>) -> PyResult<Call> {
        self.call(
            py,
            (change, warning),
            async |admin, (change, warning)| Ok(PlanChangeResult::new(admin.plan_change(change).await?, warning)),
            |cluster, (change, warning)| Ok(PlanChangeResult::new(cluster.change_plan(change)?, warning)),
        )
    }

    pub(crate) fn change_credits(&self, py: Python<'_>, target: Target, change: CreditChange) -> PyResult<Call> {
        self.call(
            py,
            (target, change),
            async |admin, (target, change)| admin.credits_change(&target.policy, change).await.map(Credited::from),
            |cluster, (target, change)| cluster.change_credits(&target.policy, change).map(Credited::from),
        )
    }

    pub(crate) fn unblock(&self, py: Python<'_>, target: Target) -> PyResult<Call> {
        self.call(
            py,
            target,
            async |admin, target| admin.unblock(&target.policy, &target.key).await.map(Unblocked::from),
            |cluster, target| cluster.unblock(&target.policy, &target.key).map(Unblocked::from),
        )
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
        self.call(
            py,
            (
                target,
                if fields.unlimited { new.unlimited() } else { new },
                zone.as_deref().map(PlanWarning::zone_dropped),
            ),
            async |admin, (_target, new, warning)| admin.override_set(new).await.map(|_| warning),
            |cluster, (_target, new, warning)| cluster.set_override(new).map(|()| warning),
        )
    }

    pub(crate) fn remove_override(&self, py: Python<'_>, policy: String, target: Target) -> PyResult<Call> {
        self.call(
            py,
            (policy, target),
            async |admin, (policy, target)| admin.override_remove(&policy, &target.key).await,
            |cluster, (policy, target)| cluster.remove_override(&policy, &target.key),
        )
    }

    pub(crate) fn sync(
        &self,
        py: Python<'_>,
        target: Target,
        state: PlanState<'_>,
        revision: Option<String>,
    ) -> PyResult<Call> {
        let (sync, warning) = state.read()?;
        self.call(
            py,
            (target, sync.with_revision(parsed::<Revision>("the revision", revision)?), warning),
            async |admin, (target, sync, warning)| {
                Ok(PlanChangeResult::new(admin.plan_sync(&target.key, sync).await?, warning))
            },
            |cluster, (target, sync, warning)| {
                Ok(PlanChangeResult::new(cluster.sync_plan(&target.key, sync)?, warning))
            },
        )
    }

    pub(crate) fn erase(&self, py: Python<'_>, target: Target, force: bool) -> PyResult<Call> {
        self.call(
            py,
            (target, force),
            async |admin, (target, force)| {
                let erasure =
                    if force { admin.erase_forced(&target.key).await } else { admin.erase(&target.key).await };
                Ok(finish_erasure(&target, erasure?))
            },
            |cluster, (target, force)| {
                let erasure = if force { cluster.erase_forced(&target.key) } else { cluster.erase(&target.key) };
                Ok(finish_erasure(&target, erasure?))
            },
        )
    }

    fn listing<T, F>(&self, py: Python<'_>, list: impl FnOnce(Admin) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        match &self.0 {
            Backend::Real(admin) => Ok(Call::new(Process::current(py)?, Box::pin(list(admin.clone())))),
            Backend::Fake(cluster) => {
                cluster.ensure_available().map_err(raise)?;
                Err(rejected(ErrorKind::Unsupported, "a fake cluster has no listings of plans or their members"))
            }
        }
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
        self.call(
            key.py(),
            with_options(PlanChange::unassign(arguments::key(&key)?), options)?,
            async |admin, change| Ok(admin.plan_change(change).await?.previous.assignment.is_some()),
            |cluster, change| Ok(cluster.change_plan(change)?.previous.assignment.is_some()),
        )
    }

    fn unassign_outcome(&self, key: Any<'_>, options: ChangeOptions<'_>) -> PyResult<Call> {
        self.send_change(key.py(), with_options(PlanChange::unassign(arguments::key(&key)?), options)?, None)
    }

    fn unschedule(&self, key: Any<'_>, as_of: Option<Any<'_>>) -> PyResult<Call> {
        let change = PlanChange::unschedule(arguments::key(&key)?).with_as_of(times::as_of(as_of)?);
        self.send_change(key.py(), change, None)
    }

    fn revision(&self, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            arguments::key(&key)?,
            async |admin, key| Ok(admin.plan_revision(&key).await?.to_string()),
            |cluster, key| Ok(cluster.plan_revision(&key)?.to_string()),
        )
    }

    fn erase_preview(&self, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            arguments::key(&key)?,
            async |admin, key| admin.erase_preview(&key).await.map(Erasure::from),
            |cluster, key| cluster.erase_preview(&key).map(Erasure::from),
        )
    }

    fn explain(&self, key: Any<'_>, policy: Option<String>) -> PyResult<Call> {
        self.call(
            key.py(),
            (arguments::key(&key)?, policy),
            async |admin, (key, policy)| admin.explain(&key, policy.as_deref()).await.map(Explanation::from),
            |cluster, (key, policy)| cluster.explain(&key, policy.as_deref()).map(Explanation::from),
        )
    }

    fn overrides(&self, py: Python<'_>, policy: Option<String>) -> PyResult<Call> {
        self.call(
            py,
            policy,
            async |admin, policy| admin.override_list(policy.as_deref()).await.map(listed),
            |cluster, policy| cluster.list_overrides(policy.as_deref()).map(listed),
        )
    }

    fn usage(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            (policy, arguments::key(&key)?),
            async |admin, (policy, key)| admin.usage_get(&policy, &key).await.map(rows),
            |cluster, (policy, key)| cluster.recorded_usage(&policy, &key).map(rows),
        )
    }

    fn credits(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            (policy, arguments::key(&key)?),
            async |admin, (policy, key)| admin.credits_get(&policy, &key).await.map(KeyCredits::from),
            |cluster, (policy, key)| cluster.credits(&policy, &key).map(KeyCredits::from),
        )
    }

    fn list_credits(
        &self,
        py: Python<'_>,
        policy: String,
        below: Option<Any<'_>>,
        page: Option<String>,
    ) -> PyResult<Call> {
        let read = |value: Any<'_>| {
            value.extract::<i64>().map_err(|_| invalid(format!("below must be an int of 64 bits, not {value:?}")))
        };
        self.call(
            py,
            (policy, below.map(read).transpose()?),
            async move |admin, (policy, below)| {
                let page = admin.credits_list(&policy, below, page.as_deref()).await?;
                Ok((balances(page.items), page.next, page.closing))
            },
            |cluster, (policy, below)| Ok((balances(cluster.list_credits(&policy, below)?), None, 0)),
        )
    }

    fn plans(&self, py: Python<'_>) -> PyResult<Call> {
        let plan = |quorate_client::admin::Plan { name, limits, keys, scheduled_keys, .. }| Plan {
            name,
            policies: limits.into_keys().collect(),
            keys,
            scheduled_keys,
        };
        self.listing(py, async move |admin| Ok(admin.plan_list().await?.into_iter().map(plan).collect::<Vec<_>>()))
    }

    fn members(&self, py: Python<'_>, plan: Option<String>, page: Option<String>) -> PyResult<Call> {
        self.listing(py, async move |admin| {
            let page = admin.plan_subscriptions(plan.as_deref(), page.as_deref()).await?;
            let members = page.items.into_iter().filter_map(|one| Assignment::in_force(one, plan.as_deref()));
            Ok((members.collect::<Vec<_>>(), page.next, page.closing))
        })
    }

    fn subscriptions(&self, py: Python<'_>, plan: Option<String>, page: Option<String>) -> PyResult<Call> {
        self.listing(py, async move |admin| {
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
        self.call(
            py,
            query,
            async move |admin, query| {
                let page = admin.usage_list(&query, page.as_deref()).await?;
                Ok((rows(page.items), page.next, page.closing))
            },
            |cluster, query| Ok((rows(cluster.list_usage(&query)?), None, 0)),
        )
    }
}
