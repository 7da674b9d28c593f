//! The model of one key's credits. It moves one unit at a time, and forgets no lot and no total.
//!
//! It does not cover the maximum numbers of lots and IDs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_core::{CreditLot, ShardVersion, Stamp};

use crate::numbers::Time;

const ID_TTL: Time = 40 * 86_400_000_000;

#[derive(Clone, Debug)]
struct Lot {
    id: String,
    /// 0 if the ID was voided first.
    units: u64,
    /// The units that no total and no partial void has. They are lost if the lot has ended.
    left: u64,
    added_at: Option<Time>,
    /// The largest partial void, and its time.
    partial_void: Option<(u64, Time)>,
    /// The units that it has taken.
    collected: u64,
    expires: Option<Time>,
    voided_at: Option<Time>,
    /// The last time at which the lot was added, was voided, or was live with units.
    active_at: Time,
}

impl Lot {
    fn unknown(id: &str, now: Time) -> Lot {
        let (added_at, partial_void, expires, voided_at) = Default::default();
        Lot {
            id: id.into(),
            units: 0,
            left: 0,
            added_at,
            partial_void,
            collected: 0,
            expires,
            voided_at,
            active_at: now,
        }
    }

    /// Returns the time of the partial void, while that lacks units.
    fn collects_since(&self) -> Option<Time> {
        self.partial_void.filter(|(units, _)| self.collected < self.units.min(*units)).map(|(_, at)| at)
    }

    fn collect(&mut self) {
        while self.left > 0 && self.collects_since().is_some() {
            self.left -= 1;
            self.collected += 1;
        }
    }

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
    /// The moment at which the total last took from each lot.
    last_took: BTreeMap<usize, Moment>,
    /// The step at which it last took from its allowance.
    last_allowance: u64,
}

/// A time, and the number of a command among those of the key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    time: Time,
    step: u64,
    /// Whether the shard was below version 7, so that it has stored only the time.
    is_version_6: bool,
}

/// The reference model of a key's lots and debts. A [`Meter`](crate::Meter) drives it.
#[derive(Clone, Debug, Default)]
pub struct Wallet {
    now: Time,
    step: u64,
    /// Whether the shard is below version 7.
    is_version_6: bool,
    /// In the order of arrival.
    lots: Vec<Lot>,
    /// By the number of the total, so the oldest is first.
    accounts: BTreeMap<u64, Account>,
    /// The time until which the ID of each erased lot is remembered.
    erased: BTreeMap<String, Time>,
}

impl Wallet {
    pub(crate) fn set_version(&mut self, version: ShardVersion) {
        self.is_version_6 = !version.rules().partial_voids;
    }

    /// Starts a command.
    pub(crate) fn next_moment(&mut self) -> Moment {
        self.step += 1;
        self.moment()
    }

