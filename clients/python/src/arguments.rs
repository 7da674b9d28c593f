//! Reads Python's arguments, with errors that name the argument.

use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyInt, PyString};
use quorate_client::{Cost, Fallback, Floor, Limit, limit};

use crate::error::invalid;

pub(crate) type Any<'py> = Bound<'py, PyAny>;

/// The fields of `quorate.Limit`.
pub(crate) type LimitFields<'py> =
    (String, Any<'py>, Any<'py>, Option<Any<'py>>, Option<Any<'py>>, Option<Any<'py>>, bool);

/// A [`Limit`] that owns its policy's name.
#[derive(Clone, PartialEq)]
pub(crate) struct OwnedLimit {
    pub(crate) policy: String,
    pub(crate) key: String,
    pub(crate) cost: u64,
    pub(crate) limit: Option<u64>,
    pub(crate) window: Option<Duration>,
    pub(crate) floor: Floor,
    pub(crate) is_fixed: bool,
}

impl OwnedLimit {
    pub(crate) fn read((policy, name, cost, limit, window, leave, is_fixed): LimitFields<'_>) -> PyResult<OwnedLimit> {
        Ok(OwnedLimit {
            policy,
            key: key(&name)?,
            cost: units("the cost", &cost)?,
            limit: limit.map(|limit| units("the limit", &limit)).transpose()?,
            window: optional_duration("the window", window)?,
            floor: leave.as_ref().map(floor).transpose()?.unwrap_or_default(),
            is_fixed,
        })
    }

    pub(crate) fn read_all(limits: Vec<LimitFields<'_>>) -> PyResult<Vec<OwnedLimit>> {
        limits.into_iter().map(OwnedLimit::read).collect()
    }

    pub(crate) fn borrowed(&self) -> Limit<'_> {
        let one = limit(&self.policy, &self.key).cost(self.cost).leave(self.floor);
        let one = one.with(self.limit, Limit::limit).with(self.window, Limit::window);
        if self.is_fixed { one.fixed() } else { one }
    }
}

/// Sets the optional settings of a builder.
pub(crate) trait With: Sized {
    fn with<T>(self, value: Option<T>, set: impl FnMut(Self, T) -> Self) -> Self {
        value.into_iter().fold(self, set)
    }
}

impl<B> With for B {}

/// Reads a string, an integer or a UUID. Anything else, such as `None` for a missing user, would put many callers on one key.
pub(crate) fn key(value: &Any<'_>) -> PyResult<String> {
    match value.cast::<PyString>() {
        Ok(text) => Ok(text.to_string_lossy().into_owned()),
        Err(_) if value.is_instance_of::<PyInt>() && !value.is_instance_of::<PyBool>() => Ok(value.str()?.to_string()),
        Err(_) if value.is_instance(&value.py().import("uuid")?.getattr("UUID")?)? => Ok(value.str()?.to_string()),
        Err(_) => Err(invalid(format!("a key must be a str or an int, or a UUID, not {}", value.get_type().name()?))),
    }
}

pub(crate) fn units(name: &str, value: &Any<'_>) -> PyResult<u64> {
    let units = value.extract().ok().filter(|units| Cost::new(*units).is_some());
    units.ok_or_else(|| invalid(format!("{name} must be an int from 0 to {}, not {value:?}", Cost::MAX)))
}

/// Reads a number of units, or text such as `"30%"`.
fn floor(value: &Any<'_>) -> PyResult<Floor> {
    match value.cast::<PyString>() {
        Ok(text) => text.to_string_lossy().parse().map_err(|error| invalid(format!("leave: {error}"))),
        Err(_) => units("leave, unless it is a percentage such as \"30%\",", value).map(Floor::from),
    }
}

pub(crate) fn adjustment(units: &Any<'_>) -> PyResult<i64> {
    units.extract().map_err(|_| invalid(format!("cannot adjust by {units:?}; pass an int")))
}

/// Reads a number of seconds or a `timedelta`.
pub(crate) fn duration(name: &str, value: &Any<'_>) -> PyResult<Duration> {
    let time = match value.extract::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => value.extract().ok(),
    };
    time.ok_or_else(|| invalid(format!("{name} must be a number of seconds or a timedelta, at least 0, not {value:?}")))
}

pub(crate) fn optional_duration(name: &str, value: Option<Any<'_>>) -> PyResult<Option<Duration>> {
    value.map(|value| duration(name, &value)).transpose()
}

pub(crate) fn fallback(name: &str) -> PyResult<Fallback> {
    match name {
        "fail_open" => Ok(Fallback::FailOpen),
        "local" => Ok(Fallback::Local),
        "fail_closed" => Ok(Fallback::FailClosed),
        _ => Err(invalid(format!("on_unavailable must be \"fail_open\", \"local\" or \"fail_closed\", not {name:?}"))),
    }
}

/// The options that every deciding call has.
pub(crate) struct Options {
    pub(crate) timeout: Option<Duration>,
    pub(crate) fallback: Option<Fallback>,
}

impl Options {
    pub(crate) fn read(timeout: Option<Any<'_>>, on_unavailable: Option<&str>) -> PyResult<Options> {
        let fallback = on_unavailable.map(fallback).transpose()?;
        Ok(Options { timeout: optional_duration("the timeout", timeout)?, fallback })
    }
}
