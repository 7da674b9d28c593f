//! Reads the `assign` and `plan` events of a trace.

use quorate_core::policy::fields::{Field, read_plan_limit};
use quorate_core::policy::file::PlanSpec;
use quorate_core::{Assignment, caps};
use serde_json::Value;

use super::values::{Fields, reject_unknown_fields, shown, type_name};
use super::{field_value, joined};

fn text(fields: &Fields, name: &str) -> Result<Option<String>, String> {
    match fields.get(name) {
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(Value::Number(number)) if !number.is_f64() => Ok(Some(number.to_string())),
        Some(other) => Err(format!("{name} is {}; expected a string", shown(other))),
        None => Ok(None),
    }
}

pub(super) fn read_assignment(fields: &Fields) -> Result<Assignment, String> {
    reject_unknown_fields(fields, &["key", "plan", "anchor"])?;
    let key = text(fields, "key")?.ok_or("the assignment has no key")?;
    if key.len() > caps::KEY_BYTES {
        return Err(format!("the key has {} bytes; the maximum is {}", key.len(), caps::KEY_BYTES));
    }
    let anchor = text(fields, "anchor")?.map(|text| text.parse()).transpose();
    let (plan, anchor) = (text(fields, "plan")?, anchor.map_err(|problem| format!("invalid anchor: {problem}"))?);
    if plan.is_none() && anchor.is_some() {
        return Err("the assignment has an anchor but no plan; add the plan, or give only the key to remove it".into());
    }
    Ok(Assignment::new(key, plan.unwrap_or_default()).with_anchor(anchor))
}

pub(super) fn read_plan(fields: &Fields) -> Result<PlanSpec, String> {
    reject_unknown_fields(fields, &["name", "limits"])?;
    let name = text(fields, "name")?.ok_or("the plan has no name")?;
    let limits = fields.get("limits").and_then(Value::as_object).filter(|limits| !limits.is_empty());
    let limits = limits.ok_or(r#"the plan names no policy; write "limits": {"POLICY": {"limit": 1000}}"#)?;
    let limit = |(policy, numbers): (&String, &Value)| {
        let numbers = numbers
            .as_object()
            .ok_or_else(|| format!("a plan's limit is {}; expected an object", type_name(numbers)))?;
        let fields: Vec<Field<'_>> =
            numbers.iter().map(|(name, value)| Field { name, value: field_value(value) }).collect();
        Ok((policy.clone(), read_plan_limit(&name, &fields).map_err(|mistakes| joined("plan", mistakes))?.numbers))
    };
    let limits = limits.iter().map(limit).collect::<Result<_, String>>()?;
    Ok(PlanSpec::new(name, limits))
}