    fn moment(&self) -> Moment {
        Moment { time: self.now, step: self.step, is_version_6: self.is_version_6 }
    }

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
            listed.lost += lot.collected;
            listed.added_at = lot.added_at.map(|at| Stamp(at as i64));
            listed.void_units = lot.partial_void.map(|(units, _)| units);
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
        let dropped = self.lots.iter().filter(|lot| !lot.is_kept(self.now)).map(|lot| lot.left + lot.collected);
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
        Wallet { now: self.now, erased, is_version_6: self.is_version_6, ..Wallet::default() }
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
        let mut lot = Lot { units, left: units, expires, ..Lot::unknown(id, self.now) };
        lot.added_at = (!self.is_version_6).then_some(self.now);
        if let Some(known) = self.find(id).map(|known| &mut self.lots[known]) {
            if known.units > 0 || known.voided_at.is_some() {
                return [0, units].contains(&known.units).then_some(false);
            }
            // The lot arrives now, and takes the place of its partial void.
            lot.partial_void = known.partial_void;
            known.active_at = self.now - ID_TTL;
        }
        lot.collect();
        self.lots.push(lot);
        self.next_moment();
        self.pay_debts();
        Some(true)
    }

    /// Voids a lot, or `units` of it in all. Returns whether that changed anything.
    pub(crate) fn void(&mut self, id: &str, units: Option<u64>) -> bool {
        let now = self.now;
        if self.is_erased(id) {
            return false;
        }
        if self.find(id).is_none() {
            self.lots.push(Lot::unknown(id, now));
        }
        let known = self.find(id).expect("the ID is kept");
        let lot = &mut self.lots[known];
        let was_live = lot.is_live(now);
        match units {
            None if was_live => lot.voided_at = Some(now),
            Some(units) if lot.partial_void.is_none_or(|(earlier, _)| earlier < units) => {
                lot.partial_void = Some((units, now));
                lot.collect();
            }
            _ => return false,
        }
        if was_live {
            lot.active_at = now;
        }
        true
    }

    /// Returns the `from_credits` of a total.
    pub(crate) fn spent(&self, total: u64) -> u64 {
        self.accounts.get(&total).map_or(0, |account| account.units.len() as u64)
    }

    /// Returns the part of that which no lot has paid.
    pub(crate) fn owed(&self, total: u64) -> u64 {
        self.accounts.get(&total).map_or(0, |account| account.units.iter().filter(|lot| lot.is_none()).count() as u64)
    }

    /// Makes a total take `allowance` from its allowance and `units` from the lots, and owe what they lack.
    pub(crate) fn take(&mut self, total: u64, allowance: u64, units: u64) -> Moment {
        let moment = self.next_moment();
        let account = self.accounts.entry(total).or_default();
        account.units.extend((0..units).map(|_| None));
        if allowance > 0 && !self.is_version_6 {
            account.last_allowance = moment.step;
        }
        self.pay_debts();
        moment
    }

    fn pay_debts(&mut self) {
        let moment = self.moment();
        let order = self.spending_order();
        for Account { units, last_took, .. } in self.accounts.values_mut() {
            for unit in units.iter_mut().filter(|lot| lot.is_none()) {
                *unit = order.iter().copied().find(|i| self.lots[*i].left > 0 && self.lots[*i].is_live(self.now));
                let Some(lot) = *unit else { return };
                self.lots[lot].left -= 1;
                self.lots[lot].active_at = self.now;
                last_took.insert(lot, moment);
            }
        }
    }

    /// Gives `units` back to a total that has `allowance` from its allowance, for the charge that was made at `charged`.
    pub(crate) fn give_back(&mut self, total: u64, units: u64, charged: Moment, mut allowance: u64) {
        const ALLOWANCE: u8 = 7;
        self.next_moment();
        let order = self.spending_order();
        let Account { units: taken, last_took, last_allowance } = self.accounts.entry(total).or_default();
        for _ in 0..units {
            let place = |unit: Option<usize>| {
                let Some(i) = unit else { return (2, Reverse((0, None))) };
                let (lot, took) = (&self.lots[i], last_took[&i]);
                let voided_at = lot.voided_at.max(lot.collects_since());
                let is_earlier = if took.is_version_6 { took.time < charged.time } else { took.step < charged.step };
                let follows_allowance = is_earlier && took.step < *last_allowance;
                let group = match voided_at {
                    Some(voided_at) if took.time >= charged.time && voided_at > charged.time => 1,
                    None if lot.is_live(self.now) && took.time >= charged.time => 3,
                    None if lot.is_live(self.now) => 4,
                    Some(_) if follows_allowance => 8,
                    None if follows_allowance => 9,
                    Some(_) => 5,
                    None => 6,
                };
                (group, Reverse((voided_at.map_or(0, |_| took.time), order.iter().position(|other| *other == i))))
            };
            let Some(first) = (0..taken.len()).min_by_key(|at| place(taken[*at])) else { break };
            if allowance > 0 && place(taken[first]).0 > ALLOWANCE {
                allowance -= 1;
            } else if let Some(lot) = taken.remove(first) {
                self.lots[lot].left += 1;
                self.lots[lot].collect();
            }
        }
        self.pay_debts();
    }
}
