//! The section numbers of a snapshot, and the encodings of its head, policy, session and frame sections.

use std::sync;

use smallvec::SmallVec;

use crate::caps;
use crate::codec::fields::{get_bounds, get_key, get_position, put_bounds, put_key, put_position};
use crate::codec::policy::{get_def, get_defs, put_def, put_defs};
use crate::codec::{DecodeError, Reader, put_fixed, put_part};
use crate::ids::{Index, PolicyId, Sequence, SessionId, ShardId};
use crate::ring::HashRange;
use crate::shard::Shard;
use crate::shard::forfeit::generation::PastGeneration;
use crate::shard::history::PolicyHistory;
use crate::shard::installed::InstalledPolicies;
use crate::shard::keys::sweep::{Round, Sweep};
use crate::shard::session::{Frame, Session, Sessions};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

pub(super) const HEAD: u32 = 1;
pub(super) const POLICIES: u32 = 2;
pub(super) const KEYS: u32 = 3;
pub(super) const RESETS: u32 = 4;
pub(super) const SESSIONS: u32 = 5;
pub(super) const FRAMES: u32 = 6;
pub(super) const VERSION: u32 = 7;
pub(super) const OPTIONS: u32 = 8;
pub(super) const FORFEITS: u32 = 9;
pub(super) const ESCROW: u32 = 10;
pub(super) const PAST_OPTIONS: u32 = 11;
pub(super) const ANNOTATED_KEYS: u32 = 12;
pub(super) const IDEMPOTENCY: u32 = 13;
pub(super) const LATER_VERSION: u32 = 14;
pub(super) const FORFEITED_FRACTIONS: u32 = 15;
pub(super) const ESCROW_POLICIES: u32 = 16;
pub(super) const OWNED_RECORDS: u32 = 17;
pub(super) const LINEAGE: u32 = 18;
pub(super) const LATER_OPTIONS: u32 = 19;
pub(super) const LATER_PAST_OPTIONS: u32 = 20;
pub(super) const PLAN_HISTORIES: u32 = 21;
pub(super) const ASSIGNMENT_HEAD: u32 = 22;
pub(super) const ASSIGNMENTS: u32 = 23;
pub(super) const PLANNED_KEYS: u32 = 24;
pub(super) const CALLER_FORFEITS: u32 = 25;
pub(super) const FINAL_VERSION: u32 = 26;
pub(super) const PAST_FRACTIONS: u32 = 27;
pub(super) const FINAL_KEYS: u32 = 28;
pub(super) const COMPACT_RECORDS: u32 = 29;
pub(super) const RECORD_BOUNDS: u32 = 30;
pub(super) const RECORD_SWEEP: u32 = 31;
pub(super) const FINAL_OPTIONS: u32 = 32;
pub(super) const FINAL_PAST_OPTIONS: u32 = 33;
pub(super) const MEMBER_SWEEP: u32 = 34;
pub(super) const TIMELINES: u32 = 35;
pub(super) const VERSION_6: u32 = 36;
pub(super) const LAG: u32 = 37;
pub(super) const SCOPED_TIMELINES: u32 = 38;
pub(super) const CORRECTIONS: u32 = 39;
pub(super) const CREDIT_OPTIONS: u32 = 40;
pub(super) const CREDIT_PAST_OPTIONS: u32 = 41;
pub(super) const CREDITED_KEYS: u32 = 42;
pub(super) const VERSION_7: u32 = 43;
pub(super) const ATTEMPTS: u32 = 44;
pub(super) const ORDERED_KEYS: u32 = 45;
pub(super) const LOWERED_CAPACITIES: u32 = 46;
pub(super) const VERSION_8: u32 = 47;
pub(super) const VERSION_9: u32 = 48;
pub(super) const SPARING_ESCROW: u32 = 49;
pub(super) const SPARING_FORFEITS: u32 = 50;
pub(super) const PERIOD_KEYS: u32 = 51;
pub(super) const END: u32 = u32::MAX;

pub(super) fn put_head(out: &mut Vec<u8>, shard: &Shard) {
    put_uint(out, shard.shard.0.into());
    put_fixed(out, shard.arc.start);
    put_fixed(out, shard.arc.end_inclusive);
    put_int(out, shard.stamp().0);
    put_part(out, |out| put_bounds(out, &shard.keys.bounds));
    put_uint(out, shard.sessions.next());
    put_uint(out, shard.keys.evicted);
    for round in [&shard.keys.sweep.keys, &shard.keys.sweep.resets] {
        put_round(out, round);
    }
    put_uint(out, shard.keys.sweep.credit);
    put_uint(out, shard.keys.sweep.peak_len);
}

