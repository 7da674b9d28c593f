//! Conversions for overrides, the numbers of plans, and assignments.

use quorate_core::{Assignment, Micros, Override, Rate};

use super::Malformed;
use super::calendar::{anchor_from_wire, anchor_to_wire};
use super::common::stamp;
use crate::v1;

/// Converts an override of a key of the policy named `policy` to protobuf.
///
/// ```
/// use quorate_core::Override;
/// use quorate_proto::convert::{override_from_wire, override_to_wire};
/// let mut value = Override::new("acme");
/// value.limit = Some(1_000);
/// assert_eq!(override_from_wire(&override_to_wire("api", &value)), Ok(value));
/// ```
pub fn override_to_wire(policy: &str, value: &Override) -> v1::KeyOverride {
    v1::KeyOverride {
        policy: policy.to_owned(),
        key: value.key.clone(),
        numbers: Some(numbers_to_wire(value)),
        until_us: value.until.map(|until| until.0),
        reason: value.reason.clone(),
        lifetime_us: None,
        plan: value.plan.clone(),
    }
}

/// Converts an override from protobuf, without its `policy` and `lifetime_us`. It does not check the
/// numbers against the policy.
///
/// # Errors
/// Fails if the numbers are missing or the end time or the anchor is out of range.
pub fn override_from_wire(wire: &v1::KeyOverride) -> Result<Override, Malformed> {
    let numbers = wire.numbers.ok_or_else(|| Malformed::new("numbers", "missing; set a number, or `unlimited`"))?;
    let mut value = numbers_from_wire(numbers)?;
    value.key.clone_from(&wire.key);
    value.until = wire.until_us.map(|us| stamp("until_us", us)).transpose()?;
    value.reason.clone_from(&wire.reason);
    value.plan.clone_from(&wire.plan);
    Ok(value)
}

/// Converts the numbers of an override or a plan to protobuf.
pub fn numbers_to_wire(value: &Override) -> v1::OverrideNumbers {
    let rate = |rate: Rate| v1::Rate { units: rate.units, period_us: rate.period.0 };
    v1::OverrideNumbers {
        limit: value.limit,
        window_us: value.window.map(|window| window.0),
        capacity: value.capacity,
        refill: value.refill.map(rate),
        queue: value.queue,
        rate: value.rate.map(rate),
        unlimited: value.unlimited,
        anchor: value.anchor.map(anchor_to_wire),
    }
}

/// Converts the numbers of an override or a plan from protobuf.
///
/// # Errors
/// Fails if the anchor is out of range.
pub fn numbers_from_wire(numbers: v1::OverrideNumbers) -> Result<Override, Malformed> {
    let rate = |rate: v1::Rate| Rate { units: rate.units, period: Micros(rate.period_us) };
    let mut value = Override::default();
    value.limit = numbers.limit;
    value.window = numbers.window_us.map(Micros);
    value.capacity = numbers.capacity;
    value.refill = numbers.refill.map(rate);
    value.queue = numbers.queue;
    value.rate = numbers.rate.map(rate);
    value.unlimited = numbers.unlimited;
    value.anchor = numbers.anchor.map(anchor_from_wire).transpose()?;
    Ok(value)
}

/// Converts an assignment to protobuf.
pub fn assignment_to_wire(assignment: &Assignment) -> v1::Assignment {
    let (key, plan) = (assignment.key.to_string(), assignment.plan.to_string());
    v1::Assignment { key, plan, anchor: assignment.anchor.map(anchor_to_wire) }
}

/// Converts an assignment from protobuf.
///
/// # Errors
/// Fails if the anchor is out of range.
pub fn assignment_from_wire(wire: &v1::Assignment) -> Result<Assignment, Malformed> {
    Ok(Assignment::new(wire.key.as_str(), wire.plan.as_str())
        .with_anchor(wire.anchor.map(anchor_from_wire).transpose()?))
}
