//! The encodings of policy options, and of a change to policies that have them. Both exist from version 3 on.
//!
//! ```text
//! change   = 0  set  list  |  1  amendment  list
//! list     = count:uint  (policy:uint  part(options))*
//! options  = flags:byte  [escrow:portion]  [lease:portion]  [calendar]  [block for:int]  [later]
//! later    = flags:byte  [anchor]  [count:uint  (plan:text  override)*]  [final after:int]  [third]    version 4
//! third    = flags:byte  [keep usage:int]                                                              version 6
//! portion  = 0 units:uint  |  1 ppm:uint
//! calendar = period:byte  starts on:byte  timezone:text  part(rules)
//! ```

#![allow(deprecated, reason = "policies are encoded in their stored form")]

use super::fields::{get_anchor, put_anchor};
use super::overrides::{get_override, put_override};
use super::policy::{AMEND, INSTALL, change_kind, get_plain_change, put_plain_change};
use super::{DecodeError, Reader, put_optional, put_part, put_text};
use crate::caps;
use crate::ids::PolicyId;
use crate::policy::amendment::PolicyChange;
use crate::policy::{Calendar, Period, PlanLimit, Portion};
use crate::policy::{PolicyCatalog, PolicyDef, PolicyDefs, PolicyOptions, PolicySpec};
use crate::units::Micros;
use crate::varint::{put_int, put_uint};

const ESCROW: u8 = 1;
const LEASE: u8 = 2;
const CALENDAR: u8 = 4;
const CALLER_LIMIT: u8 = 8;
const BLOCK_FOR: u8 = 16;
const CONCURRENCY: u8 = 32;
const UNTRACKED: u8 = 64;
const LATER: u8 = 128;

/// The flags that follow [`LATER`].
const RECORD_USAGE: u8 = 1;
const ANCHOR: u8 = 2;
const PLANS: u8 = 4;
const FIRST_USE: u8 = 8;
const CALLER_WINDOW: u8 = 16;
/// This one needs version 5.
const FINAL_AFTER: u8 = 32;
/// These need version 6.
const CREDITS: u8 = 64;
const THIRD: u8 = 128;

/// The flags that follow [`THIRD`].
const KEEP_USAGE: u8 = 1;

pub(super) fn put_change(out: &mut Vec<u8>, change: &PolicyChange) {
    out.push((change_kind(change) == AMEND).into());
    put_plain_change(out, change);
    match change {
        PolicyChange::Install(catalog) => put_options_list(out, catalog.all_options()),
        PolicyChange::Amend { options, .. } => {
            put_options_list(out, options.iter().map(|(id, options)| (*id, options)))
        }
    }
}

pub(super) fn get_change(from: &mut Reader<'_>) -> Result<PolicyChange, DecodeError> {
    let kind = [INSTALL, AMEND].get(usize::from(from.byte()?)).copied();
    let plain = get_plain_change(kind.ok_or(DecodeError::OutOfBounds("the kind of a policy change"))?, from)?;
    Ok(match (plain, get_options_list(from)?) {
        (PolicyChange::Install(set), options) => PolicyChange::Install(PolicyCatalog::new(set.set().clone(), options)),
        (PolicyChange::Amend { amendment, .. }, options) => PolicyChange::Amend { amendment, options },
    })
}

pub(crate) fn put_all_options(out: &mut Vec<u8>, policies: &PolicyDefs) {
    put_options_list(out, policies.stored().all_options());
}

/// Returns `policies` with the options that follow, or `None` if some are empty or belong to another policy.
pub(crate) fn get_all_options(from: &mut Reader<'_>, policies: &PolicyDefs) -> Result<Option<PolicyDefs>, DecodeError> {
    let options = get_options_list(from)?;
    let count = options.len();
    let catalog = PolicyCatalog::new(policies.stored().set().clone(), options);
    let fits = catalog.all_options().len() == count;
    Ok(fits.then(|| catalog.into()))
}

/// Appends the options of a past generation, if it has any.
pub(crate) fn put_past_options(out: &mut Vec<u8>, policy: &PolicyDef) {
    put_optional(out, Some(&PolicySpec::from(policy).options).filter(|options| !options.is_empty()), put_options);
}

/// Returns `policy` with the options that follow, or `None` if they do not suit it.
pub(crate) fn get_past_options(from: &mut Reader<'_>, policy: &PolicyDef) -> Result<Option<PolicyDef>, DecodeError> {
    let spec = PolicySpec::new(PolicySpec::from(policy).policy, from.optional(get_options)?.unwrap_or_default());
    Ok(spec.validate_up_to(caps::EXACT_UNITS).is_ok().then(|| spec.into()))
}

fn put_options_list<'a>(out: &mut Vec<u8>, list: impl ExactSizeIterator<Item = (PolicyId, &'a PolicyOptions)>) {
    put_uint(out, list.len() as u64);
    for (id, options) in list {
        put_uint(out, id.0.into());
        put_part(out, |out| put_options(out, options));
    }
}

fn get_options_list(from: &mut Reader<'_>) -> Result<Vec<(PolicyId, PolicyOptions)>, DecodeError> {
    let count = from.count(3)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of policies with options"));
    }
    (0..count).map(|_| Ok((PolicyId(from.uint32("a policy ID")?), from.record(get_options)?))).collect()
}

