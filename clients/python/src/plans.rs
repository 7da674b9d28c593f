//! Plans, overrides and usage, on a real or a fake cluster.

use std::time::{Duration, SystemTime};

use pyo3::prelude::*;
use quorate_client::admin::{Admin, KeyUsage, NewOverride, UsageQuery};
use quorate_client::testing::FakeCluster;
use quorate_client::{Error, ErrorKind, Portion, Stamp};

use crate::arguments::{self, Any, With as _, optional_duration};
use crate::call::Call;
use crate::decision::repr;
use crate::error::{invalid, rejected};
use crate::process::Process;

/// A key's membership of a plan.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Assignment {
    key: String,
    plan: String,
    anchor: Option<String>,
}

impl From<quorate_client::Assignment> for Assignment {
    fn from(quorate_client::Assignment { key, plan, anchor, .. }: quorate_client::Assignment) -> Assignment {
        Assignment { key: key.into(), plan: plan.to_string(), anchor: anchor.map(|anchor| anchor.to_string()) }
    }
}

#[pymethods]
impl Assignment {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["key", "plan", "anchor"])
    }
}

/// A plan, with the policies that it names and the number of its keys.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Plan {
    name: String,
    policies: Vec<String>,
    keys: u64,
}

#[pymethods]
impl Plan {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["name", "policies", "keys"])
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
    limit: Option<u64>,
    ended: bool,
    incomplete: bool,
}

#[pymethods]
impl Usage {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["key", "plan", "start", "end", "used", "limit", "ended", "incomplete"])
    }
}

fn rows(rows: Vec<KeyUsage>) -> Vec<Usage> {
    let time = |stamp: Stamp| SystemTime::UNIX_EPOCH + Duration::from_micros(stamp.0.max(0).unsigned_abs());
    let row = |KeyUsage { key, plan, start, end, used, limit, ended, incomplete, .. }| Usage {
        key,
        plan,
        start: time(start),
        end: time(end),
        used,
        limit,
        ended,
        incomplete,
    };
    rows.into_iter().map(row).collect()
}

/// The arguments of `Client.set_override`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct OverrideFields<'py> {
    limit: Option<Any<'py>>,
    window: Option<Any<'py>>,
    anchor: Option<String>,
    capacity: Option<Any<'py>>,
    refill: Option<String>,
    queue: Option<Any<'py>>,
    rate: Option<String>,
    unlimited: bool,
    ttl: Option<Any<'py>>,
    reason: String,
}

fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(name: &str, text: Option<String>) -> PyResult<Option<T>> {
    text.map(|text| text.parse().map_err(|why| invalid(format!("{name} {text:?} is invalid: {why}")))).transpose()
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
                Call::new(process, async move { fake(&cluster, input) })
            }
        })
    }

    fn listing<T, F>(&self, py: Python<'_>, list: impl FnOnce(Admin) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        match &self.0 {
            Backend::Real(admin) => Ok(Call::new(Process::current(py)?, Box::pin(list(admin.clone())))),
            Backend::Fake(_) => Err(rejected(ErrorKind::Unsupported, "a fake cluster has no listings; use usage()")),
        }
    }
}

#[pymethods]
impl Billing {
    fn assign(&self, key: Any<'_>, plan: &str, anchor: Option<String>) -> PyResult<Call> {
        let assignment = quorate_client::Assignment::new(arguments::key(&key)?, plan);
        self.call(
            key.py(),
            assignment.with_anchor(parsed("the anchor", anchor)?),
            async |admin, assignment| admin.plan_assign(assignment).await.map(|_| None::<bool>),
            |cluster, assignment| cluster.assign(assignment).map(|()| None),
        )
    }

    fn unassign(&self, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            arguments::key(&key)?,
            async |admin, key| Ok(admin.plan_unassign(&key).await?.is_some()),
            |cluster, key| Ok(cluster.unassign(&key)),
        )
    }

    fn set_override(&self, policy: &str, key: Any<'_>, fields: OverrideFields<'_>) -> PyResult<Call> {
        let units = |name, value: Option<Any<'_>>| value.map(|value| arguments::units(name, &value)).transpose();
        let new = NewOverride::new(policy, arguments::key(&key)?)
            .reason(fields.reason)
            .with(units("the limit", fields.limit)?, NewOverride::limit)
            .with(optional_duration("the window", fields.window)?, NewOverride::window)
            .with(parsed("the anchor", fields.anchor)?, NewOverride::anchor)
            .with(units("the capacity", fields.capacity)?, NewOverride::capacity)
            .with(parsed("the refill", fields.refill)?, NewOverride::refill)
            .with(units("the queue", fields.queue)?, NewOverride::queue)
            .with(parsed("the rate", fields.rate)?, NewOverride::rate)
            .with(optional_duration("the ttl", fields.ttl)?, NewOverride::lasting);
        self.call(
            key.py(),
            if fields.unlimited { new.unlimited() } else { new },
            async |admin, new| admin.override_set(new).await.map(|_| None::<bool>),
            |cluster, new| cluster.set_override(new).map(|()| None),
        )
    }

    fn remove_override(&self, policy: String, key: Any<'_>) -> PyResult<Call> {
        self.call(
            key.py(),
            (policy, arguments::key(&key)?),
            async |admin, (policy, key)| admin.override_remove(&policy, &key).await,
            |cluster, (policy, key)| cluster.remove_override(&policy, &key),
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

    fn plans(&self, py: Python<'_>) -> PyResult<Call> {
        let plan = |quorate_client::admin::Plan { name, limits, keys, .. }| Plan {
            name,
            policies: limits.into_keys().collect(),
            keys,
        };
        self.listing(py, async move |admin| Ok(admin.plan_list().await?.into_iter().map(plan).collect::<Vec<_>>()))
    }

    fn members(&self, py: Python<'_>, plan: Option<String>, page: Option<String>) -> PyResult<Call> {
        self.listing(py, async move |admin| {
            let page = admin.plan_members(plan.as_deref(), page.as_deref()).await?;
            Ok((page.items.into_iter().map(Assignment::from).collect::<Vec<_>>(), page.next))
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
        self.listing(py, async move |admin| {
            let page = admin.usage_list(&query, page.as_deref()).await?;
            Ok((rows(page.items), page.next))
        })
    }
}
