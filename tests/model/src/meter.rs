//! The model of one key under a policy with `record_usage`, from shard version 5 on.
//!
//! Each total lists its charges, and a window ends at its very microsecond. The model does not cover the correction of a
//! charge whose total has been 0 since. Under `credits`, it covers neither blocks nor the loss of that option.

use std::collections::BTreeMap;

use quorate_core::{
    CreditChange, Credited, DenialReason, Expiry, Floor, Mode, Override, PolicyDef, ScheduledChange, ShardVersion,
};

use crate::charge::Charge;
use crate::key::Key;
use crate::numbers::Time;
use crate::wallet::{Moment, Wallet};

const FINAL_TOTALS: usize = 3;
const KEPT_TOTALS: usize = 400;
const HOUR: Time = 3_600_000_000;
const CLOSING_TOTALS: usize = 64;
const TOTAL_TTL: Time = 40 * 86_400_000_000;

/// The total of one window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Total {
    /// The end of the window.
    pub end: Time,
    /// The units.
    pub used: u128,
    /// The part of `used` that was taken from lots, or is owed.
    pub from_credits: u64,
    /// The key's limit, unless it is unlimited. After the end, its last under `plan`.
    pub limit: Option<u64>,
    /// The key's plan if that covers the units beyond credits, and otherwise the latest that did.
    pub plan: Option<String>,
    /// Whether the total can no longer change.
    pub is_final: bool,
}

/// The reference model of a key whose usage is recorded.
#[derive(Clone, Debug)]
pub struct Meter {
    now: Time,
    policy: PolicyDef,
    /// The key whose usage is the running total. It lacks an override that sets the total aside.
    billed: Key,
    /// The key with that override, which decides the checks meanwhile.
    interim: Option<Key>,
    /// The plan that the running total named at the last change of plan, and the units that it covers.
    cover: Option<(Option<String>, u64)>,
    /// The IDs of the charges in the running total.
    charges: Vec<u64>,
    /// The IDs of the charges that `interim` has counted.
    interim_charges: Vec<u64>,
    /// The ended totals with the IDs of their charges, oldest first.
    ended: Vec<(Total, Vec<u64>)>,
    /// The numbers of the ended totals, by their ends.
    numbers: BTreeMap<Time, u64>,
    /// The totals that were reset and would not be final yet: the ends of their windows, and the IDs of their charges.
    cleared: Vec<(Time, Vec<u64>)>,
    wallet: Wallet,
    /// The number of the running total.
    number: u64,
    /// The number of the total and the moment of each charge that could take credits, by the charge's ID.
    paid: BTreeMap<u64, (u64, Moment)>,
}

impl Total {
    /// Returns the units that have not come from credits.
    fn allowance(&self) -> u64 {
        self.used as u64 - self.from_credits
    }
}

impl Meter {
    /// Creates the model of a key that was never used.
    pub fn new(policy: &PolicyDef) -> Meter {
        let billed = Key::under(policy, ShardVersion::NEWEST);
        let (charges, interim_charges, ended, cleared, wallet, paid) = Default::default();
        Meter {
            now: 0,
            policy: policy.clone(),
            billed,
            interim: None,
            cover: None,
            charges,
            interim_charges,
            ended,
            cleared,
            wallet,
            number: 0,
            numbers: BTreeMap::new(),
            paid,
        }
    }

    /// Follows the rules of a shard at `version`, instead of the newest.
    pub fn set_version(&mut self, version: ShardVersion) {
        self.wallet.set_version(version);
        self.keys().for_each(|key| key.upgrade(version));
    }

    /// Returns what each of the [totals](Self::totals) still owes.
    pub fn owed(&self) -> Vec<u64> {
        let numbers = self.ended.iter().map(|(total, _)| self.numbers[&total.end]).chain([self.number]);
        numbers.map(|number| self.wallet.owed(number)).collect()
    }

    /// Returns the key that decides checks.
    pub fn key(&self) -> &Key {
        self.interim.as_ref().unwrap_or(&self.billed)
    }

    /// Returns whether an override has set the total aside.
    pub fn is_set_aside(&self) -> bool {
        self.interim.is_some()
    }

    /// Returns the totals that are kept, oldest first. The last is the running one.
    pub fn totals(&self) -> Vec<Total> {
        self.ended.iter().map(|(total, _)| total.clone()).chain([self.running()]).collect()
    }

