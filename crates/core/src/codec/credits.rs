//! The encodings of a wallet and of a change to it. Both exist from version 6 on.
//!
//! ```text
//! change  = key:text  id:text  (units:uint)?  (0 never | 1 period end | 2 at:int)
//! wallet  = account  final debt:uint  count:uint  lot*  count:uint  (account  charges  end:int  was reset:byte)*
//! account = number:uint  owed:uint
//! lot     = id:text  units:uint  left:uint  expires?  voided at?  idle from?  count:uint  draw*
//! draw    = account:uint  units:uint  last at:int
//! ```

use super::fields::get_time;
use super::state::{get_span, put_span};
use super::{DecodeError, Reader, put_optional, put_text};
use crate::caps;
use crate::command::{CreditChange, Expiry};
use crate::limit::wallet::{Account, ClosedTotal, Draw, Lot, NEVER, Wallet};
use crate::units::Stamp;
use crate::varint::{put_int, put_uint};

pub(super) fn put_credit_change(out: &mut Vec<u8>, CreditChange { key, id, units, expiry }: &CreditChange) {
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
    })
}

pub(super) fn put_wallet(out: &mut Vec<u8>, Wallet { lots, running, closed, final_debt }: &Wallet) {
    put_account(out, running);
    put_uint(out, *final_debt);
    put_list(out, lots, put_lot);
    put_list(out, closed, |out, ClosedTotal { account, charges, end, was_reset }| {
        put_account(out, account);
        put_span(out, charges);
        put_int(out, end.0);
        out.push((*was_reset).into());
    });
}

pub(super) fn get_wallet(from: &mut Reader<'_>) -> Result<Wallet, DecodeError> {
    Ok(Wallet {
        running: get_account(from)?,
        final_debt: from.uint()?,
        lots: get_list(from, caps::LOT_IDS, get_lot)?,
        closed: get_list(from, caps::CLOSING_WINDOWS, |from| {
            let (account, charges, end) = (get_account(from)?, get_span(from)?, get_time(from)?);
            Ok(ClosedTotal { account, charges, end, was_reset: from.flags(1, "a total's flags")? == 1 })
        })?
        .into(),
    })
}

fn put_lot(out: &mut Vec<u8>, Lot { id, units, left, expires, voided_at, idle_from, draws }: &Lot) {
    put_text(out, id);
    put_uint(out, *units);
    put_uint(out, *left);
    for at in [expires, voided_at, idle_from] {
        put_optional(out, (*at != NEVER).then_some(at.0), put_int);
    }
    put_list(out, draws, |out, Draw { account, units, last_at }| {
        put_uint(out, *account);
        put_uint(out, *units);
        put_int(out, last_at.0);
    });
}

fn get_lot(from: &mut Reader<'_>) -> Result<Lot, DecodeError> {
    Ok(Lot {
        id: from.text("a lot's ID")?.into(),
        units: from.uint()?,
        left: from.uint()?,
        expires: from.optional(get_time)?.unwrap_or(NEVER),
        voided_at: from.optional(get_time)?.unwrap_or(NEVER),
        idle_from: from.optional(get_time)?.unwrap_or(NEVER),
        draws: get_list(from, caps::CLOSING_WINDOWS + 1, |from| {
            Ok(Draw { account: from.uint()?, units: from.uint()?, last_at: get_time(from)? })
        })?
        .into(),
    })
}

fn put_account(out: &mut Vec<u8>, Account { number, owed }: &Account) {
    put_uint(out, *number);
    put_uint(out, *owed);
}

fn get_account(from: &mut Reader<'_>) -> Result<Account, DecodeError> {
    Ok(Account { number: from.uint()?, owed: from.uint()? })
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: fn(&mut Vec<u8>, &T)) {
    put_uint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

fn get_list<T>(
    from: &mut Reader<'_>,
    max: usize,
    get: fn(&mut Reader<'_>) -> Result<T, DecodeError>,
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
