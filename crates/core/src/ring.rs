//! The ring: the space of 64-bit hashes, divided into ranges (arcs) that are each owned by one shard.
//!
//! Invariant: the ranges of a [`Ring`] cover every hash exactly once.

use crate::ids::ShardId;

/// An inclusive range of ring hashes.
///
/// ```
/// use quorate_core::HashRange;
/// let arc = HashRange { start: 10, end_inclusive: 19 };
/// assert!(arc.contains(19) && !arc.contains(20));
/// assert!(HashRange::WHOLE.contains(u64::MAX));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HashRange {
    /// The first hash of the range.
    pub start: u64,
    /// The last hash of the range. It is not below `start`, because ranges do not wrap around.
    pub end_inclusive: u64,
}

impl HashRange {
    /// The range that covers the whole ring.
    pub const WHOLE: HashRange = HashRange { start: 0, end_inclusive: u64::MAX };

    /// Returns whether `hash` is in the range.
    pub fn contains(self, hash: u64) -> bool {
        (self.start..=self.end_inclusive).contains(&hash)
    }
}

/// The reason why a list of hash ranges does not form a ring.
///
/// ```
/// use quorate_core::{HashRange, Ring, RingError, ShardId};
/// let half = HashRange { start: 0, end_inclusive: u64::MAX / 2 };
/// assert_eq!(Ring::new([(half, ShardId(1))]).unwrap_err(), RingError::Gap { from: u64::MAX / 2 + 1 });
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// Part of the ring has no owner.
    #[error("no shard owns the ring from {from:#018x} on; a topology's hash ranges must cover the whole ring")]
    Gap {
        /// The first hash without an owner.
        from: u64,
    },
    /// Two shards own the same hash.
    #[error("{first} and {second} both own {at:#018x}; a topology's hash ranges must not overlap")]
    Overlap {
        /// The shard whose range starts first.
        first: ShardId,
        /// The shard whose range starts inside that of `first`.
        second: ShardId,
        /// The first hash that both own.
        at: u64,
    },
    /// The shard's range ends before it starts.
    #[error("the hash range of {0} ends before it starts; a range must not wrap around the ring")]
    Backwards(ShardId),
}

/// The assignment of hash ranges to shards.
///
/// ```
/// use quorate_core::{Ring, ShardId};
/// let ring = Ring::even(4);
/// assert_eq!(ring.shard_of(0), ShardId(1));
/// assert_eq!(ring.shard_of(u64::MAX), ShardId(4));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// The ranges and their owners, sorted by start.
    arcs: Vec<(HashRange, ShardId)>,
}

impl Ring {
    /// Builds a ring from hash ranges and their owners, given in any order.
    ///
    /// # Errors
    /// Fails unless the ranges cover every hash exactly once.
    pub fn new(arcs: impl IntoIterator<Item = (HashRange, ShardId)>) -> Result<Ring, RingError> {
        let mut arcs: Vec<_> = arcs.into_iter().collect();
        arcs.sort_by_key(|(arc, shard)| (arc.start, *shard));
        let mut next = Some(0);
        let mut before = ShardId(0);
        for &(arc, shard) in &arcs {
            if arc.end_inclusive < arc.start {
                return Err(RingError::Backwards(shard));
            }
            match next {
                Some(from) if arc.start > from => return Err(RingError::Gap { from }),
                Some(from) if arc.start == from => {}
                _ => return Err(RingError::Overlap { first: before, second: shard, at: arc.start }),
            }
            next = arc.end_inclusive.checked_add(1);
            before = shard;
        }
        match next {
            None => Ok(Ring { arcs }),
            Some(from) => Err(RingError::Gap { from }),
        }
    }

    /// Builds a ring of `shards` equal ranges (at least one), with shard IDs starting at 1.
    pub fn even(shards: u32) -> Ring {
        let shards = u128::from(shards.max(1));
        let start = |i: u128| (i << 64) / shards;
        let arc = |i| HashRange { start: start(i) as u64, end_inclusive: (start(i + 1) - 1) as u64 };
        Ring { arcs: (0..shards).map(|i| (arc(i), ShardId(i as u32 + 1))).collect() }
    }

    /// Returns the shard that owns the ring hash.
    pub fn shard_of(&self, hash: u64) -> ShardId {
        let after = self.arcs.partition_point(|(arc, _)| arc.start <= hash);
        self.arcs[after - 1].1
    }

    /// Returns every hash range with its owner, sorted by start.
    pub fn arcs(&self) -> &[(HashRange, ShardId)] {
        &self.arcs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_ring_covers_every_hash_once() {
        for shards in [1, 2, 3, 12, 4096] {
            let ring = Ring::even(shards);
            assert_eq!(Ring::new(ring.arcs().iter().copied()), Ok(ring.clone()));
            assert_eq!(ring.arcs().len(), shards as usize);
            for &(arc, shard) in ring.arcs() {
                assert_eq!((ring.shard_of(arc.start), ring.shard_of(arc.end_inclusive)), (shard, shard));
            }
        }
        assert_eq!(Ring::even(0), Ring::even(1));
    }

    #[test]
    fn gaps_overlaps_and_backward_ranges_are_rejected() {
        let arc = |start, end_inclusive| HashRange { start, end_inclusive };
        assert_eq!(Ring::new([]), Err(RingError::Gap { from: 0 }));
        assert_eq!(Ring::new([(arc(5, u64::MAX), ShardId(1))]), Err(RingError::Gap { from: 0 }));
        assert_eq!(Ring::new([(arc(5, 4), ShardId(1))]), Err(RingError::Backwards(ShardId(1))));
        let overlap = [(arc(0, 9), ShardId(1)), (arc(9, u64::MAX), ShardId(2))];
        assert_eq!(Ring::new(overlap), Err(RingError::Overlap { first: ShardId(1), second: ShardId(2), at: 9 }));
        let twice = [(HashRange::WHOLE, ShardId(1)), (arc(7, 8), ShardId(2))];
        assert_eq!(Ring::new(twice), Err(RingError::Overlap { first: ShardId(1), second: ShardId(2), at: 7 }));
    }
}
