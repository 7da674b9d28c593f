//! A table of counters by policy, for code that updates it once per decision.

use quorate_core::{PolicyId, caps};

/// One `T` for each policy that has been counted, sorted by policy ID.
#[derive(Clone, Debug, Default)]
pub(super) struct PerPolicy<T> {
    entries: Vec<(PolicyId, T)>,
    /// The index of the last entry that was used. Consecutive checks usually name the same policy.
    last: usize,
}

impl<T: Default> PerPolicy<T> {
    /// Returns the entry of `policy`, inserting it if needed. If the table is at the maximum number of policies, the
    /// entries of those that are not `in_force` are dropped first.
    #[inline]
    pub(super) fn entry(&mut self, policy: PolicyId, in_force: impl Fn(PolicyId) -> bool) -> &mut T {
        if self.entries.get(self.last).is_none_or(|(id, _)| *id != policy) {
            self.last = self.index(policy, in_force);
        }
        &mut self.entries[self.last].1
    }

    fn index(&mut self, policy: PolicyId, in_force: impl Fn(PolicyId) -> bool) -> usize {
        if let Ok(at) = self.entries.binary_search_by_key(&policy, |(id, _)| *id) {
            return at;
        }
        if self.entries.len() >= caps::POLICIES {
            self.entries.retain(|(id, _)| in_force(*id));
        }
        let at = self.entries.partition_point(|(id, _)| *id < policy);
        self.entries.insert(at, (policy, T::default()));
        at
    }

    pub(super) fn entries(&self) -> &[(PolicyId, T)] {
        &self.entries
    }
}
