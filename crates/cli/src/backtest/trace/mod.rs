//! The trace format: one JSON object per line, each describing one event.
//!
//! A trace is untrusted input. An invalid line is rejected with a message that lists the valid values. The parser is
//! more lenient than a cluster in two ways, because recorded traces need it: a key may be empty, and costs and the
//! limits of applied policies may be as large as [`caps::EXACT_UNITS`], the bound for exact arithmetic.
//!
//! Exports from databases and data frames write integers as whole floats or as strings, absent fields as `null`,
//! booleans as strings or as 0 and 1, and numeric IDs as numbers. All of these are accepted.

mod credits;
mod error;
mod json;
mod plans;
mod values;

use quorate_core::policy::fields::{self as policy_fields, Field, FieldValue};
use quorate_core::policy::file::{OverrideSpec, PlanSpec};
use quorate_core::text::number::parse_cost;
use quorate_core::{Cost, CreditChange, Floor, LimitOptions, Micros, PlanChange, PolicyDef, Stamp, UnitsError, caps};
use serde_json::Value;

use self::credits::{read_credit, read_void};
use self::error::EventError;
use self::plans::{read_assignment, read_plan};
use self::values::{Fields, boolean, integer_field, reject_unknown_fields, shown, type_name};
use crate::assignments::times::WrittenAnchor;

/// One event of a trace.
#[derive(Debug)]
pub(super) struct Event {
    /// The time of the event. A time before the previous event's is treated as equal to it.
    pub(super) at: Stamp,
    pub(super) kind: EventKind,
}

/// The operation that an event performs.
#[derive(Debug)]
pub(super) enum EventKind {
    Check(CheckEvent),
    /// Refunds the check on an earlier line, counting from 0.
    Refund {
        line: usize,
    },
    /// Renews the permit that the check on an earlier line took, counting from 0.
    Renew {
        line: usize,
    },
    /// Installs a policy, replacing any policy with the same name.
    Apply(Box<PolicyDef>),
    /// Charges every key its policy's escrow, as a new leader does after a crash.
    Forfeit,
    /// Replaces a key's override. An override that sets nothing removes it.
    Override(Box<OverrideSpec>),
    /// Records usage after the fact, or gives it back if `units` is negative. `window` is the caller's.
    Adjust {
        policy: String,
        key: String,
        units: i64,
        window: Option<Micros>,
    },
    /// Replaces or removes a key's assignment. `anchor` is the change's anchor as the trace spells it.
    Assign {
        change: Box<PlanChange>,
        anchor: Option<WrittenAnchor>,
    },
    /// Adds or replaces a plan.
    Plan(Box<PlanSpec>),
    /// Adds or voids a lot of credits.
    Credit {
        policy: String,
        change: Box<CreditChange>,
    },
}

/// A check of one or more limits.
#[derive(Debug)]
pub(super) struct CheckEvent {
    /// The limits, in the order given.
    pub(super) limits: Vec<NamedLimit>,
    /// The options of each of `limits`.
    pub(super) options: Vec<LimitOptions>,
    /// True if the limits were given as a `limits` array. The result then has such an array too.
    pub(super) list: bool,
    /// True if the check must not charge anything.
    pub(super) peek: bool,
    /// The longest leaky-bucket delay that the caller accepts.
    pub(super) max_delay: Option<Micros>,
}

/// A limit identified by policy name and key text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedLimit {
    pub(super) policy: String,
    pub(super) key: String,
    pub(super) cost: Cost,
}

/// The lowest `at_us` that may have a fraction, in 1973. Below it, a fraction suggests seconds or milliseconds.
const FRACTIONAL_TIME_MIN_US: f64 = 1e14;

impl Event {
    /// Parses one line of a trace. The error describes the problem and the valid values.
    pub(super) fn parse(line: &str) -> Result<Event, String> {
        Event::read(line).map_err(|error| error.to_string())
    }

