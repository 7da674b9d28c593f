//! The encodings of the commands about a key's plan.
//!
//! ```text
//! head     = key:text  ring:fixed  secret:16  top up:byte
//! assign   = head  (plan:text  anchor?)?  [timing]                                                   version 4
//! timing   = time  end period:byte  (as of:int)?  [patterns]                                         version 5
//! time     = 0 now | 1 at:int | 2 period end | 3 never
//! patterns = count:uint  text*                                          not in an assignment         version 6
//! sync     = head  plan  (plan  time)?  (revision:fixed  read at:int)?  [patterns]                   version 6
//! plan     = (name:text)?  anchor?
//! revision = assign                                                     a removal without options    version 6
//! ```

use super::fields::{get_anchor, get_patterns, put_anchor, put_patterns};
use super::{DecodeError, Reader, put_fixed, put_optional, put_text};
use crate::command::{Assign, AssignKind};
use crate::key::TableSecret;
use crate::policy::{Anchor, Assignment, ChangeTime, NextPlan, PlanChange, PlanSync, Revision};
use crate::units::Stamp;
use crate::varint::put_int;

pub(super) fn put_assign(out: &mut Vec<u8>, Assign { change, ring, secret, top_up, patterns, kind }: &Assign) {
    put_text(out, change.key());
    put_fixed(out, *ring);
    out.extend_from_slice(&secret.0);
    out.push((*top_up).into());
    match kind {
        AssignKind::Sync(sync) => put_sync(out, sync),
        AssignKind::Event | AssignKind::Revision => put_change(out, change, !patterns.is_empty()),
    }
    if !patterns.is_empty() {
        put_patterns(out, patterns);
    }
}

fn put_change(out: &mut Vec<u8>, change: &PlanChange, has_patterns: bool) {
    put_optional(out, change.assignment(), |out, assignment| {
        put_text(out, &assignment.plan);
        put_optional(out, assignment.anchor, put_anchor);
    });
    if change.has_options() || has_patterns {
        put_change_time(out, change.at);
        out.push(change.end_period.into());
        put_optional(out, change.as_of.map(|as_of| as_of.0), put_int);
    }
}

fn put_sync(out: &mut Vec<u8>, PlanSync { plan, anchor, next, revision }: &PlanSync) {
    put_plan(out, plan.as_deref(), *anchor);
    put_optional(out, next.as_ref(), |out, next| {
        put_plan(out, next.plan.as_deref(), next.anchor);
        put_change_time(out, next.at);
    });
    put_optional(out, *revision, |out, revision| {
        put_fixed(out, revision.number);
        put_int(out, revision.read_at.0);
    });
}

/// Decodes the head, as the removal of its key.
fn get_head(body: &mut Reader<'_>) -> Result<Assign, DecodeError> {
    Ok(Assign {
        change: PlanChange::unassign(body.text("an assigned key")?),
        ring: body.fixed()?,
        secret: TableSecret(body.array()?),
        top_up: body.flags(1, "an assignment's flags")? == 1,
        patterns: Box::default(),
        kind: AssignKind::Event,
    })
}

pub(super) fn get_assign(body: &mut Reader<'_>) -> Result<Assign, DecodeError> {
    let mut command = get_head(body)?;
    let change = &mut command.change;
    if let Some((plan, anchor)) = body.optional(|body| Ok((body.text("a plan")?, body.optional(get_anchor)?)))? {
        *change = PlanChange::assign(Assignment::new(change.key(), plan).with_anchor(anchor));
    }
    if body.left() > 0 {
        change.at = get_change_time(body)?;
        change.end_period = body.flags(1, "an assignment's options")? == 1;
        change.as_of = body.optional(Reader::int)?.map(Stamp);
    }
    if body.left() > 0 && change.assignment().is_none() {
        command.patterns = get_patterns(body)?;
    }
    Ok(command)
}

/// Decodes a command that only names a key and patterns.
pub(super) fn get_keyed(body: &mut Reader<'_>) -> Result<Assign, DecodeError> {
    let command = get_assign(body)?;
    if command.change.assignment().is_some() || command.change.has_options() {
        return Err(DecodeError::OutOfBounds("the plan of a command that only names a key"));
    }
    Ok(command)
}

pub(super) fn get_sync(body: &mut Reader<'_>) -> Result<Assign, DecodeError> {
    let head = get_head(body)?;
    let (plan, anchor) = get_plan(body)?;
    let next = body.optional(|body| {
        let (plan, anchor) = get_plan(body)?;
        Ok(NextPlan { plan, anchor, at: get_change_time(body)? })
    })?;
    let revision = body.optional(|body| Ok(Revision { number: body.fixed()?, read_at: Stamp(body.int()?) }))?;
    let patterns = if body.left() > 0 { get_patterns(body)? } else { Box::default() };
    let sync = PlanSync { plan, anchor, next, revision };
    Ok(Assign { change: sync.present(head.key()), patterns, kind: AssignKind::Sync(sync), ..head })
}

fn put_plan(out: &mut Vec<u8>, plan: Option<&str>, anchor: Option<Anchor>) {
    put_optional(out, plan, put_text);
    put_optional(out, anchor, put_anchor);
}

fn get_plan(body: &mut Reader<'_>) -> Result<(Option<String>, Option<Anchor>), DecodeError> {
    Ok((body.optional(|body| body.text("a plan").map(str::to_owned))?, body.optional(get_anchor)?))
}

fn put_change_time(out: &mut Vec<u8>, at: ChangeTime) {
    match at {
        ChangeTime::Now => out.push(0),
        ChangeTime::At { instant } => {
            out.push(1);
            put_int(out, instant.0);
        }
        ChangeTime::PeriodEnd => out.push(2),
        ChangeTime::Never => out.push(3),
    }
}

fn get_change_time(body: &mut Reader<'_>) -> Result<ChangeTime, DecodeError> {
    Ok(match body.byte()? {
        0 => ChangeTime::Now,
        1 => Stamp(body.int()?).into(),
        2 => ChangeTime::PeriodEnd,
        3 => ChangeTime::Never,
        _ => return Err(DecodeError::OutOfBounds("the time of an assignment")),
    })
}
