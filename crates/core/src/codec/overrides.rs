//! The encoding of an override, and of a plan's numbers.
//!
//! ```text
//! override = key:text  reason:text  flags:byte  limit?  window?  capacity?  refill?  queue?  rate?  until?  [anchor]
//!            [plan:text]                                                                             version 9
//! ```

use super::fields::{get_anchor, put_anchor};
use super::{DecodeError, Reader, put_optional, put_text};
use crate::policy::Override;
use crate::units::{Micros, Rate, Stamp};
use crate::varint::{put_int, put_uint};

/// The flags of an override.
const UNLIMITED: u8 = 1;
const ANCHORED: u8 = 2;
const PLANNED: u8 = 4;

pub(super) fn put_override(out: &mut Vec<u8>, value: &Override) {
    let put_rate = |out: &mut Vec<u8>, rate: Rate| {
        put_uint(out, rate.units);
        put_int(out, rate.period.0);
    };
    let Override { key, limit, window, anchor, capacity, refill, queue, rate, unlimited, until, reason, plan } = value;
    put_text(out, key);
    put_text(out, reason);
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.push(flag(*unlimited, UNLIMITED) | flag(anchor.is_some(), ANCHORED) | flag(plan.is_some(), PLANNED));
    put_optional(out, *limit, put_uint);
    put_optional(out, window.map(|window| window.0), put_int);
    put_optional(out, *capacity, put_uint);
    put_optional(out, *refill, put_rate);
    put_optional(out, *queue, put_uint);
    put_optional(out, *rate, put_rate);
    put_optional(out, until.map(|until| until.0), put_int);
    anchor.iter().for_each(|anchor| put_anchor(out, *anchor));
    plan.iter().for_each(|plan| put_text(out, plan));
}

pub(super) fn get_override(from: &mut Reader<'_>) -> Result<Override, DecodeError> {
    let get_rate = |from: &mut Reader<'_>| Ok(Rate { units: from.uint()?, period: Micros(from.int()?) });
    let (key, reason) = (from.text("an override's key")?.to_owned(), from.text("an override's reason")?.to_owned());
    let flags = from.flags(UNLIMITED | ANCHORED | PLANNED, "an override's flags")?;
    Ok(Override {
        key,
        reason,
        unlimited: flags & UNLIMITED != 0,
        limit: from.optional(Reader::uint)?,
        window: from.optional(Reader::int)?.map(Micros),
        capacity: from.optional(Reader::uint)?,
        refill: from.optional(get_rate)?,
        queue: from.optional(Reader::uint)?,
        rate: from.optional(get_rate)?,
        until: from.optional(Reader::int)?.map(Stamp),
        anchor: (flags & ANCHORED != 0).then(|| get_anchor(from)).transpose()?,
        plan: (flags & PLANNED != 0).then(|| from.text("an override's plan").map(str::to_owned)).transpose()?,
    })
}
