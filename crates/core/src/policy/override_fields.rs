//! Builds an override from untyped name-value fields, as found in a policy file or a trace.

use super::fields::{Field, Mistake, Reader, Target, unknown};
use super::values::Given;
use super::{Override, suggest};

const FIELDS: [&str; 11] =
    ["policy", "key", "limit", "window", "capacity", "refill", "queue", "rate", "unlimited", "until", "reason"];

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
/// ```
pub fn read_override(fields: &[Field<'_>]) -> Result<OverrideSpec, Vec<Mistake>> {
    read_with_literals(fields, &[])
}

/// Like [`read_override`], given also the source text of each field's value.
pub(super) fn read_with_literals(fields: &[Field<'_>], literals: &[&str]) -> Result<OverrideSpec, Vec<Mistake>> {
    let mut reader = Reader::new("override", fields, literals, Target::Def)?;
    for (at, field) in fields.iter().enumerate() {
        reader.reject_repetition(at);
        if !FIELDS.contains(&field.name) {
            let meant = if field.name == "for" { Some("until") } else { suggest::field(field.name, &FIELDS) };
            reader.misnamed.extend(meant);
            reader.add(field.name, unknown("field", field.name, &FIELDS, meant));
        }
    }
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
    let value = Override {
        key,
        limit: reader.field("limit", false, Given::count),
        window: reader.field("window", false, Given::duration),
        capacity: reader.field("capacity", false, Given::count),
        refill: reader.field("refill", false, Given::rate),
        queue: reader.field("queue", false, Given::count),
        rate: reader.field("rate", false, Given::rate),
        unlimited: reader.field("unlimited", false, Given::boolean).unwrap_or(false),
        until: reader.field("until", false, Given::time),
        reason: reader.text("reason", false).unwrap_or_default().to_owned(),
    };
    for problem in value.text_problems() {
        reader.add(problem.field, problem.message);
    }
    if reader.mistakes.is_empty() { Ok(OverrideSpec { policy, value, line: 0 }) } else { Err(reader.mistakes) }
}
