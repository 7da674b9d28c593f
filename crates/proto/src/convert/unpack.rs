//! Unpacks a frame into commands. Used by the node.
//!
//! Commands are built in one pass over the columns. Each key is hashed by a caller-supplied function; the key's text is
//! not kept.

use quorate_core::{
    Charge, Check, CheckKind, Cost, Epoch, Fingerprint, FrameId, Limit, LimitOptions, Micros, PolicyId, PolicyVersion,
    Position, Sequence, SessionId, ShardCommand, ShardId, ShardVersion, Stamp, caps,
};
use smallvec::SmallVec;

use super::common::{check_length, check_optional_length, cost, decode_duration, mark_from_wire, receipt_from_wire};
use super::frame::{PEEK, PRECHECK};
use super::limit_options::{MAX_FLAGS, OptionList, check_column_lengths, has_columns, read_columns, window_from_wire};
use super::requests::{HAS_REQUEST, check_requests};
use super::{FrameHead, Malformed};
use crate::v1::{self, operation::Operation as Wire};

/// The reason why a frame could not be unpacked.
///
/// ```
/// use quorate_proto::{convert::{UnpackError, unpack_commands}, v1};
/// let error = unpack_commands(&v1::Frame::default(), |_, _| Err("no key was expected")).unwrap_err();
/// assert!(matches!(error, UnpackError::Malformed(problem) if problem.field == "frame"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UnpackError<E> {
    /// The frame is malformed.
    Malformed(Malformed),
    /// The caller's hash function rejected a key.
    Key {
        /// The position in the frame of the command that has the key.
        place: u32,
        /// The error that the hash function returned.
        error: E,
    },
}

impl<E> From<Malformed> for UnpackError<E> {
    fn from(problem: Malformed) -> Self {
        UnpackError::Malformed(problem)
    }
}

/// Decodes the header of a frame.
///
/// # Errors
/// Fails if the shard is 0, or if the frame has a session but invalid sequence numbers.
pub fn unpack_head(frame: &v1::Frame) -> Result<FrameHead, Malformed> {
    if frame.shard == 0 {
        return Err(Malformed::new("shard", "got 0; shards are numbered from 1"));
    }
    let id = FrameId {
        session: SessionId(frame.session),
        sequence: Sequence(frame.sequence),
        lowest_unanswered: Sequence(frame.lowest_unanswered),
    };
    if frame.session != 0 {
        if frame.sequence == 0 {
            return Err(Malformed::new("sequence", "got 0; a session's frames are numbered from 1"));
        }
        if !(1..=frame.sequence).contains(&frame.lowest_unanswered) {
            let (found, max) = (frame.lowest_unanswered, frame.sequence);
            return Err(Malformed::new(
                "lowest_unanswered",
                format!("got {found}; expected 1 to {max} (the frame's sequence)"),
            ));
        }
    }
    let budget = i64::try_from(frame.budget_us).unwrap_or(i64::MAX).min(caps::LONGEST_US);
    Ok(FrameHead {
        tag: frame.tag,
        shard: ShardId(frame.shard),
        epoch: Epoch(frame.epoch),
        policy_version: PolicyVersion(frame.policy_version),
        frame: (frame.session != 0).then_some(id),
        budget: (budget != 0).then_some(Micros(budget)),
        first: frame.first,
    })
}

