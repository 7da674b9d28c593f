//! The reference model of `docs/semantics.md`, and generators of random histories to test the implementation against
//! it.
//!
//! The model is as simple as possible: it uses exact rational numbers, has no optimizations, and shares only the policy
//! definition with the implementation. If the two disagree, one of them has a bug.
//!
//! A [`Limiter`] models one key under one rule. Advance it to the current time with `pass` before each query; time must
//! never go backward. The model computes no waits: to verify a reported wait, advance a copy of the key to that time.
//!
//! ```
//! use quorate_law::{Limiter, Rule};
//! let mut key = Limiter::new(Rule::FixedWindow { limit: 1, window: 60 });
//! key.pass(100);
//! assert!(key.grants(1, None));
//! key.charge(100, 0, 1, None);
//! assert!(!key.grants(1, None) && key.idle_until(120).grants(1, None));
//! ```
//!
//! A [`Key`] adds what outlasts a rule: policy changes, an override, a block, and which charges are void. An
//! [`Escrow`] gives the size of its forfeits. A [`Subscriber`] schedules changes of its plan, and a [`Meter`] records
//! its totals and keeps its credits in a [`Wallet`].
//!
//! [`history`] runs random events through a shard and the model and compares them, with choices from [`random`] and the
//! shard wrapped by [`subject`]. [`log_generator`] generates random shard logs for tests that need no model.

mod anchors_log;
mod billing_log;
mod buckets;
mod calendar;
mod charge;
mod credits_log;
mod escrow;
pub mod history;
mod key;
mod limiter;
pub mod log_generator;
mod lowered_log;
mod meter;
mod numbers;
mod period;
mod periods_log;
mod permits;
pub mod random;
mod rule;
pub mod subject;
mod subscriber;
mod wallet;
mod windows;

pub use anchors_log::anchors_log;
pub use billing_log::billing_log;
pub use calendar::{Calendar, ZONES};
pub use charge::Charge;
pub use credits_log::{credits_log, lots_log};
pub use escrow::Escrow;
pub use key::Key;
pub use limiter::Limiter;
pub use lowered_log::lowered_log;
pub use meter::{Meter, Total};
pub use numbers::Time;
pub use period::OwnPeriod;
pub use periods_log::periods_log;
pub use rule::Rule;
pub use subscriber::Subscriber;
pub use wallet::Wallet;
