//! Changes of one key's usage that no check asks for: adjustments and forfeits.

use super::calendar_window::CalendarWindow;
use super::first_use::FirstUseWindow;
use super::fixed_window::FixedWindow;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, token_bucket};
use crate::caps;
use crate::ids::Position;
use crate::policy::{AlgorithmDef, Portion};
use crate::units::{Cost, Stamp};

/// The reason why a key cannot be adjusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdjustError {
    /// The algorithm is a leaky bucket or a concurrency limit.
    Unsupported,
    /// A sliding log would hold more than [`caps::SLIDING_LOG_KEPT`] units.
    LogOverflow,
}

impl State {
    /// Checks that an adjustment by `units` is possible.
    pub(crate) fn can_adjust(&self, algorithm: &AlgorithmDef, t: Stamp, units: i64) -> Result<(), AdjustError> {
        match *algorithm {
            AlgorithmDef::LeakyBucket { .. } | AlgorithmDef::Concurrency { .. } => Err(AdjustError::Unsupported),
            AlgorithmDef::SlidingLog { window, .. } if units > 0 => {
                let free =
                    self.status(&AlgorithmDef::SlidingLog { limit: caps::SLIDING_LOG_KEPT, window }, t).remaining;
                if units.unsigned_abs() <= free { Ok(()) } else { Err(AdjustError::LogOverflow) }
            }
            _ => Ok(()),
        }
    }

    /// Records `units` of usage, or gives them back if they are negative. The adjustment must be
    /// [possible](Self::can_adjust), and at most [`caps::EXACT_UNITS`] in size.
    pub(crate) fn adjust(&mut self, algorithm: &AlgorithmDef, t: Stamp, units: i64) {
        let Some(size) = Cost::exact(units.unsigned_abs()).filter(|size| *size > Cost::ZERO) else { return };
        match *algorithm {
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                let view = self.view(rule, t);
                let full_at = match units > 0 {
                    true => rule.settled(view, t, size),
                    false => rule.refunded(view.full_at(), t, t, size.get()),
                };
                self.set_bucket(full_at, view.live().len());
            }
            AlgorithmDef::LeakyBucket { .. } | AlgorithmDef::Concurrency { .. } => {}
            _ if units > 0 => {
                self.charge(algorithm, t, size, Position::default(), None);
            }
            AlgorithmDef::FixedWindow { limit, window } => {
                *self = FixedWindow { limit, window: window.0 }.refund(self.used(), t, t, size.get()).into();
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                CalendarWindow { limit, calendar }.add(self, t, units.into());
            }
            AlgorithmDef::FirstUseWindow { limit, window } => {
                FirstUseWindow { limit, window }.add(self, t, units.into());
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                *self = SlidingCounter { limit, window: window.0 }.give_back(self.counts(), t, size.get()).into();
            }
            AlgorithmDef::SlidingLog { limit, window } => {
                sliding_log::Rule { limit, window: window.0 }.give_back(self.log(), t, size.get());
            }
        }
    }

    /// Charges the smaller of `escrow` and the key's free allowance at `t`, rounded up, as a granted check would.
    pub(crate) fn forfeit(&mut self, algorithm: &AlgorithmDef, t: Stamp, escrow: Portion) {
        let free = match *algorithm {
            AlgorithmDef::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.free_up(self.counts(), t)
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                rule.level_up(self.view(rule, t), t)
            }
            AlgorithmDef::LeakyBucket { .. } => 0,
            _ => self.status(algorithm, t).remaining,
        };
        let units = escrow.of(algorithm.size()).min(free);
        if let AlgorithmDef::CalendarWindow { limit, ref calendar, .. } = *algorithm {
            // Unlike a charge, this moves the state to the current window even if nothing is free.
            return CalendarWindow { limit, calendar }.add(self, t, units.into());
        }
        let cost = Cost::exact(units).expect("no allowance exceeds an installed policy's limit");
        self.charge(algorithm, t, cost, Position::default(), None);
    }
}
