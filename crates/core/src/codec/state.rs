//! The encoding of a key's state: its usage, and any metadata around it.
//!
//! ```text
//! annotated = usage  override?  void?  blocked until:int  refundable until:int  due:int
//! recorded  = annotated  name:part  count:uint  (start:int  end:int  used:uint  limit?  plan?)*      version 4
//! totaled   = recorded, with charges? after each window  (charges  not before:int  usage?)?          version 5
//! credited  = totaled, with from credits:uint after each window, and wallet? at the very end         version 6
//! ordered   = credited, with a wallet of version 7                                                  version 7
//! charges   = first:position  last:position
//! forfeited = fraction  state                                  one of the five kinds above           version 5
//! planned   = period?  usage?  override?  cover?  state        one of the six kinds above            version 9
//! period    = start:int  since:int  end:int  until:int  expires:int  anchor?  is key's anchor:byte
//! cover     = plan?  limit:uint
//! fraction  = ppm:uint  until:int
//! void      = position  stamp:int  keep until:int
//! ```

use std::borrow::Cow;
use std::sync::Arc;

use super::credits::{get_wallet, put_wallet};
use super::fields::{
    get_anchor, get_key, get_name, get_position, get_time, put_anchor, put_key, put_name, put_position,
};
use super::overrides::{get_override, put_override};
use super::usage::{get_usage, put_usage};
use super::{DecodeError, Reader, put_optional, put_text};
use crate::caps;
use crate::limit::billing::lots::Format;
use crate::limit::{Charges, Cover, Running};
use crate::limit::{EndedWindow, ForfeitedFraction, HashedOverride, State, StateWithMetadata, UsageRecord, VoidBefore};
use crate::policy::OwnPeriod;
use crate::table::{Entry, Key};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

/// The kinds of states with metadata. The others are those of [usage](super::usage).
const ANNOTATED: u8 = 8;
const RECORDED: u8 = 9;
const FORFEITED: u8 = 11;
const TOTALED: u8 = 12;
const CREDITED: u8 = 14;
const ORDERED: u8 = 15;
const PLANNED: u8 = 17;

pub(crate) fn put_entry(out: &mut Vec<u8>, key: Key, entry: &Entry<'_>) {
    put_key(out, key);
    out.push(entry.generation);
    put_state(out, &entry.state);
}

pub(crate) fn get_entry(from: &mut Reader<'_>) -> Result<(Key, Entry<'static>), DecodeError> {
    let key = get_key(from)?;
    let generation = from.byte()?;
    Ok((key, Entry { generation, state: Cow::Owned(get_state(from)?) }))
}

pub(crate) fn put_state(out: &mut Vec<u8>, state: &State) {
    let State::WithMetadata(annotated) = state else { return put_usage(out, state) };
    if state.needs_version_9() {
        out.push(PLANNED);
        put_planned(out, annotated);
    }
    if annotated.fraction.ppm > 0 {
        out.push(FORFEITED);
        put_fraction(out, annotated.fraction);
    }
    let kind = match &annotated.record {
        Some(record) if record.needs_version_7() => ORDERED,
        Some(record) if record.needs_version_6() => CREDITED,
        Some(record) if record.needs_version_5() => TOTALED,
        Some(_) => RECORDED,
        None => ANNOTATED,
    };
    out.push(kind);
    put_annotated(out, annotated);
    if let Some(record) = &annotated.record {
        put_record(out, record, kind);
    }
}

pub(crate) fn get_state(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    if from.peek() == Some(&[PLANNED]) {
        from.byte()?;
        return get_planned(from);
    }
    if !matches!(from.peek(), Some(&[ANNOTATED | RECORDED | TOTALED | CREDITED | ORDERED | FORFEITED])) {
        return get_usage(from);
    }
    let kind = from.byte()?;
    if kind == FORFEITED {
        return get_forfeited(from);
    }
    let mut annotated = get_annotated(from)?;
    if kind != ANNOTATED {
        annotated.record = Some(get_record(from, kind)?);
    }
    Ok(State::WithMetadata(Box::new(annotated)))
}

