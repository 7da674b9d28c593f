//! Conversions for receipts, marks, costs, durations and refusals.

use bytes::Bytes;
use quorate_core::reasons::Reason;
use quorate_core::{Cost, Index, Micros, Receipt, Refusal, ShardId, Stamp, Term, caps};

use super::Malformed;
use crate::v1;

/// Converts a receipt to its protobuf form.
///
/// ```
/// use quorate_core::Receipt;
/// use quorate_proto::convert::{receipt_from_wire, receipt_to_wire};
/// let receipt = Receipt { place: 2, ..Receipt::default() };
/// assert_eq!(receipt_from_wire(Some(&receipt_to_wire(&receipt))), Ok(receipt));
/// ```
pub fn receipt_to_wire(receipt: &Receipt) -> v1::Receipt {
    v1::Receipt {
        shard: receipt.shard.0,
        term: receipt.term.0,
        index: receipt.index.0,
        place: receipt.place,
        stamp_us: receipt.stamp.0,
    }
}

/// Converts a receipt from its protobuf form.
///
/// # Errors
/// Fails if the receipt is missing or its stamp is out of range.
pub fn receipt_from_wire(receipt: Option<&v1::Receipt>) -> Result<Receipt, Malformed> {
    let Some(receipt) = receipt else {
        return Err(Malformed::new("receipt", "missing; send the receipt that came with the decision"));
    };
    Ok(Receipt {
        shard: ShardId(receipt.shard),
        term: Term(receipt.term),
        index: Index(receipt.index),
        place: receipt.place,
        stamp: stamp("receipt.stamp_us", receipt.stamp_us)?,
    })
}

/// Encodes a charge's mark (the opaque value that a refund must echo) as 16 little-endian bytes, or as no bytes for
/// `None`.
///
/// ```
/// use quorate_proto::convert::{mark_from_wire, mark_to_wire};
/// assert_eq!(mark_from_wire(&mark_to_wire(Some(-7))), Ok(Some(-7)));
/// assert!(mark_to_wire(None).is_empty());
/// ```
pub fn mark_to_wire(mark: Option<i128>) -> Bytes {
    mark.map_or_else(Bytes::new, |mark| Bytes::copy_from_slice(&mark.to_le_bytes()))
}

/// Decodes a charge's mark. No bytes mean `None`.
///
/// # Errors
/// Fails if the length is neither 16 nor 0.
pub fn mark_from_wire(mark: &[u8]) -> Result<Option<i128>, Malformed> {
    if mark.is_empty() {
        return Ok(None);
    }
    match mark.try_into() {
        Ok(bytes) => Ok(Some(i128::from_le_bytes(bytes))),
        Err(_) => Err(Malformed::new("mark", format!("{} bytes; expected 16 or 0", mark.len()))),
    }
}

/// Converts a shard's refusal of one command to a protobuf error.
///
/// ```
/// use quorate_core::{PolicyId, Refusal};
/// use quorate_proto::{convert::refusal_to_wire, v1::ErrorCode};
/// assert_eq!(refusal_to_wire(&Refusal::UnknownPolicy(PolicyId(9))).code(), ErrorCode::UnknownPolicy);
/// ```
pub fn refusal_to_wire(refusal: &Refusal) -> v1::Error {
    let code = match refusal {
        Refusal::UnknownPolicy(_) => v1::ErrorCode::UnknownPolicy,
        Refusal::CostAboveMax { .. } => v1::ErrorCode::CostAboveMax,
        Refusal::TableFull => v1::ErrorCode::TableFull,
        Refusal::UnknownSession(_) => v1::ErrorCode::UnknownSession,
        Refusal::SessionSpan => v1::ErrorCode::SessionSpan,
        Refusal::Acknowledged => v1::ErrorCode::Acknowledged,
        Refusal::CostTooLarge | Refusal::NotReservable => v1::ErrorCode::Invalid,
        Refusal::Invalid(text) => match refusal.reason() {
            Some(Reason::Moved) => return wire_error(v1::ErrorCode::WrongShard, *text),
            Some(Reason::PartlyCorrected) => return wire_error(v1::ErrorCode::Unknown, *text),
            Some(Reason::NeedsForce) => {
                return v1::Error {
                    reason: crate::trailers::NEEDS_FORCE.to_owned(),
                    ..wire_error(v1::ErrorCode::Invalid, *text)
                };
            }
            _ => v1::ErrorCode::Invalid,
        },
    };
    wire_error(code, refusal.to_string())
}

fn wire_error(code: v1::ErrorCode, message: impl Into<String>) -> v1::Error {
    v1::Error { code: code.into(), message: message.into(), ..v1::Error::default() }
}

pub(super) fn check_length(field: &'static str, found: usize, expected: usize) -> Result<(), Malformed> {
    if found == expected {
        Ok(())
    } else {
        Err(Malformed::new(field, format!("{found} elements; expected {expected} to match the other columns")))
    }
}

pub(super) fn check_optional_length(field: &'static str, found: usize, expected: usize) -> Result<(), Malformed> {
    if found == 0 { Ok(()) } else { check_length(field, found, expected) }
}

/// Validates a timestamp: 0 to 2^62 microseconds.
pub(super) fn stamp(field: &'static str, us: i64) -> Result<Stamp, Malformed> {
    if (0..=caps::LONGEST_US).contains(&us) {
        Ok(Stamp(us))
    } else {
        Err(Malformed::new(field, format!("timestamp {us} is out of range; expected 0 to 2^62")))
    }
}

/// Validates a cost: 0 to 10^12 units.
pub(super) fn cost(field: &'static str, at: usize, units: u64) -> Result<Cost, Malformed> {
    Cost::new(units).ok_or_else(|| Malformed::at(field, at, format!("{units} units; expected 0 to {}", Cost::MAX)))
}

/// Decodes an optional duration that is sent as microseconds plus one, with 0 meaning `None`.
pub(super) fn decode_duration(field: &'static str, at: usize, plus_one: u64) -> Result<Option<Micros>, Malformed> {
    match plus_one {
        0 => Ok(None),
        _ if plus_one - 1 <= caps::LONGEST_US as u64 => Ok(Some(Micros((plus_one - 1) as i64))),
        _ => Err(Malformed::at(
            field,
            at,
            format!("{plus_one} (microseconds plus one) is out of range; expected 0 to 2^62"),
        )),
    }
}

/// Encodes an optional duration; the inverse of [`decode_duration`].
pub(super) fn encode_duration(span: Option<Micros>) -> u64 {
    span.map_or(0, |span| span.0.max(0) as u64 + 1)
}
