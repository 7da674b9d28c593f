//! Reads the `credit` and `void` events of a trace.

use quorate_core::{CreditChange, Expiry, Stamp, caps};

use super::error::EventError;
use super::values::{Fields, integer_field, reject_unknown_fields, text};
use super::{EventKind, read_target};

pub(super) fn read_credit(fields: &Fields) -> Result<EventKind, EventError> {
    reject_unknown_fields(fields, &["policy", "key", "id", "units", "expires_us"])?;
    let (policy, key, id) = read_lot(fields, "credit")?;
    let units = integer_field(fields, "units", caps::UNITS)?;
    let units = units.ok_or(EventError::Missing { event: "credit", field: "units" })?;
    let expires = integer_field(fields, "expires_us", caps::LONGEST_US as u64)?;
    let expiry = expires.map_or(Expiry::Never, |us| Stamp(us as i64).into());
    Ok(EventKind::Credit { policy, change: Box::new(CreditChange::add(key, id, units).expires(expiry)) })
}

pub(super) fn read_void(fields: &Fields) -> Result<EventKind, EventError> {
    reject_unknown_fields(fields, &["policy", "key", "id"])?;
    let (policy, key, id) = read_lot(fields, "void")?;
    Ok(EventKind::Credit { policy, change: Box::new(CreditChange::void(key, id)) })
}

/// Returns the fields `policy`, `key` and `id`.
fn read_lot(fields: &Fields, event: &'static str) -> Result<(String, String, String), EventError> {
    let (policy, key) = read_target(fields, |field| EventError::Missing { event, field })?;
    Ok((policy, key, text(fields, "id")?.ok_or(EventError::Missing { event, field: "id" })?))
}
