//! An algorithm with the options that change how it counts: a calendar, or permits in place of a sliding log.
//!
//! The methods take a key's usage: a state without [annotations](super::Annotated).

use super::calendar_window::CalendarWindow;
use super::fixed_window::{FixedWindow, WindowUsage};
use super::migrate::migrate;
use super::permits::Permits;
use super::sliding_counter::SlidingCounter;
use super::state::{State, token_bucket};
use super::verdict::{LimitStatus, Verdict};
use super::{forfeit, sliding_log, undo};
use crate::caps;
use crate::command::Charge;
use crate::ids::Position;
use crate::policy::{Algorithm, Calendar, Override, PolicyOptions, Portion};
use crate::units::{Cost, Micros, Stamp};

/// The numbers and the way of counting that apply to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rule<'a> {
    pub(crate) algorithm: Algorithm,
    calendar: Option<&'a Calendar>,
    has_permits: bool,
}

/// A rule, as the type that implements it.
enum Kind<'a> {
    Plain,
    Calendar(CalendarWindow<'a>),
    Permits(sliding_log::Rule),
}

/// The reason why a key cannot be adjusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdjustError {
    /// The rule is a leaky bucket or a concurrency limit.
    Unsupported,
    /// A sliding log would hold more than [`caps::SLIDING_LOG_KEPT`] units.
    LogOverflow,
}

/// A reservation's receipt, stamp and expiry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    pub(crate) receipt: Position,
    pub(crate) at: Stamp,
    pub(crate) expires: Stamp,
}

impl<'a> Rule<'a> {
    /// Returns the rule of a policy. `options` may be `None` if they do not affect counting.
    #[inline]
    pub(crate) fn new(algorithm: &Algorithm, options: Option<&'a PolicyOptions>) -> Self {
        let calendar = options.and_then(|options| options.calendar.as_ref());
        Rule { algorithm: *algorithm, calendar, has_permits: options.is_some_and(|options| options.concurrency) }
    }

    /// Returns the rule for a key with this override.
    pub(crate) fn overridden(self, value: Option<&Override>) -> Self {
        let Some(value) = value else { return self };
        let calendar = self.calendar.filter(|_| value.window.is_none());
        Rule { algorithm: value.apply_to(&self.algorithm), calendar, ..self }
    }

