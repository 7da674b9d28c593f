//! Records of recent key resets, which keep refunds of earlier charges from taking effect.
//!
//! A reset voids the key's earlier charges: refunding one must do nothing, even if the key has been charged again
//! since. A reset is recorded until the discarded state would have fully recovered. After that, a refund of an earlier
//! charge has no effect anyway.
//!
//! The tombstones of an erased key are such records too, under keys that no command can name.

use crate::digest::{Hash, Part, Sum};
use crate::ids::Position;
use crate::table::Key;
use crate::table::pages::{Pages, Slot};
use crate::units::Stamp;

/// The log position of a key's reset, and how long to keep the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reset {
    pub(crate) at: Position,
    /// The time until which a refund of an earlier charge could still change the key's state.
    pub(crate) until: Stamp,
}

/// Returns the key of the record that an erasure leaves of the lot with this ID, or, for an empty ID, of the charges of `key`.
/// It has the same ring hash, so that it follows `key` through a split.
pub(in crate::shard) fn tombstone(mut key: Key, lot: &str) -> Key {
    key.fingerprint.table = Hash::of(Part::Tombstone).word(key.fingerprint.table).bytes(lot.as_bytes()).end() as u64;
    key
}

/// A reset together with its key, as stored in the map.
#[derive(Clone, Copy, Debug)]
struct ResetRecord {
    key: Key,
    reset: Reset,
}

impl Slot for ResetRecord {
    fn key(&self) -> Key {
        self.key
    }

    fn unused() -> Self {
        ResetRecord { key: Key::default(), reset: Reset { at: Position::default(), until: Stamp(0) } }
    }
}

/// The reset records of a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resets {
    all: Pages<ResetRecord>,
    sum: Sum,
}

impl Resets {
    pub(crate) fn len(&self) -> u64 {
        self.all.len()
    }

    pub(crate) fn sum(&self) -> Sum {
        self.sum
    }

    pub(crate) fn has(&self, key: Key) -> bool {
        self.all.get(key).is_some()
    }

    /// Returns the log position of the key's latest reset, while it is recorded.
    pub(crate) fn position(&self, key: Key) -> Option<Position> {
        if self.len() == 0 { None } else { self.all.get(key).map(|record| record.reset.at) }
    }

    /// Returns whether `key` was erased after the charge with `receipt`.
    #[inline]
    pub(crate) fn has_erased_charge(&self, key: Key, receipt: Position) -> bool {
        self.len() > 0 && self.position(tombstone(key, "")).is_some_and(|erased| receipt < erased)
    }

    /// Returns whether `key` had a lot with this ID when it was erased, and that is still remembered at `t`.
    pub(crate) fn has_erased_lot(&self, key: Key, id: &str, t: Stamp) -> bool {
        self.all.get(tombstone(key, id)).is_some_and(|record| t < record.reset.until)
    }

    /// Records a reset. It replaces an earlier record for the key, and is kept until the later of their two expiry
    /// times.
    pub(crate) fn put(&mut self, key: Key, reset: Reset) {
        let until = self.remove(key).map_or(reset.until, |before| before.until.max(reset.until));
        let record = ResetRecord { key, reset: Reset { until, ..reset } };
        self.sum.add(hash(&record));
        self.all.put(record);
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Reset> {
        let record = self.all.remove(key)?;
        self.sum.remove(hash(&record));
        Some(record.reset)
    }

    /// Iterates over the reset records in key order, starting at `key`.
    pub(crate) fn from(&self, key: Key) -> impl Iterator<Item = (Key, Reset)> {
        self.all.from(key).map(|record| (record.key, record.reset))
    }
}

fn hash(record: &ResetRecord) -> u128 {
    let ResetRecord { key: Key { fingerprint, policy }, reset: Reset { at, until } } = *record;
    let words = [fingerprint.table, fingerprint.ring, policy.0.into(), at.index.0, at.place.into(), until.0 as u64];
    words.into_iter().fold(Hash::of(Part::Reset), Hash::word).end()
}
