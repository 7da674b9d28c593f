//! A shard's key table, which maps (fingerprint, policy) to the state of that key under that policy.
//!
//! Iteration is always in key order, which is the order of table hashes; the memory layout is never observable. `pages`
//! is the ordered map and `slot` the packed entry stored in it. A key takes about 48 bytes. Sliding logs,
//! reservations, permits and annotations take extra memory, which is accounted separately.
//!
//! Invariants:
//! - `sum` and `log_bytes` are the totals over all slots, and `policy_log_bytes` those of each policy that has any.
//! - `overflow` holds exactly the states that do not fit in their slots.
//! - `overridden` holds exactly the keys whose stored state has an override.

mod key;
pub(crate) mod pages;
mod slot;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use self::key::Key;
use self::pages::{Pages, Slot};
use self::slot::Packed;
use crate::command::{CommandList, ShardCommand};
use crate::digest::Sum;
use crate::ids::PolicyId;
use crate::invariant::{InvariantError, ensure_equal};
use crate::limit::State;

/// A key's state and the policy generation that it was written under.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) generation: u8,
    pub(crate) state: Cow<'a, State>,
}

/// Describes the table entry that a state was taken from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The policy generation that the state was written under.
    pub(crate) generation: u8,
    /// Whether the state is of a kind stored outside its slot, so that taking it may have left a placeholder behind.
    /// This depends only on the kind and not on whether a capture shares the state, or replicas would diverge.
    pub(crate) moved_out: bool,
}

/// A state that is too large for a slot, with its key.
#[derive(Clone, Debug)]
struct OverflowSlot {
    key: Key,
    /// `None` in an unused slot.
    state: Option<Arc<State>>,
}

impl Slot for OverflowSlot {
    fn key(&self) -> Key {
        self.key
    }

    fn unused() -> Self {
        OverflowSlot { key: Key::default(), state: None }
    }
}

impl Slot for Key {
    fn key(&self) -> Key {
        *self
    }

    fn unused() -> Self {
        Key::default()
    }
}

/// The states of all keys of a shard that have not been swept. Cloning is cheap and copy-on-write: a clone does not see
/// later changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    slots: Pages<Packed>,
    /// The states that do not fit in their slots.
    overflow: Pages<OverflowSlot>,
    /// An index for listing and counting overrides.
    overridden: Pages<Key>,
    log_bytes: u64,
    /// In the order of the policy IDs.
    policy_log_bytes: Vec<(PolicyId, u64)>,
    sum: Sum,
}

impl Table {
    pub(crate) fn len(&self) -> u64 {
        self.slots.len()
    }

    /// Returns the accounted bytes of all states that do not fit in their slots.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Returns the part of [`log_bytes`](Self::log_bytes) that belongs to the keys of `policy`.
    pub(crate) fn policy_log_bytes(&self, policy: PolicyId) -> u64 {
        let found = self.policy_log_bytes.binary_search_by_key(&policy, |(policy, _)| *policy);
        found.map_or(0, |at| self.policy_log_bytes[at].1)
    }

    /// Records that a key of `policy` has gone from `before` to `after` accounted bytes.
    fn resize_log(&mut self, policy: PolicyId, before: u64, after: u64) {
        if crate::planted!(RemovedLogStaysInShare) && after == 0 {
            self.log_bytes -= before;
            return;
        }
        self.log_bytes = self.log_bytes + after - before;
        match self.policy_log_bytes.binary_search_by_key(&policy, |(policy, _)| *policy) {
            Ok(at) => match self.policy_log_bytes[at].1 + after - before {
                0 => drop(self.policy_log_bytes.remove(at)),
                bytes => self.policy_log_bytes[at].1 = bytes,
            },
            Err(at) => self.policy_log_bytes.insert(at, (policy, after)),
        }
    }

    /// Returns the accounted bytes of one key's sliding log or reservations.
    pub(crate) fn log_bytes_of(&self, key: Key) -> u64 {
        self.slots.get(key).map_or(0, Packed::log_bytes)
    }

    /// Returns the number of stored states with an override.
    pub(crate) fn overrides(&self) -> u64 {
        self.overridden.len()
    }

