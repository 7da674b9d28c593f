//! The reference model's state of one key.

use quorate_law::{Escrow, Key, Time};

/// The state of one key under one policy.
#[derive(Clone)]
pub(super) struct KeyState {
    /// The state that the shard must have.
    pub(super) reference: Key,
    /// The state that results from what callers were granted: with the lost early grants, and without forfeits. `None`
    /// while it equals `reference`.
    granted: Option<Key>,
}

impl KeyState {
    pub(super) fn new(reference: Key) -> KeyState {
        KeyState { reference, granted: None }
    }

    /// Applies `update` to both states, and returns its result for the shard's state.
    pub(super) fn update<T>(&mut self, update: impl Fn(&mut Key) -> T) -> T {
        self.granted.as_mut().map(&update);
        let result = update(&mut self.reference);
        self.granted.take_if(|granted| *granted == self.reference);
        result
    }

    /// Returns whether granting `cost` keeps the callers' grants within the limit.
    pub(super) fn has_room_for(&self, cost: u64, callers: Option<u64>) -> bool {
        self.granted.as_ref().is_none_or(|granted| granted.with_limit(callers).grants(cost, None))
    }

    /// Applies an operator's change that gives units back. Those are outside the promise, so the callers' grants count
    /// from the shard's state afterwards.
    pub(super) fn give_back(&mut self, change: impl FnOnce(&mut Key)) {
        self.granted = None;
        change(&mut self.reference);
    }

    /// Adds an early grant that the shard never saw. Returns whether it was within the limit.
    pub(super) fn add_lost_grant(&mut self, now: Time, cost: u64) -> bool {
        self.update(|key| key.pass(now));
        let granted = self.granted.get_or_insert_with(|| self.reference.clone());
        let is_within = granted.grants(cost, None);
        granted.charge(0, cost, None);
        is_within
    }

    /// Charges a forfeit, which grants nothing to any caller.
    pub(super) fn forfeit(&mut self, now: Time, escrow: Escrow) {
        self.update(|key| key.pass(now));
        self.granted.get_or_insert_with(|| self.reference.clone());
        self.reference.forfeit(escrow);
    }
}

#[cfg(test)]
mod tests {
    use quorate_law::Rule;

    use super::*;

    #[test]
    fn forfeit_that_is_too_small_leaves_no_room_for_later_grants() {
        let mut key = KeyState::new(Key::new(Rule::FixedWindow { limit: 5, window: 60 }));
        assert!(key.add_lost_grant(1, 3));
        key.forfeit(2, Escrow { size: quorate_core::Portion::Units(2), is_per_key: true });
        assert!(key.reference.grants(3, None) && !key.has_room_for(3, None) && key.has_room_for(2, None));
        assert!(!key.add_lost_grant(3, 3));
    }
}
