//! The encoding of the operations of a step.
//!
//! ```text
//! operations = count:uint  (place:uint  kind:uint  part(body))*
//! override   = key:text  reason:text  unlimited:byte  limit?  window?  capacity?  refill?  queue?  rate?  until?
//! idempotent = id:16  digest:16  (0 | 1 until:int | 2 until:int)  (0 | 1 command | 2 operation)  [options]
//! options    = owner:text  is transient:byte  (reserve:int)?  (follow-up:16)?        version 4
//! value?     = 0  |  1 value
//! ```

use std::sync::Arc;

use super::batch::{
    get_charges, get_check, get_command, get_key, get_policy_id, put_charges, put_check, put_command, put_key,
};
use super::state::{get_position, put_position};
use super::{DecodeError, Reader, put_optional, put_part, put_text};
use crate::caps;
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::operation::{IdempotencyKey, Idempotent, Item, Operation, RecordOptions, Retention};
use crate::policy::Override;
use crate::units::{Micros, Rate, Stamp};
use crate::varint::{put_int, put_uint};

const CHECK: u64 = 0;
const LEASE: u64 = 1;
const ADJUST: u64 = 2;
const RENEW: u64 = 3;
const RESET: u64 = 4;
const SET_OVERRIDE: u64 = 5;
const REMOVE_OVERRIDE: u64 = 6;
const IDEMPOTENT: u64 = 7;

const MIN_OPERATION_BYTES: usize = 6;

pub(super) fn put_operations(out: &mut Vec<u8>, operations: &[(u32, Operation)]) {
    put_uint(out, operations.len() as u64);
    for (place, operation) in operations {
        put_uint(out, (*place).into());
        put_uint(out, kind(operation));
        put_part(out, |out| put_operation(out, operation));
    }
}

pub(super) fn get_operations(
    from: &mut Reader<'_>,
    commands_left: &mut usize,
) -> Result<Vec<(u32, Operation)>, DecodeError> {
    let count = from.count(MIN_OPERATION_BYTES)?;
    *commands_left = commands_left.checked_sub(count).ok_or(DecodeError::OutOfBounds("the number of commands"))?;
    let operation = |_| {
        let (place, kind) = (from.uint32("a command index")?, from.uint()?);
        Ok((place, from.record(|body| get_operation(kind, body))?))
    };
    (0..count).map(operation).collect()
}

fn kind(operation: &Operation) -> u64 {
    match operation {
        Operation::Check { .. } => CHECK,
        Operation::Lease { .. } => LEASE,
        Operation::Adjust { .. } => ADJUST,
        Operation::Renew { .. } => RENEW,
        Operation::Reset { .. } => RESET,
        Operation::SetOverride { .. } => SET_OVERRIDE,
        Operation::RemoveOverride { .. } => REMOVE_OVERRIDE,
        Operation::Idempotent(_) => IDEMPOTENT,
    }
}

fn put_operation(out: &mut Vec<u8>, operation: &Operation) {
    match operation {
        Operation::Check { check, limits, ttl } => {
            put_check(out, check);
            put_uint(out, limits.len() as u64);
            limits.iter().for_each(|limit| put_optional(out, *limit, put_uint));
            put_optional(out, ttl.map(|ttl| ttl.0), put_int);
        }
        Operation::Lease { check, ttl } => {
            put_check(out, check);
            put_int(out, ttl.0);
        }
        Operation::Adjust { policy, key, units } => {
            put_target(out, *policy, *key);
            put_int(out, *units);
        }
        Operation::Renew { receipt, charges } => {
            put_position(out, *receipt);
            put_charges(out, charges);
        }
        Operation::Reset { policy, key } | Operation::RemoveOverride { policy, key } => put_target(out, *policy, *key),
        Operation::SetOverride { policy, key, value, top_up } => {
            put_target(out, *policy, *key);
            put_override(out, value);
            out.push((*top_up).into());
        }
        Operation::Idempotent(operation) => put_idempotent(out, operation),
    }
}

fn get_operation(kind: u64, body: &mut Reader<'_>) -> Result<Operation, DecodeError> {
    Ok(match kind {
        CHECK => Operation::Check {
            check: get_check(body)?,
            limits: (0..body.count(1)?).map(|_| body.optional(Reader::uint)).collect::<Result<_, _>>()?,
            ttl: body.optional(Reader::int)?.map(Micros),
        },
        LEASE => Operation::Lease { check: get_check(body)?, ttl: Micros(body.int()?) },
        ADJUST => Operation::Adjust { policy: get_policy_id(body)?, key: get_key(body)?, units: body.int()? },
        RENEW => Operation::Renew { receipt: get_position(body)?, charges: get_charges(body)?.into_vec() },
        RESET => Operation::Reset { policy: get_policy_id(body)?, key: get_key(body)? },
        SET_OVERRIDE => Operation::SetOverride {
            policy: get_policy_id(body)?,
            key: get_key(body)?,
            value: Arc::new(get_override(body)?),
            top_up: body.flags(1, "an override's flags")? == 1,
        },
        REMOVE_OVERRIDE => Operation::RemoveOverride { policy: get_policy_id(body)?, key: get_key(body)? },
        IDEMPOTENT => get_idempotent(body)?,
        _ => return Err(DecodeError::OutOfBounds("an operation's kind")),
    })
}

