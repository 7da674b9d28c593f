//! The encodings of a [`CheckCommand`]. Its contents decide its kind, and whether it is a basic command or an operation.
//!
//! ```text
//! check        = flags:byte  [max delay:int]  [count:uint]  (policy:uint  fingerprint  cost:uint)*
//! reserve      = ttl:int  check
//! lease        = check  ttl:int
//! with columns = check  count:uint  (limit:uint)?*  (ttl:int)?  (window:int)?*        the windows need version 4
//! with options = check  count:uint  options*  (ttl:int)?                              version 5
//! options      = (limit:uint)?  (window:int)?  floor units:uint  floor ppm:uint  fixed:byte
//! ```

use smallvec::SmallVec;

use super::fields::{get_cost, get_fingerprint, get_policy_id, put_fingerprint};
use super::{DecodeError, Reader, put_optional, put_part};
use crate::command::{Check, CheckCommand, CheckKind, Limit, LimitOptions, ShardCommand};
use crate::floor::Floor;
use crate::units::Micros;
use crate::varint::{put_int, put_uint};

/// Kinds among the basic commands.
const CHECK: u64 = 1;
const RESERVE: u64 = 3;
/// Kinds among the operations.
const WITH_COLUMNS: u64 = 0;
const LEASE: u64 = 1;
const WITH_OPTIONS: u64 = 12;

const PEEK: u8 = 1;
const MAX_DELAY: u8 = 2;
/// Flag: the check has exactly one limit, so the limit count is omitted.
pub(super) const SINGLE: u8 = 4;

pub(super) const MIN_LIMIT_BYTES: usize = 18;

/// Appends the kind and the body of `command`.
pub(super) fn put_check_command(out: &mut Vec<u8>, command: CheckCommand<'_>) {
    let check = command.check();
    match (command.all_options(), command.kind()) {
        ([], CheckKind::Check) => put_kind(out, CHECK, |out| put_check(out, check)),
        ([], CheckKind::Reserve(ttl)) => put_kind(out, RESERVE, |out| {
            put_int(out, ttl.0);
            put_check(out, check);
        }),
        ([], CheckKind::Lease(ttl)) => put_kind(out, LEASE, |out| {
            put_check(out, check);
            put_int(out, ttl.0);
        }),
        (all, kind) if all.iter().any(LimitOptions::has_floor_or_fixed) => put_kind(out, WITH_OPTIONS, |out| {
            put_check(out, check);
            put_uint(out, all.len() as u64);
            all.iter().for_each(|options| put_options(out, options));
            put_duration(out, kind.ttl());
        }),
        (all, kind) => put_kind(out, WITH_COLUMNS, |out| {
            put_check(out, check);
            put_uint(out, all.len() as u64);
            all.iter().for_each(|options| put_optional(out, options.limit, put_uint));
            put_duration(out, kind.ttl());
            if command.has_windows() {
                all.iter().for_each(|options| put_duration(out, options.window));
            }
        }),
    }
}

fn put_options(out: &mut Vec<u8>, &LimitOptions { limit, window, floor, is_fixed }: &LimitOptions) {
    put_optional(out, limit, put_uint);
    put_duration(out, window);
    let (units, ppm) = floor.parts();
    put_uint(out, units);
    put_uint(out, ppm.into());
    out.push(is_fixed.into());
}

fn get_options(body: &mut Reader<'_>) -> Result<LimitOptions, DecodeError> {
    Ok(LimitOptions {
        limit: body.optional(Reader::uint)?,
        window: get_duration(body)?,
        floor: Floor::from_parts(body.uint()?, body.uint32("a floor")?),
        is_fixed: body.flags(1, "a limit's flags")? == 1,
    })
}

fn put_kind(out: &mut Vec<u8>, kind: u64, body: impl FnOnce(&mut Vec<u8>)) {
    put_uint(out, kind);
    put_part(out, body);
}

/// Decodes a basic command that is a check. Fails for any other kind.
pub(super) fn get_basic_check(kind: u64, body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    match kind {
        CHECK => Ok(ShardCommand::Check(get_check(body)?)),
        RESERVE => {
            let ttl = Micros(body.int()?);
            Ok(ShardCommand::reserve(get_check(body)?, ttl))
        }
        _ => Err(DecodeError::UnknownKind(kind)),
    }
}

/// Decodes an operation that is a check. Fails for any other kind.
pub(super) fn get_check_operation(kind: u64, body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    match kind {
        LEASE => Ok(ShardCommand::lease(get_check(body)?, Micros(body.int()?))),
        WITH_COLUMNS | WITH_OPTIONS => get_check_with_options(kind, body),
        _ => Err(DecodeError::OutOfBounds("an operation's kind")),
    }
}

fn get_check_with_options(form: u64, body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    let check = get_check(body)?;
    if body.uint()? != check.limits.len() as u64 {
        return Err(DecodeError::OutOfBounds("the number of a check's options"));
    }
    let mut options = vec![LimitOptions::default(); check.limits.len()];
    for options in &mut options {
        match form {
            WITH_OPTIONS => *options = get_options(body)?,
            _ => options.limit = body.optional(Reader::uint)?,
        }
    }
    let kind = get_duration(body)?.map_or(CheckKind::Check, CheckKind::Reserve);
    if form == WITH_COLUMNS && body.left() > 0 {
        for options in &mut options {
            options.window = get_duration(body)?;
        }
    }
    Ok(ShardCommand::GeneralCheck { check, kind, options })
}

fn put_duration(out: &mut Vec<u8>, duration: Option<Micros>) {
    put_optional(out, duration.map(|duration| duration.0), put_int);
}

pub(super) fn get_duration(body: &mut Reader<'_>) -> Result<Option<Micros>, DecodeError> {
    Ok(body.optional(Reader::int)?.map(Micros))
}

fn put_check(out: &mut Vec<u8>, check: &Check) {
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    let single = check.limits.len() == 1;
    out.push(flag(check.peek, PEEK) | flag(check.max_delay.is_some(), MAX_DELAY) | flag(single, SINGLE));
    if let Some(delay) = check.max_delay {
        put_int(out, delay.0);
    }
    if !single {
        put_uint(out, check.limits.len() as u64);
    }
    for limit in &check.limits {
        put_uint(out, limit.policy.0.into());
        put_fingerprint(out, limit.key);
        put_uint(out, limit.cost.get());
    }
}

fn get_check(body: &mut Reader<'_>) -> Result<Check, DecodeError> {
    let flags = body.flags(PEEK | MAX_DELAY | SINGLE, "a check's flags")?;
    let max_delay = if flags & MAX_DELAY != 0 { Some(Micros(body.int()?)) } else { None };
    let count = if flags & SINGLE != 0 { 1 } else { body.count(MIN_LIMIT_BYTES)? };
    let mut limits = SmallVec::with_capacity(count);
    for _ in 0..count {
        limits.push(Limit { policy: get_policy_id(body)?, key: get_fingerprint(body)?, cost: get_cost(body)? });
    }
    Ok(Check { limits, peek: flags & PEEK != 0, max_delay })
}
