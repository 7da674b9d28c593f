//! The encodings of a policy's plan history and of an assigned key. Both exist from version 4 on.
//!
//! ```text
//! plan history = count:uint  (plan:text  position)*  recovered at:int  state  count:uint  event*
//! event        = until:int  units:uint  ppm:uint  part(policy)  options?
//! member       = ring:fixed  key:text  plan:text  anchor?  position
//! timeline     = as of:int  scheduled as of:int  forget at:int  flags:byte  [transition]  [scoped]           version 5
//!                [revision:fixed]                                                                            version 6
//! transition   = at:int  plan:text  anchor?  flags:byte
//! scoped       = count:uint  (patterns  as of:int  scheduled as of:int  transition?  active:byte)*           version 6
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use super::member::Member;
use super::member::{Timeline, Transition};
use super::scoped_removals::ScopedRemovals;
use crate::caps;
use crate::codec::fields::{get_anchor, get_position, put_anchor, put_position};
use crate::codec::fields::{get_patterns, get_time, put_patterns};
use crate::codec::options::{get_past_options, put_past_options};
use crate::codec::policy::{get_def, put_def};
use crate::codec::state::{get_state, put_state};
use crate::codec::{DecodeError, Reader, put_fixed, put_optional, put_part, put_text};
use crate::policy::{Assignment, Portion};
use crate::shard::forfeit::generation::PastGeneration;
use crate::shard::forfeit::plan_history::{MAX_EVENTS, PlanHistory};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};
use crate::version::ShardVersion;

/// The flags of a timeline.
const HAS_SCHEDULED: u8 = 1;
const HAS_SCOPED: u8 = 2;
const HAS_REVISION: u8 = 4;
const IS_SYNCED: u8 = 8;

/// The name under which [`PlanHistory::planned_since`] is stored among the plans. No plan's name contains a space.
const PLANNED_SINCE: &str = "planned since";

pub(in crate::shard) fn put_plan_history(out: &mut Vec<u8>, history: &PlanHistory) {
    let mut boundaries = history.void_before.clone();
    boundaries.extend(history.planned_since.map(|since| (Arc::<str>::from(PLANNED_SINCE), since)));
    put_uint(out, boundaries.len() as u64);
    for (plan, position) in &boundaries {
        put_text(out, plan);
        put_position(out, *position);
    }
    put_int(out, history.recovered_at.0);
    put_state(out, &history.initial);
    put_uint(out, history.events.len() as u64);
    for event in &history.events {
        let (units, ppm) = event.forfeit_parts();
        put_int(out, event.until.0);
        put_uint(out, units);
        put_uint(out, ppm.into());
        put_part(out, |out| put_def(out, &event.policy));
        put_past_options(out, &event.policy);
    }
}

pub(in crate::shard) fn get_plan_history(from: &mut Reader<'_>) -> Result<PlanHistory, DecodeError> {
    let boundary = |from: &mut Reader<'_>| Ok((from.text("a plan")?.into(), get_position(from)?));
    let mut void_before: BTreeMap<Arc<str>, _> =
        (0..from.count(3)?).map(|_| boundary(from)).collect::<Result<_, DecodeError>>()?;
    let planned_since = void_before.remove(PLANNED_SINCE);
    let (recovered_at, initial, count) = (Stamp(from.int()?), get_state(from)?, from.count(5)?);
    if count > MAX_EVENTS {
        return Err(DecodeError::OutOfBounds("the length of a plan history"));
    }
    let events = (0..count).map(|_| get_event(from)).collect::<Result<_, _>>()?;
    Ok(PlanHistory { void_before, planned_since, initial, events, recovered_at })
}

fn get_event(from: &mut Reader<'_>) -> Result<PastGeneration, DecodeError> {
    let (until, units, ppm) = (Stamp(from.int()?), from.uint()?, from.uint32("a fraction")?);
    let plain = from.record(get_def)?;
    let policy = get_past_options(from, &plain)?.ok_or(DecodeError::OutOfBounds("a policy in a plan history"))?;
    let forfeited = if ppm > 0 { Portion::Ppm(ppm) } else { Portion::Units(units) };
    Ok(PastGeneration { forfeited, ..PastGeneration::new(policy, until) })
}

pub(in crate::shard) fn put_member(out: &mut Vec<u8>, ring: u64, Member { assignment, void_before, .. }: &Member) {
    put_fixed(out, ring);
    put_text(out, &assignment.key);
    put_text(out, &assignment.plan);
    put_optional(out, assignment.anchor, put_anchor);
    put_position(out, *void_before);
}

