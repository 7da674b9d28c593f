//! The encoding of a [`Batch`], which follows the header of a log entry.
//!
//! ```text
//! batch   = stamp:int  groups:uint  group*
//! group   = framed:byte  [session:uint  sequence:uint  (sequence - lowest unanswered):int]  commands:uint  command*
//! command = (place - the one expected):int  kind:uint  part(body)
//! ```
//!
//! A typical single-limit check takes about 23 bytes. An unknown command kind is an error that names the kind: skipping
//! the command would make replicas diverge.

use smallvec::SmallVec;

use super::state::{
    get_bounds, get_cost, get_policies, get_policy_set, get_position, put_bounds, put_policies, put_policy_set,
    put_position,
};
use super::{DecodeError, Reader, put_fixed, put_part};
use crate::caps;
use crate::command::{Batch, Charge, Check, Command, CommandGroup, FrameId, Limit};
use crate::ids::{PolicyId, PolicyVersion, Position, Sequence, SessionId};
use crate::key::Fingerprint;
use crate::policy::amendment::Amendment;
use crate::units::{Cost, Micros, Stamp};
use crate::varint::{put_int, put_uint, put_wide_int};

/// The header of an entry of [`ShardVersion::FIRST`](crate::ShardVersion::FIRST).
pub(super) const FIRST_FORMAT: u8 = 1;

const PEEK: u8 = 1;
const MAX_DELAY: u8 = 2;
/// Flag: the check has exactly one limit, so the limit count is omitted.
const SINGLE: u8 = 4;

/// The encoded size of a *compact* check: one limit, the next command index, and a policy ID and cost below 128. Nearly
/// all commands are compact, so they are encoded and decoded as one fixed-size array.
const COMPACT_BYTES: usize = 22;
/// The first four bytes of a compact check: index delta, kind, body length and flags.
const COMPACT_HEADER: [u8; 4] = [0, 1, COMPACT_BYTES as u8 - 3, SINGLE];

const MIN_LIMIT_BYTES: usize = 18;
const MIN_COMMAND_BYTES: usize = 3;
const MIN_GROUP_BYTES: usize = 2;

impl Batch {
    /// Appends the batch to `out` as a log entry of [`ShardVersion::FIRST`](crate::ShardVersion::FIRST).
    ///
    /// ```
    /// use quorate_core::{Batch, Command, CommandGroup, Stamp};
    /// let group = CommandGroup { frame: None, commands: vec![(0, Command::Tick)] };
    /// let batch = Batch { stamp: Stamp(5), groups: vec![group] };
    /// let mut bytes = vec![];
    /// batch.encode(&mut bytes);
    /// assert_eq!(Batch::decode(&bytes), Ok(batch));
    /// ```
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(FIRST_FORMAT);
        put_batch(out, self);
    }

    /// Decodes a batch written by [`Batch::encode`] in this or another version of Quorate. Use
    /// [`LogEntry::decode`](crate::LogEntry::decode) for a log, which may also hold entries of later shard versions.
    ///
    /// # Errors
    /// Fails if the bytes are truncated or corrupt, or use an encoding that this build does not know. A shard cannot
    /// continue past such an entry; each [`DecodeError`] message gives the remedy.
    pub fn decode(bytes: &[u8]) -> Result<Batch, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.byte()? {
            FIRST_FORMAT => {}
            other => return Err(DecodeError::Version(other.into())),
        }
        let batch = get_batch(&mut reader)?;
        reader.end()?;
        Ok(batch)
    }
}

pub(super) fn put_batch(out: &mut Vec<u8>, batch: &Batch) {
    put_int(out, batch.stamp.0);
    put_uint(out, batch.groups.len() as u64);
    for group in &batch.groups {
        put_group(out, group);
    }
}

pub(super) fn get_batch(reader: &mut Reader<'_>) -> Result<Batch, DecodeError> {
    let stamp = Stamp(reader.int()?);
    let count = reader.count(MIN_GROUP_BYTES)?;
    if count > caps::COMMANDS_PER_DECODED_BATCH {
        return Err(DecodeError::OutOfBounds("the number of groups"));
    }
    let mut groups = Vec::with_capacity(count);
    let mut commands_left = caps::COMMANDS_PER_DECODED_BATCH;
    for _ in 0..count {
        groups.push(get_group(reader, &mut commands_left)?);
    }
    Ok(Batch { stamp, groups })
}

