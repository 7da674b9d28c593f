//! The encodings of the parts of a shard's state: bounds, and keys with their limiter states.

use std::borrow::Cow;

use super::extended_state::{
    get_annotated, get_calendar, get_first_use, get_forfeited, get_permits, get_record, put_annotated, put_fraction,
    put_permits, put_record,
};
use super::{DecodeError, Reader, put_fixed};
use crate::caps;
use crate::command::Bounds;
use crate::ids::{Index, PolicyId, Position};
use crate::key::Fingerprint;
use crate::limit::{HeldBucket, Hold, SlidingLog, State, StateWithMetadata};
use crate::table::{Entry, Key};
use crate::units::{Cost, Stamp};
use crate::varint::{put_int, put_uint, put_wide_int};

/// The kinds of the states that need shard version 3.
const CALENDAR: u8 = 6;
const PERMITS: u8 = 7;
pub(super) const ANNOTATED: u8 = 8;
/// The kind of an annotated state with a usage record, which needs shard version 4.
pub(super) const RECORDED: u8 = 9;
/// The kind of a first-use window, which needs shard version 4.
const FIRST_USE: u8 = 10;
/// The kind of a state with a forfeited fraction of its own, which needs shard version 5.
pub(super) const FORFEITED: u8 = 11;

pub(crate) fn put_bounds(out: &mut Vec<u8>, bounds: &Bounds) {
    for bound in [bounds.keys, bounds.log_bytes, bounds.sessions, bounds.session_bytes] {
        put_uint(out, bound);
    }
}

pub(crate) fn get_bounds(from: &mut Reader<'_>) -> Result<Bounds, DecodeError> {
    Ok(Bounds { keys: from.uint()?, log_bytes: from.uint()?, sessions: from.uint()?, session_bytes: from.uint()? })
}

pub(crate) fn put_key(out: &mut Vec<u8>, key: Key) {
    put_fixed(out, key.fingerprint.table);
    put_fixed(out, key.fingerprint.ring);
    put_uint(out, key.policy.0.into());
}

pub(crate) fn get_key(from: &mut Reader<'_>) -> Result<Key, DecodeError> {
    let fingerprint = Fingerprint { table: from.fixed()?, ring: from.fixed()? };
    Ok(Key { fingerprint, policy: PolicyId(from.uint32("a policy ID")?) })
}

pub(crate) fn put_position(out: &mut Vec<u8>, position: Position) {
    put_uint(out, position.index.0);
    put_uint(out, position.place.into());
}

pub(crate) fn get_position(from: &mut Reader<'_>) -> Result<Position, DecodeError> {
    Ok(Position { index: Index(from.uint()?), place: from.uint32("a command index")? })
}

pub(crate) fn put_entry(out: &mut Vec<u8>, key: Key, entry: &Entry<'_>) {
    put_key(out, key);
    out.push(entry.generation);
    put_state(out, &entry.state);
}

pub(crate) fn put_state(out: &mut Vec<u8>, state: &State) {
    match state {
        State::FixedWindow { window, used } => {
            out.push(0);
            put_int(out, *window);
            put_uint(out, *used);
        }
        State::SlidingCounter { window, prev, curr } => {
            out.push(1);
            put_int(out, *window);
            put_uint(out, *prev);
            put_uint(out, *curr);
        }
        State::TokenBucket { full_at } => {
            out.push(2);
            put_wide_int(out, *full_at);
        }
        State::LeakyBucket { next } => {
            out.push(3);
            put_wide_int(out, *next);
        }
        State::SlidingLog(log) => {
            out.push(4);
            put_log(out, log);
        }
        State::HeldBucket(bucket) => {
            out.push(5);
            put_wide_int(out, bucket.full_at);
            put_uint(out, bucket.holds.len() as u64);
            for hold in &bucket.holds {
                put_position(out, hold.id);
                put_uint(out, hold.cost.get());
                put_int(out, hold.expires.0);
            }
        }
        State::Calendar { end, used } => {
            out.push(CALENDAR);
            put_int(out, end.0);
            put_uint(out, *used);
        }
        State::FirstUse { start, end, used } => {
            out.push(FIRST_USE);
            put_int(out, start.0);
            put_int(out, end.0);
            put_uint(out, *used);
        }
        State::Permits(permits) => {
            out.push(PERMITS);
            put_permits(out, permits);
        }
        State::WithMetadata(annotated) => {
            if state.needs_version_5() {
                out.push(FORFEITED);
                put_fraction(out, annotated.fraction);
            }
            out.push(if annotated.record.is_some() { RECORDED } else { ANNOTATED });
            put_annotated(out, annotated);
            annotated.record.iter().for_each(|record| put_record(out, record));
        }
    }
}

