//! A key's credits: its lots, what each of its totals has taken from them, and what those totals owe.
//!
//! A lot that expires or is voided keeps its units, which then count as lost. So an expiry changes no state.
//!
//! Invariants:
//! - The lots are in spending order.
//! - A key that has a debt has no live lot with units.
//! - Each draw has units, and belongs to the running total or to one in `closed`.

use std::cmp::Reverse;

use super::record::{Charges, EndedWindow};
use crate::digest::Hash;
use crate::ids::Position;
use crate::units::{Micros, Stamp};
use crate::{caps, reasons};

/// The time of an event that does not happen.
pub(crate) const NEVER: Stamp = Stamp(i64::MAX);

/// The accounted sizes, without the text of IDs.
const WALLET_BYTES: u64 = 64;
const LOT_BYTES: u64 = 80;
const DRAW_BYTES: u64 = 32;
const CLOSED_BYTES: u64 = 64;

const _: () = assert!(size_of::<Wallet>() as u64 <= WALLET_BYTES && size_of::<Lot>() as u64 <= LOT_BYTES);
const _: () = assert!(size_of::<Draw>() as u64 <= DRAW_BYTES && size_of::<ClosedTotal>() as u64 <= CLOSED_BYTES);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wallet {
    pub(crate) lots: Vec<Lot>,
    pub(crate) running: Account,
    /// Oldest first.
    pub(crate) closed: Box<[ClosedTotal]>,
    /// The debts of all final totals.
    pub(crate) final_debt: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lot {
    pub(crate) id: Box<str>,
    /// 0 if the ID was voided before it was added.
    pub(crate) units: u64,
    pub(crate) left: u64,
    pub(crate) expires: Stamp,
    pub(crate) voided_at: Stamp,
    /// The time from which [`caps::LOT_ID_TTL`] counts.
    pub(crate) idle_from: Stamp,
    pub(crate) draws: Box<[Draw]>,
}

/// The units that one total has taken from a lot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Draw {
    pub(crate) account: u64,
    pub(crate) units: u64,
    pub(crate) last_at: Stamp,
}

/// A total that is not final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) number: u64,
    pub(crate) owed: u64,
}

/// A total with credits that is closing or was reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClosedTotal {
    pub(crate) account: Account,
    pub(crate) charges: Charges,
    /// The end of its window.
    pub(crate) end: Stamp,
    pub(crate) was_reset: bool,
}

/// The places to which units return, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    /// A voided lot from which the charge may have come.
    VoidedSource(Reverse<Stamp>),
    Debt,
    /// A live lot from which the charge may have come.
    LiveSource,
    Live,
    Voided(Reverse<Stamp>),
    Expired,
}

impl Lot {
    fn new(id: &str, units: u64, expires: Stamp, t: Stamp) -> Lot {
        let idle_from = expires.max(t);
        Lot { id: id.into(), units, left: units, expires, voided_at: NEVER, idle_from, draws: Box::default() }
    }

    pub(crate) fn is_live(&self, t: Stamp) -> bool {
        t < self.expires && self.voided_at == NEVER
    }

    fn available(&self, t: Stamp) -> u64 {
        if self.is_live(t) { self.left } else { 0 }
    }

    fn forget_at(&self) -> Stamp {
        if self.draws.is_empty() { Stamp(self.idle_from.0.saturating_add(caps::LOT_ID_TTL.0)) } else { NEVER }
    }

    fn draw_of(&self, account: u64) -> Option<usize> {
        self.draws.iter().position(|draw| draw.account == account)
    }

    fn destination(&self, draw: &Draw, charged_at: Stamp, t: Stamp) -> Destination {
        let may_be_source = draw.last_at >= charged_at;
        match self.voided_at {
            NEVER if !self.is_live(t) => Destination::Expired,
            NEVER if may_be_source => Destination::LiveSource,
            NEVER => Destination::Live,
            voided_at if may_be_source && voided_at > charged_at => Destination::VoidedSource(Reverse(draw.last_at)),
            _ => Destination::Voided(Reverse(draw.last_at)),
        }
    }
}

impl ClosedTotal {
    fn belongs_to(&self, window: &EndedWindow) -> bool {
        !self.was_reset && window.end == self.end && window.closing.as_deref() == Some(&self.charges)
    }
}

