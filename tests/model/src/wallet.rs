//! The model of one key's credits. It moves one unit at a time, and forgets no lot and no total.
//!
//! It does not cover the maximum numbers of lots and IDs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_core::{CreditLot, Stamp};

use crate::numbers::Time;

const ID_TTL: Time = 40 * 86_400_000_000;

#[derive(Clone, Debug)]
struct Lot {
    id: String,
    /// 0 if the ID was voided first.
    units: u64,
    /// The units that no total has. They are lost if the lot has ended.
    left: u64,
    expires: Option<Time>,
    voided_at: Option<Time>,
    /// The last time at which the lot was added, was voided, or was live with units.
    active_at: Time,
}

impl Lot {
    fn is_live(&self, t: Time) -> bool {
        self.voided_at.is_none() && self.expires.is_none_or(|expires| t < expires)
    }

    fn is_kept(&self, t: Time) -> bool {
        t < self.active_at + ID_TTL
    }
}

/// The credits of one total.
#[derive(Clone, Debug, Default)]
struct Account {
    /// The lot of each unit, or `None` if it is owed.
    units: Vec<Option<usize>>,
    /// The time at which the total last took from each lot.
    last_took: BTreeMap<usize, Time>,
}

/// The reference model of a key's lots and debts. A [`Meter`](crate::Meter) drives it.
#[derive(Clone, Debug, Default)]
pub struct Wallet {
    now: Time,
    /// In the order of arrival.
    lots: Vec<Lot>,
    /// By the number of the total, so the oldest is first.
    accounts: BTreeMap<u64, Account>,
    /// The time until which the ID of each erased lot is remembered.
    erased: BTreeMap<String, Time>,
}

impl Wallet {
    pub(crate) fn pass(&mut self, t: Time) {
        for lot in self.lots.iter_mut().filter(|lot| lot.left > 0 && lot.is_live(self.now)) {
            lot.active_at = t.min(lot.expires.unwrap_or(t));
        }
        self.now = t;
    }

    /// Returns the balance at `t`, if only time passes until then.
    pub fn balance(&self, t: Time) -> i64 {
        let left: u64 = self.lots.iter().filter(|lot| lot.is_live(t)).map(|lot| lot.left).sum();
        let debt = self.accounts.values().flat_map(|account| &account.units).filter(|lot| lot.is_none()).count();
        left as i64 - debt as i64
    }

    /// Returns the lots whose IDs are kept, in spending order.
    pub fn lots(&self) -> Vec<CreditLot> {
        let listed = |lot: &Lot| {
            let mut listed = CreditLot::default();
            (listed.id, listed.units) = (lot.id.clone(), lot.units);
            (listed.left, listed.lost) = if lot.is_live(self.now) { (lot.left, 0) } else { (0, lot.left) };
            listed.expires = lot.expires.map(|at| Stamp(at as i64));
            listed.voided_at = lot.voided_at.map(|at| Stamp(at as i64));
            listed
        };
        self.spending_order()
            .into_iter()
            .map(|i| &self.lots[i])
            .filter(|lot| lot.is_kept(self.now))
            .map(listed)
            .collect()
    }

    /// Returns the times at which lots expire and IDs are dropped.
    pub fn boundaries(&self) -> Vec<Time> {
        self.lots.iter().flat_map(|lot| [lot.expires, Some(lot.active_at + ID_TTL)]).flatten().collect()
    }

    /// Returns the units that any total has taken or owes, and those lost in lots whose IDs are no longer kept.
    pub(crate) fn spent_or_dropped(&self) -> u64 {
        let dropped = self.lots.iter().filter(|lot| !lot.is_kept(self.now)).map(|lot| lot.left);
        self.accounts.keys().map(|total| self.spent(*total)).chain(dropped).sum()
    }

    fn spending_order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.lots.len()).collect();
        order.sort_by_key(|i| self.lots[*i].expires.unwrap_or(Time::MAX));
        order
    }

    fn find(&self, id: &str) -> Option<usize> {
        self.lots.iter().position(|lot| lot.id == id && lot.is_kept(self.now))
    }

    /// Returns the wallet after an erasure.
    pub(crate) fn erased(&self) -> Wallet {
        let mut erased = self.erased.clone();
        erased.extend(self.lots().into_iter().map(|lot| (lot.id, self.now + ID_TTL)));
        Wallet { now: self.now, erased, ..Wallet::default() }
    }

    fn is_erased(&self, id: &str) -> bool {
        self.erased.get(id).is_some_and(|until| self.now < *until)
    }

    /// Adds a lot. Returns whether that changed anything, or `None` if it is invalid.
    pub(crate) fn add(&mut self, id: &str, units: u64, expires: Option<Time>) -> Option<bool> {
        if units == 0 {
            return None;
        }
        if self.is_erased(id) {
            return Some(false);
        }
        if let Some(known) = self.find(id) {
            return [0, units].contains(&self.lots[known].units).then_some(false);
        }
        self.lots.push(Lot { id: id.into(), units, left: units, expires, voided_at: None, active_at: self.now });
        self.pay_debts();
        Some(true)
    }

    /// Voids a lot. Returns whether that changed anything.
    pub(crate) fn void(&mut self, id: &str) -> bool {
        let now = self.now;
        match self.find(id) {
            Some(known) if !self.lots[known].is_live(now) => return false,
            Some(known) => {
                self.lots[known].voided_at = Some(now);
                self.lots[known].active_at = now;
            }
            None if self.is_erased(id) => return false,
            None => {
                self.lots.push(Lot {
                    id: id.into(),
                    units: 0,
                    left: 0,
                    expires: None,
                    voided_at: Some(now),
                    active_at: now,
                });
            }
        }
        true
    }

    /// Returns the `from_credits` of a total.
    pub(crate) fn spent(&self, total: u64) -> u64 {
        self.accounts.get(&total).map_or(0, |account| account.units.len() as u64)
    }

    /// Makes a total take `units` from the lots, and owe what they lack.
    pub(crate) fn take(&mut self, total: u64, units: u64) {
        self.accounts.entry(total).or_default().units.extend((0..units).map(|_| None));
        self.pay_debts();
    }

    fn pay_debts(&mut self) {
        let order = self.spending_order();
        for Account { units, last_took } in self.accounts.values_mut() {
            for unit in units.iter_mut().filter(|lot| lot.is_none()) {
                *unit = order.iter().copied().find(|i| self.lots[*i].left > 0 && self.lots[*i].is_live(self.now));
                let Some(lot) = *unit else { return };
                self.lots[lot].left -= 1;
                self.lots[lot].active_at = self.now;
                last_took.insert(lot, self.now);
            }
        }
    }

    /// Undoes at most `units` of a total's credits, for a charge that was made `at`.
    pub(crate) fn give_back(&mut self, total: u64, units: u64, at: Time) {
        let order = self.spending_order();
        let Account { units: taken, last_took } = self.accounts.entry(total).or_default();
        taken.sort_by_key(|unit| {
            let Some(i) = *unit else { return (2, Reverse((0, None))) };
            let (lot, took) = (&self.lots[i], last_took[&i]);
            let group = match lot.voided_at {
                Some(voided_at) if took >= at && voided_at > at => 1,
                None if lot.is_live(self.now) && took >= at => 3,
                None if lot.is_live(self.now) => 4,
                Some(_) => 5,
                None => 6,
            };
            (group, Reverse((lot.voided_at.map_or(0, |_| took), order.iter().position(|other| *other == i))))
        });
        let count = taken.len().min(units as usize);
        for lot in taken.drain(..count).flatten() {
            self.lots[lot].left += 1;
        }
        self.pay_debts();
    }
}