fn put_annotated(out: &mut Vec<u8>, annotated: &StateWithMetadata) {
    if crate::planted!(SnapshotOmitsBlocks) && annotated.blocked_until != Stamp(0) {
        let mut unblocked = annotated.clone();
        unblocked.blocked_until = Stamp(0);
        return put_annotated(out, &unblocked);
    }
    put_usage(out, &annotated.usage);
    put_optional(out, annotated.value(), put_override);
    put_optional(out, annotated.void, |out, void| {
        put_position(out, void.position);
        put_int(out, void.stamp.0);
        put_int(out, void.keep_until.0);
    });
    put_int(out, annotated.blocked_until.0);
    put_int(out, annotated.refundable_until.0);
    put_int(out, annotated.due.0);
}

fn get_annotated(from: &mut Reader<'_>) -> Result<StateWithMetadata, DecodeError> {
    if matches!(from.peek(), Some(&[ANNOTATED | RECORDED | TOTALED | CREDITED | ORDERED | FORFEITED])) {
        return Err(DecodeError::OutOfBounds("the nesting of a key's state"));
    }
    let (usage, value) = (get_usage(from)?, from.optional(get_override)?);
    if value.as_ref().is_some_and(|value| !value.is_within_bounds() || value.plan.is_some()) {
        return Err(DecodeError::OutOfBounds("an override"));
    }
    Ok(StateWithMetadata {
        usage,
        overridden: value.map(|value| HashedOverride::new(Arc::new(value), None)),
        void: from.optional(|from| {
            Ok(VoidBefore { position: get_position(from)?, stamp: get_time(from)?, keep_until: get_time(from)? })
        })?,
        blocked_until: get_time(from)?,
        refundable_until: get_time(from)?,
        due: Stamp(from.int()?),
        record: None,
        fraction: ForfeitedFraction::NONE,
        period: None,
        aside: None,
    })
}

fn put_record(out: &mut Vec<u8>, record: &UsageRecord, kind: u8) {
    let is_totaled = kind != RECORDED;
    put_name(out, &record.name);
    put_uint(out, record.ended.len() as u64);
    for window @ EndedWindow { start, end, used, from_credits, plan, closing, .. } in &record.ended {
        put_int(out, start.0);
        put_int(out, end.0);
        put_uint(out, *used);
        put_optional(out, window.limit(), put_uint);
        put_optional(out, plan.as_deref(), put_text);
        if is_totaled {
            put_optional(out, closing.as_deref(), put_span);
        }
        if kind >= CREDITED {
            put_uint(out, *from_credits);
        }
    }
    if is_totaled {
        put_optional(out, record.running.as_deref(), |out, running| {
            put_span(out, &running.charges);
            put_int(out, running.not_before.0);
            put_optional(out, running.aside.as_ref(), put_usage);
            if kind >= CREDITED {
                put_optional(out, running.wallet.as_deref(), put_wallet);
            }
        });
    }
}

pub(super) fn put_span(out: &mut Vec<u8>, charges: &Charges) {
    put_position(out, charges.first);
    put_position(out, charges.last);
}

pub(super) fn get_span(from: &mut Reader<'_>) -> Result<Charges, DecodeError> {
    Ok(Charges { first: get_position(from)?, last: get_position(from)? })
}

fn get_running(from: &mut Reader<'_>, kind: u8) -> Result<Running, DecodeError> {
    let format = if kind == ORDERED { Format::Version7 } else { Format::Version6 };
    let running = Running {
        charges: get_span(from)?,
        not_before: get_time(from)?,
        aside: from.optional(get_usage)?,
        wallet: if kind >= CREDITED { from.optional(|from| get_wallet(from, format))?.map(Box::new) } else { None },
        cover: None,
    };
    if running.aside.as_ref().is_some_and(State::is_boxed) {
        return Err(DecodeError::OutOfBounds("a total that is set aside"));
    }
    Ok(running)
}

