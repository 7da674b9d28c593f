//! The bounds and the split that a shard's leader takes from the control state.

use quorate_core::Bounds;

use crate::control::Split;

/// The bounds and the split that a shard's leader must propose. The default has neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Directives {
    /// Replaces the bounds with which the sequencer was started.
    pub(crate) bounds: Option<Bounds>,
    /// The bound for keys with which a new shard fits the memory pool, if the cluster has one.
    pub(crate) first_keys: Option<u64>,
    /// The pending split of the shard.
    pub(crate) split: Option<Split>,
}

impl Directives {
    /// Returns the bounds for a shard that has the `current` ones. A shard from before the pool keeps its capacity until
    /// its first resize, because it may be using it.
    pub(crate) fn bounds_for(&self, current: Bounds) -> Option<Bounds> {
        let mut bounds = self.bounds?;
        if let Some(first) = self.first_keys {
            let is_new = current == Bounds::default();
            bounds.keys = bounds.keys.min(if is_new { first } else { current.keys.max(first) });
        }
        Some(bounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_shard_gets_the_first_bound_and_later_leaders_keep_it() {
        let keys = |keys| Bounds { keys, ..Bounds::default() };
        let directives = Directives { bounds: Some(keys(100)), first_keys: Some(50), split: None };
        let wanted = [Bounds::default(), keys(50), keys(100)].map(|current| directives.bounds_for(current));
        assert_eq!(wanted, [50, 50, 100].map(keys).map(Some));
    }
}
