//! A key's override: the plan that it belongs to, and the count that it sets aside.

use quorate_core::{Override, PolicyDef};

use super::Key;
use crate::limiter::Limiter;
use crate::numbers::Time;
use crate::rule::Rule;

/// Returns the numbers of `value` that give less than `policy` does under `plan`. A limit of 0 always does.
fn lowering(value: &Override, policy: &PolicyDef, plan: &str) -> Override {
    let mut lower = value.clone();
    lower.unlimited = false;
    let numbers = policy.plan(plan);
    if numbers.is_some_and(|numbers| numbers.unlimited) {
        return lower;
    }
    let usual = numbers.into_iter().fold(Rule::from(&policy.algorithm), Rule::overridden);
    let own = usual.overridden(value);
    let ((own_units, own_time), (units, time)) = (own.rate(), usual.rate());
    let is_slower = own_units * time < units * own_time;
    if value.window.is_some() {
        if value.limit != Some(0) && !(own.units() <= usual.units() && is_slower) {
            (lower.limit, lower.window) = (None, None);
        }
        return lower;
    }
    if own.units() > 0 && own.units() >= usual.units() {
        (lower.limit, lower.capacity, lower.queue) = (None, None, None);
    }
    if !is_slower {
        (lower.refill, lower.rate) = (None, None);
    }
    lower
}

impl Key {
    /// Returns the part of the override that is in force.
    pub fn overridden(&self) -> Option<&Override> {
        self.overridden.as_ref()
    }

    /// Returns the override as it was set, with its plan once the key has left that.
    pub fn whole_override(&self) -> Option<&Override> {
        self.whole_override.as_ref()
    }

    /// Returns the end of the override, if it has one.
    pub fn override_end(&self) -> Option<Time> {
        self.overridden.as_ref()?.until.map(|until| until.0.into())
    }

    /// Replaces or removes the override, which names no plan. With `top_up`, a token bucket whose capacity grows also gets
    /// the difference. An override that has already ended is a removal, which tops nothing up.
    pub fn set_override(&mut self, value: Option<Override>, top_up: bool) {
        let (before, now) = (self.rule(), self.now);
        let value = value.filter(|value| value.until.is_none_or(|until| Time::from(until.0) > now));
        let count = self.count_to_set_aside();
        self.change(|key| (key.overridden, key.whole_override) = (value.clone(), value));
        self.set_aside(count);
        if top_up && self.overridden.is_some() {
            self.top_up(before);
        }
    }

    /// Under another plan than its own, or none, an override only lowers.
    pub(super) fn apply_override(&mut self, policy: &PolicyDef) {
        let Some(mut value) = self.whole_override.clone() else { return };
        if let Some(own) = value.plan.take().filter(|own| Some(&**own) != self.plan()) {
            let other = lowering(&value, policy, self.plan().unwrap_or_default());
            value = lowering(&value, policy, &own);
            (value.limit, value.window) = (other.limit.and(value.limit), other.window.and(value.window));
            (value.capacity, value.refill) = (other.capacity.and(value.capacity), other.refill.and(value.refill));
            (value.queue, value.rate) = (other.queue.and(value.queue), other.rate.and(value.rate));
        }
        self.overridden = Some(value);
    }

    /// Returns whether the override changes only the limit, for the rest of the period, and is no ban.
    pub(super) fn has_override_of_period(&self) -> bool {
        let is_of_limit = |it: &Override| it.window.is_none() && it.anchor.is_none() && it.limit != Some(0);
        self.version.rules().lasting_periods
            && self.whole_override.as_ref().is_some_and(is_of_limit)
            && self.override_end().is_some_and(|end| self.period_end() == Some(end))
    }

    pub(super) fn count_to_set_aside(&self) -> Option<Limiter> {
        let may_set_aside = self.version.rules().counts_set_aside && !self.is_recorded && self.aside.is_none();
        may_set_aside.then(|| self.usage.clone().change(self.now, self.own_rule()))
    }

    /// Sets `count` aside, if an override now changes the key's window.
    pub(super) fn set_aside(&mut self, count: Option<Limiter>) {
        if let Some(count) = count.filter(|it| self.has_overridden_pace() && it.used().is_some() && !it.is_new()) {
            self.aside = Some(count);
        }
    }

    pub(super) fn has_overridden_pace(&self) -> bool {
        self.overridden.is_some() && !self.own_rule().preserves_charges_under(&self.rule())
    }

    /// Takes the count that is aside through a change. Once the key has its own windows again, the larger count holds.
    pub(super) fn carry_aside(&mut self) {
        let Some(aside) = self.aside.take().filter(|_| !self.is_recorded) else { return };
        if self.has_overridden_pace() {
            self.aside = Some(aside.change(self.now, self.own_rule()));
            return;
        }
        let count = aside.change(self.now, self.rule());
        if count.used() > self.usage.used() {
            self.usage = count;
        }
    }
}
