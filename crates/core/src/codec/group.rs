//! The encoding of a [`CommandList`]'s frame, and of its commands that every shard version has.
//!
//! ```text
//! group   = framed:byte  [session:uint  sequence:uint  (sequence - lowest unanswered):int]  commands:uint  command*
//! command = (place - the one expected):int  kind:uint  part(body)
//! ```
//!
//! A typical single-limit check takes about 23 bytes. An unknown command kind is an error that names the kind: skipping
//! the command would make replicas diverge.

use smallvec::SmallVec;

use super::check::{MIN_LIMIT_BYTES, SINGLE, get_basic_check, put_check_command};
use super::fields::{
    get_bounds, get_cost, get_fingerprint, get_policy_id, get_position, put_bounds, put_fingerprint, put_position,
};
use super::policy::{AMEND, INSTALL, change_kind, get_basic_change, put_basic_change};
use super::{DecodeError, Reader, put_part};
use crate::command::{Charge, Check, CommandList, FrameId, Limit, ShardCommand};
use crate::ids::{PolicyId, Position, Sequence, SessionId};
use crate::key::Fingerprint;
use crate::units::{Cost, Micros, Stamp};
use crate::varint::{put_int, put_uint, put_wide_int};
use crate::version::ShardVersion;

/// The encoded size of a *compact* check: one limit, the next command index, and a policy ID and cost below 128. Nearly
/// all commands are compact, so they are encoded and decoded as one fixed-size array.
const COMPACT_BYTES: usize = 22;
/// The first four bytes of a compact check: index delta, kind, body length and flags.
const COMPACT_HEADER: [u8; 4] = [0, 1, COMPACT_BYTES as u8 - 3, SINGLE];

const MIN_COMMAND_BYTES: usize = 3;

/// Appends the frame and the basic commands of `group`, of which there are `count`.
pub(super) fn put_group(out: &mut Vec<u8>, group: &CommandList, count: usize) {
    match group.frame {
        None => out.push(0),
        Some(frame) => {
            out.push(1);
            put_uint(out, frame.session.0);
            put_uint(out, frame.sequence.0);
            put_int(out, frame.sequence.0.wrapping_sub(frame.lowest_unanswered.0) as i64);
        }
    }
    put_uint(out, count as u64);
    let mut expected = 0_u32;
    for (place, command) in &group.commands {
        if *place == expected
            && let Some(bytes) = encode_compact(command)
        {
            out.extend_from_slice(&bytes);
            expected = place.wrapping_add(1);
            continue;
        }
        if command.min_version() == ShardVersion::FIRST {
            put_int(out, i64::from(*place) - i64::from(expected));
            expected = place.wrapping_add(1);
            put_command(out, command);
        }
    }
}

pub(super) fn get_group(reader: &mut Reader<'_>, commands_left: &mut usize) -> Result<CommandList, DecodeError> {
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
            commands.push((expected, ShardCommand::Check(check)));
            expected = expected.wrapping_add(1);
            continue;
        }
        let place = i64::from(expected).checked_add(reader.int()?).and_then(|place| u32::try_from(place).ok());
        let place = place.ok_or(DecodeError::OutOfBounds("a command index"))?;
        expected = place.wrapping_add(1);
        let kind = reader.uint()?;
        commands.push((place, reader.record(|body| get_command(kind, body))?));
    }
    Ok(CommandList { frame, commands })
}