fn put_options(out: &mut Vec<u8>, options: &PolicyOptions) {
    let PolicyOptions { escrow, lease, ref calendar, caller_limit, block_for, concurrency, untracked, .. } = *options;
    let anchor = calendar.as_ref().and_then(Calendar::anchor);
    let later = sum_of([
        (RECORD_USAGE, options.record_usage),
        (ANCHOR, anchor.is_some()),
        (PLANS, !options.plans.is_empty()),
        (FIRST_USE, options.first_use),
        (CALLER_WINDOW, options.caller_window),
        (FINAL_AFTER, options.final_after.is_some()),
        (CREDITS, options.credits),
        (THIRD, options.keep_usage.is_some()),
    ]);
    let flags = [
        (ESCROW, escrow.is_some()),
        (LEASE, lease.is_some()),
        (CALENDAR, calendar.is_some()),
        (CALLER_LIMIT, caller_limit),
        (BLOCK_FOR, block_for.is_some()),
        (CONCURRENCY, concurrency),
        (UNTRACKED, untracked),
        (LATER, later != 0),
    ];
    out.push(sum_of(flags));
    for portion in [escrow, lease].into_iter().flatten() {
        let (kind, value) = match portion {
            Portion::Units(units) => (0, units),
            Portion::Ppm(ppm) => (1, ppm.into()),
        };
        out.push(kind);
        put_uint(out, value);
    }
    if let Some(calendar) = calendar {
        put_calendar(out, calendar);
    }
    if let Some(span) = block_for {
        put_int(out, span.0);
    }
    out.extend((later != 0).then_some(later));
    anchor.into_iter().for_each(|anchor| put_anchor(out, anchor));
    if !options.plans.is_empty() {
        put_uint(out, options.plans.len() as u64);
        for PlanLimit { plan, numbers } in &options.plans {
            put_text(out, plan);
            put_override(out, numbers);
        }
    }
    if let Some(span) = options.final_after {
        put_int(out, span.0);
    }
    if let Some(span) = options.keep_usage {
        out.push(KEEP_USAGE);
        put_int(out, span.0);
    }
}

fn sum_of<const N: usize>(flags: [(u8, bool); N]) -> u8 {
    flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).sum()
}

fn get_options(from: &mut Reader<'_>) -> Result<PolicyOptions, DecodeError> {
    let flags = from.byte()?;
    let has = |flag: u8| flags & flag != 0;
    let mut options = PolicyOptions {
        escrow: has(ESCROW).then(|| get_portion(from)).transpose()?,
        lease: has(LEASE).then(|| get_portion(from)).transpose()?,
        calendar: has(CALENDAR).then(|| get_calendar(from)).transpose()?,
        caller_limit: has(CALLER_LIMIT),
        block_for: has(BLOCK_FOR).then(|| from.int().map(Micros)).transpose()?,
        concurrency: has(CONCURRENCY),
        untracked: has(UNTRACKED),
        ..PolicyOptions::default()
    };
    let later = if has(LATER) { from.byte()? } else { 0 };
    options.credits = later & CREDITS != 0;
    (options.first_use, options.caller_window) = (later & FIRST_USE != 0, later & CALLER_WINDOW != 0);
    options.record_usage = later & RECORD_USAGE != 0;
    if later & ANCHOR != 0 {
        let calendar = options.calendar.ok_or(DecodeError::OutOfBounds("an anchor without a calendar"))?;
        options.calendar = Some(calendar.anchored(get_anchor(from)?));
    }
    let plans = if later & PLANS != 0 { from.count(11)? } else { 0 };
    if plans > caps::PLANS_PER_POLICY {
        return Err(DecodeError::OutOfBounds("the number of a policy's plans"));
    }
    for _ in 0..plans {
        options.plans.push(PlanLimit::new(from.text("a plan")?, get_override(from)?));
    }
    if later & FINAL_AFTER != 0 {
        options.final_after = Some(Micros(from.int()?));
    }
    if later & THIRD != 0 && from.flags(KEEP_USAGE, "a policy's options")? == KEEP_USAGE {
        options.keep_usage = Some(Micros(from.int()?));
    }
    Ok(options)
}

fn put_calendar(out: &mut Vec<u8>, calendar: &Calendar) {
    out.extend(match calendar.period() {
        Period::Day => [0, 0],
        Period::Week { starts_on } => [1, starts_on],
        Period::Month { starts_on } => [2, starts_on],
        Period::Year => [3, 0],
        Period::Quarter => [4, 0],
    });
    put_text(out, calendar.timezone());
    put_part(out, |out| out.extend_from_slice(calendar.rules()));
}

fn get_calendar(from: &mut Reader<'_>) -> Result<Calendar, DecodeError> {
    let period = match (from.byte()?, from.byte()?) {
        (0, 0) => Period::Day,
        (1, starts_on) => Period::Week { starts_on },
        (2, starts_on) => Period::Month { starts_on },
        (3, 0) => Period::Year,
        (4, 0) => Period::Quarter,
        _ => return Err(DecodeError::OutOfBounds("a calendar's period")),
    };
    let (timezone, rules) = (from.text("a time zone's name")?, from.part()?.rest());
    Calendar::with_rules(period, timezone, rules).map_err(|_| DecodeError::OutOfBounds("a calendar"))
}

fn get_portion(from: &mut Reader<'_>) -> Result<Portion, DecodeError> {
    match from.byte()? {
        0 => Ok(Portion::Units(from.uint()?)),
        1 => Ok(Portion::Ppm(from.uint32("a fraction of a limit")?)),
        _ => Err(DecodeError::OutOfBounds("the kind of a portion")),
    }
}