/// Returns a frame's commands, sorted by their positions. `hash` returns the fingerprint of a key under a policy, or an error to
/// reject the key.
///
/// # Errors
/// Fails if the column lengths are inconsistent, a value is out of range, a position is duplicated, the frame has no
/// commands or too many, or `hash` rejects a key.
pub fn unpack_commands<E>(
    frame: &v1::Frame,
    mut hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, E>,
) -> Result<Vec<(u32, ShardCommand)>, UnpackError<E>> {
    let checks = count_checks(frame)?;
    check_requests(frame)?;
    let commands = checks + frame.operations.len();
    if !(1..=caps::COMMANDS_PER_FRAME).contains(&commands) {
        let max = caps::COMMANDS_PER_FRAME;
        return Err(Malformed::new("frame", format!("{commands} commands; expected 1 to {max}")).into());
    }
    let mut out = Vec::with_capacity(commands);
    let mut places = SeenPositions::default();
    unpack_checks(frame, checks, &mut hash, &mut places, &mut out)?;
    for (at, operation) in frame.operations.iter().enumerate() {
        places.insert("operations.place", at, operation.place)?;
        let hash = |policy, key: &[u8]| {
            key_bytes("key", at, key.len())?;
            hash(policy, key).map_err(|error| UnpackError::Key { place: operation.place, error })
        };
        let command = unpack_operation(operation, frame.session != 0, hash).map_err(|error| match error {
            UnpackError::Malformed(problem) => UnpackError::Malformed(Malformed { at: Some(at), ..problem }),
            other => other,
        })?;
        out.push((operation.place, command));
    }
    if !out.is_sorted_by_key(|(place, _)| *place) {
        out.sort_unstable_by_key(|(place, _)| *place);
    }
    Ok(out)
}

/// A bit set of the command positions seen so far, for detecting duplicates.
#[derive(Default)]
struct SeenPositions([u64; caps::COMMANDS_PER_FRAME / 64]);

impl SeenPositions {
    fn insert(&mut self, field: &'static str, at: usize, place: u32) -> Result<(), Malformed> {
        let Some(word) = self.0.get_mut(place as usize / 64) else {
            let max = caps::COMMANDS_PER_FRAME - 1;
            return Err(Malformed::at(field, at, format!("position {place} is out of range; expected 0 to {max}")));
        };
        let bit = 1 << (place % 64);
        if *word & bit != 0 {
            return Err(Malformed::at(field, at, format!("duplicate position {place}; each command needs its own")));
        }
        *word |= bit;
        Ok(())
    }
}

/// Checks that the column lengths are consistent, and returns the number of checks.
fn count_checks(frame: &v1::Frame) -> Result<usize, Malformed> {
    let limits = frame.policies.len();
    check_length("key_lengths", frame.key_lengths.len(), limits)?;
    check_optional_length("costs", frame.costs.len(), limits)?;
    check_column_lengths(frame)?;
    let checks = if frame.limit_counts.is_empty() {
        limits
    } else {
        let mut sum = 0_u64;
        for (at, &count) in frame.limit_counts.iter().enumerate() {
            if !(1..=caps::LIMITS_PER_CHECK as u32).contains(&count) {
                let max = caps::LIMITS_PER_CHECK;
                return Err(Malformed::at("limit_counts", at, format!("{count} limits; expected 1 to {max}")));
            }
            sum += u64::from(count);
        }
        if sum != limits as u64 {
            return Err(Malformed::new(
                "limit_counts",
                format!("the counts add up to {sum}, but policies has {limits} elements"),
            ));
        }
        frame.limit_counts.len()
    };
    check_optional_length("places", frame.places.len(), checks)?;
    check_optional_length("flags", frame.flags.len(), checks)?;
    check_optional_length("max_delays_us", frame.max_delays_us.len(), checks)?;
    let mut bytes = 0_u64;
    for (at, &length) in frame.key_lengths.iter().enumerate() {
        key_bytes("key_lengths", at, length as usize)?;
        bytes += u64::from(length);
    }
    if bytes != frame.keys.len() as u64 {
        let found = frame.keys.len();
        return Err(Malformed::new("keys", format!("{found} bytes, but key_lengths add up to {bytes}")));
    }
    Ok(checks)
}

fn key_bytes(field: &'static str, at: usize, bytes: usize) -> Result<(), Malformed> {
    if bytes <= caps::KEY_BYTES {
        return Ok(());
    }
    Err(Malformed::at(field, at, format!("key of {bytes} bytes; expected at most {}", caps::KEY_BYTES)))
}

