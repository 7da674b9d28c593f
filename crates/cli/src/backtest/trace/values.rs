//! Reads the values of an event's fields, in the forms that exports write, and describes them in errors.

use quorate_core::text::number::{parse_cost, parse_whole};
use quorate_core::text::word::parse_bool;
use serde_json::{Map, Value};

use super::error::EventError;

pub(super) type Fields = Map<String, Value>;

/// Returns the field `name` as an integer from 0 to `max`, or `None` if the field is absent.
pub(super) fn integer_field(fields: &Fields, name: &str, max: u64) -> Result<Option<u64>, EventError> {
    let Some(value) = fields.get(name) else { return Ok(None) };
    let invalid = |reason: &str| EventError::value(name, shown(value), reason);
    let parse = if name == "cost" { parse_cost } else { parse_whole };
    let number = match value {
        Value::String(text) if text.trim().is_empty() => return Err(invalid("it is empty; write a number")),
        Value::String(text) => Some(parse(text).map_err(|error| invalid(error.reason()))?),
        _ => whole_number(value),
    };
    match number.filter(|number| *number <= max) {
        Some(number) => Ok(Some(number)),
        None => Err(invalid(&format!("expected an integer from 0 to {max}"))),
    }
}

/// Returns the field `name`, which is a string or an integer, or `None` if it is absent.
pub(super) fn text(fields: &Fields, name: &str) -> Result<Option<String>, EventError> {
    match fields.get(name) {
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(Value::Number(number)) if !number.is_f64() => Ok(Some(number.to_string())),
        Some(other) => Err(EventError::value(name, shown(other), "expected a string")),
        None => Ok(None),
    }
}

/// Returns the value of an integer or of a whole float.
fn whole_number(value: &Value) -> Option<u64> {
    // The cast saturates, which leaves a huge float above every field's maximum.
    value.as_u64().or_else(|| value.as_f64().filter(|n| *n >= 0.0 && n.fract() == 0.0).map(|n| n as u64))
}

/// Returns the value of a boolean, of the number 0 or 1, or of a string such as `TRUE`.
pub(super) fn boolean(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        Value::String(text) => parse_bool(text),
        _ => whole_number(value).filter(|number| *number <= 1).map(|number| number == 1),
    }
}

/// Fails if `fields` has a field that is not in `known`. Ignoring it would hide a typo.
pub(super) fn reject_unknown_fields(fields: &Fields, known: &[&str]) -> Result<(), EventError> {
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(EventError::UnknownField { field: name.chars().take(64).collect(), known: known.join(", ") }),
        None => Ok(()),
    }
}

/// Formats a number or the start of a string for an error message, and names the type of any other value.
pub(super) fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => format!("{:?}", text.chars().take(64).collect::<String>()),
        Value::Number(number) => number.to_string(),
        other => type_name(other).into(),
    }
}

/// Names the JSON type of `value`, for error messages.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}
