//! Reads the `assign` and `plan` events of a trace.

use quorate_core::policy::fields::{Field, read_plan_limit};
use quorate_core::policy::file::PlanSpec;
use quorate_core::{Assignment, Stamp, caps};
use serde_json::Value;

use super::error::EventError;
use super::field_value;
use super::values::{Fields, boolean, integer_field, reject_unknown_fields, shown, text, type_name};
use crate::assignments::times::WrittenAnchor;

/// The parts of an `assign` event for which the released `EventKind` has no place.
#[derive(Debug, Default)]
pub(crate) struct AssignOptions {
    pub(crate) from: Option<Stamp>,
    pub(crate) end_period: bool,
    pub(crate) anchor: Option<WrittenAnchor>,
}

pub(super) fn read_assignment(fields: &Fields) -> Result<(Assignment, AssignOptions), EventError> {
    reject_unknown_fields(fields, &["key", "plan", "anchor", "from_us", "end_period"])?;
    let key = text(fields, "key")?.ok_or(EventError::Missing { event: "assignment", field: "key" })?;
    if key.len() > caps::KEY_BYTES {
        return Err(EventError::LongKey(key.len()));
    }
    let anchor = text(fields, "anchor")?.map(|text| text.parse::<WrittenAnchor>()).transpose();
    let (plan, anchor) = (text(fields, "plan")?, anchor?);
    if plan.is_none() && anchor.is_some() {
        return Err(EventError::Rule(
            "the assignment has an anchor but no plan; add the plan, or give only the key to remove it",
        ));
    }
    let from = integer_field(fields, "from_us", caps::LONGEST_US as u64)?.map(|us| Stamp(us as i64));
    let end_period = match fields.get("end_period") {
        Some(flag) => {
            boolean(flag).ok_or_else(|| EventError::value("end_period", shown(flag), "expected true or false"))?
        }
        None => false,
    };
    let assignment = Assignment::new(key, plan.unwrap_or_default()).with_anchor(anchor.as_ref().map(|it| it.anchor));
    Ok((assignment, AssignOptions { from, end_period, anchor }))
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
