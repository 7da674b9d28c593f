//! The encoding of operations: the commands that need shard version 3 or later. A step stores them after its other commands.
//!
//! ```text
//! commands   = count:uint  (place:uint  kind:uint  part(body))*
//! idempotent = id:16  digest:16  (0 | 1 until:int | 2 until:int | 3 ttl:int)  (0 | item)  [options]   options: version 4
//! item       = 1 basic command  |  2 other
//! options    = owner:text  flags:byte  (reserve:int)?  (follow-up:16)?  [(home:fixed)?  layout:uint]  [attempt]
//! attempt    = (0 | 1 | 2) number:fixed  |  3 time:fixed                                               version 7
//! named      = item  (name:part)?*                                                one name per key     version 4
//! adjust     = policy:uint  fingerprint  units:int  [(window:int)?]                  the window needs version 4
//! resize     = generation:uint  bound:uint × 4                                                         version 5
//! block      = policy:uint  fingerprint  duration:int                                                  version 5
//! unblock    = policy:uint  fingerprint                                                                version 6
//! credit     = policy:uint  fingerprint  change                                  see `credits`         version 6
//! part void  = credit  units:uint                                                                      version 7
//! erase      = force:byte  assign                                                see `assign`          version 6
//! rollback   = receipt  charges  term:uint  count:uint  taken:uint*                                    version 7
//! value?     = 0  |  1 value
//! ```

use std::sync::Arc;

use super::assign::{get_assign, get_keyed, get_sync, put_assign};
use super::check::{get_check_operation, get_duration, put_check_command};
use super::credits::{get_credit_change, put_credit_change};
use super::fields::{
    get_fingerprint, get_name, get_policy_id, get_position, get_principal, put_fingerprint, put_name, put_position,
    record_class,
};
use super::group::{get_charges, get_command, get_receipt, put_charges, put_command, put_receipt};
use super::overrides::{get_override, put_override};
use super::{DecodeError, Reader, put_fixed, put_optional, put_part, put_text};
use crate::command::{
    Assign, AssignKind, AttemptStep, Erase, IdempotencyKey, Idempotent, Named, RecordOptions, Resize, Retention,
    Rollback, ShardCommand,
};
use crate::ids::{PolicyId, Term};
use crate::key::Fingerprint;
use crate::units::{Micros, Stamp};
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

/// The kinds of operations. Checks have 0, 1 and 12.
const ADJUST: u64 = 2;
const RENEW: u64 = 3;
const RESET: u64 = 4;
const SET_OVERRIDE: u64 = 5;
const REMOVE_OVERRIDE: u64 = 6;
const IDEMPOTENT: u64 = 7;
const ASSIGN: u64 = 8;
const NAMED: u64 = 9;
const RESIZE: u64 = 10;
const CLEAR: u64 = 11;
const BLOCK: u64 = 13;
const UNBLOCK: u64 = 14;
const CREDIT: u64 = 15;
const SYNC: u64 = 16;
const REVISION: u64 = 17;
const ERASE: u64 = 18;
const ROLLBACK: u64 = 19;
const PARTIAL_VOID: u64 = 20;
const FORCED_CLEAR: u64 = 21;

/// The flags of a record's options.
const TRANSIENT: u8 = 1;
const ROUTED: u8 = 2;
/// These need version 5, as does a `ttl`.
const SKIPS_DENIAL: u8 = 4;
const PROVISIONAL: u8 = 8;
const CLASS_SHIFT: u8 = 4;
const IS_ROLLBACK: u8 = 128;
/// This needs version 7.
const ATTEMPT: u8 = 64;

const MIN_COMMAND_BYTES: usize = 6;

/// Appends those of `commands` that are not basic, of which there are `count`.
pub(super) fn put_operations(out: &mut Vec<u8>, commands: &[(u32, ShardCommand)], count: usize) {
    put_uint(out, count as u64);
    for (place, command) in commands.iter().filter(|(_, command)| command.min_version() > ShardVersion::FIRST) {
        put_uint(out, (*place).into());
        put_one(out, command);
    }
}

