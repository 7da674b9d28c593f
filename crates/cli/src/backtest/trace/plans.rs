//! Reads the `assign` and `plan` events of a trace.

use quorate_core::policy::fields::{Field, read_plan_limit};
use quorate_core::policy::file::PlanSpec;
use quorate_core::{Assignment, caps};
use serde_json::Value;

use super::error::EventError;
use super::field_value;
use super::values::{Fields, reject_unknown_fields, shown, type_name};

fn text(fields: &Fields, name: &str) -> Result<Option<String>, EventError> {
    match fields.get(name) {
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(Value::Number(number)) if !number.is_f64() => Ok(Some(number.to_string())),
        Some(other) => Err(EventError::value(name, shown(other), "expected a string")),
        None => Ok(None),
    }
}

pub(super) fn read_assignment(fields: &Fields) -> Result<Assignment, EventError> {
    reject_unknown_fields(fields, &["key", "plan", "anchor"])?;
    let key = text(fields, "key")?.ok_or(EventError::Missing { event: "assignment", field: "key" })?;
    if key.len() > caps::KEY_BYTES {
        return Err(EventError::LongKey(key.len()));
    }
    let anchor = text(fields, "anchor")?.map(|text| text.parse::<quorate_core::Anchor>()).transpose();
    let (plan, anchor) = (text(fields, "plan")?, anchor?);
    if plan.is_none() && anchor.is_some() {
        return Err(EventError::Rule(
            "the assignment has an anchor but no plan; add the plan, or give only the key to remove it",
        ));
    }
    Ok(Assignment::new(key, plan.unwrap_or_default()).with_anchor(anchor))
}

pub(super) fn read_plan(fields: &Fields) -> Result<PlanSpec, EventError> {
    reject_unknown_fields(fields, &["name", "limits"])?;
    let name = text(fields, "name")?.ok_or(EventError::Missing { event: "plan", field: "name" })?;
    let limits = fields.get("limits").and_then(Value::as_object).filter(|limits| !limits.is_empty());
    let limits =
        limits.ok_or(EventError::Rule(r#"the plan names no policy; write "limits": {"POLICY": {"limit": 1000}}"#))?;
    let limit = |(policy, numbers): (&String, &Value)| {
        let numbers = numbers
            .as_object()
            .ok_or_else(|| EventError::value("a plan's limit", type_name(numbers), "expected an object"))?;
        let fields: Vec<Field<'_>> =
            numbers.iter().map(|(name, value)| Field { name, value: field_value(value) }).collect();
        Ok((
            policy.clone(),
            read_plan_limit(&name, &fields).map_err(|mistakes| EventError::Mistakes("plan", mistakes))?.numbers,
        ))
    };
    let limits = limits.iter().map(limit).collect::<Result<_, EventError>>()?;
    Ok(PlanSpec::new(name, limits))
}
