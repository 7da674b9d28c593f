//! Fatal errors of a node, and the channel that reports the first one.

use thiserror::Error;
use tokio::sync::watch;

/// The reason why a node stopped without being asked to. The message includes a remedy.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Failure {
    /// The problem may be temporary or repairable, so restarting the node may succeed.
    #[error("{0}")]
    Failed(String),
    /// The node was removed from its cluster. Restarting it on the same data directory fails again.
    #[error("{0}")]
    Removed(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Failure::Failed(why)
    }
}

impl From<&str> for Failure {
    fn from(why: &str) -> Self {
        Failure::Failed(why.to_owned())
    }
}

/// A channel that holds the node's first fatal error, once there is one.
pub(super) type Failed = watch::Sender<Option<Failure>>;

/// Marks the node as failed. Only the first reason is kept.
pub(super) fn fail(failed: &Failed, why: impl Into<Failure>) {
    failed.send_if_modified(|failed| {
        let first = failed.is_none();
        failed.get_or_insert(why.into());
        first
    });
}
