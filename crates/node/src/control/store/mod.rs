//! Persists the control group's applied state across restarts, in sled or (for tests) in memory.
//!
//! The state is stored as named parts and updated in transactions, so the state and its applied index change
//! atomically. The store is never the only copy: if it falls behind, is damaged or is deleted, the node rebuilds it
//! from the control group's log and snapshots.

mod blocking;
mod database;
mod files;
mod memory;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;

use crate::caps;
use crate::control::parts::Parts;

pub(crate) use self::database::SledControlStore;
pub use self::memory::MemoryControlStore;

/// The name of the control database's directory within the data directory.
pub(crate) const CONTROL_DIR: &str = "control";

/// A failure of the control store. The node cannot continue after one.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// sled returned an error.
    #[error("the control store {} failed: {}; {}", path.display(), describe(source), remedy(source))]
    Database {
        /// The store's directory.
        path: PathBuf,
        /// The underlying error.
        source: sled::Error,
    },
    /// Syncing to disk, or another file operation, failed.
    #[error(
        "cannot sync the control store {}: {source}; {}, then restart the node",
        path.display(),
        crate::disk::remedy(source)
    )]
    Sync {
        /// The store's directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A part, or one of sled's files, does not match its checksum.
    #[error(
        "the control store {} is damaged: part {part:?} does not match its checksum; remove that directory, and the \
         node rebuilds it from its log and the other nodes",
        path.display()
    )]
    Damaged {
        /// The store's directory.
        path: PathBuf,
        /// The name of the part or file.
        part: String,
    },
    /// The parts come from different commits.
    #[error(
        "the control store {} is damaged: its parts come from different commits; remove that directory, and the node \
         rebuilds it from its log and the other nodes",
        .0.display()
    )]
    Mixed(PathBuf),
    /// A part exceeds the store's size limit.
    #[error("the part {0:?} of the control state is larger than {max} bytes; this is a bug, please report \
        it", max = caps::CONTROL_PART_BYTES)]
    TooLarge(String),
    /// The blocking task that ran the operation was canceled.
    #[error("the control store {} was interrupted: the node is stopping", .0.display())]
    Interrupted(PathBuf),
}

impl StoreError {
    /// Returns whether the error means that the database is open elsewhere.
    fn is_locked(&self) -> bool {
        matches!(self, StoreError::Database { source: sled::Error::Io(error), .. }
            if error.to_string().contains("could not acquire lock"))
    }

    /// Returns whether the error means that the contents of the files are wrong. A failure to access them is not damage.
    fn is_damage(&self) -> bool {
        match self {
            StoreError::Database { source, .. } => is_damage(source),
            StoreError::Damaged { .. } | StoreError::Mixed(_) => true,
            StoreError::Sync { .. } | StoreError::TooLarge(_) | StoreError::Interrupted(_) => false,
        }
    }
}

fn is_damage(error: &sled::Error) -> bool {
    match error {
        sled::Error::Io(error) => matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidData),
        _ => true,
    }
}

/// Formats a sled error, omitting the internal details of a corruption error.
fn describe(error: &sled::Error) -> String {
    match error {
        sled::Error::Corruption { .. } => "sled cannot read its files".to_owned(),
        error => error.to_string(),
    }
}

/// Returns the remedy for a sled error. Deleting an unreadable store is safe because the node can rebuild it.
fn remedy(error: &sled::Error) -> String {
    match error {
        sled::Error::Io(cause) if !is_damage(error) => format!("{}, then restart the node", crate::disk::remedy(cause)),
        _ => "its files are damaged: remove that directory, and the node rebuilds it from its log and the other \
            nodes"
            .to_owned(),
    }
}

/// Durable storage for the parts of the control state.
#[async_trait]
pub trait ControlStore: Send + Sync + fmt::Debug {
    /// Loads and verifies all parts.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or a part is corrupt.
    async fn load(&self) -> Result<Parts, StoreError>;
    /// Atomically writes the parts that have a value and deletes those that are `None`. The change is durable when this
    /// returns.
    ///
    /// # Errors
    /// Fails if the database or the disk fails, or a part is too large. The change may or may not have been applied.
    async fn commit(&self, changes: BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError>;
    /// Writes the parts to new files, and deletes the old ones, which may hold earlier values. Commits wait meanwhile.
    /// A crash can leave the store empty or damaged.
    ///
    /// # Errors
    /// Fails if the database or the disk fails. The store is then unusable.
    async fn rewrite(&self) -> Result<(), StoreError>;
}

/// Rejects a commit that contains an oversized part.
fn check_sizes(changes: &BTreeMap<String, Option<Bytes>>) -> Result<(), StoreError> {
    let large =
        changes.iter().find(|(_, value)| value.as_ref().is_some_and(|value| value.len() > caps::CONTROL_PART_BYTES));
    match large {
        Some((name, _)) => Err(StoreError::TooLarge(name.clone())),
        None => Ok(()),
    }
}
