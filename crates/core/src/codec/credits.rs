//! The encodings of a wallet and of a change to it. Both exist from version 6 on.
//!
//! ```text
//! change  = key:text  id:text  (units:uint)?  (0 never | 1 period end | 2 at:int)
//! wallet  = account  final debt:uint  count:uint  lot*  count:uint  (account  charges  end:int  was reset:byte)*
//! account = number:uint  owed:uint
//! lot     = id:text  units:uint  left:uint  expires?  voided at?  idle from?  count:uint  draw*
//! draw    = account:uint  units:uint  last at:int
//! ```
//!
//! In a wallet of version 7, each account and each draw ends with a position, and each lot with
//! `added at?  (units:uint  collected:uint  at:int)?`, the second of which is its partial void.

use super::fields::{get_position, get_time, put_position};
use super::state::{get_span, put_span};
use super::{DecodeError, Reader, put_optional, put_text};
use crate::caps;
use crate::command::{CreditChange, Expiry};
use crate::ids::Position;
use crate::limit::billing::lots::{Draw, Format, Lot, Lots, Moment, NEVER, PartialVoid};
use crate::limit::billing::wallet::{Account, ClosedTotal, Wallet};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

pub(super) fn put_credit_change(out: &mut Vec<u8>, CreditChange { key, id, units, expiry, .. }: &CreditChange) {
    put_text(out, key);
    put_text(out, id);
    put_optional(out, *units, put_uint);
    match expiry {
        Expiry::Never => out.push(0),
        Expiry::PeriodEnd => out.push(1),
        Expiry::At { instant } => {
            out.push(2);
            put_int(out, instant.0);
        }
    }
}

pub(super) fn get_credit_change(from: &mut Reader<'_>) -> Result<CreditChange, DecodeError> {
    Ok(CreditChange {
        key: from.text("a credited key")?.to_owned(),
        id: from.text("a lot's ID")?.to_owned(),
        units: from.optional(Reader::uint)?,
        expiry: match from.byte()? {
            0 => Expiry::Never,
            1 => Expiry::PeriodEnd,
            2 => Stamp(from.int()?).into(),
            _ => return Err(DecodeError::OutOfBounds("a lot's expiry")),
        },
        void_units: None,
    })
}

pub(super) fn put_wallet(out: &mut Vec<u8>, Wallet { lots, running, closed, final_debt, .. }: &Wallet) {
    let format = lots.format();
    put_account(out, running, format);
    put_uint(out, *final_debt);
    put_list(out, lots, |out, lot| put_lot(out, lot, format));
    put_list(out, closed, |out, ClosedTotal { account, charges, end, was_reset }| {
        put_account(out, account, format);
        put_span(out, charges);
        put_int(out, end.0);
        out.push((*was_reset).into());
    });
}

pub(super) fn get_wallet(from: &mut Reader<'_>, format: Format) -> Result<Wallet, DecodeError> {
    let running = get_account(from, format)?;
    let final_debt = from.uint()?;
    let lots = get_list(from, caps::LOT_IDS, |from| get_lot(from, format))?;
    let closed = get_list(from, caps::CLOSING_WINDOWS, |from| {
        let (account, charges, end) = (get_account(from, format)?, get_span(from)?, get_time(from)?);
        Ok(ClosedTotal { account, charges, end, was_reset: from.flags(1, "a total's flags")? == 1 })
    })?;
    Ok(Wallet::new(Lots::new(lots, format), running, closed.into(), final_debt))
}

fn put_lot(out: &mut Vec<u8>, lot: &Lot, format: Format) {
    let Lot { id, units, left, added_at, expires, voided_at, idle_from, draws, partial_void } = lot;
    put_text(out, id);
    put_uint(out, *units);
    put_uint(out, *left);
    for at in [expires, voided_at, idle_from] {
        put_event(out, *at);
    }
    put_list(out, draws, |out, Draw { account, units, last }| {
        put_uint(out, *account);
        put_uint(out, *units);
        put_int(out, last.time.0);
        put_order(out, last.position, format);
    });
    if format == Format::Version7 {
        put_event(out, *added_at);
        put_optional(out, partial_void.as_deref(), |out, PartialVoid { units, collected, at }| {
            put_uint(out, *units);
            put_uint(out, *collected);
            put_int(out, at.0);
        });
    }
}

fn get_lot(from: &mut Reader<'_>, format: Format) -> Result<Lot, DecodeError> {
    let mut lot = Lot {
        id: from.text("a lot's ID")?.into(),
        units: from.uint()?,
        left: from.uint()?,
        expires: get_event(from)?,
        voided_at: get_event(from)?,
        idle_from: get_event(from)?,
        draws: get_list(from, caps::CLOSING_WINDOWS + 1, |from| {
            let (account, units, time) = (from.uint()?, from.uint()?, get_time(from)?);
            Ok(Draw { account, units, last: Moment { time, position: get_order(from, format)? } })
        })?
        .into(),
        added_at: NEVER,
        partial_void: None,
    };
    if format == Format::Version7 {
        lot.added_at = get_event(from)?;
        lot.partial_void = from.optional(|from| {
            Ok(Box::new(PartialVoid { units: from.uint()?, collected: from.uint()?, at: get_time(from)? }))
        })?;
    }
    Ok(lot)
}

fn put_account(out: &mut Vec<u8>, Account { number, owed, last_allowance }: &Account, format: Format) {
    put_uint(out, *number);
    put_uint(out, *owed);
    put_order(out, *last_allowance, format);
}

fn get_account(from: &mut Reader<'_>, format: Format) -> Result<Account, DecodeError> {
    Ok(Account { number: from.uint()?, owed: from.uint()?, last_allowance: get_order(from, format)? })
}

fn put_event(out: &mut Vec<u8>, at: Stamp) {
    put_optional(out, (at != NEVER).then_some(at.0), put_int);
}

fn get_event(from: &mut Reader<'_>) -> Result<Stamp, DecodeError> {
    Ok(from.optional(get_time)?.unwrap_or(NEVER))
}

fn put_order(out: &mut Vec<u8>, position: Position, format: Format) {
    match format {
        Format::Version6 => debug_assert_eq!(position, Position::default(), "version 6 stores no positions"),
        Format::Version7 => put_position(out, position),
    }
}

fn get_order(from: &mut Reader<'_>, format: Format) -> Result<Position, DecodeError> {
    match format {
        Format::Version6 => Ok(Position::default()),
        Format::Version7 => get_position(from),
    }
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_uint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

fn get_list<T>(
    from: &mut Reader<'_>,
    max: usize,
    get: impl Fn(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = from.count(3)?;
    if count > max {
        return Err(DecodeError::OutOfBounds("the size of a wallet"));
    }
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        items.push(get(from)?);
    }
    Ok(items)
}
