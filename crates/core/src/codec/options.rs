//! The encodings of policy options, and of a change to policies that have them. Both exist from version 3 on.
//!
//! ```text
//! change   = 0  set  list  |  1  amendment  list
//! list     = count:uint  (policy:uint  part(options))*
//! options  = flags:byte  value*  [options]
//! portion  = 0 units:uint  |  1 ppm:uint
//! calendar = period:byte  starts on:byte  timezone:text  part(rules)
//! plans    = count:uint  (plan:text  override)*
//! ```
//!
//! Each option has a permanent number, and is stored only if it differs from its default. A byte of flags covers seven
//! numbers, and is followed by their values in order. Its top bit says that another byte of flags follows. A flag has no
//! value, and a duration is an `int`. `policy::def` numbers the fields, and this file the rest.

use std::collections::BTreeMap;

use super::fields::{get_anchor, put_anchor};
use super::overrides::{get_override, put_override};
use super::policy::{AMEND, INSTALL, get_basic_change, put_basic_change};
use super::{DecodeError, Reader, put_optional, put_part, put_text};
use crate::caps;
use crate::ids::PolicyId;
use crate::policy::def::{DEFAULTS, Slot, option_fields};
use crate::policy::options::Options;
use crate::policy::{AlgorithmDef, Calendar, Period, PlanLimit, PolicyChange, PolicyDef, PolicyDefs, Portion};
use crate::units::Micros;
use crate::varint::{put_int, put_uint};

/// The numbers of the options that are not a simple field.
const CALENDAR: u8 = 2;
const CONCURRENCY: u8 = 5;
const ANCHOR: u8 = 8;
const PLANS: u8 = 9;
const FIRST_USE: u8 = 10;

const OPTIONS_PER_BYTE: u8 = 7;
const MORE_FLAGS: u8 = 1 << OPTIONS_PER_BYTE;

pub(super) fn put_change(out: &mut Vec<u8>, change: &PolicyChange) {
    out.push(change.is_amendment().into());
    put_basic_change(out, change);
    put_options_list(out, &change.options);
}

pub(super) fn get_change(from: &mut Reader<'_>) -> Result<PolicyChange, DecodeError> {
    let kind = [INSTALL, AMEND].get(usize::from(from.byte()?)).copied();
    let basic = get_basic_change(kind.ok_or(DecodeError::OutOfBounds("the kind of a policy change"))?, from)?;
    Ok(PolicyChange { options: get_options_list(from)?, ..basic })
}

pub(crate) fn put_all_options(out: &mut Vec<u8>, policies: &PolicyDefs) {
    let all = policies.iter().map(|policy| (policy.id, Options::of(policy)));
    put_options_list(out, &Vec::from_iter(all.filter(|(_, options)| !options.is_empty())));
}

/// Returns `policies` with the options that follow, or `None` if some are empty or do not suit any of the policies.
pub(crate) fn get_all_options(from: &mut Reader<'_>, policies: &PolicyDefs) -> Result<Option<PolicyDefs>, DecodeError> {
    let list = get_options_list(from)?;
    let count = list.len();
    let usable = list.into_iter().filter(|(id, options)| !options.is_empty() && policies.get(*id).is_some());
    let usable = BTreeMap::from_iter(usable);
    Ok(if usable.len() == count { policies.with_options(&usable) } else { None })
}

/// Appends the options of a past generation, if it has any.
pub(crate) fn put_past_options(out: &mut Vec<u8>, policy: &PolicyDef) {
    put_optional(out, Some(&Options::of(policy)).filter(|options| !options.is_empty()), put_options);
}

/// Returns `policy` with the options that follow, or `None` if they do not suit it.
pub(crate) fn get_past_options(from: &mut Reader<'_>, policy: &PolicyDef) -> Result<Option<PolicyDef>, DecodeError> {
    let policy = from.optional(get_options)?.unwrap_or_default().attach(policy);
    Ok(policy.filter(|policy| policy.validate_up_to(caps::EXACT_UNITS).is_ok()))
}

fn put_options_list(out: &mut Vec<u8>, list: &[(PolicyId, Options)]) {
    put_uint(out, list.len() as u64);
    for (id, options) in list {
        put_uint(out, id.0.into());
        put_part(out, |out| put_options(out, options));
    }
}

fn get_options_list(from: &mut Reader<'_>) -> Result<Vec<(PolicyId, Options)>, DecodeError> {
    let count = from.count(3)?;
    if count > caps::POLICIES {
        return Err(DecodeError::OutOfBounds("the number of policies with options"));
    }
    (0..count).map(|_| Ok((PolicyId(from.uint32("a policy ID")?), from.record(get_options)?))).collect()
}

fn put_options(out: &mut Vec<u8>, Options(policy): &Options) {
    let (mut flags_at, mut first) = (out.len(), 0);
    out.push(0);
    for (number, value) in encoded_values(policy) {
        while number >= first + OPTIONS_PER_BYTE {
            out[flags_at] |= MORE_FLAGS;
            (flags_at, first) = (out.len(), first + OPTIONS_PER_BYTE);
            out.push(0);
        }
        out[flags_at] |= 1 << (number - first);
        out.extend(value);
    }
}

