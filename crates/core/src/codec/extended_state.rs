//! The encodings of the states that need shard version 3.
//!
//! ```text
//! calendar  = end:int  used:uint
//! first use = start:int  end:int  used:uint                                                          version 4
//! permits   = count:uint  (receipt  (time - the previous one):uint  units:uint)*
//! annotated = state  override?  void?  blocked until:int  refundable until:int  due:int
//! recorded  = annotated  name:part  count:uint  (start:int  end:int  used:uint  limit?  plan?)*      version 4
//! forfeited = fraction  state                                  an annotated or recorded one          version 5
//! fraction  = ppm:uint  until:int
//! void      = position  stamp:int  keep until:int
//! ```

use std::sync::Arc;

use super::extended_command::{get_name, get_override, put_name, put_override};
use super::state::{ANNOTATED, FORFEITED, RECORDED, get_position, get_state, put_position, put_state};
use super::{DecodeError, Reader, put_optional, put_text};
use crate::caps;
use crate::limit::{
    EndedWindow, ForfeitedFraction, HashedOverride, Permits, State, StateWithMetadata, UsageRecord, VoidBefore,
};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

/// Reads a time. The end of a window can lie beyond the last stamp.
fn get_time(from: &mut Reader<'_>) -> Result<Stamp, DecodeError> {
    let (time, max) = (from.int()?, caps::LONGEST_US + 2 * caps::SPAN_MAX_US);
    if (0..=max).contains(&time) { Ok(Stamp(time)) } else { Err(DecodeError::OutOfBounds("a key's timestamp")) }
}

pub(super) fn get_calendar(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    Ok(State::Calendar { end: get_time(from)?, used: from.uint()? })
}

pub(super) fn get_first_use(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    let (start, end, used) = (get_time(from)?, get_time(from)?, from.uint()?);
    if !(1..=caps::SPAN_MAX_US).contains(&(end.0 - start.0)) {
        return Err(DecodeError::OutOfBounds("the length of a key's window"));
    }
    Ok(State::FirstUse { start, end, used })
}

pub(super) fn put_permits(out: &mut Vec<u8>, permits: &Permits) {
    put_uint(out, permits.len() as u64);
    let mut before = 0;
    for (receipt, at, units) in permits.iter() {
        put_position(out, receipt);
        put_uint(out, (at.0 - before) as u64);
        put_uint(out, units);
        before = at.0;
    }
}

pub(super) fn get_permits(from: &mut Reader<'_>) -> Result<Permits, DecodeError> {
    let (mut permits, mut at) = (Permits::default(), 0_i64);
    for _ in 0..from.count(4)? {
        let receipt = get_position(from)?;
        let time = at.checked_add_unsigned(from.uint()?).filter(|at| *at <= caps::LONGEST_US);
        at = time.ok_or(DecodeError::OutOfBounds("a permit's timestamp"))?;
        permits.add(receipt, Stamp(at), from.uint()?);
    }
    Ok(permits)
}

pub(super) fn put_annotated(out: &mut Vec<u8>, annotated: &StateWithMetadata) {
    if crate::planted!(SnapshotOmitsBlocks) && annotated.blocked_until != Stamp(0) {
        let mut unblocked = annotated.clone();
        unblocked.blocked_until = Stamp(0);
        return put_annotated(out, &unblocked);
    }
    put_state(out, &annotated.usage);
    put_optional(out, annotated.value(), put_override);
    put_optional(out, annotated.void, |out, void| {
        put_position(out, void.position);
        put_int(out, void.stamp.0);
        put_int(out, void.keep_until.0);
    });
    put_int(out, annotated.blocked_until.0);
    put_int(out, annotated.refundable_until.0);
    put_int(out, annotated.due.0);
}

pub(super) fn get_annotated(from: &mut Reader<'_>) -> Result<StateWithMetadata, DecodeError> {
    if matches!(from.peek(), Some(&[ANNOTATED | RECORDED | FORFEITED])) {
        return Err(DecodeError::OutOfBounds("the nesting of a key's state"));
    }
    let (usage, value) = (get_state(from)?, from.optional(get_override)?);
    if value.as_ref().is_some_and(|value| !value.is_within_bounds()) {
        return Err(DecodeError::OutOfBounds("an override"));
    }
    Ok(StateWithMetadata {
        usage,
        overridden: value.map(|value| HashedOverride::new(Arc::new(value))),
        void: from.optional(|from| {
            Ok(VoidBefore { position: get_position(from)?, stamp: get_time(from)?, keep_until: get_time(from)? })
        })?,
        blocked_until: get_time(from)?,
        refundable_until: get_time(from)?,
        due: Stamp(from.int()?),
        record: None,
        fraction: ForfeitedFraction::NONE,
    })
}

pub(super) fn put_record(out: &mut Vec<u8>, record: &UsageRecord) {
    put_name(out, &record.name);
    put_uint(out, record.ended.len() as u64);
    for EndedWindow { start, end, used, limit, plan } in &record.ended {
        put_int(out, start.0);
        put_int(out, end.0);
        put_uint(out, *used);
        put_optional(out, *limit, put_uint);
        put_optional(out, plan.as_deref(), put_text);
    }
}

pub(super) fn get_record(from: &mut Reader<'_>) -> Result<UsageRecord, DecodeError> {
    let (name, count) = (get_name(from)?, from.count(5)?);
    if count > caps::ENDED_WINDOWS {
        return Err(DecodeError::OutOfBounds("the number of a key's ended windows"));
    }
    let mut ended = Vec::with_capacity(count);
    for _ in 0..count {
        let (start, end, used) = (Stamp(from.int()?), get_time(from)?, from.uint()?);
        let (limit, plan) = (from.optional(Reader::uint)?, from.optional(|from| from.text("a plan").map(Arc::from))?);
        ended.push(EndedWindow { start, end, used, limit, plan });
    }
    Ok(UsageRecord { name, ended })
}

pub(crate) fn put_fraction(out: &mut Vec<u8>, fraction: ForfeitedFraction) {
    put_uint(out, fraction.ppm.into());
    put_int(out, fraction.until.0);
}

pub(crate) fn get_fraction(from: &mut Reader<'_>) -> Result<ForfeitedFraction, DecodeError> {
    Ok(ForfeitedFraction { ppm: from.uint32("a fraction")?, until: get_time(from)? })
}

pub(super) fn get_forfeited(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    let fraction = get_fraction(from)?;
    if fraction.ppm == 0 || !matches!(from.peek(), Some(&[ANNOTATED | RECORDED])) {
        return Err(DecodeError::OutOfBounds("a key's forfeited fraction"));
    }
    let mut state = get_state(from)?;
    state.annotate().fraction = fraction;
    Ok(state)
}
