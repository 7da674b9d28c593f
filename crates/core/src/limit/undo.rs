//! Refunds, settlements and renewals of a single limit. Each returns whether the state changed.
//!
//! None returns units that the passage of time has already restored. The caller decides whether a charge is void (its
//! key was reset, or its algorithm, window or rate changed), because that takes log positions rather than times. A
//! reservation that [is held](State::is_held) is never void.

use super::calendar_window::CalendarWindow;
use super::first_use::FirstUseWindow;
use super::fixed_window::FixedWindow;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use super::token_bucket::TokenBucket;
use crate::command::{Charge, Rollback};
use crate::ids::Position;
use crate::policy::AlgorithmDef;
use crate::units::{Cost, Stamp};

/// A reservation's receipt, stamp, expiry and cost under one limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reservation {
    pub(crate) receipt: Position,
    pub(crate) at: Stamp,
    pub(crate) expires: Stamp,
    pub(crate) cost: Cost,
}

impl State {
    /// Refunds a charge that the check with this `receipt` made at `at`. A leaky bucket refunds only the last charge in
    /// its queue. Refunding an open reservation settles it with an actual cost of 0.
    pub(crate) fn refund(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        receipt: Position,
        at: Stamp,
        charge: &Charge,
    ) -> bool {
        match algorithm {
            AlgorithmDef::TokenBucket { .. } if self.is_held(t, receipt) => {
                self.release(algorithm, t, receipt, Cost::ZERO)
            }
            _ => self.return_units(algorithm, t, (receipt, at), charge.cost.get(), charge.mark),
        }
    }

    /// Like [`refund`](Self::refund), if at most `taken` units were charged at later stamps than `at`.
    pub(crate) fn roll_back(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        (receipt, at): (Position, Stamp),
        charge: &Charge,
        taken: u64,
    ) -> bool {
        match *algorithm {
            AlgorithmDef::TokenBucket { capacity, refill }
                if taken != Rollback::UNKNOWN && !self.is_held(t, receipt) =>
            {
                let rule = token_bucket(capacity, refill);
                self.refill(rule, t, |full_at| rule.rolled_back(full_at, t, at, charge.cost.get(), taken))
            }
            _ => self.refund(algorithm, t, receipt, at, charge),
        }
    }

    /// Replaces the time at which a token bucket is full, as of `t`, by what `earlier` makes of it.
    fn refill(&mut self, rule: TokenBucket, t: Stamp, earlier: impl FnOnce(i128) -> i128) -> bool {
        let view = self.view(rule, t);
        let (full_at, live) = (view.full_at(), view.live().len());
        let after = earlier(full_at);
        if after != full_at {
            self.set_bucket(after, live);
        }
        after != full_at
    }

    /// Corrects a reservation to `actual`, for the settlement at `position`.
    ///
    /// From its expiry on, the reservation counts as fully used and nothing is corrected. An overrun is charged at `t`
    /// unconditionally. Unused units are returned: in full by a token bucket, which held them, and as by a refund for the
    /// other algorithms. For a void charge, call [`charge_overrun`](Self::charge_overrun) instead.
    pub(crate) fn settle(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        reservation: Reservation,
        actual: Cost,
        position: Position,
    ) -> bool {
        let Reservation { receipt, at, expires, cost } = reservation;
        match algorithm {
            _ if t >= expires => false,
            AlgorithmDef::LeakyBucket { .. } => false,
            AlgorithmDef::TokenBucket { .. } if self.is_held(t, receipt) => self.release(algorithm, t, receipt, actual),
            AlgorithmDef::TokenBucket { .. } => self.charge_overrun(algorithm, t, reservation, actual, position),
            _ if actual < cost => self.return_units(algorithm, t, (receipt, at), cost.get() - actual.get(), None),
            _ => self.charge_overrun(algorithm, t, reservation, actual, position),
        }
    }

