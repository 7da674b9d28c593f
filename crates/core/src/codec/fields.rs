//! The encodings of the small values that commands and states share.
//!
//! ```text
//! anchor = seconds:int  is instant:byte
//! ```

use std::sync::Arc;

use super::{DecodeError, Reader, put_fixed, put_part};
use crate::caps;
use crate::command::{Bounds, RecordClass};
use crate::ids::{Index, PolicyId, Position};
use crate::key::Fingerprint;
use crate::policy::Anchor;
use crate::table::Key;
use crate::units::{Cost, Stamp};
use crate::varint::{put_int, put_uint};

pub(super) fn put_fingerprint(out: &mut Vec<u8>, key: Fingerprint) {
    put_fixed(out, key.table);
    put_fixed(out, key.ring);
}

pub(super) fn get_fingerprint(body: &mut Reader<'_>) -> Result<Fingerprint, DecodeError> {
    Ok(Fingerprint { table: body.fixed()?, ring: body.fixed()? })
}

pub(super) fn get_policy_id(body: &mut Reader<'_>) -> Result<PolicyId, DecodeError> {
    Ok(PolicyId(body.uint32("a policy ID")?))
}

pub(crate) fn put_key(out: &mut Vec<u8>, key: Key) {
    put_fingerprint(out, key.fingerprint);
    put_uint(out, key.policy.0.into());
}

pub(crate) fn get_key(from: &mut Reader<'_>) -> Result<Key, DecodeError> {
    Ok(Key { fingerprint: get_fingerprint(from)?, policy: get_policy_id(from)? })
}

pub(crate) fn put_position(out: &mut Vec<u8>, position: Position) {
    put_uint(out, position.index.0);
    put_uint(out, position.place.into());
}

pub(crate) fn get_position(from: &mut Reader<'_>) -> Result<Position, DecodeError> {
    Ok(Position { index: Index(from.uint()?), place: from.uint32("a command index")? })
}

pub(super) fn get_cost(body: &mut Reader<'_>) -> Result<Cost, DecodeError> {
    Cost::new(body.uint()?).ok_or(DecodeError::OutOfBounds("a cost"))
}

pub(crate) fn put_bounds(out: &mut Vec<u8>, bounds: &Bounds) {
    for bound in [bounds.keys, bounds.log_bytes, bounds.sessions, bounds.session_bytes] {
        put_uint(out, bound);
    }
}

pub(crate) fn get_bounds(from: &mut Reader<'_>) -> Result<Bounds, DecodeError> {
    Ok(Bounds { keys: from.uint()?, log_bytes: from.uint()?, sessions: from.uint()?, session_bytes: from.uint()? })
}

/// Reads a time. The end of a window can lie beyond the last stamp.
pub(crate) fn get_time(from: &mut Reader<'_>) -> Result<Stamp, DecodeError> {
    let (time, max) = (from.int()?, caps::LONGEST_US + 2 * caps::SPAN_MAX_US);
    if (0..=max).contains(&time) { Ok(Stamp(time)) } else { Err(DecodeError::OutOfBounds("a key's timestamp")) }
}

pub(super) fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    put_part(out, |out| out.extend_from_slice(name));
}

pub(super) fn get_name(from: &mut Reader<'_>) -> Result<Arc<[u8]>, DecodeError> {
    match from.part()?.rest() {
        name if name.len() <= caps::KEY_BYTES => Ok(name.into()),
        _ => Err(DecodeError::OutOfBounds("the length of a key")),
    }
}

pub(crate) fn put_anchor(out: &mut Vec<u8>, anchor: Anchor) {
    put_int(out, anchor.seconds());
    out.push(anchor.is_instant().into());
}

pub(crate) fn get_anchor(from: &mut Reader<'_>) -> Result<Anchor, DecodeError> {
    Anchor::new(from.int()?, from.flags(1, "an anchor's flags")? == 1).ok_or(DecodeError::OutOfBounds("an anchor"))
}

pub(crate) fn get_principal(from: &mut Reader<'_>) -> Result<Arc<str>, DecodeError> {
    match from.text("a principal")? {
        name if name.len() <= caps::PRINCIPAL_BYTES => Ok(name.into()),
        _ => Err(DecodeError::OutOfBounds("a principal")),
    }
}

pub(crate) fn record_class(number: u8) -> Result<RecordClass, DecodeError> {
    RecordClass::ALL.get(usize::from(number)).copied().ok_or(DecodeError::OutOfBounds("a record's class"))
}

pub(crate) fn put_patterns(out: &mut Vec<u8>, patterns: &[Box<str>]) {
    put_uint(out, patterns.len() as u64);
    patterns.iter().for_each(|pattern| super::put_text(out, pattern));
}

/// Decodes a principal's patterns, of which there must be at least one.
pub(crate) fn get_patterns(from: &mut Reader<'_>) -> Result<Box<[Box<str>]>, DecodeError> {
    match from.count(1)? {
        0 => Err(DecodeError::OutOfBounds("the number of patterns")),
        count => (0..count).map(|_| Ok(from.text("a pattern")?.into())).collect(),
    }
}
