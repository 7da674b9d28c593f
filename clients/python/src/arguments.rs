//! Reads Python's arguments, with errors that name the argument.

use std::ops::RangeInclusive;
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyInt, PyList, PyMapping, PyString, PyTuple};
use quorate_client::{Amounts, Cost, Fallback, Floor, Limit, RequestId, limit};

use crate::error::invalid;

pub(crate) type Any<'py> = Bound<'py, PyAny>;

const REQUEST_ID_BYTES: RangeInclusive<usize> = 1..=255;
const REQUEST_TTL: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(24 * 3600);

/// A validated `quorate.Limit`, as the calls take it.
#[pyclass(frozen, from_py_object, module = "quorate._native")]
#[derive(Clone)]
pub(crate) struct LimitSpec {
    pub(crate) policy: String,
    pub(crate) key: String,
    pub(crate) cost: u64,
    pub(crate) limit: Option<u64>,
    pub(crate) window: Option<Duration>,
    pub(crate) floor: Floor,
    is_fixed: bool,
}

#[pymethods]
impl LimitSpec {
    #[new]
    #[pyo3(signature = (policy, key, cost, limit=None, window=None, *, leave=None, fixed=false))]
    fn new(
        policy: String,
        key: Any<'_>,
        cost: Any<'_>,
        limit: Option<Any<'_>>,
        window: Option<Any<'_>>,
        leave: Option<Any<'_>>,
        fixed: bool,
    ) -> PyResult<LimitSpec> {
        Ok(LimitSpec {
            policy,
            key: self::key(&key)?,
            cost: units("the cost", &cost)?,
            limit: limit.map(|limit| units("the limit", &limit)).transpose()?,
            window: optional_duration("the window", window)?,
            floor: leave.as_ref().map(floor).transpose()?.unwrap_or_default(),
            is_fixed: fixed,
        })
    }
}

impl LimitSpec {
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

/// Reads the actual cost of a reservation: one number, a mapping from the names of policies, or a list.
pub(crate) fn amounts(actual: &Any<'_>) -> PyResult<Amounts> {
    let read = |amount: &Any<'_>| units("the actual cost", amount);
    if actual.is_instance_of::<PyList>() || actual.is_instance_of::<PyTuple>() {
        let listed = actual.try_iter()?.map(|amount| read(&amount?)).collect::<PyResult<Vec<_>>>()?;
        return Ok(Amounts::list(&listed));
    }
    let Ok(mapping) = actual.cast::<PyMapping>() else { return read(actual).map(Amounts::same) };
    let mut named = Vec::new();
    for policy in mapping.keys()? {
        let Ok(name) = policy.extract::<String>() else {
            return Err(invalid(format!("the name of a policy must be a str, not {policy:?}")));
        };
        named.push((name, read(&mapping.get_item(policy)?)?));
    }
    Ok(Amounts::named(named))
}

pub(crate) fn handle(value: &Any<'_>) -> PyResult<String> {
    let advice = "only a reservation that was granted with a request_id or with_handle=True has one";
    value.extract().map_err(|_| invalid(format!("a handle must be a str, not {value:?}; {advice}")))
}

/// The arguments `request_id`, `request_ttl` and `retry`.
pub(crate) type RequestFields<'py> = (Option<Any<'py>>, Option<Any<'py>>, Any<'py>);

#[derive(Default)]
pub(crate) struct Request {
    pub(crate) id: Option<RequestId>,
    pub(crate) is_retry: bool,
}

impl Request {
    pub(crate) fn read(fields: Option<RequestFields<'_>>) -> PyResult<Request> {
        let Some((id, ttl, retry)) = fields else { return Ok(Request::default()) };
        let is_retry = retry.is_truthy()?;
        let id = match id {
            Some(id) => id,
            None if ttl.is_some() || is_retry => return Err(invalid("request_ttl and retry need a request_id")),
            None => return Ok(Request::default()),
        };
        let Some(id) = id.extract::<String>().ok().filter(|id| REQUEST_ID_BYTES.contains(&id.len())) else {
            let longest = REQUEST_ID_BYTES.end();
            return Err(invalid(format!("request_id must be a str of 1 to {longest} bytes, not {id:?}")));
        };
        let ttl = optional_duration("request_ttl", ttl)?;
        if let Some(ttl) = ttl.filter(|ttl| !REQUEST_TTL.contains(ttl)) {
            return Err(invalid(format!("request_ttl must be from 10 seconds to 24 hours, not {ttl:?}")));
        }
        Ok(Request { id: Some(RequestId::new(id).with(ttl, RequestId::ttl).retry(is_retry)), is_retry })
    }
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
