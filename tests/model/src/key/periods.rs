//! The effect of a change of a key's plan or anchor on its billing period.

use quorate_core::{Anchor, Assignment, Override, PolicyDef, ScheduledChange};

use super::Key;
use crate::calendar::Calendar;
use crate::limiter::Limiter;
use crate::numbers::Time;
use crate::period::OwnPeriod;
use crate::rule::Rule;

const MINUTE: Time = 60_000_000;
const HOUR: Time = 60 * MINUTE;

/// The effect of a change of plan under one policy.
#[derive(Clone, Copy)]
pub struct PeriodChange {
    /// Whether the running window ends, and an empty one starts.
    pub ends: bool,
    pub(super) period: Option<OwnPeriod>,
}

impl Key {
    /// Returns the anchor that the key still has, although it has lost its plan.
    pub fn kept_anchor(&self) -> Option<Anchor> {
        self.period.filter(|own| own.is_keys_anchor && self.now < own.until)?.anchor
    }

    /// Returns whether a change of the key's plan or anchor has given it windows of its own.
    pub fn has_own_period(&self) -> bool {
        self.period.is_some()
    }

    /// Returns the end of the billing period, if the policy has a calendar. An override that has an end does not move it.
    pub fn period_end(&self) -> Option<Time> {
        let lasting = self.overridden.iter().filter(|value| value.until.is_none());
        let (end, _) =
            Limiter::new(lasting.fold(self.own_rule(), Rule::overridden)).idle_until(self.now).window_total()?;
        matches!(self.policy, Rule::Calendar { .. }).then_some(end)
    }

    /// Returns `change`, which comes from a sync, with the `end_period` that it has under `policy`.
    pub fn synced(&self, change: &ScheduledChange, policy: &PolicyDef) -> ScheduledChange {
        let mut change = change.clone();
        change.end_period = !self.version.rules().lasting_periods && self.old_sync_ends_period(&change, policy);
        change
    }

    /// Below version 9, a sync ends the period if the key loses its plan, or if a new anchor moves the bounds.
    fn old_sync_ends_period(&self, change: &ScheduledChange, policy: &PolicyDef) -> bool {
        let (old, new) = (self.assignment.as_ref(), change.assignment.as_ref());
        let t = Time::from(change.at.0);
        let bounds = |assignment: Option<&Assignment>| {
            let (planned, lasting) =
                (Key::planned(assignment, policy), self.overridden.iter().filter(|it| it.until.is_none()));
            match planned.iter().chain(lasting).fold(self.policy, Rule::overridden) {
                Rule::Calendar { calendar, .. } => Some(calendar.bounds(t)),
                Rule::FixedWindow { window, .. } => Some((t - t % window, t - t % window + window)),
                _ => None,
            }
        };
        // Plans can have windows and anchors of their own, which end nothing.
        let anchor_matters = |plan: &Assignment| {
            let [from, to] = [old, new].map(|it| plan.clone().with_anchor(it.and_then(|it| it.anchor)));
            from != to && bounds(Some(&from)) != bounds(Some(&to))
        };
        new.is_none() || (old.into_iter().chain(new).any(anchor_matters) && bounds(old) != bounds(new))
    }

