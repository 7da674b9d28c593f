//! The reference model's state of one key.

use quorate_core::ShardVersion;
use quorate_law::{Escrow, Key, Time};

use super::prepaid::Prepaid;
use super::total::Total;

/// The state of one key under one policy.
#[derive(Clone)]
pub(super) struct KeyState {
    /// The state that the shard must have.
    pub(super) reference: Key,
    /// The state that results from what callers were granted: with the lost early grants, and without forfeits. `None`
    /// while it equals `reference`.
    granted: Option<Key>,
    /// The end of a fixed window with callers' limits, and the largest limit of any check in it. That limit is the promise.
    largest: Option<(Time, u64)>,
    /// The recorded total, once the shard follows its charges.
    pub(super) total: Option<Total>,
    /// The state that decides in place of `reference`, if the policy has credits.
    pub(super) prepaid: Option<Box<Prepaid>>,
}

impl KeyState {
    pub(super) fn new(mut reference: Key, version: Option<ShardVersion>) -> KeyState {
        reference.upgrade(version.unwrap_or(ShardVersion::FIRST));

        KeyState { reference, granted: None, largest: None, total: None, prepaid: None }
    }

    /// Applies `update` to both states, and returns its result for the shard's state.
    pub(super) fn update<T>(&mut self, update: impl Fn(&mut Key) -> T) -> T {
        self.granted.as_mut().map(&update);
        let rule = self.reference.rule();
        let running = self.largest.filter(|(end, _)| Some(*end) == self.window_end());
        let result = update(&mut self.reference);
        self.update_total(update);
        if self.reference.rule() != rule {
            // The usage has moved into another window, and with it the limit under which it was granted.
            self.largest = self.window_end().zip(running.map(|(_, limit)| limit));
        }
        self.granted.take_if(|granted| *granted == self.reference);
        result
    }

    fn update_total<T>(&mut self, update: impl Fn(&mut Key) -> T) {
        if let Some(total) = &mut self.total {
            update(&mut total.own);
            total.align(&mut self.reference);
        }
    }

    fn window_end(&self) -> Option<Time> {
        self.reference.window_total().map(|(end, _)| end)
    }

    /// Records the limit in force for a check, under a policy that takes `callers` limits.
    pub(super) fn note_limit(&mut self, callers: Option<u64>) {
        let limit = u64::try_from(self.reference.with_limit(callers).limit()).expect("a limit fits");
        let earlier = |end| self.largest.filter(|(of, _)| *of == end).map_or(0, |(_, limit)| limit);
        self.largest = self.reference.window_total().map(|(end, _)| (end, limit.max(earlier(end))));
    }

    /// Returns whether granting `cost` keeps the callers' grants within the limit.
    pub(super) fn has_room_for(&self, cost: u64) -> bool {
        let largest = self.largest.map(|(_, limit)| limit);
        self.granted.as_ref().is_none_or(|granted| granted.with_limit(largest).grants(cost, None))
    }

    /// Applies an operator's change that gives units back. Those are outside the promise, so the callers' grants count
    /// from the shard's state afterwards.
    pub(super) fn give_back(&mut self, change: impl Fn(&mut Key)) {
        self.granted = None;
        change(&mut self.reference);
        self.update_total(change);
    }

    /// Adds an early grant that the shard never saw. Returns whether it was within the limit.
    pub(super) fn add_lost_grant(&mut self, now: Time, cost: u64) -> bool {
        self.update(|key| key.pass(now));
        self.granted.get_or_insert_with(|| self.reference.clone());
        let is_within = self.has_room_for(cost);
        self.granted.as_mut().map(|granted| granted.charge(0, cost, None));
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
        let mut key = KeyState::new(Key::new(Rule::FixedWindow { limit: 5, window: 60 }), Some(ShardVersion::NEWEST));
        assert!(key.add_lost_grant(1, 3));
        key.forfeit(
            2,
            Escrow {
                size: quorate_core::Portion::Units(2),
                is_per_key: true,
                has_caller_limits: false,
                spares_slow_keys: true,
            },
        );
        assert!(key.reference.grants(3, None) && !key.has_room_for(3) && key.has_room_for(2));
        assert!(!key.add_lost_grant(3, 3));
    }
}