/// Decodes the output of [`put_operations`], and merges it by index with the `basic` commands.
pub(super) fn get_operations(
    from: &mut Reader<'_>,
    basic: Vec<(u32, ShardCommand)>,
    commands_left: &mut usize,
) -> Result<Vec<(u32, ShardCommand)>, DecodeError> {
    let count = from.count(MIN_COMMAND_BYTES)?;
    *commands_left = commands_left.checked_sub(count).ok_or(DecodeError::OutOfBounds("the number of commands"))?;
    let mut commands = Vec::with_capacity(basic.len() + count);
    let mut basic = basic.into_iter().peekable();
    for _ in 0..count {
        let (place, kind) = (from.uint32("a command index")?, from.uint()?);
        commands.extend(std::iter::from_fn(|| basic.next_if(|(earlier, _)| *earlier <= place)));
        commands.push((place, from.record(|body| get_one(kind, body))?));
    }
    commands.extend(basic);
    Ok(commands)
}

fn put_one(out: &mut Vec<u8>, command: &ShardCommand) {
    if let Some(check) = command.as_check() {
        return put_check_command(out, check);
    }
    put_uint(
        out,
        match command {
            ShardCommand::Adjust { .. } => ADJUST,
            ShardCommand::Renew { .. } => RENEW,
            ShardCommand::ResetAndCount { .. } => RESET,
            ShardCommand::SetOverride { .. } => SET_OVERRIDE,
            ShardCommand::RemoveOverride { .. } => REMOVE_OVERRIDE,
            ShardCommand::Idempotent(_) => IDEMPOTENT,
            ShardCommand::Assign(assign) => match assign.kind {
                AssignKind::Event => ASSIGN,
                AssignKind::Sync(_) => SYNC,
                AssignKind::Revision => REVISION,
            },
            ShardCommand::Erase(_) => ERASE,
            ShardCommand::Rollback(_) => ROLLBACK,
            ShardCommand::Named(_) => NAMED,
            ShardCommand::Resize(_) => RESIZE,
            ShardCommand::Clear { force: true, .. } => FORCED_CLEAR,
            ShardCommand::Clear { .. } => CLEAR,
            ShardCommand::Block { .. } => BLOCK,
            ShardCommand::Unblock { .. } => UNBLOCK,
            ShardCommand::Credit(credit) if credit.change.void_units.is_some() => PARTIAL_VOID,
            ShardCommand::Credit(_) => CREDIT,
            _ => unreachable!("`group` encodes the basic commands"),
        },
    );
    put_part(out, |out| match command {
        ShardCommand::Adjust { policy, key, units, window } => {
            put_target(out, *policy, *key);
            put_int(out, *units);
            window.iter().for_each(|window| put_optional(out, Some(window.0), put_int));
        }
        ShardCommand::Block { policy, key, duration } => {
            put_target(out, *policy, *key);
            put_int(out, duration.0);
        }
        ShardCommand::Renew { receipt, charges } => {
            put_position(out, *receipt);
            put_charges(out, charges);
        }
        ShardCommand::Rollback(rollback) => {
            let (receipt, at, charges) = rollback.grant();
            put_receipt(out, receipt, at);
            put_charges(out, charges);
            put_uint(out, rollback.term.0);
            put_uint(out, rollback.taken.len() as u64);
            rollback.taken.iter().for_each(|units| put_uint(out, *units));
        }
        ShardCommand::Credit(credit) => {
            put_target(out, credit.policy, credit.key);
            put_credit_change(out, &credit.change);
            credit.change.void_units.iter().for_each(|units| put_uint(out, *units));
        }
        ShardCommand::Clear { policy, key, .. }
        | ShardCommand::Unblock { policy, key }
        | ShardCommand::ResetAndCount { policy, key }
        | ShardCommand::RemoveOverride { policy, key } => put_target(out, *policy, *key),
        ShardCommand::SetOverride { policy, key, value, top_up } => {
            put_target(out, *policy, *key);
            put_override(out, value);
            out.push((*top_up).into());
        }
        ShardCommand::Idempotent(command) => put_idempotent(out, command),
        ShardCommand::Assign(assign) => put_assign(out, assign),
        ShardCommand::Erase(erase) => {
            out.push(erase.force.into());
            put_assign(out, &erase.removal);
        }
        ShardCommand::Resize(Resize { generation, bounds }) => {
            put_uint(out, *generation);
            bounds.iter().for_each(|bound| put_uint(out, *bound));
        }
        ShardCommand::Named(named) => {
            put_item(out, &named.command);
            for name in &named.names {
                put_optional(out, name.as_deref(), put_name);
            }
        }
        _ => {}
    });
}