    /// Charges the part of `actual` that exceeds the reserved cost, at `t` and unconditionally. This is all that a
    /// settlement does if its charge was voided by a reset or a policy change.
    pub(crate) fn charge_overrun(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        Reservation { expires, cost, .. }: Reservation,
        actual: Cost,
        position: Position,
    ) -> bool {
        let over = actual.saturating_sub(cost);
        match *algorithm {
            _ if t >= expires || over == Cost::ZERO => return false,
            AlgorithmDef::LeakyBucket { .. } => return false,
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                let view = self.view(rule, t);
                let (full_at, live) = (rule.settled(view, t, over), view.live().len());
                self.set_bucket(full_at, live);
            }
            _ => {
                self.charge(algorithm, t, over, position, None);
            }
        }
        true
    }

    fn return_units(
        &mut self,
        algorithm: &AlgorithmDef,
        t: Stamp,
        (receipt, at): (Position, Stamp),
        units: u64,
        mark: Option<i128>,
    ) -> bool {
        let after = match *algorithm {
            AlgorithmDef::Concurrency { .. } => {
                let (State::Permits(permits), Some(cutoff)) = (self, permit_cutoff(algorithm, t)) else { return false };
                return permits.release(receipt, cutoff, units);
            }
            _ if units == 0 => return false,
            AlgorithmDef::FixedWindow { limit, window } => {
                FixedWindow { limit, window: window.0 }.refund(self.used(), t, at, units).into()
            }
            AlgorithmDef::CalendarWindow { limit, ref calendar, .. } => {
                return CalendarWindow { limit, calendar }.refund(self, t, at, units);
            }
            AlgorithmDef::FirstUseWindow { limit, window } => {
                return FirstUseWindow { limit, window }.refund(self, t, at, units);
            }
            AlgorithmDef::SlidingCounter { limit, window } => {
                SlidingCounter { limit, window: window.0 }.refund(self.counts(), t, at, units).into()
            }
            AlgorithmDef::SlidingLog { limit, window } => {
                return sliding_log::Rule { limit, window: window.0 }.refund(self.log(), t, at, units);
            }
            AlgorithmDef::TokenBucket { capacity, refill } => {
                let rule = token_bucket(capacity, refill);
                return self.refill(rule, t, |full_at| rule.refunded(full_at, t, at, units));
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                State::LeakyBucket { next: leaky_bucket(queue, rate).refund(self.next(), t, units, mark) }
            }
        };
        std::mem::replace(self, after) != *self
    }

    /// Returns whether the reservation with this `receipt` still holds units at `t`: it is neither settled nor expired.
    pub(crate) fn is_held(&self, t: Stamp, receipt: Position) -> bool {
        match self {
            State::HeldBucket(bucket) => bucket.holds.iter().any(|hold| hold.id == receipt && hold.expires > t),
            _ => false,
        }
    }

    /// Removes an open hold from a token bucket at `t` and charges `actual` in its place.
    fn release(&mut self, algorithm: &AlgorithmDef, t: Stamp, receipt: Position, actual: Cost) -> bool {
        let AlgorithmDef::TokenBucket { capacity, refill } = *algorithm else { return false };
        let rule = token_bucket(capacity, refill);
        // The order matters: charge the expired holds, remove this hold, then charge its actual cost.
        let view = self.view(rule, t);
        let (full_at, live) = (view.full_at(), view.live().len());
        self.set_bucket(full_at, live);
        if let State::HeldBucket(bucket) = self {
            bucket.holds.remove(receipt);
        }
        let view = self.view(rule, t);
        let (full_at, live) = (rule.settled(view, t, actual), view.live().len());
        self.set_bucket(full_at, live);
        true
    }

    /// Moves the permit with this `receipt` to `t`, if it still counts.
    pub(crate) fn renew(&mut self, algorithm: &AlgorithmDef, t: Stamp, receipt: Position) -> bool {
        let (State::Permits(permits), Some(cutoff)) = (self, permit_cutoff(algorithm, t)) else { return false };
        permits.renew(receipt, cutoff, t)
    }

    /// Returns whether the permit with this `receipt` counts at `t`, or `None` if the algorithm has no permits.
    pub(crate) fn permit_counts(&self, algorithm: &AlgorithmDef, t: Stamp, receipt: Position) -> Option<bool> {
        let cutoff = permit_cutoff(algorithm, t)?;
        Some(matches!(self, State::Permits(permits) if permits.counts(receipt, cutoff)))
    }
}

/// Returns the time up to which permits have expired at `t`, or `None` if the algorithm has no permits.
pub(super) fn permit_cutoff(algorithm: &AlgorithmDef, t: Stamp) -> Option<Stamp> {
    let AlgorithmDef::Concurrency { limit, ttl } = *algorithm else { return None };
    Some(sliding_log::Rule { limit, window: ttl.0 }.cutoff(t))
}