    fn kind(&self) -> Kind<'a> {
        match (self.algorithm, self.calendar) {
            (Algorithm::FixedWindow { limit, .. }, Some(calendar)) => {
                Kind::Calendar(CalendarWindow { limit, calendar })
            }
            (Algorithm::SlidingLog { limit, window }, _) if self.has_permits => {
                Kind::Permits(sliding_log::Rule { limit, window: window.0 })
            }
            _ => Kind::Plain,
        }
    }

    /// Returns whether the rules have the same algorithm, so that usage and overrides carry over.
    pub(crate) fn has_same_algorithm(&self, other: &Rule<'_>) -> bool {
        (self.algorithm.name(), self.has_permits) == (other.algorithm.name(), other.has_permits)
    }

    /// Returns whether the rules have the same algorithm and window or rate, so that charges remain refundable.
    pub(crate) fn has_same_pace(&self, other: &Rule<'_>) -> bool {
        match (self.calendar, other.calendar) {
            (Some(one), Some(other)) => one.has_same_settings(other),
            (None, None) => self.has_same_algorithm(other) && self.pace() == other.pace(),
            _ => false,
        }
    }

    /// Returns the window or period, and the units per period of a bucket.
    fn pace(&self) -> (Micros, Option<u64>) {
        match self.algorithm {
            Algorithm::FixedWindow { window, .. }
            | Algorithm::SlidingLog { window, .. }
            | Algorithm::SlidingCounter { window, .. } => (window, None),
            Algorithm::TokenBucket { refill: rate, .. } | Algorithm::LeakyBucket { rate, .. } => {
                (rate.period, Some(rate.units))
            }
        }
    }

    /// Returns the most units that one check can be granted.
    pub(crate) fn size(&self) -> u64 {
        match self.algorithm {
            Algorithm::FixedWindow { limit, .. }
            | Algorithm::SlidingLog { limit, .. }
            | Algorithm::SlidingCounter { limit, .. }
            | Algorithm::TokenBucket { capacity: limit, .. } => limit,
            Algorithm::LeakyBucket { queue, .. } => queue + 1,
        }
    }

    /// Returns an upper bound on the time for which a refund of `units` can have an effect after their charge.
    pub(super) fn refundable_for(&self, units: u64) -> Micros {
        match (self.pace(), self.calendar) {
            (_, Some(calendar)) => Micros(2 * calendar.period().nominal_window().0),
            ((window, None), _) => Micros(2 * window.0),
            ((period, Some(per_period)), _) => {
                super::exact::span(i128::from(units) * i128::from(period.0) / i128::from(per_period) + 1)
            }
        }
    }

    pub(super) fn verdict(&self, state: &State, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        match (self.kind(), state) {
            (Kind::Calendar(rule), _) => rule.verdict(state, t, cost),
            (Kind::Permits(rule), State::Permits(permits)) => rule.verdict(permits.log(), t, cost),
            _ => state.verdict(&self.algorithm, t, cost, max_delay),
        }
    }

    pub(crate) fn status(&self, state: &State, t: Stamp) -> LimitStatus {
        match (self.kind(), state) {
            (Kind::Calendar(rule), _) => rule.status(state, t),
            (Kind::Permits(rule), State::Permits(permits)) => rule.status(permits.log(), t),
            _ => state.status(&self.algorithm, t),
        }
    }

    /// Returns the units by which the usage exceeds the limit at `t`.
    pub(crate) fn debt(mut self, state: &State, t: Stamp) -> u64 {
        match &mut self.algorithm {
            Algorithm::FixedWindow { limit, .. }
            | Algorithm::SlidingLog { limit, .. }
            | Algorithm::SlidingCounter { limit, .. } => {
                let limit = std::mem::replace(limit, u64::MAX);
                (u64::MAX - self.status(state, t).remaining).saturating_sub(limit)
            }
            &mut Algorithm::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.debt(state.view(rule, t), t)
            }
            Algorithm::LeakyBucket { .. } => 0,
        }
    }

    /// Charges `cost` unconditionally for the command at `position`, which is a reservation if it `expires`. Returns
    /// the mark of a leaky bucket's charge.
    pub(super) fn charge(
        &self,
        state: &mut State,
        t: Stamp,
        cost: Cost,
        position: Position,
        expires: Option<Stamp>,
    ) -> Option<i128> {
        match self.kind() {
            Kind::Plain => return state.charge(&self.algorithm, t, cost, expires.map(|expires| (position, expires))),
            _ if cost == Cost::ZERO => {}
            Kind::Calendar(rule) => rule.add(state, t, cost.get().into()),
            Kind::Permits(rule) => {
                let mut permits = match std::mem::replace(state, State::NEW) {
                    State::Permits(permits) => permits,
                    _ => Box::<Permits>::default(),
                };
                permits.prune(rule.cutoff(t));
                permits.add(position, t, cost.get());
                *state = State::Permits(permits);
            }
        }
        None
    }

    /// Refunds a charge that the check with this `receipt` made at `at`. Returns whether the state changed.
    pub(crate) fn refund(&self, state: &mut State, t: Stamp, receipt: Position, at: Stamp, charge: &Charge) -> bool {
        match (self.kind(), state) {
            (Kind::Plain, state) => undo::refund(&self.algorithm, state, t, receipt, at, charge.cost, charge.mark),
            (Kind::Calendar(rule), state) => rule.refund(state, t, at, charge.cost.get()),
            (Kind::Permits(rule), State::Permits(permits)) => {
                permits.release(receipt, rule.cutoff(t), charge.cost.get())
            }
            (Kind::Permits(_), _) => false,
        }
    }

    /// Corrects a reservation's `charge` to `actual`, for the settlement at `position`. Returns whether the state
    /// changed.
    pub(crate) fn settle(
        &self,
        state: &mut State,
        t: Stamp,
        reservation: Reservation,
        charge: &Charge,
        actual: Cost,
        position: Position,
    ) -> bool {
        let Reservation { receipt, at, expires } = reservation;
        match self.kind() {
            Kind::Plain => undo::settle(&self.algorithm, state, t, receipt, at, expires, charge.cost, actual),
            _ if t < expires && actual < charge.cost => {
                self.refund(state, t, receipt, at, &Charge { cost: charge.cost.saturating_sub(actual), ..*charge })
            }
            _ => self.charge_overrun(state, t, expires, charge.cost, actual, position),
        }
    }

    /// Charges the part of `actual` that exceeds the reserved `cost`. Returns whether the state changed.
    pub(crate) fn charge_overrun(
        &self,
        state: &mut State,
        t: Stamp,
        expires: Stamp,
        cost: Cost,
        actual: Cost,
        position: Position,
    ) -> bool {
        if let Kind::Plain = self.kind() {
            return undo::charge_overrun(&self.algorithm, state, t, expires, cost, actual);
        }
        let is_over = t < expires && actual > cost;
        if is_over {
            self.charge(state, t, actual.saturating_sub(cost), position, None);
        }
        is_over
    }

    /// Moves the permit with this `receipt` to `t`. Returns whether it still counted.
    pub(crate) fn renew(&self, state: &mut State, t: Stamp, receipt: Position) -> bool {
        match (self.kind(), state) {
            (Kind::Permits(rule), State::Permits(permits)) => permits.renew(receipt, rule.cutoff(t), t),
            _ => false,
        }
    }

    /// Returns whether the permit with this `receipt` counts at `t`, or `None` if the rule has no permits.
    pub(crate) fn permit_counts(&self, state: &State, t: Stamp, receipt: Position) -> Option<bool> {
        let Kind::Permits(rule) = self.kind() else { return None };
        Some(matches!(state, State::Permits(permits) if permits.counts(receipt, rule.cutoff(t))))
    }

    /// Charges the smaller of `escrow` and the key's free allowance.
    pub(crate) fn forfeit(&self, state: &mut State, t: Stamp, escrow: Portion) {
        let escrow = escrow.of(self.size());
        match self.kind() {
            Kind::Calendar(rule) => rule.add(state, t, escrow.min(rule.status(state, t).remaining).into()),
            _ => forfeit::forfeit(&self.algorithm, state, t, escrow),
        }
    }

    /// Checks that an adjustment by `units` is possible.
    pub(crate) fn can_adjust(&self, state: &State, t: Stamp, units: i64) -> Result<(), AdjustError> {
        match self.algorithm {
            Algorithm::LeakyBucket { .. } => Err(AdjustError::Unsupported),
            _ if self.has_permits => Err(AdjustError::Unsupported),
            Algorithm::SlidingLog { window, .. } if units > 0 => {
                let free = state.status(&Algorithm::SlidingLog { limit: caps::SLIDING_LOG_KEPT, window }, t).remaining;
                if units.unsigned_abs() <= free { Ok(()) } else { Err(AdjustError::LogOverflow) }
            }
            _ => Ok(()),
        }
    }

    /// Records `units` of usage, or gives them back if they are negative. The adjustment must be
    /// [possible](Self::can_adjust), and at most [`caps::EXACT_UNITS`] in size.
    pub(crate) fn adjust(&self, state: &mut State, t: Stamp, units: i64) {
        let Some(size) = Cost::exact(units.unsigned_abs()).filter(|size| *size > Cost::ZERO) else { return };
        match (self.kind(), self.algorithm) {
            (Kind::Calendar(rule), _) => rule.add(state, t, units.into()),
            (_, Algorithm::TokenBucket { capacity, refill }) => {
                let rule = token_bucket(capacity, refill);
                let view = state.view(rule, t);
                let full_at = match units > 0 {
                    true => rule.settled(view, t, size),
                    false => rule.refunded(view.full_at(), t, t, size.get()),
                };
                state.set_bucket(full_at, view.live().len());
            }
            _ if units > 0 => {
                state.charge(&self.algorithm, t, size, None);
            }
            (_, Algorithm::FixedWindow { limit, window }) => {
                *state = FixedWindow { limit, window: window.0 }.refund(state.used(), t, t, size.get()).into();
            }
            (_, Algorithm::SlidingCounter { limit, window }) => {
                *state = SlidingCounter { limit, window: window.0 }.give_back(state.counts(), t, size.get()).into();
            }
            (_, Algorithm::SlidingLog { limit, window }) => {
                sliding_log::Rule { limit, window: window.0 }.give_back(state.log(), t, size.get());
            }
            (_, Algorithm::LeakyBucket { .. }) => {}
        }
    }

    /// Converts `state` to the rule `new`, which takes effect at `t`.
    pub(crate) fn migrate(&self, new: &Rule<'_>, mut state: State, t: Stamp) -> State {
        match (self.kind(), new.kind(), new.algorithm) {
            (Kind::Plain, Kind::Plain, _) => migrate(&self.algorithm, &new.algorithm, state, t),
            _ if self == new => state,
            _ if !self.has_same_algorithm(new) || state.is_recovered(&self.algorithm, t) => State::NEW,
            (Kind::Permits(rule), ..) => {
                if let State::Permits(permits) = &mut state {
                    permits.prune(rule.cutoff(t));
                }
                state
            }
            // The key has not recovered, so its units are those of the current window.
            (_, Kind::Calendar(rule), _) => State::Calendar { end: rule.calendar.next_reset(t), used: used(&state) },
            (_, _, Algorithm::FixedWindow { limit, window }) => {
                WindowUsage { window: FixedWindow { limit, window: window.0 }.window_of(t), used: used(&state) }.into()
            }
            _ => State::NEW,
        }
    }
}

fn used(state: &State) -> u64 {
    match *state {
        State::FixedWindow { used, .. } | State::Calendar { used, .. } => used,
        _ => 0,
    }
}
