//! Records of recent key resets, which keep refunds of earlier charges from taking effect.
//!
//! A reset voids the key's earlier charges: refunding one must do nothing, even if the key has been charged again
//! since. A reset is recorded until the discarded state would have fully recovered. After that, a refund of an earlier
//! charge has no effect anyway.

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