pub(crate) fn get_entry(from: &mut Reader<'_>) -> Result<(Key, Entry<'static>), DecodeError> {
    let key = get_key(from)?;
    let generation = from.byte()?;
    Ok((key, Entry { generation, state: Cow::Owned(get_state(from)?) }))
}

pub(crate) fn get_state(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    Ok(match from.byte()? {
        0 => State::FixedWindow { window: get_window(from)?, used: from.uint()? },
        1 => State::SlidingCounter { window: get_window(from)?, prev: from.uint()?, curr: from.uint()? },
        2 => State::TokenBucket { full_at: get_bucket_time(from)? },
        3 => State::LeakyBucket { next: get_bucket_time(from)? },
        4 => State::SlidingLog(Box::new(get_log(from)?)),
        5 => State::HeldBucket(Box::new(get_held(from)?)),
        CALENDAR => get_calendar(from)?,
        FIRST_USE => get_first_use(from)?,
        FORFEITED => get_forfeited(from)?,
        PERMITS => State::Permits(Box::new(get_permits(from)?)),
        ANNOTATED => State::WithMetadata(Box::new(get_annotated(from)?)),
        RECORDED => {
            let annotated = get_annotated(from)?;
            State::WithMetadata(Box::new(StateWithMetadata { record: Some(get_record(from)?), ..annotated }))
        }
        other => return Err(DecodeError::Version(other.into())),
    })
}

/// Encodes a sliding log: the entry count, then each entry's time since the previous entry (since 0 for the first) and
/// its units.
fn put_log(out: &mut Vec<u8>, log: &SlidingLog) {
    put_uint(out, log.entries().count() as u64);
    let mut before = 0;
    for (at, units) in log.entries() {
        put_uint(out, (at.0 - before) as u64);
        put_uint(out, units);
        before = at.0;
    }
}

fn get_log(from: &mut Reader<'_>) -> Result<SlidingLog, DecodeError> {
    let count = from.count(2)?;
    let mut log = SlidingLog::default();
    let mut before = 0;
    for _ in 0..count {
        let since = i64::try_from(from.uint()?).map_err(|_| DecodeError::OutOfBounds("a sliding log timestamp"))?;
        before = since
            .checked_add(before)
            .filter(|at| *at <= caps::LONGEST_US)
            .ok_or(DecodeError::OutOfBounds("a sliding log timestamp"))?;
        log.push(Stamp(before), from.uint()?);
    }
    Ok(log)
}

fn get_held(from: &mut Reader<'_>) -> Result<HeldBucket, DecodeError> {
    let full_at = get_bucket_time(from)?;
    let count = from.count(4)?;
    if !(1..=caps::HOLDS_PER_KEY).contains(&count) {
        return Err(DecodeError::OutOfBounds("the number of a bucket's reservations"));
    }
    let mut holds = Vec::with_capacity(count);
    for _ in 0..count {
        let (id, cost) = (get_position(from)?, get_cost(from)?);
        let expires = Stamp(from.int()?);
        if !(0..=caps::LONGEST_US).contains(&expires.0) {
            return Err(DecodeError::OutOfBounds("a reservation's expiry"));
        }
        holds.push(Hold { id, cost, expires });
    }
    if !holds.is_sorted_by_key(|hold| (hold.expires, hold.id)) {
        return Err(DecodeError::OutOfBounds("the order of a bucket's reservations"));
    }
    Ok(HeldBucket { full_at, holds })
}

/// Reads a window number. The upper bound is the number of the shortest window at the maximum timestamp.
fn get_window(from: &mut Reader<'_>) -> Result<i64, DecodeError> {
    let window = from.int()?;
    let max = caps::LONGEST_US / caps::SPAN_MIN_US + 1;
    if (0..=max).contains(&window) { Ok(window) } else { Err(DecodeError::OutOfBounds("a window number")) }
}

/// Reads the time at which a token bucket is full or a leaky bucket is drained, in 1/R microseconds.
fn get_bucket_time(from: &mut Reader<'_>) -> Result<i128, DecodeError> {
    let time = from.wide_int()?;
    if time.unsigned_abs() < 1 << 120 { Ok(time) } else { Err(DecodeError::OutOfBounds("a bucket's timestamp")) }
}

pub(super) fn get_cost(body: &mut Reader<'_>) -> Result<Cost, DecodeError> {
    Cost::new(body.uint()?).ok_or(DecodeError::OutOfBounds("a cost"))
}