    /// Returns the running total.
    pub fn running(&self) -> Total {
        let total = self.under_present_plan();
        Total { plan: self.earlier_cover().map_or(total.plan, |(plan, _)| plan), ..total }
    }

    /// Returns the units that the key's plan covers. An override can raise them, but not lower them.
    fn covered(&self) -> u64 {
        let limit = self.under_present_plan().limit.filter(|_| !self.billed.has_unlimited_plan());
        limit.map_or(u64::MAX, |limit| limit.max(self.billed.own_rule().units()))
    }

    /// Returns the earlier plan, if the present one's own limit does not cover the total and that one covers it or more.
    fn earlier_cover(&self) -> Option<(Option<String>, u64)> {
        let total = self.under_present_plan();
        let units = (total.used as u64).saturating_sub(total.from_credits);
        let is_covered =
            total.plan.is_some() && (self.billed.has_unlimited_plan() || units <= self.billed.own_rule().units());
        self.cover.clone().filter(|(_, limit)| !is_covered && (units <= *limit || self.covered() < *limit))
    }

    fn under_present_plan(&self) -> Total {
        let (end, used) = self.billed.window_total().expect("only fixed windows are recorded");
        let is_limited = self.billed.mode(Mode::Enforce) == Mode::Enforce;
        let limit = is_limited.then(|| self.billed.limit().try_into().expect("a limit fits"));
        Total {
            end,
            used,
            from_credits: self.wallet.spent(self.number),
            limit,
            plan: self.billed.assignment().map(|it| it.plan.to_string()),
            is_final: false,
        }
    }

    /// Returns whether the running total has `charge`.
    pub fn is_running(&self, charge: &Charge) -> bool {
        self.charges.contains(&charge.id)
    }

    /// Returns the key's credits.
    pub fn wallet(&self) -> &Wallet {
        &self.wallet
    }

    /// Returns the credits that no listing shows: those of totals that were dropped or reset, and those lost in dropped lots.
    pub fn unlisted_credits(&self) -> u64 {
        self.wallet.spent_or_dropped() - self.totals().iter().map(|total| total.from_credits).sum::<u64>()
    }

    /// Returns whether use beyond the allowance takes credits.
    pub fn takes_credits(&self) -> bool {
        self.policy.credits && self.key().mode(self.policy.mode) == Mode::Enforce
    }

    fn spendable(&self, t: Time) -> u64 {
        self.wallet.balance(t).try_into().unwrap_or(0)
    }

    fn free_allowance(&self) -> u64 {
        let used = self.key().used().expect("only fixed windows are recorded");
        (self.key().limit() - (used - u128::from(self.wallet.spent(self.number)))).try_into().unwrap_or(0)
    }

    /// Returns the `limit` of a decision, unless the key is unlimited.
    pub fn limit(&self) -> Option<u64> {
        Some(self.running().limit? + self.running().from_credits + self.spendable(self.now))
    }

    /// Returns the `remaining` of a decision for a key that is limited.
    pub fn remaining(&self) -> u64 {
        self.free_allowance() + self.spendable(self.now)
    }

    /// Returns the reason and the `retry_after` with which this limit denies a check, if it does.
    pub fn denial(&self, cost: u64, floor: Floor) -> Option<(DenialReason, Option<Time>)> {
        let Total { end, limit, .. } = self.running();
        let needed = self.key().with_floor(cost, floor);
        let wait = (needed <= limit? + self.spendable(end)).then_some(end - self.now);
        let reason = match wait {
            _ if self.takes_credits() => DenialReason::Credits,
            _ if cost <= self.remaining() => DenialReason::Floor,
            Some(_) => DenialReason::Limit,
            None => DenialReason::Cost,
        };
        (needed > self.remaining()).then_some((reason, wait))
    }

    /// Adds or voids a lot. Returns `None` if that is invalid.
    pub fn credit(&mut self, change: &CreditChange) -> Option<Credited> {
        let expires = match change.expiry {
            Expiry::At { instant, .. } => Some(Time::from(instant.0)),
            Expiry::PeriodEnd => Some(self.running().end),
            _ => None,
        };
        let mut credited = Credited::default();
        let before = self.wallet.balance(self.now);
        credited.changed = match change.units {
            Some(units) => self.wallet.add(&change.id, units, expires)?,
            None => self.wallet.void(&change.id, change.void_units),
        };
        credited.balance = self.wallet.balance(self.now);
        credited.units = credited.balance.abs_diff(before);
        Some(credited)
    }

