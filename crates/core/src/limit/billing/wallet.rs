//! A key's credits: its [lots](super::lots), what each of its totals has taken from them, and what those totals owe.
//!
//! Invariants:
//! - A key that has a debt has no live lot with units. So if a total owes anything, all later ones owe all their credits.
//! - Each draw has units, and belongs to the running total or to one in `closed`.

use std::cmp::Reverse;

use super::lots::{Draw, Format, Lot, Lots, Moment, NEVER, PartialVoid};
use super::record::{Charges, EndedWindow};
use crate::digest::Hash;
use crate::ids::Position;
use crate::units::{Micros, Stamp};
use crate::{caps, reasons};

const _: () = assert!(size_of::<Wallet>() as u64 <= Format::Version7.sizes().wallet);
const _: () = assert!(size_of::<ClosedTotal>() as u64 <= Format::Version7.sizes().closed);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wallet {
    pub(crate) lots: Lots,
    pub(crate) running: Account,
    /// The sum of the running total's draws.
    drawn: u64,
    /// Oldest first.
    pub(crate) closed: Box<[ClosedTotal]>,
    /// The debts of all final totals.
    pub(crate) final_debt: u64,
}

/// A total that is not final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) number: u64,
    pub(crate) owed: u64,
    /// The position at which it last took from its allowance while it had credits.
    pub(crate) last_allowance: Position,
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

/// Units that return to a total.
#[derive(Clone, Copy)]
pub(in crate::limit) struct Return {
    pub(in crate::limit) units: u64,
    pub(in crate::limit) charged: Moment,
    /// The units that the total has from its allowance.
    pub(in crate::limit) allowance: u64,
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
    Ended(End),
    Allowance,
    /// An ended lot that the total used up before a raised limit gave it more allowance.
    Superseded(End),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Voided(Reverse<Stamp>),
    Expired,
}

