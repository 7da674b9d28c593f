//! Bounds the memory that loading a configuration takes. Each step estimates its need before it allocates.

use std::cell::Cell;

use crate::envoy::caps;

/// A token that the YAML scanner has read ahead, with its text and the growth of the queue.
pub(super) const TOKEN_BYTES: usize = 300;
/// A YAML node and its place in its parent, apart from its text.
pub(super) const NODE_BYTES: usize = 112;
/// An anchor, in the parser's table and in ours.
pub(super) const ANCHOR_BYTES: usize = 200;
/// The place of an alias, or of a member that a merge key copies.
pub(super) const REFERENCE_BYTES: usize = 64;
/// A descriptor, apart from its text. A key that is new to its level, and a level itself, take as much again.
pub(super) const DESCRIPTOR_BYTES: usize = 450;
/// A rule and its statistics, apart from their text.
pub(super) const RULE_BYTES: usize = 550;
/// A mapping in a rule's metadata, apart from its members.
pub(super) const MAPPING_BYTES: usize = 700;

/// The memory that is left, or `None` once a request has been refused.
pub(super) struct Budget(Cell<Option<usize>>);

/// The budget is spent.
#[derive(Debug, thiserror::Error)]
#[error(
    "the configuration would take more than {} MB of memory, and more than {} times its size; use fewer aliases, or \
     write long lists with dashes instead of brackets",
    caps::CONFIG_MEMORY_BYTES / 1_000_000,
    caps::CONFIG_MEMORY_PER_BYTE
)]
pub(super) struct Spent;

impl Budget {
    /// Returns the budget for files of `bytes` in all.
    pub(super) fn for_files(bytes: usize) -> Budget {
        Budget(Cell::new(Some(bytes.saturating_mul(caps::CONFIG_MEMORY_PER_BYTE).max(caps::CONFIG_MEMORY_BYTES))))
    }

    /// Takes `bytes`. After one failure, every call fails.
    pub(super) fn take(&self, bytes: usize) -> Result<(), Spent> {
        self.0.set(self.0.get().and_then(|left| left.checked_sub(bytes)));
        if self.is_spent() { Err(Spent) } else { Ok(()) }
    }

    pub(super) fn is_spent(&self) -> bool {
        self.0.get().is_none()
    }
}