pub(super) fn put_group(out: &mut Vec<u8>, group: &CommandGroup) {
    match group.frame {
        None => out.push(0),
        Some(frame) => {
            out.push(1);
            put_uint(out, frame.session.0);
            put_uint(out, frame.sequence.0);
            put_int(out, frame.sequence.0.wrapping_sub(frame.lowest_unanswered.0) as i64);
        }
    }
    put_uint(out, group.commands.len() as u64);
    let mut expected = 0_u32;
    for (place, command) in &group.commands {
        if *place == expected
            && let Some(bytes) = encode_compact(command)
        {
            out.extend_from_slice(&bytes);
            expected = place.wrapping_add(1);
            continue;
        }
        put_int(out, i64::from(*place) - i64::from(expected));
        expected = place.wrapping_add(1);
        put_command(out, command);
    }
}

pub(super) fn get_group(reader: &mut Reader<'_>, commands_left: &mut usize) -> Result<CommandGroup, DecodeError> {
    let frame = match reader.byte()? {
        0 => None,
        1 => {
            let session = SessionId(reader.uint()?);
            let sequence = Sequence(reader.uint()?);
            let lowest_unanswered = Sequence(sequence.0.wrapping_sub(reader.int()? as u64));
            Some(FrameId { session, sequence, lowest_unanswered })
        }
        _ => return Err(DecodeError::OutOfBounds("a command group's frame flag")),
    };
    let count = reader.count(MIN_COMMAND_BYTES)?;
    *commands_left = commands_left.checked_sub(count).ok_or(DecodeError::OutOfBounds("the number of commands"))?;
    let mut commands = Vec::with_capacity(count);
    let mut expected = 0_u32;
    for _ in 0..count {
        if let Some(limit) = reader.peek::<COMPACT_BYTES>().and_then(decode_compact) {
            reader.take(COMPACT_BYTES)?;
            let check = Check { limits: SmallVec::from_buf([limit]), ..Check::default() };
            commands.push((expected, Command::Check(check)));
            expected = expected.wrapping_add(1);
            continue;
        }
        let place = i64::from(expected).checked_add(reader.int()?).and_then(|place| u32::try_from(place).ok());
        let place = place.ok_or(DecodeError::OutOfBounds("a command index"))?;
        expected = place.wrapping_add(1);
        let kind = reader.uint()?;
        commands.push((place, reader.record(|body| get_command(kind, body))?));
    }
    Ok(CommandGroup { frame, commands })
}

fn encode_compact(command: &Command) -> Option<[u8; COMPACT_BYTES]> {
    let Command::Check(Check { limits, peek: false, max_delay: None }) = command else { return None };
    let [limit] = limits.as_slice() else { return None };
    let small = |number: u64| u8::try_from(number).ok().filter(|byte| *byte < 0x80);
    let mut bytes = [0; COMPACT_BYTES];
    bytes[..4].copy_from_slice(&COMPACT_HEADER);
    bytes[4] = small(limit.policy.0.into())?;
    bytes[5..13].copy_from_slice(&limit.key.table.to_le_bytes());
    bytes[13..21].copy_from_slice(&limit.key.ring.to_le_bytes());
    bytes[21] = small(limit.cost.get())?;
    Some(bytes)
}

fn decode_compact(bytes: &[u8; COMPACT_BYTES]) -> Option<Limit> {
    let &[a, b, c, d, policy, ref key @ .., cost] = bytes;
    let (hashes, _) = key.as_chunks::<8>();
    if [a, b, c, d] != COMPACT_HEADER || policy >= 0x80 || cost >= 0x80 {
        return None;
    }
    let key = Fingerprint { table: u64::from_le_bytes(hashes[0]), ring: u64::from_le_bytes(hashes[1]) };
    Some(Limit { policy: PolicyId(policy.into()), key, cost: Cost::new(cost.into())? })
}