fn unpack_checks<E>(
    frame: &v1::Frame,
    checks: usize,
    hash: &mut impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, E>,
    places: &mut SeenPositions,
    out: &mut Vec<(u32, ShardCommand)>,
) -> Result<(), UnpackError<E>> {
    let (mut keys, mut limit_at) = (&frame.keys[..], 0);
    let has_options = has_columns(frame);
    for at in 0..checks {
        let place = frame.places.get(at).copied().unwrap_or(at as u32);
        places.insert("places", at, place)?;
        let flags = frame.flags.get(at).map_or(0, |flags| flags & !(HAS_REQUEST | PRECHECK));
        if flags > MAX_FLAGS {
            let problem = format!("unknown flag in {flags}; expected 0 to {MAX_FLAGS}");
            return Err(Malformed::at("flags", at, problem).into());
        }
        let max_delay = decode_duration("max_delays_us", at, frame.max_delays_us.get(at).copied().unwrap_or(0))?;
        let count = frame.limit_counts.get(at).copied().unwrap_or(1);
        let mut limits = SmallVec::new();
        for _ in 0..count {
            // Indexing cannot panic: `count_checks` has validated the column lengths.
            let (policy, length) = (PolicyId(frame.policies[limit_at]), frame.key_lengths[limit_at] as usize);
            let (key, rest) = keys.split_at(length);
            let cost = match frame.costs.get(limit_at) {
                Some(&units) => cost("costs", limit_at, units)?,
                None => Cost::ONE,
            };
            let key = hash(policy, key).map_err(|error| UnpackError::Key { place, error })?;
            limits.push(Limit { policy, key, cost });
            keys = rest;
            limit_at += 1;
        }
        let check = Check { limits, peek: flags & PEEK != 0, max_delay };
        if flags <= PEEK && !has_options {
            out.push((place, ShardCommand::Check(check)));
        } else {
            let options = read_columns(frame, at, flags, limit_at - count as usize..limit_at)?;
            out.push((place, ShardCommand::from_check(check, CheckKind::Check, &options)));
        }
    }
    Ok(())
}

fn unpack_operation<E>(
    operation: &v1::Operation,
    in_session: bool,
    mut hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, UnpackError<E>>,
) -> Result<ShardCommand, UnpackError<E>> {
    let outside_session = |field| {
        if in_session {
            return Err(Malformed::new(field, "not allowed inside a session; send it in a frame with session 0"));
        }
        Ok(())
    };
    Ok(match &operation.operation {
        None => return Err(Malformed::new("operation", "missing, or of an unknown kind").into()),
        Some(kind @ (Wire::Refund(refund) | Wire::Rollback(refund))) => {
            let (receipt, at) = receipt(refund.receipt.as_ref())?;
            let refund = ShardCommand::Refund { receipt, at, charges: unpack_charges(&refund.charges, hash)? };
            if matches!(kind, Wire::Rollback(_)) { refund.into_rollback() } else { refund }
        }
        Some(Wire::Renew(renew)) => {
            let (receipt, _) = receipt(renew.receipt.as_ref())?;
            ShardCommand::Renew { receipt, charges: unpack_charges(&renew.charges, hash)?.into_vec() }
        }
        Some(Wire::Reserve(reserve)) => unpack_reserve(reserve, false, hash)?,
        Some(Wire::ReserveWithLimits(reserve)) if reserve.limits.iter().any(v1::Limit::has_floor_or_fixed) => {
            let problem = "a floor or a fixed part is allowed only in `reserve_with_options`";
            return Err(Malformed::new("limits", problem).into());
        }
        Some(Wire::ReserveWithLimits(reserve) | Wire::ReserveWithOptions(reserve)) => {
            unpack_reserve(reserve, true, hash)?
        }
        Some(Wire::Block(block)) => {
            let policy = PolicyId(block.policy);
            ShardCommand::block(policy, hash(policy, &block.key)?, window_from_wire(block.duration_us))
        }
        Some(Wire::Settle(settle)) => {
            let (receipt, at) = receipt(settle.receipt.as_ref())?;
            check_length("actual", settle.actual.len(), settle.charges.len())?;
            let charges = unpack_charges(&settle.charges, hash)?;
            let actual = settle.actual.iter().map(|&units| cost("actual", 0, units)).collect::<Result<_, _>>()?;
            ShardCommand::Settle { receipt, at, ttl: ttl(settle.ttl_us)?, charges, actual }
        }
        Some(Wire::Reset(reset)) => {
            let policy = PolicyId(reset.policy);
            let key = hash(policy, &reset.key)?;
            match (reset.report, reset.report_total) {
                _ if reset.force => ShardCommand::forced_clear(policy, key, ShardVersion::NEWEST),
                (true, true) => ShardCommand::clear(policy, key),
                (true, false) => ShardCommand::ResetAndCount { policy, key },
                (false, _) => ShardCommand::Reset { policy, key },
            }
        }
        Some(Wire::Adjust(adjust)) => {
            let (policy, units) = (PolicyId(adjust.policy), adjust.units);
            cost("adjust.units", 0, units.unsigned_abs())?;
            ShardCommand::Adjust {
                policy,
                key: hash(policy, &adjust.key)?,
                units,
                window: adjust.caller_window_us.map(window_from_wire),
            }
        }
        Some(Wire::OpenSession(_)) => {
            outside_session("open_session")?;
            ShardCommand::OpenSession
        }
        Some(Wire::CloseSession(close)) => {
            outside_session("close_session")?;
            ShardCommand::CloseSession(SessionId(close.session))
        }
    })
}