    fn read(line: &str) -> Result<Event, EventError> {
        let mut value = json::read(line).map_err(|error| EventError::Json(error).advise(syntax_hint(line)))?;
        remove_nulls(&mut value);
        let Value::Object(fields) = value else {
            return Err(
                EventError::value("the line", type_name(&value), "expected a JSON object").advise(syntax_hint(line))
            );
        };
        let at = read_time(&fields)?;
        let kind = if fields.contains_key("refund") {
            EventKind::Refund { line: read_line_number(&fields, "refund")? }
        } else if fields.contains_key("renew") {
            EventKind::Renew { line: read_line_number(&fields, "renew")? }
        } else if fields.contains_key("override") {
            EventKind::Override(Box::new(read_override(object(&fields, "override")?)?))
        } else if fields.contains_key("assign") {
            read_assignment(object(&fields, "assign")?)?
        } else if fields.get("plan").is_some_and(Value::is_object) {
            EventKind::Plan(Box::new(read_plan(object(&fields, "plan")?)?))
        } else if fields.contains_key("adjust") {
            read_adjustment(object(&fields, "adjust")?)?
        } else if fields.contains_key("credit") {
            read_credit(object(&fields, "credit")?)?
        } else if fields.contains_key("void") {
            read_void(object(&fields, "void")?)?
        } else if let Some(policy) = fields.get("apply") {
            reject_unknown_fields(&fields, &["at_us", "apply"])?;
            read_apply(policy)?
        } else if let Some(forfeit) = fields.get("forfeit") {
            reject_unknown_fields(&fields, &["at_us", "forfeit"])?;
            if boolean(forfeit) != Some(true) {
                return Err(EventError::Rule("forfeit must be true; remove the line if no forfeit is meant"));
            }
            EventKind::Forfeit
        } else {
            read_check(&fields)?
        };
        Ok(Event { at, kind })
    }
}

/// Returns advice to append to the error for a `line` that is not a JSON object, if the cause is a common one.
fn syntax_hint(line: &str) -> &'static str {
    match line.trim() {
        "{" => "; a trace has one event per line: convert it with `jq -c .`",
        line if line.starts_with("[{") || line == "[" => {
            "; a trace has one event per line: convert an array with `jq -c '.[]'`"
        }
        line if line.contains('\r') => "; lines must end with LF or CRLF, not with CR alone",
        line if !line.starts_with('{') => "; a trace has one JSON object per line, and no comments or headers",
        line if line.contains("NaN") || line.contains("Infinity") => "; NaN and Infinity are not JSON numbers",
        _ => "",
    }
}

/// Removes every field that is `null`. The parser has already limited the depth.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

fn read_time(fields: &Fields) -> Result<Stamp, EventError> {
    const UNIT: &str = "microseconds since 1970, or since the start of the trace";
    // A time that was computed in floating point, such as `time.time() * 1e6`, has a meaningless fraction.
    let float = fields.get("at_us").filter(|at| at.is_f64()).and_then(Value::as_f64);
    if let Some(at) = float.filter(|at| (FRACTIONAL_TIME_MIN_US..=caps::LONGEST_US as f64).contains(at)) {
        return Ok(Stamp(at.round() as i64));
    }
    let is_date = |text: &str| text.matches(['-', '/']).count() >= 2 || text.contains(':');
    if let Some(at) = fields.get("at_us").filter(|at| at.as_str().is_some_and(is_date)) {
        return Err(EventError::value("at_us", shown(at), format!("dates are not supported; give the time in {UNIT}")));
    }
    match integer_field(fields, "at_us", caps::LONGEST_US as u64) {
        Ok(Some(at)) => Ok(Stamp(at as i64)),
        Ok(None) => {
            Err(EventError::Missing { event: "event", field: "at_us" }.advise(format!("; give its time in {UNIT}")))
        }
        Err(error) => Err(error.advise(format!(": the time in {UNIT}"))),
    }
}

/// Reads an event whose only field, `name`, refers to a line.
fn read_line_number(fields: &Fields, name: &str) -> Result<usize, EventError> {
    reject_unknown_fields(fields, &["at_us", name])?;
    Ok(integer_field(fields, name, u64::from(u32::MAX))?.unwrap_or_default() as usize)
}