pub(super) fn get_head(from: &mut Reader<'_>) -> Result<Shard, DecodeError> {
    let id = ShardId(from.uint32("a shard ID")?);
    let mut shard = Shard::new(id, HashRange { start: from.fixed()?, end_inclusive: from.fixed()? });
    shard.keys.stamp = Stamp(from.int()?);
    if !(0..=caps::LONGEST_US).contains(&shard.stamp().0) {
        return Err(DecodeError::OutOfBounds("a stamp"));
    }
    shard.keys.bounds = from.record(get_bounds)?;
    shard.sessions = Sessions::restored(id, get_count(from)?);
    shard.keys.evicted = get_count(from)?;
    let (keys, resets) = (get_round(from)?, get_round(from)?);
    shard.keys.sweep = Sweep { keys, resets, credit: from.uint()?, peak_len: from.uint()?, ..Sweep::default() };
    Ok(shard)
}

pub(super) fn put_round(out: &mut Vec<u8>, round: &Round) {
    put_key(out, round.cursor);
    put_int(out, round.due.0);
    put_int(out, round.visited_due.0);
}

pub(super) fn get_round(from: &mut Reader<'_>) -> Result<Round, DecodeError> {
    Ok(Round { cursor: get_key(from)?, due: Stamp(from.int()?), visited_due: Stamp(from.int()?) })
}

pub(super) fn put_policies(out: &mut Vec<u8>, installed: &InstalledPolicies) {
    put_uint(out, installed.highest().0.into());
    put_part(out, |out| put_defs(out, installed.policies()));
    for history in installed.histories() {
        put_part(out, |out| {
            put_uint(out, history.generation);
            put_position(out, history.void_before);
            put_uint(out, history.past.len() as u64);
            for past in &history.past {
                put_part(out, |out| {
                    put_int(out, past.until.0);
                    put_part(out, |out| put_def(out, &past.policy));
                });
            }
        });
    }
}

/// Decodes the installed policies. Key counts start at 0 and are rebuilt as the keys are loaded.
pub(super) fn get_policies(from: &mut Reader<'_>) -> Result<Option<InstalledPolicies>, DecodeError> {
    let highest = PolicyId(from.uint32("a policy ID")?);
    let set = from.record(get_defs)?;
    let mut histories = Vec::with_capacity(set.as_slice().len());
    for policy in &set {
        let part = &mut from.part()?;
        let (generation, void_before) = (get_count(part)?, get_position(part)?);
        let mut past = std::collections::VecDeque::new();
        for _ in 0..part.count(4)? {
            let (until, policy) = part.record(|part| Ok((Stamp(part.int()?), part.record(get_def)?)))?;
            past.push_back(PastGeneration::new(policy, until));
        }
        part.end_record()?;
        histories.push(PolicyHistory { generation, past, ..PolicyHistory::new(policy.id, void_before) });
    }
    Ok(InstalledPolicies::restored(set, histories, highest))
}

pub(super) fn put_session(out: &mut Vec<u8>, session: &Session) {
    put_part(out, |out| {
        put_uint(out, session.id.0);
        put_uint(out, session.lowest.0);
        put_uint(out, session.used.0);
        put_int(out, session.used_at.0);
    });
}

pub(super) fn get_session(from: &mut Reader<'_>) -> Result<Session, DecodeError> {
    let from = &mut from.part()?;
    let (id, lowest) = (SessionId(from.uint()?), Sequence(from.uint()?));
    let (used, used_at) = (Index(from.uint()?), Stamp(from.int()?));
    from.end_record()?;
    Ok(Session { id, lowest, used, used_at, frames: Default::default(), lru_index: used })
}

pub(super) fn put_frame(out: &mut Vec<u8>, session: SessionId, frame: &Frame) {
    put_uint(out, session.0);
    put_uint(out, frame.sequence.0);
    put_uint(out, frame.runs.len() as u64);
    for run in &frame.runs {
        put_part(out, |out| out.extend_from_slice(run));
    }
}

pub(super) fn get_frame(from: &mut Reader<'_>) -> Result<(SessionId, Frame), DecodeError> {
    let (session, sequence) = (SessionId(from.uint()?), Sequence(from.uint()?));
    let count = from.count(1)?;
    let mut runs = SmallVec::with_capacity(count);
    for _ in 0..count {
        let part = from.part()?;
        runs.push(sync::Arc::from(part.rest()));
    }
    Ok((session, Frame { sequence, runs }))
}

/// Reads a counter, rejecting values so large that further increments could overflow.
pub(super) fn get_count(from: &mut Reader<'_>) -> Result<u64, DecodeError> {
    let count = from.uint()?;
    if count <= u64::MAX / 2 { Ok(count) } else { Err(DecodeError::OutOfBounds("a count")) }
}