pub(super) fn put_command(out: &mut Vec<u8>, command: &Command) {
    let kind = match command {
        Command::Tick => 0,
        Command::Check(_) => 1,
        Command::Refund { .. } => 2,
        Command::Reserve { .. } => 3,
        Command::Settle { .. } => 4,
        Command::Reset { .. } => 5,
        Command::Install(_) => 6,
        Command::OpenNextSession => 7,
        Command::CloseSession(_) => 8,
        Command::Bounds(_) => 9,
        Command::OpenSession => 14,
        Command::Amend(_) => 15,
    };
    out.push(kind);
    put_part(out, |out| match command {
        Command::Tick | Command::OpenNextSession | Command::OpenSession => {}
        Command::Check(check) => put_check(out, check),
        Command::Refund { receipt, at, charges } => {
            put_receipt(out, *receipt, *at);
            put_charges(out, charges);
        }
        Command::Reserve { check, ttl } => {
            put_int(out, ttl.0);
            put_check(out, check);
        }
        Command::Settle { receipt, at, ttl, charges, actual } => {
            put_receipt(out, *receipt, *at);
            put_int(out, ttl.0);
            put_charges(out, charges);
            put_uint(out, actual.len() as u64);
            actual.iter().for_each(|cost| put_uint(out, cost.get()));
        }
        Command::Reset { policy, key } => {
            put_uint(out, policy.0.into());
            put_key(out, *key);
        }
        Command::Install(set) => put_policy_set(out, set),
        Command::CloseSession(session) => put_uint(out, session.0),
        Command::Bounds(bounds) => put_bounds(out, bounds),
        Command::Amend(amendment) => put_amendment(out, amendment),
    });
}

pub(super) fn get_command(kind: u64, body: &mut Reader<'_>) -> Result<Command, DecodeError> {
    Ok(match kind {
        0 => Command::Tick,
        1 => Command::Check(get_check(body)?),
        2 => {
            let (receipt, at) = get_receipt(body)?;
            Command::Refund { receipt, at, charges: get_charges(body)? }
        }
        3 => {
            let ttl = Micros(body.int()?);
            Command::Reserve { check: get_check(body)?, ttl }
        }
        4 => {
            let (receipt, at) = get_receipt(body)?;
            let ttl = Micros(body.int()?);
            let charges = get_charges(body)?;
            let count = body.count(1)?;
            let actual = (0..count).map(|_| get_cost(body)).collect::<Result<_, _>>()?;
            Command::Settle { receipt, at, ttl, charges, actual }
        }
        5 => Command::Reset { policy: get_policy_id(body)?, key: get_key(body)? },
        6 => Command::Install(get_policy_set(body)?),
        7 => Command::OpenNextSession,
        8 => Command::CloseSession(SessionId(body.uint()?)),
        9 => Command::Bounds(get_bounds(body)?),
        14 => Command::OpenSession,
        15 => Command::Amend(get_amendment(body)?),
        other => return Err(DecodeError::UnknownKind(other)),
    })
}

pub(super) fn put_check(out: &mut Vec<u8>, check: &Check) {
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
        put_key(out, limit.key);
        put_uint(out, limit.cost.get());
    }
}

pub(super) fn get_check(body: &mut Reader<'_>) -> Result<Check, DecodeError> {
    let flags = body.flags(PEEK | MAX_DELAY | SINGLE, "a check's flags")?;
    let max_delay = if flags & MAX_DELAY != 0 { Some(Micros(body.int()?)) } else { None };
    let count = if flags & SINGLE != 0 { 1 } else { body.count(MIN_LIMIT_BYTES)? };
    let mut limits = SmallVec::with_capacity(count);
    for _ in 0..count {
        limits.push(Limit { policy: get_policy_id(body)?, key: get_key(body)?, cost: get_cost(body)? });
    }
    Ok(Check { limits, peek: flags & PEEK != 0, max_delay })
}

pub(super) fn put_charges(out: &mut Vec<u8>, charges: &[Charge]) {
    put_uint(out, charges.len() as u64);
    for charge in charges {
        put_uint(out, charge.policy.0.into());
        put_key(out, charge.key);
        put_uint(out, charge.cost.get());
        match charge.mark {
            None => out.push(0),
            Some(mark) => {
                out.push(1);
                put_wide_int(out, mark);
            }
        }
    }
}

pub(super) fn get_charges(body: &mut Reader<'_>) -> Result<SmallVec<[Charge; 1]>, DecodeError> {
    let count = body.count(MIN_LIMIT_BYTES + 1)?;
    let mut charges = SmallVec::with_capacity(count);
    for _ in 0..count {
        let (policy, key, cost) = (get_policy_id(body)?, get_key(body)?, get_cost(body)?);
        let mark = match body.flags(1, "a charge's flags")? {
            0 => None,
            _ => Some(body.wide_int()?),
        };
        charges.push(Charge { policy, key, cost, mark });
    }
    Ok(charges)
}

