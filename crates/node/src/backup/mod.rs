//! Offline backup operations: validating backup files, restoring them into the data directories of a new cluster, and
//! salvaging a backup from a stopped node when the cluster can no longer produce one.
//!
//! ```text
//!  running cluster ──services::admin::save──► backup file ──restore on each node──► data directories of a new cluster
//!  stopped node's data directory ──salvage──► backup file
//! ```
//!
//! A restored cluster gets a new cluster ID, so it rejects nodes of the old cluster. Each group starts from a snapshot
//! at the old group's position and continues with higher terms and indexes, so every old receipt sorts before every new
//! one. A shard whose escrow was open stays open, so its first leader commits a forfeit, as after any crash.

mod contents;
mod restore;
mod salvage;

pub use contents::Contents;
pub use restore::{RestoreOptions, restore};
pub(crate) use restore::{Restored, planned};
pub use salvage::Salvage;
pub(crate) use salvage::Salvaged;