fn unpack_reserve<E>(
    reserve: &v1::Reserve,
    allows_limits: bool,
    mut hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, UnpackError<E>>,
) -> Result<ShardCommand, UnpackError<E>> {
    limit_count("limits", reserve.limits.len())?;
    let mut limits = SmallVec::with_capacity(reserve.limits.len());
    for limit in &reserve.limits {
        let (policy, cost) = (PolicyId(limit.policy), cost("limits.cost", 0, limit.cost)?);
        limits.push(Limit { policy, key: hash(policy, &limit.key)?, cost });
    }
    let max_delay = decode_duration("max_delay_us", 0, reserve.max_delay_us)?;
    let (check, ttl) = (Check { limits, peek: false, max_delay }, ttl(reserve.ttl_us)?);
    let options = reserve.limits.iter().map(v1::Limit::options).collect::<Result<OptionList, _>>()?;
    if (!allows_limits || reserve.lease) && !options.iter().all(LimitOptions::is_empty) {
        let problem = "allowed only in `reserve_with_limits` or `reserve_with_options`, and not for a lease";
        return Err(Malformed::new("limits.caller_limit", problem).into());
    }
    let kind = if reserve.lease { CheckKind::Lease(ttl) } else { CheckKind::Reserve(ttl) };
    Ok(ShardCommand::from_check(check, kind, &options))
}

fn receipt(receipt: Option<&v1::Receipt>) -> Result<(Position, Stamp), Malformed> {
    receipt_from_wire(receipt).map(|receipt| (receipt.position(), receipt.stamp))
}

fn ttl(us: i64) -> Result<Micros, Malformed> {
    let max = caps::RESERVATION;
    if (1..=max.0).contains(&us) {
        return Ok(Micros(us));
    }
    Err(Malformed::new("ttl_us", format!("{us} microseconds; expected 1 to {} ({max})", max.0)))
}

fn limit_count(field: &'static str, count: usize) -> Result<(), Malformed> {
    if (1..=caps::LIMITS_PER_CHECK).contains(&count) {
        return Ok(());
    }
    Err(Malformed::new(field, format!("{count} limits; expected 1 to {}", caps::LIMITS_PER_CHECK)))
}

fn unpack_charges<E>(
    charges: &[v1::Charge],
    mut hash: impl FnMut(PolicyId, &[u8]) -> Result<Fingerprint, UnpackError<E>>,
) -> Result<SmallVec<[Charge; 1]>, UnpackError<E>> {
    limit_count("charges", charges.len())?;
    let mut out = SmallVec::with_capacity(charges.len());
    for charge in charges {
        let policy = PolicyId(charge.policy);
        let (cost, mark) = (cost("charges.cost", 0, charge.cost)?, mark_from_wire(&charge.mark)?);
        out.push(Charge { policy, key: hash(policy, &charge.key)?, cost, mark });
    }
    Ok(out)
}
