//! The encoding of a key's usage under each algorithm.
//!
//! ```text
//! usage     = kind:byte  fields
//! calendar  = end:int  used:uint                                                    version 3
//! permits   = count:uint  (receipt  (time - the previous one):uint  units:uint)*    version 3
//! first use = start:int  end:int  used:uint                                         version 4
//! own log   = window:int  log                                                       version 5
//! ```

use super::fields::{get_cost, get_position, get_time, put_position};
use super::{DecodeError, Reader};
use crate::caps;
use crate::limit::{HeldBucket, Hold, Holds, Permits, SlidingLog, State};
use crate::units::{Micros, Stamp};
use crate::varint::{put_int, put_uint, put_wide_int};

/// The kinds 8, 9, 11, 12, 14 and 15 are those of [states with metadata](super::state).
const CALENDAR: u8 = 6;
const PERMITS: u8 = 7;
const FIRST_USE: u8 = 10;
const LOG_WITH_WINDOW: u8 = 13;
const HOLDS: u8 = 5;
/// The fields of [`HOLDS`], for a bucket that has the digest of version 7.
const SUMMED_HOLDS: u8 = 16;

pub(super) fn put_usage(out: &mut Vec<u8>, state: &State) {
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
            out.push(if log.window().is_some() { LOG_WITH_WINDOW } else { 4 });
            log.window().into_iter().for_each(|window| put_int(out, window.0));
            put_log(out, log);
        }
        State::HeldBucket(bucket) => {
            out.push(if bucket.holds.is_summed() { SUMMED_HOLDS } else { HOLDS });
            put_wide_int(out, bucket.full_at);
            put_uint(out, bucket.holds.len() as u64);
            for hold in bucket.holds.iter() {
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
        State::WithMetadata(_) => unreachable!("metadata is never nested"),
    }
}

pub(super) fn get_usage(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    Ok(match from.byte()? {
        0 => State::FixedWindow { window: get_window(from)?, used: from.uint()? },
        1 => State::SlidingCounter { window: get_window(from)?, prev: from.uint()?, curr: from.uint()? },
        2 => State::TokenBucket { full_at: get_bucket_time(from)? },
        3 => State::LeakyBucket { next: get_bucket_time(from)? },
        4 => State::SlidingLog(Box::new(get_log(from)?)),
        kind @ (HOLDS | SUMMED_HOLDS) => State::HeldBucket(Box::new(get_held(from, kind)?)),
        CALENDAR => get_calendar(from)?,
        FIRST_USE => get_first_use(from)?,
        LOG_WITH_WINDOW => get_log_with_window(from)?,
        PERMITS => State::Permits(Box::new(get_permits(from)?)),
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

fn get_log_with_window(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    let (window, mut log) = (from.int()?, get_log(from)?);
    if log.is_empty() || !(caps::SPAN_MIN_US..=caps::SPAN_MAX_US).contains(&window) {
        return Err(DecodeError::OutOfBounds("a sliding log's window"));
    }
    log.set_window(Micros(window));
    Ok(State::SlidingLog(Box::new(log)))
}

fn get_held(from: &mut Reader<'_>, kind: u8) -> Result<HeldBucket, DecodeError> {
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
    let holds = Holds::restored(holds, kind == SUMMED_HOLDS)
        .ok_or(DecodeError::OutOfBounds("the order of a bucket's reservations"))?;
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

fn get_calendar(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    Ok(State::Calendar { end: get_time(from)?, used: from.uint()? })
}

fn get_first_use(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    let (start, end, used) = (get_time(from)?, get_time(from)?, from.uint()?);
    if !(1..=caps::SPAN_MAX_US).contains(&(end.0 - start.0)) {
        return Err(DecodeError::OutOfBounds("the length of a key's window"));
    }
    Ok(State::FirstUse { start, end, used })
}

fn put_permits(out: &mut Vec<u8>, permits: &Permits) {
    put_uint(out, permits.len() as u64);
    let mut before = 0;
    for (receipt, at, units) in permits.iter() {
        put_position(out, receipt);
        put_uint(out, (at.0 - before) as u64);
        put_uint(out, units);
        before = at.0;
    }
}

fn get_permits(from: &mut Reader<'_>) -> Result<Permits, DecodeError> {
    let (mut permits, mut at) = (Permits::default(), 0_i64);
    for _ in 0..from.count(4)? {
        let receipt = get_position(from)?;
        let time = at.checked_add_unsigned(from.uint()?).filter(|at| *at <= caps::LONGEST_US);
        at = time.ok_or(DecodeError::OutOfBounds("a permit's timestamp"))?;
        permits.add(receipt, Stamp(at), from.uint()?);
    }
    Ok(permits)
}
