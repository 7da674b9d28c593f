//! The encodings of policies without their options, and of a change to them. Every shard version has these.

#![allow(deprecated, reason = "policies are encoded in their stored form")]

use super::fields::get_policy_id;
use super::{DecodeError, Reader, put_part, put_text};
use crate::caps;
use crate::ids::{PolicyId, PolicyVersion};
use crate::policy::amendment::{Amendment, PolicyChange};
use crate::policy::{Algorithm, Mode, OnFull, OnUnavailable, Policy, PolicyDef, PolicyDefs, PolicySet, PolicySpec};
use crate::units::{Cost, Micros, Rate};
use crate::varint::{put_int, put_uint};

/// The kinds of the commands that change policies.
pub(super) const INSTALL: u64 = 6;
pub(super) const AMEND: u64 = 15;

pub(crate) fn put_defs(out: &mut Vec<u8>, policies: &PolicyDefs) {
    put_policy_set(out, policies.stored());
}

pub(crate) fn get_defs(from: &mut Reader<'_>) -> Result<PolicyDefs, DecodeError> {
    get_policy_set(from).map(PolicyDefs::from)
}

pub(crate) fn put_def(out: &mut Vec<u8>, policy: &PolicyDef) {
    put_policy(out, &PolicySpec::from(policy));
}

pub(crate) fn get_def(from: &mut Reader<'_>) -> Result<PolicyDef, DecodeError> {
    get_policy(from).map(PolicyDef::from)
}

/// Returns the kind of the command that holds `change`.
pub(super) fn change_kind(change: &PolicyChange) -> u64 {
    if matches!(change, PolicyChange::Install(_)) { INSTALL } else { AMEND }
}

pub(super) fn put_plain_change(out: &mut Vec<u8>, change: &PolicyChange) {
    match change {
        PolicyChange::Install(set) => put_policy_set(out, set),
        PolicyChange::Amend { amendment, .. } => put_amendment(out, amendment),
    }
}

pub(super) fn get_plain_change(kind: u64, from: &mut Reader<'_>) -> Result<PolicyChange, DecodeError> {
    Ok(match kind {
        INSTALL => PolicyChange::Install(get_policy_set(from)?.into()),
        _ => PolicyChange::Amend { amendment: get_amendment(from)?, options: Vec::new() },
    })
}

fn put_policy_set(out: &mut Vec<u8>, set: &PolicySet) {
    put_uint(out, set.version.0);
    put_policies(out, &set.policies);
}

fn get_policy_set(from: &mut Reader<'_>) -> Result<PolicySet, DecodeError> {
    Ok(PolicySet { version: PolicyVersion(from.uint()?), policies: get_policies(from)? })
}

/// Encodes each policy as a length-prefixed record.
fn put_policies(out: &mut Vec<u8>, policies: &[Policy]) {
    put_uint(out, policies.len() as u64);
    for policy in policies {
        put_part(out, |out| put_policy(out, policy));
    }
}

fn get_policies(from: &mut Reader<'_>) -> Result<Vec<Policy>, DecodeError> {
    let count = from.count(8)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of policies"));
    }
    (0..count).map(|_| from.record(get_policy)).collect()
}

fn put_policy(out: &mut Vec<u8>, policy: &Policy) {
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

fn get_policy(from: &mut Reader<'_>) -> Result<Policy, DecodeError> {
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
    Ok(Policy { id, name, algorithm, mode, max_cost, on_unavailable, on_full, description })
}

fn put_algorithm(out: &mut Vec<u8>, algorithm: &Algorithm) {
    let (kind, max, duration, units) = match *algorithm {
        Algorithm::FixedWindow { limit, window } => (0, limit, window, None),
        Algorithm::SlidingLog { limit, window } => (1, limit, window, None),
        Algorithm::SlidingCounter { limit, window } => (2, limit, window, None),
        Algorithm::TokenBucket { capacity, refill } => (3, capacity, refill.period, Some(refill.units)),
        Algorithm::LeakyBucket { queue, rate } => (4, queue, rate.period, Some(rate.units)),
    };
    out.push(kind);
    put_uint(out, max);
    put_int(out, duration.0);
    if let Some(units) = units {
        put_uint(out, units);
    }
}

fn get_algorithm(from: &mut Reader<'_>) -> Result<Algorithm, DecodeError> {
    let kind = from.byte()?;
    let max = from.uint()?;
    let window = Micros(from.int()?);
    Ok(match kind {
        0 => Algorithm::FixedWindow { limit: max, window },
        1 => Algorithm::SlidingLog { limit: max, window },
        2 => Algorithm::SlidingCounter { limit: max, window },
        3 => Algorithm::TokenBucket { capacity: max, refill: Rate { units: from.uint()?, period: window } },
        4 => Algorithm::LeakyBucket { queue: max, rate: Rate { units: from.uint()?, period: window } },
        other => return Err(DecodeError::Version(other.into())),
    })
}

fn put_amendment(out: &mut Vec<u8>, amendment: &Amendment) {
    put_uint(out, amendment.after.0);
    put_uint(out, amendment.version.0);
    put_uint(out, amendment.gone.len() as u64);
    amendment.gone.iter().for_each(|policy| put_uint(out, policy.0.into()));
    put_policies(out, &amendment.policies);
}

fn get_amendment(body: &mut Reader<'_>) -> Result<Amendment, DecodeError> {
    let (after, version) = (PolicyVersion(body.uint()?), PolicyVersion(body.uint()?));
    let count = body.count(1)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of removed policies"));
    }
    let gone = (0..count).map(|_| get_policy_id(body)).collect::<Result<_, _>>()?;
    Ok(Amendment { after, version, gone, policies: get_policies(body)? })
}