impl Account {
    /// Returns the place of `lot`, which counts as voided at `voided_at`, for a charge that was made at `charged`.
    fn destination(&self, lot: &Lot, voided_at: Stamp, last: Moment, charged: Moment, t: Stamp) -> Destination {
        let may_be_source = last.time >= charged.time;
        let end = match voided_at {
            NEVER if t >= lot.expires => End::Expired,
            NEVER if may_be_source => return Destination::LiveSource,
            NEVER => return Destination::Live,
            _ if may_be_source && voided_at > charged.time => return Destination::VoidedSource(Reverse(last.time)),
            _ => End::Voided(Reverse(last.time)),
        };
        // A draw of version 6 has only its time.
        let is_earlier =
            if last.position == Position::default() { !may_be_source } else { last.position < charged.position };
        if is_earlier && last.position < self.last_allowance {
            Destination::Superseded(end)
        } else {
            Destination::Ended(end)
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

/// Pays `owed` from `lots`, as far as they have units, and returns how many. A final total has no `account`.
fn pay(lots: &mut Lots, owed: &mut u64, account: Option<u64>, now: Moment) -> u64 {
    let before = *owed;
    let mut live_at = now.time;
    if crate::planted!(ExpiredLotPays) {
        lots.edit_all(|_| {});
        live_at = Stamp(0);
    }
    while *owed > 0
        && let Some(at) = lots.next_available(live_at)
    {
        lots.edit(at, now.time, |lot| {
            let units = offset(&mut lot.left, owed);
            if lot.left == 0 {
                lot.idle_from = now.time;
            }
            let Some(account) = account else { return };
            if let Some(at) = lot.draw_of(account) {
                lot.draws[at].units += units;
                lot.draws[at].last = now;
            } else {
                push(&mut lot.draws, Draw { account, units, last: now });
            }
        });
    }
    before - *owed
}

/// Moves up to `most` units from the draw of `account` back to `lot`, and returns how many.
fn undo_draw(lot: &mut Lot, account: u64, most: u64, t: Stamp) -> u64 {
    let Some(draw) = lot.draw_of(account) else { return 0 };
    let returned = most.min(lot.draws[draw].units);
    lot.draws[draw].units -= returned;
    retain(&mut lot.draws, |draw| draw.units > 0);
    lot.left += returned;
    if crate::planted!(ReturnToEndedLotVanishes) && !lot.is_live(t) {
        lot.left -= returned;
    }
    if lot.available(t) > lot.uncollected() {
        lot.idle_from = lot.expires;
    }
    lot.collect();
    returned
}

impl Wallet {
    pub(crate) fn new(lots: Lots, running: Account, closed: Box<[ClosedTotal]>, final_debt: u64) -> Wallet {
        let draws = lots.iter().flat_map(|lot| &lot.draws).filter(|draw| draw.account == running.number);
        let drawn = draws.map(|draw| draw.units).fold(0, u64::saturating_add);
        Wallet { lots, running, drawn, closed, final_debt }
    }

    /// Returns the most bytes that a new ID adds to a key's record.
    pub(crate) fn growth(id: &str, format: Format) -> u64 {
        let sizes = format.sizes();
        sizes.wallet + sizes.lot + sizes.draw + id.len() as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lots.is_empty() && self.closed.is_empty() && self.debt() == 0
    }

    pub(crate) fn lot(&self, id: &str) -> Option<&Lot> {
        self.lots.find(id).map(|at| &self.lots[at])
    }

    /// Returns `moment` as this wallet's format stores it.
    fn stored(&self, moment: Moment) -> Moment {
        match self.lots.format() {
            Format::Version6 => Moment { position: Position::default(), ..moment },
            Format::Version7 => moment,
        }
    }

    pub(crate) fn debt(&self) -> u64 {
        self.accounts().map(|account| account.owed).fold(self.final_debt, u64::saturating_add)
    }

    /// Returns the units that can be spent at `t`.
    pub(crate) fn available(&self, t: Stamp) -> u64 {
        self.lots.available(t)
    }

    pub(crate) fn balance(&self, t: Stamp) -> i64 {
        (self.available(t) as i64).saturating_sub_unsigned(self.debt())
    }

    /// Returns what the running total has taken from lots, and what it owes.
    pub(crate) fn spent(&self) -> u64 {
        self.drawn.saturating_add(self.running.owed)
    }

    /// Returns the same as [`spent`](Self::spent), for a closed total.
    pub(crate) fn spent_by(&self, account: &Account) -> u64 {
        let draws = self.lots.iter().flat_map(|lot| &lot.draws).filter(|draw| draw.account == account.number);
        draws.map(|draw| draw.units).fold(account.owed, u64::saturating_add)
    }

    fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.closed.iter().map(|closed| &closed.account).chain([&self.running])
    }

    /// Returns the units left in all lots or collected from them, less all debts, and the credits of the totals that are not final. Only assertions
    /// need them, so other builds get zeros.
    fn sums(&self) -> (i128, i128) {
        if !cfg!(debug_assertions) {
            return (0, 0);
        }
        let owed: i128 = self.accounts().map(|account| i128::from(account.owed)).sum();
        let left: i128 = self.lots.iter().map(|lot| i128::from(lot.left + lot.collected())).sum();
        let drawn: i128 = self.lots.iter().flat_map(|lot| &lot.draws).map(|draw| i128::from(draw.units)).sum();
        (left - owed - i128::from(self.final_debt), drawn + owed)
    }

    /// Returns the reason why a shard that writes `format` cannot add a lot or an ID, if there is one.
    pub(crate) fn refusal(&self, adds_id: bool, adds_units: bool, format: Format, t: Stamp) -> Option<&'static str> {
        if adds_id && self.lots.len() >= caps::LOT_IDS {
            return Some(reasons::TOO_MANY_LOT_IDS);
        }
        let with_units = self.lots.iter().filter(|lot| lot.available(t) > 0).count();
        let (most, reason) = match format {
            Format::Version6 => (caps::LIVE_LOTS_AT_VERSION_6, reasons::TOO_MANY_LOTS_AT_VERSION_6),
            Format::Version7 => (caps::LIVE_LOTS, reasons::TOO_MANY_LOTS),
        };
        (adds_units && with_units >= most).then_some(reason)
    }

    /// Adds a lot with an ID that is new or [awaited](Lot::is_awaited).
    pub(crate) fn add(&mut self, id: &str, units: u64, expires: Stamp, now: Moment) {
        let (left, spent) = self.sums();
        let mut lot = Lot::new(id, units, expires, now.time);
        if self.lots.format() == Format::Version7 {
            lot.added_at = now.time;
        }
        if let Some(at) = self.lots.find(id) {
            debug_assert!(self.lots[at].is_awaited(), "an ID has one lot");
            self.lots.edit_all(|lots| lot.partial_void = lots.remove(at).partial_void);
            lot.collect();
            if lot.left == 0 {
                lot.idle_from = now.time;
            }
        }
        self.insert(lot);
        self.pay_debts(now);
        debug_assert_eq!(self.sums(), (left + i128::from(units), spent), "a lot must add exactly its units");
    }

    fn insert(&mut self, lot: Lot) -> usize {
        let at = self.lots.partition_point(|earlier| earlier.expires <= lot.expires);
        self.lots.edit_all(|lots| {
            lots.reserve_exact(1);
            lots.insert(at, lot);
        });
        at
    }

    fn find_or_insert(&mut self, id: &str, t: Stamp) -> usize {
        self.lots.find(id).unwrap_or_else(|| self.insert(Lot::new(id, 0, NEVER, t)))
    }

    /// Ends the lot with `id`, or prevents it. Returns whether that is a change.
    pub(crate) fn void(&mut self, id: &str, t: Stamp) -> bool {
        if crate::planted!(EarlyVoidForgotten) && self.lot(id).is_none() {
            return true;
        }
        let at = self.find_or_insert(id, t);
        let is_live = self.lots[at].is_live(t);
        if is_live {
            self.lots.edit(at, t, |lot| (lot.voided_at, lot.idle_from) = (t, t));
        }
        is_live
    }

    /// Takes back `units` of the lot with `id` in all, now or as they return to it. Returns whether that is more than before.
    pub(crate) fn void_part(&mut self, id: &str, units: u64, t: Stamp) -> bool {
        debug_assert_eq!(self.lots.format(), Format::Version7);
        let before = self.sums();
        let at = self.find_or_insert(id, t);
        let earlier = self.lots[at].partial_void.as_ref().map_or(0, |void| void.units);
        if units <= earlier {
            return false;
        }
        self.lots.edit(at, t, |lot| {
            lot.partial_void = Some(Box::new(PartialVoid { units, collected: lot.collected(), at: t }));
            lot.collect();
            if lot.is_live(t) && lot.left == 0 {
                lot.idle_from = t;
            }
        });
        debug_assert_eq!(self.sums(), before, "units must only move");
        true
    }

    /// Voids all lots, and cancels all debts.
    pub(in crate::limit) fn discard(&mut self, ended: &mut [EndedWindow], t: Stamp) {
        self.lots.edit_all(|lots| {
            for lot in lots.iter_mut().filter(|lot| lot.is_live(t)) {
                (lot.voided_at, lot.idle_from) = (t, t);
            }
        });
        for closed in &mut self.closed {
            let mut owed = std::mem::take(&mut closed.account.owed);
            if let Some(window) = ended.iter_mut().find(|window| closed.belongs_to(window)) {
                offset(&mut window.from_credits, &mut owed);
            }
        }
        (self.running.owed, self.final_debt) = (0, 0);
    }

    /// Takes `units` for the running total, which owes what the lots lack.
    pub(in crate::limit) fn spend(&mut self, units: u64, now: Moment) {
        let (left, spent) = self.sums();
        let units = units.min(u64::MAX - self.running.owed);
        self.running.owed += units;
        self.pay_debts(now);
        debug_assert_eq!(self.sums(), (left - i128::from(units), spent + i128::from(units)), "units must only move");
    }

    /// Records that the running total has taken from its allowance.
    pub(in crate::limit) fn note_allowance(&mut self, now: Moment) {
        if self.spent() > 0 {
            self.running.last_allowance = self.stored(now).position;
        }
    }

    fn pay_debts(&mut self, now: Moment) {
        let now = self.stored(now);
        pay(&mut self.lots, &mut self.final_debt, None, now);
        for ClosedTotal { account, .. } in &mut self.closed {
            pay(&mut self.lots, &mut account.owed, Some(account.number), now);
        }
        self.drawn += pay(&mut self.lots, &mut self.running.owed, Some(self.running.number), now);
        debug_assert!(self.debt() == 0 || self.available(now.time) == 0, "a debt is unpaid");
    }

    /// Returns what each of the `ended` totals still owes. Final totals share one debt, which is that of the latest.
    pub(crate) fn owed_by(&self, ended: &[EndedWindow]) -> Vec<u64> {
        let mut final_debt = self.final_debt;
        let mut owed = vec![0; ended.len()];
        for (owed, window) in owed.iter_mut().zip(ended).rev() {
            if window.closing.is_some() {
                *owed = self.closed.iter().find(|closed| closed.belongs_to(window)).map_or(0, |it| it.account.owed);
            } else {
                *owed = window.from_credits.min(final_debt);
                final_debt -= *owed;
            }
        }
        owed
    }

    /// Returns the index of the closed total that has the charge with `receipt`.
    pub(in crate::limit) fn closed_with(&self, receipt: Position) -> Option<usize> {
        self.closed.iter().position(|closed| closed.charges.contains(receipt))
    }

    /// Undoes credits of the total at the index `closed`, or else of the running one. Returns how many.
    pub(in crate::limit) fn give_back(&mut self, closed: Option<usize>, returned: Return, now: Moment) -> u64 {
        let (left, spent) = self.sums();
        let Return { units, charged, allowance } = returned;
        let account = match closed {
            Some(at) => &mut self.closed[at].account,
            None => &mut self.running,
        };
        // Each place comes with its lot, and the most that it takes.
        let mut order = vec![(Destination::Debt, None, account.owed), (Destination::Allowance, None, allowance)];
        for (at, lot) in self.lots.iter().enumerate().rev() {
            let Some(draw) = lot.draw_of(account.number).map(|draw| lot.draws[draw]) else { continue };
            let mut destination = account.destination(lot, lot.voided_at, draw.last, charged, now.time);
            if let Some(void) = &lot.partial_void
                && lot.uncollected() > 0
            {
                let voided_at = if lot.voided_at == NEVER { void.at } else { void.at.max(lot.voided_at) };
                let as_voided = account.destination(lot, voided_at, draw.last, charged, now.time);
                order.push((as_voided, Some(at), lot.uncollected()));
                destination = destination.max(as_voided);
            }
            order.push((destination, Some(at), draw.units));
        }
        order.sort_by_key(|(destination, ..)| *destination);
        let (mut rest, mut undone) = (units, 0);
        for (destination, lot, most) in order {
            let mut taken = most.min(rest);
            if let Some(at) = lot {
                taken = self.lots.edit(at, now.time, |lot| undo_draw(lot, account.number, taken, now.time));
                self.drawn -= if closed.is_none() { taken } else { 0 };
            } else if destination == Destination::Debt {
                account.owed -= taken;
            }
            undone += if destination == Destination::Allowance { 0 } else { taken };
            rest -= taken;
            if rest == 0 {
                break;
            }
        }
        self.pay_debts(now);
        if crate::planted!(ReturnToEndedLotVanishes) {
            // A checker must find this fault, not the assertion.
            return undone;
        }
        let moved = i128::from(undone);
        debug_assert_eq!(self.sums(), (left + moved, spent - moved), "units must only move");
        undone
    }

    /// Ends the running total, which has `charges` in a window that lasts until `end`.
    pub(in crate::limit) fn close(&mut self, charges: Charges, end: Stamp, was_reset: bool) {
        if self.spent() > 0 {
            if crate::planted!(PeriodEndForgivesDebt) {
                self.running.owed = 0;
            }
            let before = self.sums();
            push(&mut self.closed, ClosedTotal { account: self.running, charges, end, was_reset });
            self.running = Account { number: self.running.number.wrapping_add(1), ..Account::default() };
            self.drawn = 0;
            debug_assert_eq!(self.sums(), before, "a closed total must keep its credits");
        }
    }

    /// Drops the totals that are final at `t`, and the IDs that have been kept long enough.
    pub(in crate::limit) fn tidy(&mut self, ended: &[EndedWindow], final_after: Micros, t: Stamp) {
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
                self.lots.edit_all(|lots| {
                    for lot in lots {
                        retain(&mut lot.draws, |draw| draw.account != closed.account.number);
                    }
                });
            }
            stays
        });
        debug_assert!(self.sums().0 == left || self.final_debt == u64::MAX, "a final total must leave its debt");
        self.lots.tidy(t);
    }

    /// Returns the time from which [`tidy`](Self::tidy) has something to drop, apart from closing totals.
    pub(in crate::limit) fn due(&self, final_after: Micros) -> Stamp {
        let resets = self.closed.iter().filter(|it| it.was_reset).map(|it| it.end.saturating_add(final_after));
        resets.fold(self.lots.forget_at(), Stamp::min)
    }

    /// Returns whether a decoded wallet keeps the invariants at `t`, and the bounds that rule out an overflow.
    pub(in crate::limit) fn is_possible(&self, t: Stamp) -> bool {
        let is_known = |draw: &Draw| draw.units > 0 && self.accounts().any(|account| account.number == draw.account);
        self.lots.iter().all(|lot| lot.adds_up() && lot.draws.iter().all(is_known))
            && self.lots.is_sorted_by_key(|lot| lot.expires)
            && (self.debt() == 0 || self.available(t) == 0)
    }

    pub(in crate::limit) fn bytes(&self) -> u64 {
        let sizes = self.lots.format().sizes();
        sizes.wallet + self.lots.bytes() + sizes.closed * self.closed.len() as u64
    }

    pub(in crate::limit) fn hash(&self, hash: Hash) -> Hash {
        let mut hash = self.lots.hash(hash);
        for closed in &self.closed {
            hash = closed.charges.hash(hash).word(closed.end.0 as u64).word(closed.was_reset.into());
        }
        for Account { number, owed, last_allowance } in self.accounts() {
            hash = hash.word(*number).word(*owed);
            if self.lots.format() == Format::Version7 {
                hash = hash.word(last_allowance.index.0).word(last_allowance.place.into());
            }
        }
        hash.word(self.final_debt)
    }
}