fn encode_compact(command: &ShardCommand) -> Option<[u8; COMPACT_BYTES]> {
    let ShardCommand::Check(Check { limits, peek: false, max_delay: None }) = command else { return None };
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

/// Appends a command that every shard version has. Kinds never change: checks have 1 and 3, and 10 to 13 are unused.
pub(super) fn put_command(out: &mut Vec<u8>, command: &ShardCommand) {
    if let Some(check) = command.as_check() {
        return put_check_command(out, check);
    }
    out.push(match command {
        ShardCommand::Tick => 0,
        ShardCommand::Refund { .. } => 2,
        ShardCommand::Settle { .. } => 4,
        ShardCommand::Reset { .. } => 5,
        ShardCommand::ChangePolicies(change) => change_kind(change) as u8,
        ShardCommand::OpenNextSession => 7,
        ShardCommand::CloseSession(_) => 8,
        ShardCommand::Bounds(_) => 9,
        ShardCommand::OpenSession => 14,
        _ => unreachable!("`operation` encodes the commands of later versions"),
    });
    put_part(out, |out| match command {
        ShardCommand::Refund { receipt, at, charges } => {
            put_receipt(out, *receipt, *at);
            put_charges(out, charges);
        }
        ShardCommand::Settle { receipt, at, ttl, charges, actual } => {
            put_receipt(out, *receipt, *at);
            put_int(out, ttl.0);
            put_charges(out, charges);
            put_uint(out, actual.len() as u64);
            actual.iter().for_each(|cost| put_uint(out, cost.get()));
        }
        ShardCommand::Reset { policy, key } => {
            put_uint(out, policy.0.into());
            put_fingerprint(out, *key);
        }
        ShardCommand::ChangePolicies(change) => put_basic_change(out, change),
        ShardCommand::CloseSession(session) => put_uint(out, session.0),
        ShardCommand::Bounds(bounds) => put_bounds(out, bounds),
        _ => {}
    });
}

pub(super) fn get_command(kind: u64, body: &mut Reader<'_>) -> Result<ShardCommand, DecodeError> {
    Ok(match kind {
        0 => ShardCommand::Tick,
        2 => {
            let (receipt, at) = get_receipt(body)?;
            ShardCommand::Refund { receipt, at, charges: get_charges(body)? }
        }
        4 => {
            let (receipt, at) = get_receipt(body)?;
            let ttl = Micros(body.int()?);
            let charges = get_charges(body)?;
            let count = body.count(1)?;
            let actual = (0..count).map(|_| get_cost(body)).collect::<Result<_, _>>()?;
            ShardCommand::Settle { receipt, at, ttl, charges, actual }
        }
        5 => ShardCommand::Reset { policy: get_policy_id(body)?, key: get_fingerprint(body)? },
        INSTALL | AMEND => ShardCommand::ChangePolicies(get_basic_change(kind, body)?),
        7 => ShardCommand::OpenNextSession,
        8 => ShardCommand::CloseSession(SessionId(body.uint()?)),
        9 => ShardCommand::Bounds(get_bounds(body)?),
        14 => ShardCommand::OpenSession,
        _ => get_basic_check(kind, body)?,
    })
}

pub(super) fn put_charges(out: &mut Vec<u8>, charges: &[Charge]) {
    put_uint(out, charges.len() as u64);
    for charge in charges {
        put_uint(out, charge.policy.0.into());
        put_fingerprint(out, charge.key);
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
        let (policy, key, cost) = (get_policy_id(body)?, get_fingerprint(body)?, get_cost(body)?);
        let mark = match body.flags(1, "a charge's flags")? {
            0 => None,
            _ => Some(body.wide_int()?),
        };
        charges.push(Charge { policy, key, cost, mark });
    }
    Ok(charges)
}

pub(super) fn put_receipt(out: &mut Vec<u8>, receipt: Position, at: Stamp) {
    put_position(out, receipt);
    put_int(out, at.0);
}

pub(super) fn get_receipt(body: &mut Reader<'_>) -> Result<(Position, Stamp), DecodeError> {
    Ok((get_position(body)?, Stamp(body.int()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caps;
    use crate::entry::ShardEntry;

    fn check(policy: u32, cost: u64) -> Check {
        let key = Fingerprint { table: 0x0123_4567_89ab_cdef, ring: u64::MAX - 9 };
        let limit = Limit { policy: PolicyId(policy), key, cost: Cost::new(cost).unwrap() };
        Check { limits: [limit].into_iter().collect(), ..Check::default() }
    }

    /// Encodes a command at the next index through the general, field-by-field path.
    fn encode_general(command: &ShardCommand) -> Vec<u8> {
        let mut bytes = vec![0];
        put_command(&mut bytes, command);
        bytes
    }

    #[test]
    fn compact_encoding_matches_the_general_encoding() {
        for (policy, cost) in [(0, 0), (1, 1), (127, 127)] {
            let command = ShardCommand::Check(check(policy, cost));
            let bytes = encode_compact(&command).expect("the check qualifies for the compact encoding");
            assert_eq!(bytes.as_slice(), encode_general(&command));
            assert_eq!(decode_compact(&bytes), Some(check(policy, cost).limits[0]));
        }
    }

    #[test]
    fn decoder_accepts_a_full_batch_plus_one_frame() {
        let ticks = |count: usize| {
            let commands = (0..count as u32).map(|place| (place, ShardCommand::Tick)).collect();
            CommandList { frame: None, commands }
        };
        for (more, fits) in [(2, true), (caps::COMMANDS_PER_FRAME, true), (caps::COMMANDS_PER_FRAME + 1, false)] {
            let groups = vec![ticks(more), ticks(caps::COMMANDS_PER_BATCH)];
            let mut bytes = Vec::new();
            ShardEntry::batch(ShardVersion::FIRST, Stamp(1), groups).encode(&mut bytes);
            assert_eq!(ShardEntry::decode(&bytes).is_ok(), fits, "{more} commands on top of a full batch");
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
        for command in others.map(ShardCommand::Check).into_iter().chain([ShardCommand::Tick]) {
            assert_eq!(encode_compact(&command), None, "{command:?}");
            let mut bytes = encode_general(&command);
            bytes.resize(COMPACT_BYTES, 0);
            let bytes = bytes.first_chunk().expect("the buffer was resized to the compact length");
            assert_eq!(decode_compact(bytes), None, "{command:?}");
        }
    }
}
