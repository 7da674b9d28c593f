//! Builds an override, or the numbers of a plan, from untyped name-value fields, as found in a policy file or a trace.

use super::fields::FieldValue;
use super::fields::{Field, Mistake, Reader, unknown};
use super::values::Given;
use super::{Override, PlanLimit, suggest};

const NUMBERS: [&str; 9] =
    ["limit", "window", "anchor", "starts_on", "capacity", "refill", "queue", "rate", "unlimited"];

/// An override with the name of its policy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrideSpec {
    /// The name of the policy.
    pub policy: String,
    /// The override.
    pub value: Override,
    /// The 1-based line on which a policy file defines it, or 0.
    pub line: usize,
}

/// Builds an override from `fields`. Checks their types, but not whether they suit the policy: that is left to
/// [`PolicyDef::validate_override`](crate::PolicyDef::validate_override).
///
/// ```
/// use quorate_core::policy::fields::{Field, FieldValue, read_override};
/// let fields = [
///     Field { name: "policy", value: FieldValue::Text("api") },
///     Field { name: "key", value: FieldValue::Text("acme") },
///     Field { name: "unlimited", value: FieldValue::Text("true") },
/// ];
/// assert!(read_override(&fields).unwrap().value.unlimited);
/// let empty = Field { name: "key", value: FieldValue::Text("") };
/// assert_eq!(read_override(&[fields[0], empty, fields[2]]).unwrap_err()[0].field, Some(1));
/// ```
pub fn read_override(fields: &[Field<'_>]) -> Result<OverrideSpec, Vec<Mistake>> {
    read_with_literals(fields, &[])
}

/// Like [`read_override`], given also the source text of each field's value.
pub(super) fn read_with_literals(fields: &[Field<'_>], literals: &[&str]) -> Result<OverrideSpec, Vec<Mistake>> {
    let mut reader = Reader::new("override", fields, literals)?;
    reader.allow_only(fields, &[&["policy", "key"][..], &NUMBERS, &["until", "reason", "plan"]].concat());
    let [policy, key] = ["policy", "key"].map(|name| {
        if reader.value(name).is_none() && !reader.misnamed.contains(&name) {
            reader.mistakes.push(Mistake {
                field: None,
                missing: true,
                message: format!("the override has no {name}"),
            });
        }
        reader.text(name, false).unwrap_or_default().to_owned()
    });
    // A template with an unset variable writes this, and no command could remove it.
    if matches!(reader.value("key"), Some(FieldValue::Text(""))) {
        reader.add("key", "the override's key is empty; name the key, or remove the override".to_owned());
    }
    let value = Override {
        key,
        until: reader.field("until", false, Given::time),
        reason: reader.text("reason", false).unwrap_or_default().to_owned(),
        plan: reader.text("plan", false).map(str::to_owned),
        ..reader.numbers()
    };
    for problem in value.text_problems() {
        reader.add(problem.field, problem.message);
    }
    if reader.mistakes.is_empty() { Ok(OverrideSpec { policy, value, line: 0 }) } else { Err(reader.mistakes) }
}

/// Builds the numbers that `plan` gives under one policy. Checks their types, but not whether they suit the policy: that
/// is left to [`PolicyDef::validate`](crate::PolicyDef::validate).
///
/// # Errors
/// Returns all errors.
pub fn read_plan_limit(plan: &str, fields: &[Field<'_>]) -> Result<PlanLimit, Vec<Mistake>> {
    read_numbers(fields, &[]).map(|numbers| PlanLimit::new(plan, numbers))
}

pub(super) fn read_numbers(fields: &[Field<'_>], literals: &[&str]) -> Result<Override, Vec<Mistake>> {
    let mut reader = Reader::new("plan", fields, literals)?;
    reader.allow_only(fields, &NUMBERS);
    let numbers = reader.numbers();
    if reader.mistakes.is_empty() { Ok(numbers) } else { Err(reader.mistakes) }
}

impl Reader<'_> {
    fn allow_only(&mut self, fields: &[Field<'_>], known: &[&'static str]) {
        for (at, field) in fields.iter().enumerate() {
            self.reject_repetition(at);
            if !known.contains(&field.name) {
                let is_end = field.name == "for" && known.contains(&"until");
                let meant = if is_end { Some("until") } else { suggest::field(field.name, known) };
                self.misnamed.extend(meant);
                self.add(field.name, unknown("field", field.name, known, meant));
            }
        }
    }

    fn numbers(&mut self) -> Override {
        Override {
            limit: self.field("limit", false, Given::count),
            window: self.field("window", false, Given::duration),
            anchor: self.anchor_or_first_day(),
            capacity: self.field("capacity", false, Given::count),
            refill: self.field("refill", false, Given::rate),
            queue: self.field("queue", false, Given::count),
            rate: self.field("rate", false, Given::rate),
            unlimited: self.field("unlimited", false, Given::boolean).unwrap_or(false),
            ..Override::default()
        }
    }
}