fn get_one(kind: u64, body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    Ok(match kind {
        ADJUST => ShardCommand::Adjust {
            policy: get_policy_id(body)?,
            key: get_fingerprint(body)?,
            units: body.int()?,
            window: if body.left() > 0 { get_duration(body)? } else { None },
        },
        RENEW => ShardCommand::Renew { receipt: get_position(body)?, charges: get_charges(body)?.into_vec() },
        RESET => ShardCommand::ResetAndCount { policy: get_policy_id(body)?, key: get_fingerprint(body)? },
        SET_OVERRIDE => ShardCommand::SetOverride {
            policy: get_policy_id(body)?,
            key: get_fingerprint(body)?,
            value: Arc::new(get_override(body)?),
            top_up: body.flags(1, "an override's flags")? == 1,
        },
        REMOVE_OVERRIDE => ShardCommand::RemoveOverride { policy: get_policy_id(body)?, key: get_fingerprint(body)? },
        CLEAR | FORCED_CLEAR => ShardCommand::Clear {
            policy: get_policy_id(body)?,
            key: get_fingerprint(body)?,
            force: kind == FORCED_CLEAR,
        },
        BLOCK => ShardCommand::block(get_policy_id(body)?, get_fingerprint(body)?, Micros(body.int()?)),
        UNBLOCK => ShardCommand::unblock(get_policy_id(body)?, get_fingerprint(body)?),
        CREDIT => ShardCommand::credit(get_policy_id(body)?, get_fingerprint(body)?, get_credit_change(body)?),
        PARTIAL_VOID => {
            let (policy, key, mut change) = (get_policy_id(body)?, get_fingerprint(body)?, get_credit_change(body)?);
            change.void_units = Some(body.uint()?);
            ShardCommand::credit(policy, key, change)
        }
        IDEMPOTENT => get_idempotent(body)?,
        ASSIGN => get_assign(body)?.into(),
        SYNC => get_sync(body)?.into(),
        REVISION => Assign { kind: AssignKind::Revision, ..get_keyed(body)? }.into(),
        ERASE => Erase { force: body.flags(1, "an erasure's flags")? == 1, removal: get_keyed(body)? }.into(),
        ROLLBACK => {
            let (receipt, at) = get_receipt(body)?;
            let refund = ShardCommand::Refund { receipt, at, charges: get_charges(body)? };
            let term = Term(body.uint()?);
            let taken = (0..body.count(1)?).map(|_| body.uint()).collect::<Result<_, _>>()?;
            ShardCommand::Rollback(Box::new(Rollback { refund, term, taken }))
        }
        RESIZE => {
            Resize { generation: body.uint()?, bounds: [body.uint()?, body.uint()?, body.uint()?, body.uint()?] }.into()
        }
        NAMED => {
            let tag = body.byte()?;
            let command = get_item(tag, body, &[IDEMPOTENT, NAMED])?.filter(ShardCommand::takes_names);
            let command = command.ok_or(DecodeError::OutOfBounds("the kind of a named operation"))?;
            let names = command.keys().map(|_| body.optional(get_name)).collect::<Result<_, _>>()?;
            ShardCommand::Named(Box::new(Named { command, names }))
        }
        _ => get_check_operation(kind, body)?,
    })
}

/// Appends a command that another one wraps.
fn put_item(out: &mut Vec<u8>, command: &ShardCommand) {
    if command.min_version() == ShardVersion::FIRST {
        out.push(1);
        put_command(out, command);
    } else {
        out.push(2);
        put_one(out, command);
    }
}

/// Decodes the output of [`put_item`] after its `tag`. The `refused` kinds are not decoded, which bounds the recursion.
fn get_item(tag: u8, body: &mut Reader<'_>, refused: &[u64]) -> Result<Option<ShardCommand>, DecodeError> {
    let kind = if matches!(tag, 1 | 2) { body.uint()? } else { 0 };
    match tag {
        1 => body.record(|body| get_command(kind, body)).map(Some),
        2 if !refused.contains(&kind) => body.record(|body| get_one(kind, body)).map(Some),
        _ => Ok(None),
    }
}

