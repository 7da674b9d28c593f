//! Reads the `assign` and `plan` events of a trace.

use quorate_core::policy::fields::{Field, read_plan_limit};
use quorate_core::policy::file::PlanSpec;
use quorate_core::{Assignment, ChangeTime, PlanChange, Stamp, caps};
use serde_json::Value;

use super::error::EventError;
use super::values::{Fields, boolean, integer_field, reject_unknown_fields, shown, text, type_name};
use super::{EventKind, field_value};
use crate::assignments::times::WrittenAnchor;

pub(super) fn read_assignment(fields: &Fields) -> Result<EventKind, EventError> {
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
    let change = match plan.filter(|plan| !plan.is_empty()) {
        Some(plan) => PlanChange::assign(Assignment::new(key, plan).with_anchor(anchor.as_ref().map(|it| it.anchor))),
        None => PlanChange::unassign(key),
    };
    let change = change.with_at(from.map_or(ChangeTime::Now, ChangeTime::from)).with_end_period(end_period);
    Ok(EventKind::Assign { change: Box::new(change), anchor })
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