/// Appends to a list that is not a `Vec`, because its capacity would put its owner into the allocator's next size class.
fn push<T: Copy>(list: &mut Box<[T]>, item: T) {
    *list = list.iter().copied().chain([item]).collect();
}

fn retain<T>(list: &mut Box<[T]>, stays: impl FnMut(&T) -> bool) {
    let mut items = std::mem::take(list).into_vec();
    items.retain(stays);
    *list = items.into();
}

/// Subtracts as much as both have from each, and returns that.
fn offset(one: &mut u64, other: &mut u64) -> u64 {
    let units = (*one).min(*other);
    *one -= units;
    *other -= units;
    units
}

/// Pays `owed` from `lots`, as far as they have units. A final total has no `account`.
fn pay(lots: &mut [Lot], owed: &mut u64, account: Option<u64>, t: Stamp) {
    let mut live_at = t;
    if crate::planted!(ExpiredLotPays) {
        live_at = Stamp(0);
    }
    for lot in lots.iter_mut().filter(|lot| lot.available(live_at) > 0) {
        let units = offset(&mut lot.left, owed);
        if units == 0 {
            return;
        }
        if lot.left == 0 {
            lot.idle_from = t;
        }
        let Some(account) = account else { continue };
        if let Some(at) = lot.draw_of(account) {
            lot.draws[at].units += units;
            lot.draws[at].last_at = t;
        } else {
            push(&mut lot.draws, Draw { account, units, last_at: t });
        }
    }
}

impl Wallet {
    /// Returns the most bytes that a new ID adds to a key's record.
    pub(crate) fn growth(id: &str) -> u64 {
        WALLET_BYTES + LOT_BYTES + DRAW_BYTES + id.len() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lots.is_empty() && self.closed.is_empty() && self.debt() == 0
    }

    pub(crate) fn lot(&self, id: &str) -> Option<&Lot> {
        self.lots.iter().find(|lot| *lot.id == *id)
    }

    pub(crate) fn debt(&self) -> u64 {
        self.accounts().map(|account| account.owed).fold(self.final_debt, u64::saturating_add)
    }

    /// Returns the units that can be spent at `t`.
    pub(crate) fn available(&self, t: Stamp) -> u64 {
        self.lots.iter().map(|lot| lot.available(t)).sum()
    }

    pub(crate) fn balance(&self, t: Stamp) -> i64 {
        (self.available(t) as i64).saturating_sub_unsigned(self.debt())
    }

    /// Returns what the running total has taken from lots, and what it owes.
    pub(crate) fn spent(&self) -> u64 {
        let draws = self.lots.iter().flat_map(|lot| &lot.draws).filter(|draw| draw.account == self.running.number);
        draws.map(|draw| draw.units).fold(self.running.owed, u64::saturating_add)
    }

    fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.closed.iter().map(|closed| &closed.account).chain([&self.running])
    }

    /// Returns the units left in all lots less all debts, and the credits of the totals that are not final. Only assertions
    /// need them, so other builds get zeros.
    fn sums(&self) -> (i128, i128) {
        if !cfg!(debug_assertions) {
            return (0, 0);
        }
        let owed: i128 = self.accounts().map(|account| i128::from(account.owed)).sum();
        let left: i128 = self.lots.iter().map(|lot| i128::from(lot.left)).sum();
        let drawn: i128 = self.lots.iter().flat_map(|lot| &lot.draws).map(|draw| i128::from(draw.units)).sum();
        (left - owed - i128::from(self.final_debt), drawn + owed)
    }

    /// Returns the reason why the wallet cannot take another ID, if there is one.
    pub(crate) fn refusal(&self, adds_units: bool, t: Stamp) -> Option<&'static str> {
        if self.lots.len() >= caps::LOT_IDS {
            return Some(reasons::TOO_MANY_LOT_IDS);
        }
        let with_units = self.lots.iter().filter(|lot| lot.available(t) > 0).count();
        (adds_units && with_units >= caps::LIVE_LOTS).then_some(reasons::TOO_MANY_LOTS)
    }

    /// Adds a lot with a new ID.
    pub(crate) fn add(&mut self, id: &str, units: u64, expires: Stamp, t: Stamp) {
        let (left, spent) = self.sums();
        self.insert(Lot::new(id, units, expires, t));
        self.pay_debts(t);
        debug_assert_eq!(self.sums(), (left + i128::from(units), spent), "a lot must add exactly its units");
    }

    fn insert(&mut self, lot: Lot) {
        debug_assert!(self.lot(&lot.id).is_none(), "an ID has one lot");
        self.lots.reserve_exact(1);
        self.lots.insert(self.lots.partition_point(|earlier| earlier.expires <= lot.expires), lot);
    }

    /// Ends the lot with `id`, or prevents it. Returns whether that is a change.
    pub(crate) fn void(&mut self, id: &str, t: Stamp) -> bool {
        if crate::planted!(EarlyVoidForgotten) && self.lot(id).is_none() {
            return true;
        }
        match self.lots.iter_mut().find(|lot| *lot.id == *id) {
            Some(lot) if lot.is_live(t) => (lot.voided_at, lot.idle_from) = (t, t),
            Some(_) => return false,
            None => self.insert(Lot { voided_at: t, idle_from: t, ..Lot::new(id, 0, NEVER, t) }),
        }
        true
    }

    /// Voids all lots, and cancels all debts.
    pub(super) fn discard(&mut self, ended: &mut [EndedWindow], t: Stamp) {
        for lot in self.lots.iter_mut().filter(|lot| lot.is_live(t)) {
            (lot.voided_at, lot.idle_from) = (t, t);
        }
        for closed in &mut self.closed {
            let mut owed = std::mem::take(&mut closed.account.owed);
            if let Some(window) = ended.iter_mut().find(|window| closed.belongs_to(window)) {
                offset(&mut window.from_credits, &mut owed);
            }
        }
        (self.running.owed, self.final_debt) = (0, 0);
    }

    /// Takes `units` for the running total, which owes what the lots lack.
    pub(super) fn spend(&mut self, units: u64, t: Stamp) {
        let (left, spent) = self.sums();
        let units = units.min(u64::MAX - self.running.owed);
        self.running.owed += units;
        self.pay_debts(t);
        debug_assert_eq!(self.sums(), (left - i128::from(units), spent + i128::from(units)), "units must only move");
    }

    fn pay_debts(&mut self, t: Stamp) {
        pay(&mut self.lots, &mut self.final_debt, None, t);
        for account in self.closed.iter_mut().map(|closed| &mut closed.account).chain([&mut self.running]) {
            pay(&mut self.lots, &mut account.owed, Some(account.number), t);
        }
        debug_assert!(self.debt() == 0 || self.available(t) == 0, "a debt is unpaid");
    }

    /// Returns the index of the closed total that has the charge with `receipt`.
    pub(super) fn closed_with(&self, receipt: Position) -> Option<usize> {
        self.closed.iter().position(|closed| closed.charges.contains(receipt))
    }

    /// Undoes up to `units` of the credits of the total at the index `closed`, or else of the running one. Returns how many.
    pub(super) fn give_back(&mut self, closed: Option<usize>, units: u64, charged_at: Stamp, t: Stamp) -> u64 {
        let (left, spent) = self.sums();
        let account = match closed {
            Some(at) => &mut self.closed[at].account,
            None => &mut self.running,
        };
        let mut order = vec![(Destination::Debt, None)];
        for (at, lot) in self.lots.iter().enumerate().rev() {
            if let Some(draw) = lot.draw_of(account.number) {
                order.push((lot.destination(&lot.draws[draw], charged_at, t), Some((at, draw))));
            }
        }
        order.sort_by_key(|(destination, _)| *destination);
        let mut rest = units;
        for (_, place) in order {
            let Some((at, draw)) = place else {
                offset(&mut account.owed, &mut rest);
                continue;
            };
            let lot = &mut self.lots[at];
            let returned = offset(&mut lot.draws[draw].units, &mut rest);
            lot.left += returned;
            if crate::planted!(ReturnToEndedLotVanishes) && !lot.is_live(t) {
                lot.left -= returned;
            }
            retain(&mut lot.draws, |draw| draw.units > 0);
            if lot.available(t) > 0 {
                lot.idle_from = lot.expires;
            }
        }
        self.pay_debts(t);
        if crate::planted!(ReturnToEndedLotVanishes) {
            // A checker must find this fault, not the assertion.
            return units - rest;
        }
        let moved = i128::from(units - rest);
        debug_assert_eq!(self.sums(), (left + moved, spent - moved), "units must only move");
        units - rest
    }

    /// Ends the running total, which has `charges` in a window that lasts until `end`.
    pub(super) fn close(&mut self, charges: Charges, end: Stamp, was_reset: bool) {
        if self.spent() > 0 {
            if crate::planted!(PeriodEndForgivesDebt) {
                self.running.owed = 0;
            }
            let before = self.sums();
            push(&mut self.closed, ClosedTotal { account: self.running, charges, end, was_reset });
            self.running = Account { number: self.running.number.wrapping_add(1), owed: 0 };
            debug_assert_eq!(self.sums(), before, "a closed total must keep its credits");
        }
    }

    /// Drops the totals that are final at `t`, and the IDs that have been kept long enough.
    pub(super) fn tidy(&mut self, ended: &[EndedWindow], final_after: Micros, t: Stamp) {
        let (left, _) = self.sums();
        let mut count = self.closed.len();
        retain(&mut self.closed, |closed| {
            let stays = match closed.was_reset {
                true => t < closed.end.saturating_add(final_after) && count <= caps::CLOSING_WINDOWS,
                false => ended.iter().any(|window| closed.belongs_to(window)),
            };
            if !stays {
                count -= 1;
                self.final_debt = self.final_debt.saturating_add(closed.account.owed);
                for lot in &mut self.lots {
                    retain(&mut lot.draws, |draw| draw.account != closed.account.number);
                }
            }
            stays
        });
        debug_assert!(self.sums().0 == left || self.final_debt == u64::MAX, "a final total must leave its debt");
        self.lots.retain(|lot| t < lot.forget_at());
        self.lots.shrink_to_fit();
    }

    /// Returns the time from which [`tidy`](Self::tidy) has something to drop, apart from closing totals.
    pub(super) fn due(&self, final_after: Micros) -> Stamp {
        let resets = self.closed.iter().filter(|it| it.was_reset).map(|it| it.end.saturating_add(final_after));
        self.lots.iter().map(Lot::forget_at).chain(resets).min().unwrap_or(NEVER)
    }

    /// Returns whether a decoded wallet keeps the invariants at `t`, and the bounds that rule out an overflow.
    pub(super) fn is_possible(&self, t: Stamp) -> bool {
        let is_known = |draw: &Draw| draw.units > 0 && self.accounts().any(|account| account.number == draw.account);
        let adds_up = |lot: &Lot| {
            let units = lot.draws.iter().map(|draw| draw.units).fold(lot.left, u64::saturating_add);
            units <= lot.units && lot.units <= caps::UNITS && lot.draws.iter().all(is_known)
        };
        self.lots.iter().all(adds_up)
            && self.lots.is_sorted_by_key(|lot| lot.expires)
            && (self.debt() == 0 || self.available(t) == 0)
    }

    pub(super) fn bytes(&self) -> u64 {
        let lots = self.lots.iter().map(|lot| LOT_BYTES + lot.id.len() as u64 + DRAW_BYTES * lot.draws.len() as u64);
        WALLET_BYTES + lots.sum::<u64>() + CLOSED_BYTES * self.closed.len() as u64
    }

    pub(super) fn hash(&self, mut hash: Hash) -> Hash {
        for Lot { id, units, left, expires, voided_at, idle_from, draws } in &self.lots {
            hash = hash.bytes(id.as_bytes()).word(*units).word(*left);
            hash = hash.word(expires.0 as u64).word(voided_at.0 as u64).word(idle_from.0 as u64);
            for Draw { account, units, last_at } in draws {
                hash = hash.word(*account).word(*units).word(last_at.0 as u64);
            }
        }
        for closed in &self.closed {
            hash = closed.charges.hash(hash).word(closed.end.0 as u64).word(closed.was_reset.into());
        }
        self.accounts().fold(hash, |hash, it| hash.word(it.number).word(it.owed)).word(self.final_debt)
    }
}
