//! The encodings of the basic fields of policies, and of a change to them. Every shard version has these.

use super::entry::{get_policy_ids, put_policy_ids};
use super::{DecodeError, Reader, put_part, put_text};
use crate::caps;
use crate::ids::{PolicyId, PolicyVersion};
use crate::policy::{AlgorithmDef, Mode, OnFull, OnUnavailable, PolicyChange, PolicyDef, PolicyDefs};
use crate::units::{Cost, Micros, Rate};
use crate::varint::{put_int, put_uint};

/// The kinds of the commands that change policies.
pub(super) const INSTALL: u64 = 6;
pub(super) const AMEND: u64 = 15;

pub(crate) fn put_defs(out: &mut Vec<u8>, policies: &PolicyDefs) {
    put_uint(out, policies.version().0);
    put_policies(out, policies.as_slice());
}

pub(crate) fn get_defs(from: &mut Reader<'_>) -> Result<PolicyDefs, DecodeError> {
    Ok(PolicyDefs::in_stored_order(PolicyVersion(from.uint()?), get_policies(from)?))
}

/// Returns the kind of the command that holds `change`.
pub(super) fn change_kind(change: &PolicyChange) -> u64 {
    if change.is_amendment() { AMEND } else { INSTALL }
}

/// Appends `change` without its options.
pub(super) fn put_basic_change(out: &mut Vec<u8>, change: &PolicyChange) {
    if let Some(after) = change.after {
        put_uint(out, after.0);
    }
    put_uint(out, change.version.0);
    if change.is_amendment() {
        put_policy_ids(out, &change.removed);
    }
    put_policies(out, &change.basics);
}

pub(super) fn get_basic_change(kind: u64, from: &mut Reader<'_>) -> Result<PolicyChange, DecodeError> {
    let after = if kind == AMEND { Some(PolicyVersion(from.uint()?)) } else { None };
    let version = PolicyVersion(from.uint()?);
    let removed = if kind == AMEND { get_policy_ids(from)? } else { Vec::new() };
    Ok(PolicyChange { after, version, removed, basics: get_policies(from)?, options: Vec::new() })
}

/// Encodes each policy as a length-prefixed record.
fn put_policies(out: &mut Vec<u8>, policies: &[PolicyDef]) {
    put_uint(out, policies.len() as u64);
    for policy in policies {
        put_part(out, |out| put_def(out, policy));
    }
}

fn get_policies(from: &mut Reader<'_>) -> Result<Vec<PolicyDef>, DecodeError> {
    let count = from.count(8)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of policies"));
    }
    (0..count).map(|_| from.record(get_def)).collect()
}

pub(crate) fn put_def(out: &mut Vec<u8>, policy: &PolicyDef) {
    put_uint(out, policy.id.0.into());
    put_text(out, &policy.name);
    put_algorithm(out, &policy.algorithm);
    out.push(match policy.mode {
        Mode::Enforce => 0,
        Mode::Shadow => 1,
        Mode::Disabled => 2,
    });
    put_uint(out, policy.max_cost.map_or(0, |cost| cost.get() + 1));
    match policy.on_unavailable {
        OnUnavailable::FailOpen => out.push(0),
        OnUnavailable::FailClosed => out.push(1),
        OnUnavailable::Local { share_ppm: None } => out.push(2),
        OnUnavailable::Local { share_ppm: Some(share) } => {
            out.push(3);
            put_uint(out, share.into());
        }
    }
    out.push(match policy.on_full {
        OnFull::Refuse => 0,
        OnFull::Evict => 1,
    });
    put_text(out, &policy.description);
}

pub(crate) fn get_def(from: &mut Reader<'_>) -> Result<PolicyDef, DecodeError> {
    let id = PolicyId(from.uint32("a policy ID")?);
    let name = from.text("a policy's name")?.to_owned();
    let algorithm = get_algorithm(from)?;
    let mode = match from.byte()? {
        0 => Mode::Enforce,
        1 => Mode::Shadow,
        2 => Mode::Disabled,
        _ => return Err(DecodeError::OutOfBounds("a policy's mode")),
    };
    let max_cost = match from.uint()? {
        0 => None,
        plus_one => Some(Cost::new(plus_one - 1).ok_or(DecodeError::OutOfBounds("a policy's max_cost"))?),
    };
    let on_unavailable = match from.byte()? {
        0 => OnUnavailable::FailOpen,
        1 => OnUnavailable::FailClosed,
        2 => OnUnavailable::Local { share_ppm: None },
        3 => OnUnavailable::Local { share_ppm: Some(from.uint32("a policy's share")?) },
        _ => return Err(DecodeError::OutOfBounds("a policy's on_unavailable")),
    };
    let on_full = match from.byte()? {
        0 => OnFull::Refuse,
        1 => OnFull::Evict,
        _ => return Err(DecodeError::OutOfBounds("a policy's on_full")),
    };
    let description = from.text("a policy's description")?.to_owned();
    Ok(PolicyDef { id, mode, max_cost, on_unavailable, on_full, description, ..PolicyDef::new(name, algorithm) })
}

fn put_algorithm(out: &mut Vec<u8>, algorithm: &AlgorithmDef) {
    let (kind, max, duration, units) = match *algorithm {
        AlgorithmDef::FixedWindow { limit, window }
        | AlgorithmDef::FirstUseWindow { limit, window }
        | AlgorithmDef::CalendarWindow { limit, nominal_window: window, .. } => (0, limit, window, None),
        AlgorithmDef::SlidingLog { limit, window } | AlgorithmDef::Concurrency { limit, ttl: window } => {
            (1, limit, window, None)
        }
        AlgorithmDef::SlidingCounter { limit, window } => (2, limit, window, None),
        AlgorithmDef::TokenBucket { capacity, refill } => (3, capacity, refill.period, Some(refill.units)),
        AlgorithmDef::LeakyBucket { queue, rate } => (4, queue, rate.period, Some(rate.units)),
    };
    out.push(kind);
    put_uint(out, max);
    put_int(out, duration.0);
    if let Some(units) = units {
        put_uint(out, units);
    }
}

fn get_algorithm(from: &mut Reader<'_>) -> Result<AlgorithmDef, DecodeError> {
    let kind = from.byte()?;
    let max = from.uint()?;
    let window = Micros(from.int()?);
    Ok(match kind {
        0 => AlgorithmDef::FixedWindow { limit: max, window },
        1 => AlgorithmDef::SlidingLog { limit: max, window },
        2 => AlgorithmDef::SlidingCounter { limit: max, window },
        3 => AlgorithmDef::TokenBucket { capacity: max, refill: Rate { units: from.uint()?, period: window } },
        4 => AlgorithmDef::LeakyBucket { queue: max, rate: Rate { units: from.uint()?, period: window } },
        other => return Err(DecodeError::Version(other.into())),
    })
}
