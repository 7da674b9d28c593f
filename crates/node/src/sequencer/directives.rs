//! The bounds and the split that a shard's leader takes from the control state.

use quorate_core::Bounds;

use crate::control::Split;

/// The bounds and the split that a shard's leader must propose. The default has neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Directives {
    /// Replaces the bounds with which the sequencer was started.
    pub(crate) bounds: Option<Bounds>,
    /// The pending split of the shard.
    pub(crate) split: Option<Split>,
}