    /// Iterates in key order, starting at `key`, over the keys whose stored state has an override.
    pub(crate) fn overridden_from(&self, key: Key) -> impl Iterator<Item = Key> {
        self.overridden.from(key).copied()
    }

    pub(crate) fn sum(&self) -> Sum {
        self.sum
    }

    pub(crate) fn has(&self, key: Key) -> bool {
        self.slots.get(key).is_some()
    }

    pub(crate) fn get(&self, key: Key) -> Option<Entry<'_>> {
        self.slots.get(key).map(|slot| self.entry(slot))
    }

    /// Prefetches the slots that the groups' checks will look up, so that their cache misses overlap. Changes nothing.
    pub(crate) fn prefetch<'a>(&self, groups: impl Iterator<Item = &'a CommandList>) {
        let checks = groups.flat_map(|group| &group.commands).filter_map(|(_, command)| match command {
            ShardCommand::Check(check) => Some(&check.limits),
            _ => None,
        });
        self.slots.prefetch(checks.flatten().map(|limit| Key { fingerprint: limit.key, policy: limit.policy }));
    }

    fn entry(&self, slot: &Packed) -> Entry<'_> {
        let state = match slot.state() {
            Some(state) => Cow::Owned(state),
            None => {
                let overflow = self.overflow.get(slot.key()).and_then(|overflow| overflow.state.as_deref());
                let state = overflow.expect("a state too large for its slot is in the overflow map");
                debug_assert!(state.is_boxed(), "a state that was taken was not put back");
                Cow::Borrowed(state)
            }
        };
        Entry { generation: slot.generation(), state }
    }

    /// Takes a key's state for modification. If it was [moved out](Origin::moved_out), the caller must put it back,
    /// changed or not, or remove the key.
    pub(crate) fn take(&mut self, key: Key) -> Option<(Origin, State)> {
        let slot = self.slots.lookup(key)?;
        let generation = slot.generation();
        if let Some(state) = slot.state() {
            return Some((Origin { generation, moved_out: false }, state));
        }
        let overflow = self.overflow.get_mut(key).and_then(|overflow| overflow.state.as_mut());
        let overflow = overflow.expect("a state too large for its slot is in the overflow map");
        let state = match Arc::get_mut(overflow) {
            Some(state) => std::mem::replace(state, State::NEW),
            None => (**overflow).clone(),
        };
        Some((Origin { generation, moved_out: true }, state))
    }

    /// Returns a key's slot, and caches its location for a following [`Table::put_fitting`].
    #[inline]
    pub(crate) fn lookup(&mut self, key: Key) -> Option<&Packed> {
        self.slots.lookup(key)
    }

    /// Stores a state that fits in its slot. The key's previous state, if any, must also have fit.
    #[inline]
    pub(crate) fn put_fitting(&mut self, key: Key, generation: u8, state: &State) {
        let slot = Packed::new(key, generation, state);
        debug_assert!(!state.is_boxed());
        self.sum.add(slot.hash());
        if let Some(before) = self.slots.put(slot) {
            self.sum.remove(before.hash());
        }
    }

    /// Stores a key's state.
    pub(crate) fn put(&mut self, key: Key, generation: u8, state: State) {
        let slot = Packed::new(key, generation, &state);
        self.sum.add(slot.hash());
        let before = self.slots.put(slot);
        if let Some(before) = &before {
            self.sum.remove(before.hash());
        }
        let bytes_before = before.as_ref().map_or(0, Packed::log_bytes);
        if bytes_before != slot.log_bytes() {
            self.resize_log(key.policy, bytes_before, slot.log_bytes());
        }
        if slot.may_be_annotated() || before.is_some_and(|before| before.may_be_annotated()) {
            self.index_override(key, state.overridden().is_some());
        }
        if state.is_boxed() {
            self.put_overflow(key, state);
        } else if bytes_before > 0 {
            self.overflow.remove(key);
        }
    }

    #[inline(never)]
    fn index_override(&mut self, key: Key, has_override: bool) {
        if !has_override {
            self.overridden.remove(key);
        } else if self.overridden.get(key).is_none() {
            self.overridden.put(key);
        }
    }

    fn put_overflow(&mut self, key: Key, state: State) {
        let Some(overflow) = self.overflow.get_mut(key) else {
            self.overflow.put(OverflowSlot { key, state: Some(Arc::new(state)) });
            return;
        };
        match overflow.state.as_mut().and_then(Arc::get_mut) {
            Some(there) => *there = state,
            None => overflow.state = Some(Arc::new(state)),
        }
    }

    /// Removes a key and returns the policy generation of its state.
    pub(crate) fn remove(&mut self, key: Key) -> Option<u8> {
        let slot = self.slots.remove(key)?;
        self.sum.remove(slot.hash());
        if slot.log_bytes() > 0 {
            self.resize_log(key.policy, slot.log_bytes(), 0);
            self.overflow.remove(key);
        }
        if slot.may_be_annotated() {
            self.index_override(key, false);
        }
        Some(slot.generation())
    }

    /// Visits up to `max` keys in order, starting at `from`, and removes those for which `should_remove` returns
    /// `true`. Only states that fit in their slots may be removed this way. Returns the number of keys visited and the
    /// last one.
    pub(crate) fn remove_where(
        &mut self,
        from: Key,
        max: usize,
        mut should_remove: impl FnMut(Key, &Packed) -> bool,
    ) -> (usize, Key) {
        let sum = &mut self.sum;
        self.slots.remove_where(from, max, |slot| {
            let should_remove = should_remove(slot.key(), slot);
            debug_assert!(!should_remove || slot.log_bytes() == 0);
            if should_remove {
                sum.remove(slot.hash());
            }
            should_remove
        })
    }

    /// Returns the number of states that are stored outside their slots.
    pub(crate) fn overflow_len(&self) -> u64 {
        self.overflow.len()
    }

    /// Prepares for a sweep from the first key that drops about half of the keys. It changes only the memory layout.
    pub(crate) fn start_halving(&mut self) {
        self.slots.start_halving();
    }

    /// Reports that the sweep has reached `key`, or the end.
    pub(crate) fn halve_before(&mut self, key: Option<Key>) {
        self.slots.halve_before(key);
    }

    /// Iterates over the entries in key order, starting at `key`.
    pub(crate) fn from(&self, key: Key) -> impl Iterator<Item = (Key, Entry<'_>)> {
        self.slots.from(key).map(|slot| (slot.key(), self.entry(slot)))
    }

    /// Iterates in key order, starting at `key`, over the entries that count against the memory budget for logs.
    pub(crate) fn logs_from(&self, key: Key) -> impl Iterator<Item = (Key, Entry<'_>)> {
        self.overflow.from(key).filter_map(|overflow| Some((overflow.key, self.get(overflow.key)?)))
    }

    /// Checks the table's invariants against the states themselves.
    pub(crate) fn verify(&self) -> Result<(), InvariantError> {
        let (mut keys, mut boxed) = (0, 0);
        let mut sum = Sum::default();
        let mut bytes = BTreeMap::new();
        let mut overridden = Vec::new();
        for (key, entry) in self.from(Key::default()) {
            let slot = Packed::new(key, entry.generation, &entry.state);
            keys += 1;
            sum.add(slot.hash());
            if entry.state.is_boxed() {
                boxed += 1;
                *bytes.entry(key.policy).or_default() += slot.log_bytes();
            }
            overridden.extend(entry.state.overridden().map(|_| key));
        }
        ensure_equal("the number of keys", self.len(), keys)?;
        ensure_equal("the number of states outside their slots", self.overflow.len(), boxed)?;
        ensure_equal("the bytes of all keys", self.log_bytes, bytes.values().sum())?;
        ensure_equal("the bytes of each policy", &self.policy_log_bytes, &bytes.into_iter().collect())?;
        ensure_equal("the overridden keys", self.overridden_from(Key::default()).collect(), overridden)?;
        ensure_equal("the digest of the keys", self.sum, sum)
    }

    /// Recomputes an entry's contribution to the digest from its state.
    pub(crate) fn hash(key: Key, entry: &Entry<'_>) -> u128 {
        Packed::new(key, entry.generation, &entry.state).hash()
    }
}
