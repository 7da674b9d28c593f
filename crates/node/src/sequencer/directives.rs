//! What the control state asks of a shard's leader, besides the policies and the version.

use quorate_core::Bounds;

use crate::control::Split;

/// The capacity and the split that a shard's leader is to propose. The default asks for nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Directives {
    /// Replaces the bounds with which the sequencer was started.
    pub(crate) bounds: Option<Bounds>,
    /// The pending split of the shard.
    pub(crate) split: Option<Split>,
}