/// Returns the content of an event whose only field, `name`, is an object.
fn object<'a>(fields: &'a Fields, name: &str) -> Result<&'a Fields, EventError> {
    reject_unknown_fields(fields, &["at_us", name])?;
    let members = if name == "assign" { "key and plan" } else { "policy and key" };
    match fields.get(name).unwrap_or(&Value::Null) {
        Value::Object(fields) => Ok(fields),
        other => Err(EventError::value(name, type_name(other), format!("expected an object with {members}"))),
    }
}

fn read_override(fields: &Fields) -> Result<OverrideSpec, EventError> {
    let (policy, key) = read_target(fields, |field| EventError::Missing { event: "override", field })?;
    let until = integer_field(fields, "until_us", caps::LONGEST_US as u64)?;
    // A trace's key may be empty or a number, which a policy file's may not, so it bypasses the file's rules.
    let target = [("policy", policy.as_str()), ("key", "key")];
    let target = target.into_iter().map(|(name, text)| Field { name, value: FieldValue::Text(text) });
    let others = fields.iter().filter(|(name, _)| !["policy", "key", "until_us"].contains(&name.as_str()));
    let all: Vec<Field<'_>> =
        target.chain(others.map(|(name, value)| Field { name, value: field_value(value) })).collect();
    let mut spec = policy_fields::read_override(&all).map_err(|mistakes| EventError::Mistakes("override", mistakes))?;
    if spec.value.is_empty() && until.is_some() {
        return Err(EventError::Rule(
            "the override has an end but sets nothing; add a number, or remove until_us to end it now",
        ));
    }
    (spec.value.key, spec.value.until) = (key, until.map(|us| Stamp(us as i64)).or(spec.value.until));
    Ok(spec)
}

fn read_adjustment(fields: &Fields) -> Result<EventKind, EventError> {
    reject_unknown_fields(fields, &["policy", "key", "units", "window_us"])?;
    let (policy, key) = read_target(fields, |field| EventError::Missing { event: "adjustment", field })?;
    let value = fields.get("units").ok_or(EventError::Missing { event: "adjustment", field: "units" })?;
    let units = match value {
        Value::String(text) => match text.trim().strip_prefix('-') {
            Some(digits) => parse_cost(digits).ok().map(|units| -(units as f64)),
            None => parse_cost(text).ok().map(|units| units as f64),
        },
        _ => value.as_f64(),
    };
    match units.filter(|units| units.fract() == 0.0 && units.abs() <= caps::UNITS as f64) {
        Some(units) => Ok(EventKind::Adjust { policy, key, units: units as i64, window: read_window(fields)? }),
        None => {
            Err(EventError::value("units", shown(value), format!("expected an integer from -{0} to {0}", caps::UNITS)))
        }
    }
}

fn read_check(fields: &Fields) -> Result<EventKind, EventError> {
    let mut options = Vec::new();
    let mut read = |fields: &Fields| {
        let (window, floor) = (read_window(fields)?, read_floor(fields)?);
        let limit = integer_field(fields, "limit", caps::UNITS)?;
        options.push(LimitOptions { limit, window, floor, ..LimitOptions::default() });
        read_limit(fields)
    };
    let (limits, list) = match fields.get("limits") {
        None => {
            reject_unknown_fields(
                fields,
                &["at_us", "policy", "key", "cost", "limit", "window_us", "leave", "peek", "max_delay_us"],
            )?;
            (vec![read(fields)?], false)
        }
        Some(Value::Array(limits)) => {
            reject_unknown_fields(fields, &["at_us", "limits", "peek", "max_delay_us"])?;
            if limits.is_empty() || limits.len() > caps::LIMITS_PER_CHECK {
                return Err(EventError::LimitCount(limits.len()));
            }
            let limits = limits.iter().map(|limit| match limit {
                Value::Object(fields) => {
                    reject_unknown_fields(fields, &["policy", "key", "cost", "limit", "window_us", "leave"])
                        .and_then(|()| read(fields))
                }
                other => {
                    Err(EventError::value("a limit", type_name(other), "expected an object with policy, key and cost"))
                }
            });
            (limits.collect::<Result<Vec<_>, _>>()?, true)
        }
        Some(other) => return Err(EventError::value("limits", type_name(other), "expected an array")),
    };
    let peek = match fields.get("peek") {
        None => false,
        Some(peek) => boolean(peek).ok_or_else(|| EventError::value("peek", shown(peek), "expected true or false"))?,
    };
    let max_delay = integer_field(fields, "max_delay_us", caps::LONGEST_US as u64)?.map(|us| Micros(us as i64));
    Ok(EventKind::Check(CheckEvent { limits, options, list, peek, max_delay }))
}