/// Decodes an assigned key, with its ring hash.
pub(in crate::shard) fn get_member(from: &mut Reader<'_>) -> Result<(u64, Member), DecodeError> {
    let (ring, key, plan) = (from.fixed()?, from.text("an assigned key")?, from.text("a plan")?);
    if key.len() > caps::KEY_BYTES || plan.len() > caps::POLICY_NAME_BYTES {
        return Err(DecodeError::OutOfBounds("an assignment"));
    }
    let assignment = Assignment::new(key, plan).with_anchor(from.optional(get_anchor)?);
    Ok((ring, Member { assignment, void_before: get_position(from)?, timeline: None }))
}

pub(in crate::shard) fn put_timeline(out: &mut Vec<u8>, timeline: &Timeline) {
    let Timeline { as_of, scheduled_as_of, forget_at, scheduled, scoped, revision } = timeline;
    for time in [as_of, scheduled_as_of, forget_at] {
        put_int(out, time.0);
    }
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(
        flag(scheduled.is_some(), HAS_SCHEDULED)
            | flag(!scoped.is_empty(), HAS_SCOPED)
            | flag(*revision != 0, HAS_REVISION)
            | flag(scheduled.as_ref().is_some_and(|next| next.is_synced), IS_SYNCED),
    );
    if let Some(next) = scheduled {
        put_transition(out, next);
    }
    if !scoped.is_empty() {
        put_uint(out, scoped.len() as u64);
        scoped.iter().for_each(|removals| put_removals(out, removals));
    }
    if *revision != 0 {
        put_fixed(out, *revision);
    }
}

pub(in crate::shard) fn get_timeline(
    from: &mut Reader<'_>,
    key: &str,
    version: ShardVersion,
) -> Result<Timeline, DecodeError> {
    let [as_of, scheduled_as_of, forget_at] = [get_time(from)?, get_time(from)?, get_time(from)?];
    let later = if version >= ShardVersion::V6 { HAS_SCOPED | HAS_REVISION | IS_SYNCED } else { 0 };
    let flags = from.flags(HAS_SCHEDULED | later, "a timeline's flags")?;
    let scheduled = (flags & HAS_SCHEDULED != 0).then(|| get_transition(from, key)).transpose()?;
    let scheduled = scheduled.map(|next| Transition { is_synced: flags & IS_SYNCED != 0, ..next });
    let count = if flags & HAS_SCOPED == 0 { 0 } else { from.count(6)? };
    if count > caps::REMOVAL_SCOPES {
        return Err(DecodeError::OutOfBounds("the number of a key's remembered removals"));
    }
    let scoped = (0..count).map(|_| get_removals(from, key)).collect::<Result<_, _>>()?;
    let revision = if flags & HAS_REVISION == 0 { 0 } else { from.fixed()? };
    Ok(Timeline { as_of, scheduled_as_of, scheduled, forget_at, scoped, revision })
}

fn put_transition(out: &mut Vec<u8>, next: &Transition) {
    put_int(out, next.at.0);
    put_text(out, &next.target.plan);
    put_optional(out, next.target.anchor, put_anchor);
    out.push(u8::from(next.end_period) | u8::from(next.top_up) << 1 | u8::from(next.follows_period) << 2);
}

fn get_transition(from: &mut Reader<'_>, key: &str) -> Result<Transition, DecodeError> {
    let at = get_time(from)?;
    let target = Assignment::new(key, from.text("a plan")?).with_anchor(from.optional(get_anchor)?);
    let flags = from.flags(7, "a scheduled change's flags")?;
    let [end_period, top_up, follows_period] = [1, 2, 4].map(|flag| flags & flag != 0);
    Ok(Transition { at, target, end_period, top_up, follows_period, is_synced: false })
}

fn put_removals(out: &mut Vec<u8>, removals: &ScopedRemovals) {
    put_patterns(out, &removals.patterns);
    put_int(out, removals.as_of.0);
    put_int(out, removals.scheduled_as_of.0);
    put_optional(out, removals.scheduled.as_ref(), put_transition);
    out.push(removals.is_active.into());
}

fn get_removals(from: &mut Reader<'_>, key: &str) -> Result<ScopedRemovals, DecodeError> {
    Ok(ScopedRemovals {
        patterns: get_patterns(from)?,
        as_of: get_time(from)?,
        scheduled_as_of: get_time(from)?,
        scheduled: from.optional(|from| get_transition(from, key))?,
        is_active: from.flags(1, "a remembered removal's flags")? == 1,
    })
}