fn get_record(from: &mut Reader<'_>, kind: u8) -> Result<UsageRecord, DecodeError> {
    let (name, count) = (get_name(from)?, from.count(5)?);
    let is_totaled = kind != RECORDED;
    let kept = if kind >= CREDITED { caps::KEPT_WINDOWS } else { caps::ENDED_WINDOWS };
    if count > kept + if is_totaled { caps::CLOSING_WINDOWS } else { 0 } {
        return Err(DecodeError::OutOfBounds("the number of a key's ended windows"));
    }
    let mut ended = Vec::with_capacity(count);
    for _ in 0..count {
        let (start, end, used) = (Stamp(from.int()?), get_time(from)?, from.uint()?);
        let (limit, plan) = (from.optional(Reader::uint)?, from.optional(|from| from.text("a plan").map(Arc::from))?);
        let closing = if is_totaled { from.optional(get_span)?.map(Box::new) } else { None };
        let from_credits = if kind >= CREDITED { from.uint()? } else { 0 };
        let limit = limit.unwrap_or(EndedWindow::UNLIMITED);
        ended.push(EndedWindow { start, end, used, from_credits, limit, plan, closing });
    }
    let running = if is_totaled { from.optional(|from| get_running(from, kind))?.map(Box::new) } else { None };
    Ok(UsageRecord { name, ended, running })
}

pub(crate) fn put_fraction(out: &mut Vec<u8>, fraction: ForfeitedFraction) {
    put_uint(out, fraction.ppm.into());
    put_int(out, fraction.until.0);
}

pub(crate) fn get_fraction(from: &mut Reader<'_>) -> Result<ForfeitedFraction, DecodeError> {
    Ok(ForfeitedFraction { ppm: from.uint32("a fraction")?, until: get_time(from)? })
}

fn get_forfeited(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    let fraction = get_fraction(from)?;
    if fraction.ppm == 0 || !matches!(from.peek(), Some(&[ANNOTATED | RECORDED | TOTALED | CREDITED | ORDERED])) {
        return Err(DecodeError::OutOfBounds("a key's forfeited fraction"));
    }
    let mut state = get_state(from)?;
    state.annotate().fraction = fraction;
    Ok(state)
}

/// Appends the parts of a state that need version 9.
fn put_planned(out: &mut Vec<u8>, annotated: &StateWithMetadata) {
    put_optional(out, annotated.period.as_deref(), |out, period| {
        let OwnPeriod { start, since, end, until, expires, anchor, is_keys_anchor } = *period;
        [start, since, end, until, expires].into_iter().for_each(|time| put_int(out, time.0));
        put_optional(out, anchor, put_anchor);
        out.push(is_keys_anchor.into());
    });
    put_optional(out, annotated.aside.as_deref(), put_usage);
    put_optional(out, annotated.overridden.as_ref().and_then(|it| it.planned.as_deref()), put_override);
    put_optional(out, annotated.record.as_ref().and_then(UsageRecord::cover), |out, cover| {
        put_optional(out, cover.plan.as_deref(), put_text);
        put_uint(out, cover.limit);
    });
}

fn get_period(from: &mut Reader<'_>) -> Result<OwnPeriod, DecodeError> {
    Ok(OwnPeriod {
        start: get_time(from)?,
        since: get_time(from)?,
        end: get_time(from)?,
        until: get_time(from)?,
        expires: get_time(from)?,
        anchor: from.optional(get_anchor)?,
        is_keys_anchor: from.flags(1, "a period's flags")? == 1,
    })
}

fn get_planned(from: &mut Reader<'_>) -> Result<State, DecodeError> {
    const INVALID: DecodeError = DecodeError::OutOfBounds("a key's period, plan or count");
    let (period, aside, whole) = (from.optional(get_period)?, from.optional(get_usage)?, from.optional(get_override)?);
    let cover = from.optional(|from| {
        Ok(Cover { plan: from.optional(|from| from.text("a plan").map(Arc::from))?, limit: from.uint()? })
    })?;
    if !matches!(from.peek(), Some(&[ANNOTATED | RECORDED | TOTALED | CREDITED | ORDERED | FORFEITED])) {
        return Err(INVALID);
    }
    let mut state = get_state(from)?;
    let annotated = state.annotate();
    annotated.period = period.map(Arc::new);
    annotated.aside = aside.map(Box::new);
    if let Some(whole) = whole {
        let in_force = annotated.overridden.take().filter(|_| whole.is_within_bounds() && whole.plan.is_some());
        annotated.overridden = Some(HashedOverride::new(in_force.ok_or(INVALID)?.value, Some(Arc::new(whole))));
    }
    if let Some(cover) = cover {
        annotated.record.as_mut().and_then(|it| it.running.as_mut()).ok_or(INVALID)?.cover = Some(Box::new(cover));
    }
    if state.needs_version_9() { Ok(state) } else { Err(INVALID) }
}
