//! Refunds and settlements of a single limit.
//!
//! Neither returns units that the passage of time has already restored. The caller decides whether a charge is void
//! (its key was reset, or its algorithm, window or rate changed), because that takes log positions rather than times. A
//! reservation for which [`is_held`] is true is never void.

use super::fixed_window::FixedWindow;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use crate::ids::Position;
use crate::policy::Algorithm;
use crate::units::{Cost, Stamp};

/// Refunds the charge of `cost` made at `at` by the check with this `receipt`. Returns whether the state changed.
///
/// `mark` is the charge's [`LimitAnswer::mark`](crate::LimitAnswer::mark): a leaky bucket refunds only the last charge
/// in its queue. Refunding an open reservation settles it with an actual cost of 0.
pub(crate) fn refund(
    algorithm: &Algorithm,
    state: &mut State,
    t: Stamp,
    receipt: Position,
    at: Stamp,
    cost: Cost,
    mark: Option<i128>,
) -> bool {
    match *algorithm {
        Algorithm::TokenBucket { .. } if is_held(state, t, receipt) => {
            release(algorithm, state, t, receipt, Cost::ZERO)
        }
        _ => return_units(algorithm, state, t, at, cost, mark),
    }
}

/// Settles the reservation of `cost` made at `at` with this `receipt`, correcting it to `actual`. Returns whether the
/// state changed.
///
/// From `expires` on, the reservation counts as fully used and nothing is corrected. An overrun is charged at `t`
/// unconditionally. Unused units are returned: in full by a token bucket, which held them, and as by a refund for the
/// other algorithms. For a void charge, call [`charge_overrun`] instead.
#[allow(
    clippy::too_many_arguments,
    reason = "the caller has these fields of the charge and the settlement as separate values"
)]
pub(crate) fn settle(
    algorithm: &Algorithm,
    state: &mut State,
    t: Stamp,
    receipt: Position,
    at: Stamp,
    expires: Stamp,
    cost: Cost,
    actual: Cost,
) -> bool {
    let in_time = t < expires && !matches!(algorithm, Algorithm::LeakyBucket { .. });
    match *algorithm {
        Algorithm::TokenBucket { .. } if in_time && is_held(state, t, receipt) => {
            release(algorithm, state, t, receipt, actual)
        }
        Algorithm::TokenBucket { .. } => charge_overrun(algorithm, state, t, expires, cost, actual),
        _ if in_time && actual < cost => return_units(algorithm, state, t, at, cost.saturating_sub(actual), None),
        _ => charge_overrun(algorithm, state, t, expires, cost, actual),
    }
}

/// Charges the part of `actual` that exceeds the reserved `cost`, at `t` and unconditionally. This is all that a
/// settlement does if its charge was voided by a reset or a policy change. Returns whether the state changed.
pub(crate) fn charge_overrun(
    algorithm: &Algorithm,
    state: &mut State,
    t: Stamp,
    expires: Stamp,
    cost: Cost,
    actual: Cost,
) -> bool {
    let over = actual.saturating_sub(cost);
    match *algorithm {
        _ if t >= expires || over == Cost::ZERO => return false,
        Algorithm::LeakyBucket { .. } => return false,
        Algorithm::TokenBucket { capacity, refill } => {
            let rule = token_bucket(capacity, refill);
            let view = state.view(rule, t);
            let (full_at, live) = (rule.settled(view, t, over), view.live().len());
            state.set_bucket(full_at, live);
        }
        _ => {
            state.charge(algorithm, t, over, None);
        }
    }
    true
}

fn return_units(algorithm: &Algorithm, state: &mut State, t: Stamp, at: Stamp, cost: Cost, mark: Option<i128>) -> bool {
    if cost == Cost::ZERO {
        return false;
    }
    let units = cost.get();
    let after = match *algorithm {
        Algorithm::FixedWindow { limit, window } => {
            FixedWindow { limit, window: window.0 }.refund(state.used(), t, at, units).into()
        }
        Algorithm::SlidingCounter { limit, window } => {
            SlidingCounter { limit, window: window.0 }.refund(state.counts(), t, at, units).into()
        }
        Algorithm::SlidingLog { limit, window } => {
            return sliding_log::Rule { limit, window: window.0 }.refund(state.log(), t, at, units);
        }
        Algorithm::TokenBucket { capacity, refill } => {
            let rule = token_bucket(capacity, refill);
            let view = state.view(rule, t);
            let (full_at, live) = (view.full_at(), view.live().len());
            let after = rule.refunded(full_at, t, at, units);
            if after == full_at {
                return false;
            }
            state.set_bucket(after, live);
            return true;
        }
        Algorithm::LeakyBucket { queue, rate } => {
            State::LeakyBucket { next: leaky_bucket(queue, rate).refund(state.next(), t, units, mark) }
        }
    };
    let changed = after != *state;
    *state = after;
    changed
}

/// Returns whether the reservation with this `receipt` still holds units at `t`: it is neither settled nor expired.
pub(crate) fn is_held(state: &State, t: Stamp, receipt: Position) -> bool {
    match state {
        State::HeldBucket(bucket) => bucket.holds.iter().any(|hold| hold.id == receipt && hold.expires > t),
        _ => false,
    }
}

/// Removes an open hold from a token bucket at `t` and charges `actual` in its place.
fn release(algorithm: &Algorithm, state: &mut State, t: Stamp, receipt: Position, actual: Cost) -> bool {
    let Algorithm::TokenBucket { capacity, refill } = *algorithm else { return false };
    let rule = token_bucket(capacity, refill);
    // The order matters: charge the expired holds, remove this hold, then charge its actual cost.
    let view = state.view(rule, t);
    let (full_at, live) = (view.full_at(), view.live().len());
    state.set_bucket(full_at, live);
    if let State::HeldBucket(bucket) = state {
        bucket.holds.retain(|hold| hold.id != receipt);
    }
    let view = state.view(rule, t);
    let (full_at, live) = (rule.settled(view, t, actual), view.live().len());
    state.set_bucket(full_at, live);
    true
}