    /// Returns the effect of `change`, which gives the key another assignment now. `policy` is the key's, and one of `all`.
    pub fn period_change(&self, change: &ScheduledChange, policy: &PolicyDef, all: &[PolicyDef]) -> PeriodChange {
        let planned = Key::planned(change.assignment.as_ref(), policy);
        if self.planned.is_none() && planned.is_none() {
            return PeriodChange { ends: false, period: self.period };
        }
        let must_end = change.end_period && matches!(self.policy, Rule::Calendar { .. });
        let mut after = self.clone();
        after.assign_in(None, change.assignment.clone(), policy, false);
        let sets_windows =
            |it: &Override| it.until.is_none() && ((it.window.is_some() && self.is_recorded) || it.anchor.is_some());
        let follows_plan = self.version.rules().lasting_periods && !after.overridden.as_ref().is_some_and(sets_windows);
        let (Rule::Calendar { calendar, .. }, true) = (after.own_rule(), follows_plan) else {
            return PeriodChange { ends: must_end, period: None };
        };
        let mut change = match planned {
            None if !must_end => PeriodChange { ends: false, period: self.period_without_plan(&calendar, all) },
            _ => self.period_under(&calendar, after.assignment().and_then(|it| it.anchor), must_end),
        };
        change.period.take_if(|it| {
            (it.anchor, it.since, it.until) == (None, it.start, it.end)
                && calendar.bounds(self.now) == (it.start, it.end)
        });
        change
    }

    /// Returns the start of the running count, and the time that a new anchor must follow.
    fn count_start(&self) -> (Time, Time) {
        let start = match self.own_rule() {
            Rule::Calendar { calendar, own: Some(own), .. } => own.start_at(&calendar, self.now),
            Rule::Calendar { calendar, .. } => calendar.bounds(self.now).0.max(0),
            Rule::FixedWindow { window, .. } => self.now - self.now % window,
            _ => self.now,
        };
        (start, self.period.map_or(start, |own| own.since.max(start)))
    }

    /// Losing a plan is a downgrade: the period runs on. The anchor lasts until the latest of the plan's periods ends.
    fn period_without_plan(&self, calendar: &Calendar, all: &[PolicyDef]) -> Option<OwnPeriod> {
        let Rule::Calendar { calendar: old, own, .. } = self.own_rule() else { return None };
        let keys_anchor = self.assignment()?.anchor;
        let anchor = keys_anchor.or(self.planned.as_ref()?.anchor.filter(|_| old != *calendar));
        let (start, since) = self.count_start();
        let end = own.map_or_else(|| old.end_after(self.now), |own| own.end_after(&old, self.now));
        let has_begun = start < self.now || own.is_some_and(|own| own.start == self.now);
        let other_ends = all.iter().filter(|_| anchor.is_some()).filter_map(|policy| {
            match Rule::from(&policy.algorithm).overridden(&Key::planned(self.assignment.as_ref(), policy)?) {
                Rule::Calendar { calendar, .. } => Some(calendar.boundary_from(self.now)),
                _ => None,
            }
        });
        let last = other_ends.chain(has_begun.then_some(end)).max().filter(|last| *last > self.now)?;
        let until = if last <= end { end } else { old.boundary_from(last) };
        let (is_keys_anchor, expires) = (keys_anchor.is_some(), calendar.boundary_from(until));
        Some(OwnPeriod { start, since, end, until, anchor, is_keys_anchor, expires })
    }

    /// A new anchor starts a period only if it is over a minute later than the running count, and under an hour ahead.
    fn period_under(&self, calendar: &Calendar, anchor: Option<Anchor>, must_end: bool) -> PeriodChange {
        let known = self.assignment().and_then(|it| it.anchor).or(self.kept_anchor());
        let new =
            anchor.filter(|it| Some(*it) != known).and(calendar.anchor_instant()).filter(|at| *at < self.now + HOUR);
        let is_unused = known.is_none() && self.period.is_none() && self.aside.as_ref().unwrap_or(&self.usage).is_new();
        if is_unused && new.is_none_or(|at| at <= self.now) {
            return PeriodChange { ends: must_end, period: None };
        }
        let (start, since) = self.count_start();
        let ends = must_end || new.is_some_and(|at| at > since + MINUTE);
        let (start, since) = if ends { (self.now, self.now) } else { (start, since) };
        let since = since.max(new.unwrap_or(since));
        let end = calendar.end_after(since.max(self.now));
        let period = OwnPeriod { start, since, end, until: end, anchor: None, is_keys_anchor: false, expires: end };
        PeriodChange { ends, period: Some(period) }
    }
}
