//! The report of an erasure, as Python sees it.

use pyo3::prelude::*;
use quorate_client::admin;

use crate::decision::repr;

/// The data that an erasure removes. If it is `scoped`, policies beyond the caller's patterns may keep the key.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Erasure {
    needs_force: bool,
    plan: Option<String>,
    scheduled: bool,
    policies: Vec<ErasedPolicy>,
    audit_entries: u64,
    unreachable: Vec<String>,
    scoped: bool,
}

#[pymethods]
impl Erasure {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["needs_force", "plan", "scheduled", "policies", "audit_entries", "unreachable", "scoped"])
    }
}

impl From<admin::Erasure> for Erasure {
    fn from(erasure: admin::Erasure) -> Self {
        Self {
            needs_force: erasure.needs_force(),
            plan: erasure.plan,
            scheduled: erasure.scheduled,
            policies: erasure.policies.into_iter().map(Into::into).collect(),
            audit_entries: erasure.audit_entries,
            unreachable: erasure.unreachable,
            scoped: erasure.scoped,
        }
    }
}

/// The data that an erasure removes under one policy. `totals` and `lots` are counts, and `used` sums the totals.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct ErasedPolicy {
    policy: String,
    state: bool,
    overridden: bool,
    totals: u64,
    used: u64,
    lots: u64,
    balance: i64,
}

#[pymethods]
impl ErasedPolicy {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["policy", "state", "overridden", "totals", "used", "lots", "balance"])
    }
}

impl From<admin::ErasedPolicy> for ErasedPolicy {
    fn from(erased: admin::ErasedPolicy) -> Self {
        Self {
            policy: erased.policy,
            state: erased.state,
            overridden: erased.overridden,
            totals: erased.totals,
            used: erased.used,
            lots: erased.lots,
            balance: erased.balance,
        }
    }
}