/// Returns the encoded value of each option that is set, by its number.
fn encoded_values(policy: &PolicyDef) -> BTreeMap<u8, Vec<u8>> {
    let mut values = BTreeMap::<u8, Vec<u8>>::new();
    for field in option_fields() {
        match field.slot {
            Slot::Flag(flag) if (flag.get)(policy) != (flag.get)(&DEFAULTS) => {
                drop(values.insert(field.number, vec![]))
            }
            Slot::Duration(duration) if let Some(duration) = (duration.get)(policy) => {
                put_int(values.entry(field.number).or_default(), duration.0);
            }
            Slot::Portion(portion) if let Some(portion) = (portion.get)(policy) => {
                put_portion(values.entry(field.number).or_default(), portion);
            }
            _ => {}
        }
    }
    match &policy.algorithm {
        AlgorithmDef::CalendarWindow { calendar, .. } => {
            put_calendar(values.entry(CALENDAR).or_default(), calendar);
            if let Some(anchor) = calendar.anchor() {
                put_anchor(values.entry(ANCHOR).or_default(), anchor);
            }
        }
        AlgorithmDef::FirstUseWindow { .. } => drop(values.insert(FIRST_USE, vec![])),
        AlgorithmDef::Concurrency { .. } => drop(values.insert(CONCURRENCY, vec![])),
        _ => {}
    }
    if !policy.plans.is_empty() {
        put_plans(values.entry(PLANS).or_default(), &policy.plans);
    }
    values
}

fn get_options(from: &mut Reader<'_>) -> Result<Options, DecodeError> {
    let mut policy = DEFAULTS;
    for first in (0..MORE_FLAGS).step_by(OPTIONS_PER_BYTE.into()) {
        let flags = from.byte()?;
        for bit in (0..OPTIONS_PER_BYTE).filter(|bit| flags & 1 << bit != 0) {
            get_value(first + bit, from, &mut policy)?;
        }
        if flags & MORE_FLAGS == 0 {
            return Ok(Options(policy));
        }
    }
    Err(UNKNOWN_OPTION)
}

const UNKNOWN_OPTION: DecodeError = DecodeError::OutOfBounds("a policy's options");

/// Reads the value of the option `number` into `policy`.
fn get_value(number: u8, from: &mut Reader<'_>, policy: &mut PolicyDef) -> Result<(), DecodeError> {
    let (limit, window) = (0, Micros(0));
    match (number, &mut policy.algorithm) {
        (CALENDAR, algorithm) => {
            *algorithm = AlgorithmDef::CalendarWindow { limit, calendar: get_calendar(from)?, nominal_window: window };
        }
        (CONCURRENCY, algorithm @ AlgorithmDef::FixedWindow { .. }) => {
            *algorithm = AlgorithmDef::Concurrency { limit, ttl: window };
        }
        (FIRST_USE, algorithm @ AlgorithmDef::FixedWindow { .. }) => {
            *algorithm = AlgorithmDef::FirstUseWindow { limit, window };
        }
        (ANCHOR, AlgorithmDef::CalendarWindow { calendar, .. }) => {
            *calendar = calendar.clone().anchored(get_anchor(from)?);
        }
        (PLANS, _) => policy.plans = get_plans(from)?,
        _ => match option_fields().find(|field| field.number == number).ok_or(UNKNOWN_OPTION)?.slot {
            Slot::Flag(flag) => (flag.set)(policy, !(flag.get)(&DEFAULTS)),
            Slot::Duration(duration) => (duration.set)(policy, Some(Micros(from.int()?))),
            Slot::Portion(portion) => (portion.set)(policy, Some(get_portion(from)?)),
        },
    }
    Ok(())
}

fn put_plans(out: &mut Vec<u8>, plans: &[PlanLimit]) {
    put_uint(out, plans.len() as u64);
    for PlanLimit { plan, numbers } in plans {
        put_text(out, plan);
        put_override(out, numbers);
    }
}

fn get_plans(from: &mut Reader<'_>) -> Result<Vec<PlanLimit>, DecodeError> {
    let count = from.count(11)?;
    if count > caps::PLANS_PER_POLICY {
        return Err(DecodeError::OutOfBounds("the number of a policy's plans"));
    }
    (0..count).map(|_| Ok(PlanLimit::new(from.text("a plan")?, get_override(from)?))).collect()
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

fn put_portion(out: &mut Vec<u8>, portion: Portion) {
    let (kind, value) = match portion {
        Portion::Units(units) => (0, units),
        Portion::Ppm(ppm) => (1, ppm.into()),
    };
    out.push(kind);
    put_uint(out, value);
}

fn get_portion(from: &mut Reader<'_>) -> Result<Portion, DecodeError> {
    match from.byte()? {
        0 => Ok(Portion::Units(from.uint()?)),
        1 => Ok(Portion::Ppm(from.uint32("a fraction of a limit")?)),
        _ => Err(DecodeError::OutOfBounds("the kind of a portion")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_numbers_are_distinct_and_have_no_gap() {
        let fields = option_fields().map(|field| field.number);
        let mut numbers: Vec<u8> = fields.chain([CALENDAR, CONCURRENCY, ANCHOR, PLANS, FIRST_USE]).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..numbers.len() as u8));
    }
}