fn put_idempotent(out: &mut Vec<u8>, command: &Idempotent) {
    let IdempotencyKey { id, digest, retention } = command.key();
    out.extend_from_slice(&id);
    out.extend_from_slice(&digest);
    match retention {
        Retention::Key => out.push(0),
        Retention::KeyFor(ttl) => {
            out.push(3);
            put_int(out, ttl.0);
        }
        Retention::KeyUntil(until) | Retention::Handle(until) => {
            out.push(if matches!(retention, Retention::Handle(_)) { 2 } else { 1 });
            put_int(out, until.0);
        }
    }
    match command.command() {
        None => out.push(0),
        Some(command) => put_item(out, command),
    }
    if let Some(RecordOptions {
        owner,
        transient,
        reserve,
        follow_up,
        home,
        layout,
        skips_denial,
        provisional,
        class,
        is_rollback,
        attempt,
    }) = command.options()
    {
        let is_routed = home.is_some() || *layout > 0;
        put_text(out, owner);
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.push(
            flag(*transient, TRANSIENT)
                | flag(is_routed, ROUTED)
                | flag(*skips_denial, SKIPS_DENIAL)
                | flag(*provisional, PROVISIONAL)
                | flag(*is_rollback, IS_ROLLBACK)
                | flag(attempt.is_some(), ATTEMPT)
                | (*class as u8) << CLASS_SHIFT,
        );
        put_optional(out, reserve.map(|lifetime| lifetime.0), put_int);
        put_optional(out, follow_up.as_ref(), |out, id| out.extend_from_slice(id));
        if is_routed {
            put_optional(out, *home, put_fixed);
            put_uint(out, (*layout).into());
        }
        if let Some(step) = attempt {
            put_attempt(out, *step);
        }
    }
}

fn put_attempt(out: &mut Vec<u8>, step: AttemptStep) {
    let (kind, value) = match step {
        AttemptStep::Hold(number) => (0, number),
        AttemptStep::HoldOrMoveOn(number) => (1, number),
        AttemptStep::GiveUp(number) => (2, number),
        AttemptStep::Supersede(at) => (3, at.0.cast_unsigned()),
    };
    out.push(kind);
    put_fixed(out, value);
}

fn get_attempt(body: &mut Reader<'_>) -> Result<AttemptStep, DecodeError> {
    match (body.byte()?, body.fixed()?) {
        (0, number) => Ok(AttemptStep::Hold(number)),
        (1, number) => Ok(AttemptStep::HoldOrMoveOn(number)),
        (2, number) => Ok(AttemptStep::GiveUp(number)),
        (3, at) => Ok(AttemptStep::Supersede(Stamp(at.cast_signed()))),
        _ => Err(DecodeError::OutOfBounds("an attempt's step")),
    }
}

fn get_idempotent(body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    let (id, digest) = (body.array()?, body.array()?);
    let retention = match body.byte()? {
        0 => Retention::Key,
        1 => Retention::KeyUntil(Stamp(body.int()?)),
        2 => Retention::Handle(Stamp(body.int()?)),
        3 => Retention::key_for(Micros(body.int()?)),
        _ => return Err(DecodeError::OutOfBounds("an idempotency key's retention")),
    };
    let key = IdempotencyKey { id, digest, retention };
    let command = match body.byte()? {
        0 => Some(ShardCommand::claim(key)),
        tag => get_item(tag, body, &[IDEMPOTENT])?.and_then(|command| command.once(key)),
    };
    let command = command.ok_or(DecodeError::OutOfBounds("the kind of an idempotent operation's item"))?;
    if body.left() == 0 {
        return Ok(command);
    }
    let (owner, flags) = (get_principal(body)?, body.byte()?);
    let (reserve, follow_up) = (body.optional(Reader::int)?.map(Micros), body.optional(Reader::array)?);
    let (home, layout) = match flags & ROUTED {
        0 => (None, 0),
        _ => (body.optional(Reader::fixed)?, body.uint32("a layout")?),
    };
    let [transient, skips_denial, provisional, is_rollback] =
        [TRANSIENT, SKIPS_DENIAL, PROVISIONAL, IS_ROLLBACK].map(|flag| flags & flag != 0);
    let class = record_class((flags & !(IS_ROLLBACK | ATTEMPT)) >> CLASS_SHIFT)?;
    let attempt = if flags & ATTEMPT != 0 { Some(get_attempt(body)?) } else { None };
    Ok(command.with_record_options(RecordOptions {
        owner,
        transient,
        reserve,
        follow_up,
        home,
        layout,
        skips_denial,
        provisional,
        class,
        is_rollback,
        attempt,
    }))
}

fn put_target(out: &mut Vec<u8>, policy: PolicyId, key: Fingerprint) {
    put_uint(out, policy.0.into());
    put_fingerprint(out, key);
}
