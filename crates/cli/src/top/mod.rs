//! The live view of `quorate top`.
//!
//! ```text
//!  poll: status, activity, keys ─► Update ─► State (rates, history, age) ─► panels ─┬► screen ─► terminal
//!                                                                                   └► report (text or JSON)
//! ```
//!
//! Only `poll` and `terminal` do I/O or read a clock. Everything between them is a pure function, which the snapshot
//! tests run.

mod controls;
mod format;
mod panels;
mod poll;
mod rates;
mod report;
mod screen;
mod state;
mod table;
mod terminal;
#[cfg(test)]
mod tests;

pub(crate) use self::poll::Poller;
pub(crate) use self::report::Report;
pub(crate) use self::state::Timing;
pub(crate) use self::terminal::run;
