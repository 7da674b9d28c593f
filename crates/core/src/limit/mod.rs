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
//! Each algorithm has its own file. `state` holds a key's state, and these modules pass it to its algorithm: `dispatch`
//! for checks, `undo` for refunds, settlements and renewals, `adjust` for adjustments and forfeits, `migrate` for policy
//! changes, and `recovery` for the sweep. They take a key's usage, which `metadata` wraps with its override and block.
//! `billing` keeps its totals and its prepaid units there, `period` its windows after a change of plan, and `aside` its
//! count during a short override.
//! `effective` combines those with a plan, a caller-supplied limit and
//! the fraction in `forfeited`, and `composite` decides a check of several limits. `pace` is
//! the arithmetic shared by both buckets, `log` stores sliding logs, and `exact` does all rounding.

mod adjust;
mod aside;
pub(crate) mod billing;
mod calendar_window;
pub(crate) mod composite;
mod dispatch;
mod effective;
mod exact;
mod first_use;
mod fixed_window;
mod forfeited;
mod holds;
mod leaky_bucket;
mod log;
mod metadata;
mod migrate;
mod pace;
mod period;
mod permits;
mod recovery;
mod sliding_counter;
mod sliding_log;
mod state;
#[cfg(test)]
mod tests;
mod token_bucket;
mod undo;
mod verdict;

pub(crate) use adjust::AdjustError;
pub(crate) use billing::record::{Charges, Cover, EndedWindow, Running, UsageRecord};
pub(crate) use dispatch::SingleOutcome;
pub(crate) use effective::EffectiveLimit;
pub(crate) use forfeited::{ForfeitedFraction, fraction_of};
pub(crate) use holds::{Hold, Holds};
pub(crate) use log::SlidingLog;
pub(crate) use metadata::{HashedOverride, StateWithMetadata, VoidBefore};
pub(crate) use period::PeriodChange;
pub(crate) use permits::Permits;
pub(crate) use state::State;
pub(crate) use token_bucket::HeldBucket;
pub(crate) use undo::Reservation;