    /// Takes the credits for `units` that are about to be used.
    fn take_credits(&mut self, units: u64) -> Option<Moment> {
        self.takes_credits().then(|| {
            let allowance = units.min(self.free_allowance());
            self.wallet.take(self.number, allowance, units - allowance)
        })
    }

    /// Undoes at most `units` of the credits of the total that has `charge`, and `allowance` besides. Returns how many.
    fn return_credits(&mut self, charge: &Charge, units: u64, allowance: u64) -> u64 {
        let Some(&(total, charged)) = self.paid.get(&charge.id) else { return 0 };
        let before = self.wallet.spent(total);
        self.wallet.give_back(total, units, charged, allowance);
        before - self.wallet.spent(total)
    }

    /// Raises the running total to its credits, if the return of use that took none has left it lower.
    fn cover_credits(&mut self) {
        let Total { used, from_credits, .. } = self.running();
        if used < u128::from(from_credits) {
            self.billed.adjust(from_credits as i64 - used as i64);
        }
        self.cover.take_if(|_| used == 0 && from_credits == 0);
    }

    /// Advances the key's time to `t`.
    pub fn pass(&mut self, t: Time) {
        if let Some(until) = self.key().override_end().filter(|until| *until <= t) {
            self.idle(until);
            self.interim = None;
        }
        self.idle(t);
    }

    fn idle(&mut self, t: Time) {
        let end = self.running().end;
        if end <= t {
            self.close(end);
        }
        self.now = t;
        self.keys().for_each(|key| key.pass(t));
        self.wallet.pass(t);
        let default = if self.policy.credits { HOUR } else { 0 };
        let final_after = self.policy.final_after.map_or(default, |span| span.0.into());
        let (kept, ttl) = self.policy.keep_usage.map_or((FINAL_TOTALS, TOTAL_TTL), |span| (KEPT_TOTALS, span.0.into()));
        self.cleared.retain(|(end, _)| t < end + final_after);
        for (age, (total, _)) in self.ended.iter_mut().rev().enumerate() {
            total.is_final |= total.end + final_after <= t || age >= CLOSING_TOTALS;
        }
        let finals = self.ended.iter().filter(|(total, _)| total.is_final).count();
        self.ended.drain(..finals.saturating_sub(kept));
        self.ended.retain(|(total, _)| total.used > 0 && t < total.end + ttl);
    }

    fn keys(&mut self) -> impl Iterator<Item = &mut Key> {
        [&mut self.billed].into_iter().chain(&mut self.interim)
    }

    fn close(&mut self, end: Time) {
        let charges = std::mem::take(&mut self.charges);
        if self.running().used > 0 {
            let earlier = self.earlier_cover().map(|(_, limit)| Some(limit).filter(|limit| *limit < u64::MAX));
            self.ended.push((Total { end, limit: earlier.unwrap_or(self.running().limit), ..self.running() }, charges));
            self.numbers.insert(end, self.number);
        }
        self.cover = None;
        self.number += 1;
    }

    /// Decides a check, which is a reservation if it `expires`. Returns its charge if it is granted.
    pub fn check(&mut self, id: u64, cost: u64, expires: Option<Time>) -> Option<Charge> {
        if self.key().mode(self.policy.mode) == Mode::Enforce && cost > self.remaining() {
            return None;
        }
        if let Some(moment) = self.take_credits(cost) {
            self.paid.insert(id, (self.number, moment));
        }
        self.charges.push(id);
        self.interim_charges.push(id);
        self.keys().map(|key| key.charge(id, cost, expires)).last()
    }

    /// Records `units` of usage, or gives them back if they are negative.
    pub fn adjust(&mut self, units: i64) {
        if units >= 0 {
            self.take_credits(units.unsigned_abs());
        } else if self.takes_credits() {
            let (moment, allowance) = (self.wallet.next_moment(), self.running().allowance());
            self.wallet.give_back(self.number, units.unsigned_abs(), moment, allowance);
        }
        self.keys().for_each(|key| assert!(key.adjust(units)));
        self.cover_credits();
    }

