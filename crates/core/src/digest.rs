//! The digest of a shard's state. All replicas must have the same digest at the same log index.
//!
//! The digest is the wrapping sum of one hash per component: each key, reset record, session and stored frame, plus one
//! for everything else. An update therefore costs two hashes regardless of the size of the state. The digest detects
//! bugs and corruption, not forgery: keys are hashed with secrets before they get here. The hash functions must never
//! change, because replicas of different versions compare digests.

use std::fmt;

/// The digest of a whole shard.
///
/// ```
/// use quorate_core::{HashRange, Shard, ShardId};
/// let (one, other) = (Shard::new(ShardId(1), HashRange::WHOLE), Shard::new(ShardId(1), HashRange::WHOLE));
/// assert_eq!(one.digest(), other.digest());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Digest(pub u128);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The kind of component being hashed. It seeds the hash, so that different kinds with equal contents hash differently.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Reset = 2,
    Session = 3,
    Frame = 4,
    Head = 5,
    LogEntry = 6,
    Holds = 7,
    Version = 8,
    Options = 9,
    Forfeits = 10,
    Escrow = 11,
    Permit = 12,
    Override = 13,
    Annotations = 14,
    PastOptions = 15,
    Idempotency = 16,
    FollowUp = 17,
    Lineage = 18,
    Assignment = 19,
    Plans = 20,
    UsageRecord = 21,
    ForfeitedFraction = 22,
    Budgets = 23,
    Lag = 24,
    Revision = 25,
    Tombstone = 26,
    Attempt = 27,
    Lot = 28,
    LoweredCapacity = 29,
    SparingForfeits = 30,
}

const ODD: [u64; 4] = [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93, 0xa076_1d64_78bd_642f, 0xe703_7ed1_a0b4_28db];

const OTHER_ODD: [u64; 4] =
    [0xc2b2_ae3d_27d4_eb4f, 0x9fb2_1c65_1e98_df25, 0x8eb4_4a87_6858_1511, 0xbe54_66cf_34e9_0c6d];

/// An incremental 128-bit hash of one component, computed as two lanes of folded multiplications.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hash {
    a: u64,
    b: u64,
}

fn fold(x: u64, y: u64) -> u64 {
    let wide = u128::from(x) * u128::from(y);
    (wide as u64) ^ (wide >> 64) as u64
}

impl Hash {
    pub(crate) fn of(part: Part) -> Hash {
        Hash { a: ODD[2] ^ part as u64, b: ODD[3].wrapping_mul(part as u64) }
    }

    pub(crate) fn word(self, word: u64) -> Hash {
        // Apart from the fold, each lane's update is a bijection. The two lanes mix in the word differently.
        Hash { a: fold(self.a ^ word, ODD[0]).wrapping_add(ODD[1]), b: fold(self.b.wrapping_add(word), ODD[1]) ^ word }
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Hash {
        let (words, tail) = bytes.as_chunks::<8>();
        let hash = words.iter().fold(self, |hash, word| hash.word(u64::from_le_bytes(*word)));
        let mut last = [0; 8];
        last[..tail.len()].copy_from_slice(tail);
        hash.word(u64::from_le_bytes(last)).word(bytes.len() as u64)
    }

    pub(crate) fn end(self) -> u128 {
        let (a, b) = (fold(self.a ^ self.b.rotate_left(23), ODD[2]), fold(self.b ^ self.a.rotate_left(41), ODD[3]));
        let (high, low) = (fold(a ^ ODD[1], b | 1), fold(b ^ ODD[0], a | 1));
        u128::from(a ^ high) << 64 | u128::from(b ^ low)
    }
}

/// Hashes a key table slot. Every charge changes a slot, so this is cheaper than a [`Hash`] of as many words. In each
/// of two lanes, every key word is multiplied by its state word, each mixed with its own odd constant. Changing a word,
/// or swapping it with another key's, therefore changes the sum.
#[inline]
pub(crate) fn hash_slot(key_words: [u64; 3], state_words: [u64; 3]) -> u128 {
    let lane = |odd: [u64; 4]| {
        let pair = |at: usize| fold(key_words[at] ^ odd[at], state_words[at] ^ odd[at + 1]);
        pair(0).wrapping_add(pair(1).rotate_left(21)).wrapping_add(pair(2).rotate_left(42))
    };
    u128::from(lane(ODD)) << 64 | u128::from(lane(OTHER_ODD))
}

/// A wrapping sum of hashes, updated incrementally as components are added and removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sum(pub(crate) u128);

impl Sum {
    pub(crate) fn add(&mut self, hash: u128) {
        self.0 = self.0.wrapping_add(hash);
    }

    pub(crate) fn remove(&mut self, hash: u128) {
        self.0 = self.0.wrapping_sub(hash);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn hash(words: &[u64]) -> u128 {
        words.iter().fold(Hash::of(Part::Session), |hash, &word| hash.word(word)).end()
    }

    #[test]
    fn flipping_any_input_bit_changes_both_hash_halves() {
        let base = [3, 0, u64::MAX, 1 << 40];
        let before = hash(&base);
        for word in 0..base.len() {
            for bit in 0..64 {
                let mut other = base;
                other[word] ^= 1 << bit;
                let changed = hash(&other) ^ before;
                let (high, low) = ((changed >> 64).count_ones(), (changed as u64).count_ones());
                assert!(high > 8 && low > 8, "word {word} bit {bit}: {high} {low}");
            }
        }
    }

    #[test]
    fn flipping_any_slot_bit_changes_both_hash_halves() {
        let base = [0x0123_4567_89ab_cdef, 0xfedc_ba98_7654_3210, 3, 9 << 53, 1 << 40, 0];
        let hash = |words: [u64; 6]| hash_slot([words[0], words[1], words[2]], [words[3], words[4], words[5]]);
        for word in 0..base.len() {
            for bit in 0..64 {
                let mut other = base;
                other[word] ^= 1 << bit;
                let changed = hash(other) ^ hash(base);
                let (high, low) = ((changed >> 64).count_ones(), (changed as u64).count_ones());
                assert!(high > 8 && low > 8, "word {word} bit {bit}: {high} {low}");
            }
        }
    }

    #[test]
    fn swapping_states_between_keys_changes_the_sum() {
        let keys = [[11, 5, 1], [12, 6, 1]];
        let states = [[7, 100, 4], [7, 200, 9]];
        let sum = |a: [u64; 3], b: [u64; 3]| hash_slot(keys[0], a).wrapping_add(hash_slot(keys[1], b));
        let right = sum(states[0], states[1]);
        for at in 1..3 {
            let (mut one, mut other) = (states[0], states[1]);
            std::mem::swap(&mut one[at], &mut other[at]);
            assert_ne!(sum(one, other), right, "word {at}");
        }
        assert_ne!(sum(states[1], states[0]), right);
    }

    #[test]
    fn small_words_do_not_collide_in_either_half() {
        let (mut high, mut low) = (HashSet::new(), HashSet::new());
        for a in 0..200 {
            for b in 0..200 {
                let hash = hash(&[a, b]);
                assert!(high.insert((hash >> 64) as u64) && low.insert(hash as u64));
            }
        }
    }

    #[test]
    fn length_and_component_kind_affect_the_hash() {
        let bytes = |bytes: &[u8]| Hash::of(Part::Frame).bytes(bytes).end();
        assert_ne!(bytes(&[0; 7]), bytes(&[0; 8]));
        assert_ne!(bytes(&[0; 8]), bytes(&[0; 16]));
        assert_ne!(Hash::of(Part::Session).word(1).end(), Hash::of(Part::Reset).word(1).end());
    }
}
