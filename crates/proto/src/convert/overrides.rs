//! Conversions for overrides.

use quorate_core::{Micros, Override, Rate};

use super::Malformed;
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
    let rate = |rate: Rate| v1::Rate { units: rate.units, period_us: rate.period.0 };
    let numbers = v1::OverrideNumbers {
        limit: value.limit,
        window_us: value.window.map(|window| window.0),
        capacity: value.capacity,
        refill: value.refill.map(rate),
        queue: value.queue,
        rate: value.rate.map(rate),
        unlimited: value.unlimited,
    };
    v1::KeyOverride {
        policy: policy.to_owned(),
        key: value.key.clone(),
        numbers: Some(numbers),
        until_us: value.until.map(|until| until.0),
        reason: value.reason.clone(),
        lifetime_us: None,
    }
}

/// Converts an override from protobuf, without its `policy` and `lifetime_us`. [`Override::validate`] checks the
/// numbers against the policy.
///
/// # Errors
/// Fails if the numbers are missing or the end time is out of range.
pub fn override_from_wire(wire: &v1::KeyOverride) -> Result<Override, Malformed> {
    let numbers = wire.numbers.ok_or_else(|| Malformed::new("numbers", "missing; set a number, or `unlimited`"))?;
    let rate = |rate: v1::Rate| Rate { units: rate.units, period: Micros(rate.period_us) };
    let mut value = Override::new(wire.key.as_str());
    value.limit = numbers.limit;
    value.window = numbers.window_us.map(Micros);
    value.capacity = numbers.capacity;
    value.refill = numbers.refill.map(rate);
    value.queue = numbers.queue;
    value.rate = numbers.rate.map(rate);
    value.unlimited = numbers.unlimited;
    value.until = wire.until_us.map(|us| stamp("until_us", us)).transpose()?;
    value.reason.clone_from(&wire.reason);
    Ok(value)
}