    /// Corrects `charge` to `actual`, which is 0 for a refund. Returns whether a total has changed.
    pub fn correct(&mut self, charge: &Charge, actual: u64) -> bool {
        if self.key().is_erased(charge) {
            return false;
        }
        let units = actual as i64 - charge.cost as i64;
        if units >= 0 {
            self.adjust(units);
            return units > 0;
        }
        if self.is_running(charge) {
            if let Some(interim) = &mut self.interim
                && self.interim_charges.contains(&charge.id)
            {
                interim.refund(&Charge { cost: units.unsigned_abs(), ..charge.clone() });
            }
            self.return_credits(charge, units.unsigned_abs(), self.running().allowance());
            self.billed.adjust(units);
            self.cover_credits();
            return true;
        }
        if self.cleared.iter().any(|(_, charges)| charges.contains(&charge.id)) {
            return self.return_credits(charge, units.unsigned_abs(), 0) > 0;
        }
        let closing = self.ended.iter().position(|(total, charges)| !total.is_final && charges.contains(&charge.id));
        let Some(closing) = closing else { return false };
        let returned = self.return_credits(charge, units.unsigned_abs(), self.ended[closing].0.allowance());
        let (total, _) = &mut self.ended[closing];
        total.from_credits -= returned;
        total.used = total.used.saturating_sub(units.unsigned_abs().into()).max(total.from_credits.into());
        self.idle(self.now);
        true
    }

    /// Returns whether a reset is refused unless it is forced.
    pub fn reset_needs_force(&self) -> bool {
        self.billed.version().rules().guarded_resets && self.running().used > 0
    }

    /// Clears the running total, and returns it.
    pub fn reset(&mut self) -> u128 {
        let Total { end, used, .. } = self.running();
        self.cover = None;
        self.cleared.push((end, std::mem::take(&mut self.charges)));
        self.number += 1;
        self.keys().for_each(Key::reset);
        used
    }

    /// Removes the key's plan, override, totals and credits. [`unlisted_credits`](Self::unlisted_credits) starts again at 0.
    pub fn erase(&mut self) {
        let mut unused = Meter::new(&self.policy);
        unused.pass(self.now);
        let mut billed = self.key().clone();
        billed.erase(&unused.billed);
        *self = Meter { billed, wallet: self.wallet.erased(), ..unused };
    }

    /// Replaces or removes the override.
    pub fn set_override(&mut self, value: Option<Override>) {
        self.change(|key| key.set_override(value, false));
    }

    /// Puts the key under a new version of its policy, which still records usage.
    pub fn change_policy(&mut self, policy: &PolicyDef) {
        self.policy = policy.clone();
        self.change(|key| key.change_policy(policy));
    }

    /// Advances to the instant of `change`, and applies it. `all` are the shard's policies.
    pub fn change_plan(&mut self, change: &ScheduledChange, all: &[PolicyDef]) {
        self.pass(change.at.0.into());
        let policy = self.policy.clone();
        let period = self.billed.period_change(change, &policy, all);
        if period.ends {
            self.close(self.now);
            self.reset();
        }
        let total = self.under_present_plan();
        let new_plan = change.assignment.as_ref().map(|it| &*it.plan).filter(|plan| policy.plan(plan).is_some());
        if self.billed.version().rules().covering_plans && total.used > 0 && total.plan.as_deref() != new_plan {
            self.cover = self.earlier_cover().or(Some((total.plan, self.covered())));
        }
        self.change(|key| key.assign_in(Some(period), change.assignment.clone(), &policy, false));
    }

    /// Like [`change_plan`](Self::change_plan), for a change that comes from a sync.
    pub fn sync_plan(&mut self, change: &ScheduledChange, all: &[PolicyDef]) {
        self.change_plan(&self.billed.synced(change, &self.policy), all);
    }

    /// Changes the key's numbers, and moves the running total into the window that then bills it.
    fn change(&mut self, change: impl FnOnce(&mut Key)) {
        let mut changed = self.key().clone();
        change(&mut changed);
        let mut plain = changed.clone();
        plain.set_override(None, false);
        if changed.override_end().is_none() || plain.rule().preserves_charges_under(&changed.rule()) {
            self.billed = changed.with_usage_of(&self.billed);
            self.interim = None;
        } else {
            if self.interim.is_none() {
                changed.reset();
                self.interim_charges.clear();
            }
            self.billed = plain.with_usage_of(&self.billed);
            self.interim = Some(changed);
        }
        self.idle(self.now);
    }
}
