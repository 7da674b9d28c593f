//! The model of one key under a policy with `record_usage`, from shard version 5 on.
//!
//! Each total lists its charges, and a window ends at its very microsecond. The model does not cover the correction of a
//! charge after a negative adjustment.

use quorate_core::{Mode, Override, PolicyDef, ScheduledChange};

use crate::charge::Charge;
use crate::key::Key;
use crate::numbers::Time;
use crate::rule::Rule;

const FINAL_TOTALS: usize = 3;
const CLOSING_TOTALS: usize = 64;
const TOTAL_TTL: Time = 40 * 86_400_000_000;

/// The total of one window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Total {
    /// The end of the window.
    pub end: Time,
    /// The units.
    pub used: u128,
    /// The key's limit at the end, unless it was unlimited.
    pub limit: Option<u64>,
    /// The key's plan at the end.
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
    /// The IDs of the charges in the running total.
    charges: Vec<u64>,
    /// The IDs of the charges that `interim` has counted.
    interim_charges: Vec<u64>,
    /// The ended totals with the IDs of their charges, oldest first.
    ended: Vec<(Total, Vec<u64>)>,
}

impl Meter {
    /// Creates the model of a key that was never used.
    pub fn new(policy: &PolicyDef) -> Meter {
        let billed = Key::new(Rule::from(&policy.algorithm));
        let (charges, interim_charges, ended) = Default::default();
        Meter { now: 0, policy: policy.clone(), billed, interim: None, charges, interim_charges, ended }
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
        let (end, used) = self.billed.window_total().expect("only fixed windows are recorded");
        let is_limited = self.billed.mode(Mode::Enforce) == Mode::Enforce;
        let limit = is_limited.then(|| self.billed.limit().try_into().expect("a limit fits"));
        Total { end, used, limit, plan: self.billed.assignment().map(|it| it.plan.to_string()), is_final: false }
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
        let final_after = Time::from(self.policy.final_after.unwrap_or_default().0);
        for (age, (total, _)) in self.ended.iter_mut().rev().enumerate() {
            total.is_final |= total.end + final_after <= t || age >= CLOSING_TOTALS;
        }
        let finals = self.ended.iter().filter(|(total, _)| total.is_final).count();
        self.ended.drain(..finals.saturating_sub(FINAL_TOTALS));
        self.ended.retain(|(total, _)| total.used > 0 && t < total.end + TOTAL_TTL);
    }

    fn keys(&mut self) -> impl Iterator<Item = &mut Key> {
        [&mut self.billed].into_iter().chain(&mut self.interim)
    }

    fn close(&mut self, end: Time) {
        let charges = std::mem::take(&mut self.charges);
        if self.running().used > 0 {
            self.ended.push((Total { end, ..self.running() }, charges));
        }
    }

    /// Decides a check, which is a reservation if it `expires`. Returns its charge if it is granted.
    pub fn check(&mut self, id: u64, cost: u64, expires: Option<Time>) -> Option<Charge> {
        if self.key().mode(self.policy.mode) == Mode::Enforce && !self.key().grants(cost, None) {
            return None;
        }
        self.charges.push(id);
        self.interim_charges.push(id);
        self.keys().map(|key| key.charge(id, cost, expires)).last()
    }

    /// Records `units` of usage, or gives them back if they are negative.
    pub fn adjust(&mut self, units: i64) {
        self.keys().for_each(|key| assert!(key.adjust(units)));
    }

    /// Corrects `charge` to `actual`, which is 0 for a refund. Returns whether a total has changed.
    pub fn correct(&mut self, charge: &Charge, actual: u64) -> bool {
        let units = actual as i64 - charge.cost as i64;
        if units >= 0 {
            self.adjust(units);
            return units > 0;
        }
        if self.charges.contains(&charge.id) {
            if let Some(interim) = &mut self.interim
                && self.interim_charges.contains(&charge.id)
            {
                interim.refund(&Charge { cost: units.unsigned_abs(), ..charge.clone() });
            }
            return self.billed.adjust(units);
        }
        let closing = self.ended.iter_mut().find(|(total, charges)| !total.is_final && charges.contains(&charge.id));
        let Some((total, _)) = closing else { return false };
        total.used -= u128::from(units.unsigned_abs());
        self.idle(self.now);
        true
    }

    /// Clears the running total, and returns it.
    pub fn reset(&mut self) -> u128 {
        let cleared = self.running().used;
        self.charges.clear();
        self.keys().for_each(Key::reset);
        cleared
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

    /// Advances to the instant of `change`, and applies it.
    pub fn change_plan(&mut self, change: &ScheduledChange) {
        self.pass(change.at.0.into());
        let policy = self.policy.clone();
        if self.billed.ends_period(change, &policy) {
            self.close(self.now);
            self.reset();
        }
        self.change(|key| key.assign(change.assignment.clone(), &policy, false));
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
