//! The arguments and results of the calls that change credits or lift a block.

use std::time::SystemTime;

use pyo3::prelude::*;
use quorate_client::admin;

use crate::arguments::{self, Any};
use crate::decision::repr;
use crate::error::invalid;
use crate::times::system_time;

pub(crate) fn lot_id(value: &Any<'_>) -> PyResult<String> {
    arguments::key(value)
        .map_err(|_| invalid(format!("the id of a lot must be a str, an int or a UUID, not {value:?}")))
}

pub(crate) fn balances(items: Vec<admin::KeyCredits>) -> Vec<KeyCredits> {
    items.into_iter().map(KeyCredits::from).collect()
}

/// The effect of an add or a void. `units` is how far it moved the balance. A repeat has not `changed` anything.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Credited {
    changed: bool,
    units: u64,
    balance: i64,
}

#[pymethods]
impl Credited {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["changed", "units", "balance"])
    }
}

impl From<admin::Credited> for Credited {
    fn from(admin::Credited { changed, units, balance, .. }: admin::Credited) -> Self {
        Self { changed, units, balance }
    }
}

/// A key's balance, which is negative under a debt, and its lots in spending order. A listing has those on request.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct KeyCredits {
    key: String,
    balance: i64,
    lots: Vec<CreditLot>,
}

#[pymethods]
impl KeyCredits {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["key", "balance", "lots"])
    }
}

impl From<admin::KeyCredits> for KeyCredits {
    fn from(admin::KeyCredits { key, balance, lots, .. }: admin::KeyCredits) -> Self {
        Self { key, balance, lots: lots.into_iter().map(CreditLot::from).collect() }
    }
}

/// Units that were bought or given once. `lost` counts those that its expiry or voids have taken.
#[pyclass(frozen, get_all, module = "quorate")]
#[derive(Clone)]
pub(crate) struct CreditLot {
    id: String,
    units: u64,
    left: u64,
    lost: u64,
    expires: Option<SystemTime>,
    voided_at: Option<SystemTime>,
    added_at: Option<SystemTime>,
    spent: u64,
    void_units: Option<u64>,
}

#[pymethods]
impl CreditLot {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["id", "units", "left", "lost", "expires", "voided_at"])
    }
}

impl From<admin::CreditLot> for CreditLot {
    fn from(lot: admin::CreditLot) -> Self {
        let spent = lot.spent();
        let [expires, voided_at, added_at] = [lot.expires, lot.voided_at, lot.added_at].map(|at| at.map(system_time));
        let admin::CreditLot { id, units, left, lost, void_units, .. } = lot;
        Self { id, units, left, lost, expires, voided_at, added_at, spent, void_units }
    }
}

/// The effect of lifting a block.
#[pyclass(frozen, get_all, module = "quorate")]
pub(crate) struct Unblocked {
    was_blocked: bool,
}

#[pymethods]
impl Unblocked {
    fn __repr__(this: &Bound<'_, Self>) -> PyResult<String> {
        repr(this, &["was_blocked"])
    }
}

impl From<admin::Unblocked> for Unblocked {
    fn from(admin::Unblocked { was_blocked, .. }: admin::Unblocked) -> Self {
        Self { was_blocked }
    }
}
