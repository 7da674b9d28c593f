//! Recovers credits after a restore: forgives the backup's debts, and sends the changes that only the nodes' logs have.
//!
//! ```text
//! file ─► lines ─► prefix, line: events ─► changes ─┬─► verdict ─► send ─► report
//! backup: its debts and lots ───────────────────────┤
//! cluster: its restores, lots and erasures ─────────┘
//! ```
//!
//! Invariant: a run keeps no state of its own, so it can be repeated or interrupted at any point.

mod backup;
mod changes;
#[cfg(feature = "internals")]
pub(crate) mod fuzzing;
mod line;
mod prefix;
mod report;
mod send;
#[cfg(test)]
mod tests;
mod verdict;

pub(crate) use self::backup::Backup;
pub(crate) use self::changes::Logs;
pub(crate) use self::report::Report;
pub(crate) use self::send::Recovery;