fn put_idempotent(out: &mut Vec<u8>, operation: &Idempotent) {
    let IdempotencyKey { id, digest, retention } = operation.key();
    out.extend_from_slice(&id);
    out.extend_from_slice(&digest);
    match retention {
        Retention::Key => out.push(0),
        Retention::KeyUntil(until) | Retention::Handle(until) => {
            out.push(if matches!(retention, Retention::Handle(_)) { 2 } else { 1 });
            put_int(out, until.0);
        }
    }
    match operation.item() {
        None => out.push(0),
        Some(Item::Command(command)) => {
            out.push(1);
            put_command(out, command);
        }
        Some(Item::Operation(operation)) => {
            out.push(2);
            put_uint(out, kind(operation));
            put_part(out, |out| put_operation(out, operation));
        }
    }
    if let Some(RecordOptions { owner, transient, reserve, follow_up }) = operation.options() {
        put_text(out, owner);
        out.push((*transient).into());
        put_optional(out, reserve.map(|lifetime| lifetime.0), put_int);
        put_optional(out, follow_up.as_ref(), |out, id| out.extend_from_slice(id));
    }
}

fn get_idempotent(body: &mut Reader<'_>) -> Result<Operation, DecodeError> {
    let (id, digest) = (body.array()?, body.array()?);
    let retention = match body.byte()? {
        0 => Retention::Key,
        1 => Retention::KeyUntil(Stamp(body.int()?)),
        2 => Retention::Handle(Stamp(body.int()?)),
        _ => return Err(DecodeError::OutOfBounds("an idempotency key's retention")),
    };
    let key = IdempotencyKey { id, digest, retention };
    let operation = match body.byte()? {
        0 => Some(key.claim()),
        1 => {
            let kind = body.uint()?;
            key.wrap(Item::Command(&body.record(|body| get_command(kind, body))?))
        }
        2 => match body.uint()? {
            // Refused before it is decoded, which bounds the recursion.
            IDEMPOTENT => None,
            kind => key.wrap(Item::Operation(&body.record(|body| get_operation(kind, body))?)),
        },
        _ => None,
    };
    let operation = operation.ok_or(DecodeError::OutOfBounds("the kind of an idempotent operation's item"))?;
    if body.left() == 0 {
        return Ok(operation);
    }
    Ok(operation.with_record_options(RecordOptions {
        owner: get_principal(body)?,
        transient: body.flags(1, "a record's flags")? == 1,
        reserve: body.optional(Reader::int)?.map(Micros),
        follow_up: body.optional(Reader::array)?,
    }))
}

pub(crate) fn get_principal(from: &mut Reader<'_>) -> Result<Arc<str>, DecodeError> {
    match from.text("a principal")? {
        name if name.len() <= caps::PRINCIPAL_BYTES => Ok(name.into()),
        _ => Err(DecodeError::OutOfBounds("a principal")),
    }
}

fn put_target(out: &mut Vec<u8>, policy: PolicyId, key: Fingerprint) {
    put_uint(out, policy.0.into());
    put_key(out, key);
}

pub(super) fn put_override(out: &mut Vec<u8>, value: &Override) {
    let put_rate = |out: &mut Vec<u8>, rate: Rate| {
        put_uint(out, rate.units);
        put_int(out, rate.period.0);
    };
    let Override { key, limit, window, capacity, refill, queue, rate, unlimited, until, reason } = value;
    put_text(out, key);
    put_text(out, reason);
    out.push((*unlimited).into());
    put_optional(out, *limit, put_uint);
    put_optional(out, window.map(|window| window.0), put_int);
    put_optional(out, *capacity, put_uint);
    put_optional(out, *refill, put_rate);
    put_optional(out, *queue, put_uint);
    put_optional(out, *rate, put_rate);
    put_optional(out, until.map(|until| until.0), put_int);
}

pub(super) fn get_override(from: &mut Reader<'_>) -> Result<Override, DecodeError> {
    let get_rate = |from: &mut Reader<'_>| Ok(Rate { units: from.uint()?, period: Micros(from.int()?) });
    Ok(Override {
        key: from.text("an override's key")?.to_owned(),
        reason: from.text("an override's reason")?.to_owned(),
        unlimited: from.flags(1, "an override's flags")? == 1,
        limit: from.optional(Reader::uint)?,
        window: from.optional(Reader::int)?.map(Micros),
        capacity: from.optional(Reader::uint)?,
        refill: from.optional(get_rate)?,
        queue: from.optional(Reader::uint)?,
        rate: from.optional(get_rate)?,
        until: from.optional(Reader::int)?.map(Stamp),
    })
}
