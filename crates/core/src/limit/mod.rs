//! The rate limiting algorithms, and the state of one key under one policy.
//!
//! All arithmetic uses integers and is exact to the microsecond. Balances are kept in units fine enough that charges,
//! waits and refunds are whole numbers; only answers are rounded (durations up, counts down). Nothing here reads a
//! clock or fails.
//!
//! Invariants:
//! - For a given state, callers pass non-decreasing times.
//! - A state of a different algorithm than its policy's counts as fully recovered, as `docs/semantics.md` specifies for
//!   a change of algorithm.
//! - Queries change nothing. Only a charge, a refund, a settlement, a forfeit or a migration changes a state.
//!
//! Each algorithm has its own file. `state` holds a key's state, and `dispatch`, `recovery` and `migrate` pass it to
//! its algorithm. `composite` decides a check of several limits, and `undo` refunds and settles. `pace` is the
//! arithmetic shared by both buckets, `log` stores sliding logs, and `exact` does all rounding.
//!
//! Three layers add the policy options on top. `rule` dispatches to calendar windows and permits, `annotated` wraps a
//! key's usage with its override and block, and `terms` combines both with the caller's limit for one check.

mod annotated;
mod calendar_window;
pub(crate) mod composite;
mod dispatch;
mod exact;
mod fixed_window;
mod forfeit;
mod leaky_bucket;
mod log;
mod migrate;
mod pace;
mod permits;
mod recovery;
mod rule;
mod sliding_counter;
mod sliding_log;
mod state;
mod terms;
#[cfg(test)]
mod tests;
mod token_bucket;
mod undo;
mod verdict;

pub(crate) use annotated::{Annotated, HashedOverride, VoidBefore};
pub(crate) use dispatch::SingleOutcome;
pub(crate) use log::SlidingLog;
pub(crate) use permits::Permits;
pub(crate) use rule::{AdjustError, Reservation, Rule};
pub(crate) use state::State;
pub(crate) use terms::Terms;
pub(crate) use token_bucket::{HeldBucket, Hold};
pub(crate) use undo::is_held;
