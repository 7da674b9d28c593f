//! Keeps a key's [recorded totals](super::record) in step with its usage.
//!
//! A window ends lazily, as an override does: the first read of the key after the end moves the total into the record.
//!
//! Invariants:
//! - That happens before anything else changes the usage or the key's numbers at a later time.
//! - A change of the key's numbers moves the running total, and never alters it.

use std::sync::Arc;

use super::lots::Moment;
use super::record::{Charges, Cover, EndedWindow, Running, UsageRecord};
use crate::ids::Position;
use crate::limit::first_use::FirstUseWindow;
use crate::limit::{EffectiveLimit, ForfeitedFraction, State};
use crate::policy::AlgorithmDef;
use crate::units::Stamp;

/// The parts of a key's state that follow it through a change of its numbers, besides its usage.
pub(crate) struct Carried {
    fraction: ForfeitedFraction,
    /// The running total, with the algorithm of its window.
    total: Option<(State, AlgorithmDef)>,
    /// The algorithm of the count that is [aside](crate::limit::aside), if there is one.
    aside: Option<AlgorithmDef>,
}

impl EffectiveLimit<'_> {
    /// Returns the state that holds the running total, with the algorithm of its window.
    fn total<'s>(&self, state: &'s State) -> (&'s State, AlgorithmDef) {
        match state.record().and_then(UsageRecord::aside) {
            Some(aside) => (aside, self.own(state)),
            None => (state.usage(), self.algorithm(state)),
        }
    }

    /// Returns whether the running total, if any, does not end before the key's previous window.
    pub(crate) fn follows_previous_window(&self, state: &State) -> bool {
        state.running().is_none_or(|running| {
            let (total, algorithm) = self.total(state);
            let end = total.recovered_at(&algorithm);
            end <= Stamp(0) || running.not_before <= end
        })
    }

    /// Returns the units of the running total, if there is one and the build has debug assertions.
    #[inline]
    pub(in crate::limit) fn debug_total(&self, state: &State, t: Stamp) -> Option<u64> {
        (cfg!(debug_assertions) && self.policy.record_usage && state.running().is_some()).then(|| {
            let (total, algorithm) = self.total(state);
            total.used_units(&algorithm, t)
        })
    }

    /// Asserts that the running total has changed by `units` since it was `before`. Its credits may limit a decrease.
    #[inline]
    pub(in crate::limit) fn debug_assert_total(&self, state: &State, t: Stamp, before: Option<u64>, units: i64) {
        if let (Some(before), Some(after)) = (before, self.debug_total(state, t)) {
            let expected = before.saturating_add_signed(units);
            let is_limited = units < 0 && expected < after && expected < state.spent_credits();
            debug_assert!(after == expected || is_limited, "a change by {units} took a total from {before} to {after}");
        }
    }

    /// Returns whether an override that has an end changes the window of a recorded key.
    pub(in crate::limit) fn sets_aside(&self, state: &State) -> bool {
        if crate::planted!(ShortOverrideEndsTotal) {
            return false;
        }
        self.policy.record_usage && state.override_end().is_some() && self.has_overridden_pace(state)
    }

    /// Returns the key's total in the window that contains `t`, or `None` unless its algorithm is a fixed window. It has the
    /// limit that is in force, and names a plan that covers it.
    pub(crate) fn window_at(&self, state: &State, t: Stamp) -> Option<EndedWindow> {
        let mut window = self.present_window(state, t)?;
        if let Some(cover) = self.earlier_cover(state, &window) {
            window.plan.clone_from(&cover.plan);
        }
        Some(window)
    }

    /// Like [`window_at`](Self::window_at), with the limit of the plan that it names.
    fn last_window(&self, state: &State, t: Stamp) -> Option<EndedWindow> {
        let window = self.present_window(state, t)?;
        if crate::planted!(EndedTotalForgetsCover) {
            return Some(window);
        }
        Some(match self.earlier_cover(state, &window) {
            Some(cover) => EndedWindow { plan: cover.plan.clone(), limit: cover.limit, ..window },
            None => window,
        })
    }

    /// Returns the most units that the key's present plan covers, if it has the [present](Self::present_window) `window`.
    /// An override can raise that, but not lower it.
    fn covered_units(&self, window: &EndedWindow) -> u64 {
        if self.is_unlimited_with(None) { EndedWindow::UNLIMITED } else { window.limit.max(self.base().size()) }
    }

    /// Returns the plan that the [present](Self::present_window) `window` must name in place of the key's.
    fn earlier_cover<'s>(&self, state: &'s State, window: &EndedWindow) -> Option<&'s Cover> {
        let earlier = state.record()?.cover()?;
        let (units, covered) = (window.used.saturating_sub(window.from_credits), self.covered_units(window));
        // An override that lets a downgraded key go on must not take the total from the plan that covers it.
        let is_covered = window.plan.is_some() && (self.is_unlimited_with(None) || units <= self.base().size());
        (!is_covered && (units <= earlier.limit || covered < earlier.limit)).then_some(earlier)
    }

    /// Makes the running total remember the plan that it names at `t`, before the key gets another.
    pub(crate) fn remember_cover(&self, state: &mut State, t: Stamp) {
        if crate::planted!(TotalFollowsDowngrade) {
            return;
        }
        let Some(window) = self.present_window(state, t).filter(|window| window.used > 0) else { return };
        if self.earlier_cover(state, &window).is_none()
            && let Some(running) = state.running_mut()
        {
            running.cover = Some(Box::new(Cover { limit: self.covered_units(&window), plan: window.plan }));
        }
    }

    /// Like [`window_at`](Self::window_at), with the key's present plan.
    fn present_window(&self, state: &State, t: Stamp) -> Option<EndedWindow> {
        let (total, algorithm) = self.total(state);
        let (start, end) = match algorithm {
            AlgorithmDef::FirstUseWindow { limit, window } => {
                let (start, end, _) = FirstUseWindow { limit, window }.at(total, t);
                (start, end)
            }
            _ => algorithm.window_at(t)?,
        };
        let is_aside = state.record().and_then(UsageRecord::aside).is_some();
        let is_unlimited = if is_aside { self.is_unlimited_with(None) } else { self.is_unlimited(state) };
        Some(EndedWindow {
            start: state.running().map_or(start, |running| start.max(running.not_before)),
            end,
            used: total.used_units(&algorithm, t),
            from_credits: state.spent_credits(),
            limit: if is_unlimited { EndedWindow::UNLIMITED } else { algorithm.size() },
            plan: self.planned().map(|assignment| Arc::clone(&assignment.plan)),
            closing: None,
        })
    }

    /// Makes a record that has no [`Running`] follow its charges from `t` on. Only shard version 5 may call this.
    pub(crate) fn track(&self, state: &mut State, t: Stamp) {
        let Some(record) = state.record().filter(|record| record.running.is_none()) else { return };
        let not_before = record.ended.last().map_or(Stamp(0), |window| window.end);
        let aside = self.sets_aside(state).then(|| {
            // Migrating would let a first-use window end with the override's shorter one.
            let own = self.own(state);
            match (&own, state.usage().clone().migrate(&self.algorithm(state), &own, t)) {
                (AlgorithmDef::FirstUseWindow { window, .. }, State::FirstUse { used, .. }) => {
                    State::FirstUse { start: t, end: Stamp(t.0 + window.0), used }
                }
                (_, total) => total,
            }
        });
        if let Some(record) = state.record_mut() {
            record.running = Some(Box::new(Running { not_before, aside, ..Running::default() }));
        }
        if self.sets_aside(state) {
            state.void_charges_so_far(t);
        }
    }

    /// Updates the record after `units` were added to the usage, by the check with `receipt` if there is one.
    pub(crate) fn count(&self, state: &mut State, t: Stamp, units: i64, receipt: Option<Position>) {
        let own = state.record().and_then(UsageRecord::aside).map(|_| self.own(state));
        let Some(running) = state.running_mut() else { return };
        if let Some((aside, own)) = running.aside.as_mut().zip(own) {
            aside.adjust(&own, t, units);
        }
        if let Some(receipt) = receipt {
            running.charges.add(receipt);
        }
        // An empty window ends without a trace, so its charges would otherwise pass to the next.
        if units <= 0
            && let (total, algorithm) = self.total(state)
            && total.is_recovered(&algorithm, t)
            && let Some(running) = state.running_mut()
        {
            running.charges = Charges::default();
            running.cover = None;
        }
    }

    /// Changes the charge with `receipt` by `units`. `usual` does so under a policy that records nothing, and returns
    /// whether it has changed the usage. Returns whether the usage, or for a recorded key a total, has changed.
    /// `paid_at` is the charge's time, unless it took no credits.
    pub(crate) fn correct(
        &self,
        state: &mut State,
        now: Moment,
        (receipt, paid_at): (Position, Option<Stamp>),
        units: i64,
        usual: impl FnOnce(&mut State) -> bool,
    ) -> bool {
        let (t, paid) = (now.time, paid_at.map(|time| Moment { time, position: receipt }));
        // A closing total's credits are in the same wallet, which this upgrades.
        self.wallet_mut(state);
        if units < 0
            && state.record_mut().is_some_and(|record| record.lower_closing(receipt, units.unsigned_abs(), paid, now))
        {
            return true;
        }
        let Some(running) = state.running() else { return usual(state.usage_mut()) };
        let mut has_charge = units < 0 && running.charges.contains(receipt);
        if crate::planted!(MovedTotalKeepsCharge) {
            has_charge = false;
        }
        if crate::planted!(RefundMissesAsideTotal) && has_charge && running.aside.is_some() {
            usual(state.usage_mut());
            return true;
        }
        // Whether the total has any other charge that is lowered is up to `usual`.
        let before = if has_charge || units > 0 { self.debug_total(state, t) } else { None };
        let is_changed = match (&running.aside, has_charge) {
            (None, false) => usual(state.usage_mut()),
            (None, true) => {
                let algorithm = self.algorithm(state);
                state.usage_mut().adjust(&algorithm, t, units);
                true
            }
            (Some(_), false) if units <= 0 => false,
            (Some(_), _) => {
                usual(state.usage_mut());
                true
            }
        };
        if crate::planted!(OverrunTakesNoCredits) && is_changed && units > 0 {
            self.count(state, t, units, None);
            return true;
        }
        if is_changed {
            self.correct_credits(state, now, units, paid);
            self.count(state, t, units, None);
            self.debug_assert_total(state, t, before, units);
        }
        is_changed
    }

    /// Ends the key's recorded window if its time is over by `t`, and makes closing ones final.
    pub(in crate::limit) fn end_window(&self, state: &mut State, t: Stamp) {
        if state.record().is_none() {
            return;
        }
        let (total, algorithm) = self.total(state);
        let end = total.recovered_at(&algorithm);
        let ended = (Stamp(0) < end && end <= t).then(|| self.last_window(state, Stamp(end.0 - 1))).flatten();
        if ended.is_some() {
            match state.running_mut().and_then(|running| running.aside.as_mut()) {
                Some(aside) => *aside = State::NEW,
                None => *state.usage_mut() = State::NEW,
            }
        }
        self.record_end(state, ended, end, t);
    }

    /// Ends the key's running window at `t`, before its time.
    pub(crate) fn end_period(&self, state: &mut State, t: Stamp) {
        self.record_end(state, self.last_window(state, t), t, t);
        state.clear();
    }

    fn record_end(&self, state: &mut State, ended: Option<EndedWindow>, end: Stamp, t: Stamp) {
        let Some(record) = state.record_mut() else { return };
        if let Some(window) = ended {
            record.close(EndedWindow { end, ..window });
        }
        record.finalize(self.policy, t);
    }

    /// Returns what [`carry`](Self::carry) needs after a change of the key's numbers at `t`.
    pub(crate) fn carried(&self, state: &State, t: Stamp) -> Carried {
        let total = state.running().map(|_| self.total(state)).map(|(total, algorithm)| (total.clone(), algorithm));
        let aside = state.annotations().and_then(|it| it.aside.as_ref()).map(|_| self.own(state));
        Carried { fraction: self.fraction(state, t), total, aside }
    }

    /// Completes a change of the key's numbers at `t`. `self` and `state` have the new ones.
    pub(crate) fn carry(&self, state: &mut State, before: Carried, t: Stamp) {
        self.carry_fraction(state, before.fraction, t);
        if let Some(old) = &before.aside {
            self.carry_aside(state, old, t);
        }
        let Some((total, old)) = before.total else { return };
        let own = self.own(state);
        let units = total.used_units(&old, t);
        let sets_aside = self.sets_aside(state);
        let Some(running) = state.running_mut() else { return };
        if sets_aside {
            let starts = running.aside.replace(total.migrate(&old, &own, t)).is_none();
            if starts {
                *state.usage_mut() = State::NEW;
            }
            if starts || state.annotate().void.is_none() {
                state.void_charges_so_far(t);
            }
        } else if running.aside.take().is_some() {
            *state.usage_mut() = total.migrate(&old, &self.algorithm(state), t);
            state.void_charges_so_far(t);
        }
        self.debug_assert_total(state, t, Some(units), 0);
    }
}

impl State {
    /// Lets corrections of the charges so far reach only the totals that have them. Setting a total aside or back replaces
    /// the usage, even if the key's window stays the same.
    fn void_charges_so_far(&mut self, t: Stamp) {
        let last = self.running().map(|running| running.charges.last).unwrap_or_default();
        let void = self.annotate().void.get_or_insert_default();
        void.position = void.position.max(Position { place: last.place.saturating_add(1), ..last });
        void.stamp = t;
    }
}