pub(super) fn put_amendment(out: &mut Vec<u8>, amendment: &Amendment) {
    put_uint(out, amendment.after.0);
    put_uint(out, amendment.version.0);
    put_uint(out, amendment.gone.len() as u64);
    amendment.gone.iter().for_each(|policy| put_uint(out, policy.0.into()));
    put_policies(out, &amendment.policies);
}

pub(super) fn get_amendment(body: &mut Reader<'_>) -> Result<Amendment, DecodeError> {
    let (after, version) = (PolicyVersion(body.uint()?), PolicyVersion(body.uint()?));
    let count = body.count(1)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of removed policies"));
    }
    let gone = (0..count).map(|_| get_policy_id(body)).collect::<Result<_, _>>()?;
    Ok(Amendment { after, version, gone, policies: get_policies(body)? })
}

fn put_receipt(out: &mut Vec<u8>, receipt: Position, at: Stamp) {
    put_position(out, receipt);
    put_int(out, at.0);
}

fn get_receipt(body: &mut Reader<'_>) -> Result<(Position, Stamp), DecodeError> {
    Ok((get_position(body)?, Stamp(body.int()?)))
}

pub(super) fn put_key(out: &mut Vec<u8>, key: Fingerprint) {
    put_fixed(out, key.table);
    put_fixed(out, key.ring);
}

pub(super) fn get_key(body: &mut Reader<'_>) -> Result<Fingerprint, DecodeError> {
    Ok(Fingerprint { table: body.fixed()?, ring: body.fixed()? })
}

pub(super) fn get_policy_id(body: &mut Reader<'_>) -> Result<PolicyId, DecodeError> {
    Ok(PolicyId(body.uint32("a policy ID")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(policy: u32, cost: u64) -> Check {
        let key = Fingerprint { table: 0x0123_4567_89ab_cdef, ring: u64::MAX - 9 };
        let limit = Limit { policy: PolicyId(policy), key, cost: Cost::new(cost).unwrap() };
        Check { limits: [limit].into_iter().collect(), ..Check::default() }
    }

    /// Encodes a command at the next index through the general, field-by-field path.
    fn encode_general(command: &Command) -> Vec<u8> {
        let mut bytes = vec![0];
        put_command(&mut bytes, command);
        bytes
    }

    #[test]
    fn compact_encoding_matches_the_general_encoding() {
        for (policy, cost) in [(0, 0), (1, 1), (127, 127)] {
            let command = Command::Check(check(policy, cost));
            let bytes = encode_compact(&command).expect("the check qualifies for the compact encoding");
            assert_eq!(bytes.as_slice(), encode_general(&command));
            assert_eq!(decode_compact(&bytes), Some(check(policy, cost).limits[0]));
        }
    }

    #[test]
    fn decoder_accepts_a_full_batch_plus_one_frame() {
        let ticks = |count: usize| {
            let commands = (0..count as u32).map(|place| (place, Command::Tick)).collect();
            CommandGroup { frame: None, commands }
        };
        for (more, fits) in [(2, true), (caps::COMMANDS_PER_FRAME, true), (caps::COMMANDS_PER_FRAME + 1, false)] {
            let groups = vec![ticks(more), ticks(caps::COMMANDS_PER_BATCH)];
            let mut bytes = Vec::new();
            Batch { stamp: Stamp(1), groups }.encode(&mut bytes);
            assert_eq!(Batch::decode(&bytes).is_ok(), fits, "{more} commands on top of a full batch");
        }
    }

    #[test]
    fn other_commands_are_not_treated_as_compact() {
        let two = Check { limits: [check(1, 1).limits[0], check(2, 1).limits[0]].into_iter().collect(), ..check(1, 1) };
        let others = [
            check(128, 1),
            check(1, 128),
            Check { peek: true, ..check(1, 1) },
            Check { max_delay: Some(Micros(0)), ..check(1, 1) },
            two,
        ];
        for command in others.map(Command::Check).into_iter().chain([Command::Tick]) {
            assert_eq!(encode_compact(&command), None, "{command:?}");
            let mut bytes = encode_general(&command);
            bytes.resize(COMPACT_BYTES, 0);
            let bytes = bytes.first_chunk().expect("the buffer was resized to the compact length");
            assert_eq!(decode_compact(bytes), None, "{command:?}");
        }
    }
}
