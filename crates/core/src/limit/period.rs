//! Decides what a change of a key's plan or anchor does to its billing period.
//!
//! Invariant: the count starts again only if the change asks for that, or has an anchor that is later than the count's
//! start. So no order or repetition of a subscription's events gives a period's allowance twice.

use std::sync::Arc;

use super::effective::EffectiveLimit;
use super::state::State;
use crate::caps;
use crate::policy::{Calendar, OwnPeriod};
use crate::units::Stamp;

/// The effect of a change of plan on a key's windows under one policy.
pub(crate) struct PeriodChange {
    /// Whether the running window ends, and an empty one starts.
    pub(crate) ends: bool,
    pub(crate) period: Option<Arc<OwnPeriod>>,
}

impl State {
    /// Drops the key's own period if it has expired by `t`.
    #[inline]
    pub(super) fn end_own_period(&mut self, t: Stamp) {
        if let State::WithMetadata(annotated) = self {
            annotated.period.take_if(|period| period.expires <= t);
        }
    }
}

impl EffectiveLimit<'_> {
    /// Returns the effect of a change from this limit to `new` at `t`.
    ///
    /// `must_end` says that the change asks for the end of the period, and `follows_plan` that no lasting override will
    /// set the key's windows. `latest_end` returns the end of the key's longest period under its old plan.
    pub(crate) fn change_period(
        &self,
        new: &EffectiveLimit<'_>,
        state: &State,
        (must_end, follows_plan): (bool, bool),
        t: Stamp,
        latest_end: impl FnOnce() -> Stamp,
    ) -> PeriodChange {
        if self.planned().or(new.planned()).is_none() {
            return PeriodChange { ends: false, period: state.own_period().cloned() };
        }
        let base = new.base();
        let Some(calendar) = base.calendar().filter(|_| follows_plan) else {
            return PeriodChange { ends: must_end, period: None };
        };
        let (ends, period) = match new.planned() {
            None if !must_end => (false, self.period_without_plan(calendar, state, t, latest_end)),
            _ => self.period_under(new, calendar, state, must_end, t),
        };
        let is_regular = |it: &OwnPeriod| {
            it.anchor.is_none()
                && it.since == it.start
                && it.until == it.end
                && calendar.window_at(t) == (it.start, it.end)
        };
        PeriodChange { ends, period: period.filter(|it| !is_regular(it)).map(Arc::new) }
    }

    /// Returns the start of the running count, and the time that an anchor must follow to start another.
    fn count_start(&self, state: &State, t: Stamp) -> (Stamp, Stamp) {
        let start = self.own(state).window_at(t).map_or(t, |(start, _)| start).max(Stamp(0));
        (start, state.own_period().map_or(start, |period| period.since.max(start)))
    }

    /// Returns the period that runs on after the key has lost its plan, and gets the policy's `calendar`.
    fn period_without_plan(
        &self,
        calendar: &Calendar,
        state: &State,
        t: Stamp,
        latest_end: impl FnOnce() -> Stamp,
    ) -> Option<OwnPeriod> {
        if crate::planted!(LostPlanMovesPeriod) {
            return None;
        }
        let (base, keys_anchor) = (self.base(), self.planned()?.anchor);
        let old = base.calendar()?;
        let anchor = keys_anchor.or(old.anchor().filter(|_| !old.has_same_settings(calendar)));
        let (start, since) = self.count_start(state, t);
        let end = self.own(state).next_reset(t)?;
        // A period that ends with the plan leaves nothing to run on.
        let last = if start < t || state.own_period().is_some_and(|it| it.start == t) { end } else { t };
        let last = if anchor.is_some() { last.max(latest_end()) } else { last };
        if last <= t {
            return None;
        }
        let until = if last <= end { end } else { old.boundary_from(last) };
        let (expires, is_keys_anchor) = (calendar.boundary_from(until), keys_anchor.is_some());
        Some(OwnPeriod { start, since, end, until, expires, anchor, is_keys_anchor })
    }

    /// Returns whether the running window ends when the key gets the limit `new` with its `calendar`, and its period then.
    fn period_under(
        &self,
        new: &EffectiveLimit<'_>,
        calendar: &Calendar,
        state: &State,
        must_end: bool,
        t: Stamp,
    ) -> (bool, Option<OwnPeriod>) {
        let kept = state.own_period().and_then(|period| period.kept_anchor(t));
        let known = self.planned().and_then(|it| it.anchor).or(kept);
        let anchor = new.planned().and_then(|it| it.anchor).filter(|anchor| Some(*anchor) != known);
        let anchor = anchor.and(calendar.anchor_instant()).filter(|at| *at < t.saturating_add(caps::ANCHOR_LEAD));

        // A key that has had neither usage nor an anchor needs no memory, so that importing customers takes none.
        let is_unused = known.is_none() && state.own_period().is_none() && !self.has_count(state, t);
        if is_unused && anchor.is_none_or(|at| at <= t) {
            return (must_end, None);
        }
        let (start, since) = self.count_start(state, t);
        let mut is_later = anchor.is_some_and(|at| at > since.saturating_add(caps::ANCHOR_TOLERANCE));
        if crate::planted!(OldAnchorStartsPeriod) {
            is_later = anchor.is_some();
        }
        if crate::planted!(ReturnStartsPeriod) {
            is_later |= self.planned().is_none() && state.own_period().is_some();
        }
        let ends = must_end || is_later;
        let (start, since) = if ends { (t, t) } else { (start, since) };
        let since = anchor.map_or(since, |at| at.max(since));
        let end = calendar.next_reset(since.max(t));
        (ends, Some(OwnPeriod { start, since, end, until: end, expires: end, anchor: None, is_keys_anchor: false }))
    }

    /// Returns whether the key has usage in its own window, which may be set aside.
    pub(crate) fn has_count(&self, state: &State, t: Stamp) -> bool {
        let asides = [state.annotations().and_then(|it| it.aside.as_deref()), state.record().and_then(|it| it.aside())];
        match asides.into_iter().flatten().next() {
            Some(aside) => !aside.is_recovered(&self.own(state), t),
            None => !state.usage().is_recovered(&self.algorithm(state), t),
        }
    }
}