fn read_floor(fields: &Fields) -> Result<Floor, EventError> {
    match fields.get("leave") {
        Some(value @ Value::String(text)) => {
            text.parse().map_err(|why: UnitsError| EventError::value("leave", shown(value), why.reason().to_owned()))
        }
        _ => Ok(integer_field(fields, "leave", caps::UNITS)?.map_or(Floor::NONE, Floor::from)),
    }
}

fn read_window(fields: &Fields) -> Result<Option<Micros>, EventError> {
    Ok(integer_field(fields, "window_us", caps::SPAN_MAX_US as u64)?.map(|us| Micros(us as i64)))
}

/// Returns the fields `policy` and `key`. `missing` gives the error for one that is absent.
fn read_target(fields: &Fields, missing: impl Fn(&'static str) -> EventError) -> Result<(String, String), EventError> {
    let text = |name: &'static str| match fields.get(name) {
        Some(Value::String(text)) => Ok(text.clone()),
        // A float could have lost digits, or stand for several different texts.
        Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string()),
        Some(other) => Err(EventError::value(name, shown(other), "expected a string or an integer")),
        None => Err(missing(name)),
    };
    let (policy, key) = (text("policy")?, text("key")?);
    if key.len() > caps::KEY_BYTES {
        return Err(EventError::LongKey(key.len()));
    }
    Ok((policy, key))
}

fn read_limit(fields: &Fields) -> Result<NamedLimit, EventError> {
    let (policy, key) = read_target(fields, |field| {
        EventError::Missing { event: "check", field }.advise(
            "; an event needs either policy and key, or one of limits, refund, renew, adjust, \
             override, assign, plan, credit, void, apply and forfeit",
        )
    })?;
    let cost = integer_field(fields, "cost", caps::EXACT_UNITS).map_err(|error| {
        match fields.get("cost").and_then(Value::as_f64).is_some_and(|number| number.fract() != 0.0) {
            true => error.advise("; costs are whole units: count in cents or thousandths"),
            false => error,
        }
    })?;
    let cost = cost.map_or(Some(Cost::ONE), Cost::exact);
    Ok(NamedLimit { policy, key, cost: cost.ok_or(EventError::Rule("the cost is too large"))? })
}

fn read_apply(value: &Value) -> Result<EventKind, EventError> {
    let Value::Object(fields) = value else {
        return Err(EventError::value("apply", type_name(value), "expected an object with the policy's fields"));
    };
    let fields: Vec<Field<'_>> = fields.iter().map(|(name, value)| Field { name, value: field_value(value) }).collect();
    let policy = policy_fields::read_def(&fields, caps::EXACT_UNITS);
    Ok(EventKind::Apply(Box::new(policy.map_err(|mistakes| EventError::Mistakes("apply", mistakes))?)))
}

fn field_value(value: &Value) -> FieldValue<'_> {
    match value {
        Value::String(text) => FieldValue::Text(text),
        Value::Bool(flag) => FieldValue::Text(if *flag { "true" } else { "false" }),
        Value::Number(number) => match number.as_i128() {
            Some(number) => FieldValue::Integer(number),
            None => number.as_f64().map_or(FieldValue::Other("a number with too many digits"), FieldValue::Float),
        },
        other => FieldValue::Other(type_name(other)),
    }
}

#[cfg(test)]
mod tests;
