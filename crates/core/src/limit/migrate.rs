//! The conversion of a key's state when its policy's parameters change.

use super::fixed_window::FixedWindow;
use super::sliding_counter::SlidingCounter;
use super::sliding_log;
use super::state::{State, leaky_bucket, token_bucket};
use crate::policy::Algorithm;
use crate::units::Stamp;

/// Converts `state` from the algorithm `old` to `new`, which takes effect at `t`.
///
/// The state is first advanced to `t` under `old`. If the key has fully recovered by then, or the algorithm changes,
/// the result is an empty state. Otherwise each algorithm carries over the usage, so that a raised or lowered limit
/// takes effect immediately.
pub(super) fn migrate(old: &Algorithm, new: &Algorithm, state: State, t: Stamp) -> State {
    if old == new {
        return state;
    }
    if state.is_recovered(old, t) {
        return State::new(new);
    }
    match (old, new, state) {
        (
            &Algorithm::FixedWindow { limit, window },
            &Algorithm::FixedWindow { limit: new_limit, window: new_window },
            state,
        ) => {
            let (old, new) =
                (FixedWindow { limit, window: window.0 }, FixedWindow { limit: new_limit, window: new_window.0 });
            old.migrate(new, state.used(), t).into()
        }
        (
            &Algorithm::SlidingCounter { limit, window },
            &Algorithm::SlidingCounter { limit: new_limit, window: new_window },
            state,
        ) => {
            let (old, new) =
                (SlidingCounter { limit, window: window.0 }, SlidingCounter { limit: new_limit, window: new_window.0 });
            old.migrate(new, state.counts(), t).into()
        }
        (&Algorithm::SlidingLog { limit, window }, Algorithm::SlidingLog { .. }, State::SlidingLog(mut log)) => {
            sliding_log::Rule { limit, window: window.0 }.migrate(&mut log, t);
            State::SlidingLog(log)
        }
        (
            &Algorithm::TokenBucket { capacity, refill },
            &Algorithm::TokenBucket { capacity: new_capacity, refill: new_refill },
            mut state,
        ) => {
            let (old, new) = (token_bucket(capacity, refill), token_bucket(new_capacity, new_refill));
            let view = state.view(old, t);
            let (full_at, live) = (old.migrate(new, view, t), view.live().len());
            state.set_bucket(full_at, live);
            state
        }
        (
            &Algorithm::LeakyBucket { queue, rate },
            &Algorithm::LeakyBucket { queue: new_queue, rate: new_rate },
            State::LeakyBucket { next },
        ) => {
            let (old, new) = (leaky_bucket(queue, rate).0, leaky_bucket(new_queue, new_rate).0);
            State::LeakyBucket { next: old.same_moment(new, next) }
        }
        _ => State::new(new),
    }
}
