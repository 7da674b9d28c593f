//! Keys generated in advance, so that formatting them is not measured.

use std::rc::Rc;

/// Length of the key sequence. It exceeds the number of callers times the batch size in every case.
const SEQUENCE_LENGTH: usize = 1 << 17;

/// A sequence of keys in the order in which they are checked. Clones share the storage.
#[derive(Clone)]
pub(crate) struct KeySequence(Rc<[String]>);

impl KeySequence {
    /// Draws the sequence uniformly from `keys` distinct keys.
    pub(crate) fn drawn(keys: u64) -> KeySequence {
        KeySequence((1..=SEQUENCE_LENGTH as u64).map(|draw| format!("user:{:08}", mix(draw) % keys)).collect())
    }

    /// Draws the sequence from `keys` distinct keys by Zipf's law: the key of rank n has a share of about 1/n.
    pub(crate) fn zipf(keys: u64) -> KeySequence {
        let rank = |draw| (keys as f64 + 1.0).powf((mix(draw) >> 11) as f64 / (1_u64 << 53) as f64) as u64;
        KeySequence((1..=SEQUENCE_LENGTH as u64).map(|draw| format!("user:{:08}", rank(draw))).collect())
    }

    /// Returns a sequence that repeats a single key.
    pub(crate) fn one() -> KeySequence {
        KeySequence(std::iter::repeat_n("user:flooded".to_owned(), SEQUENCE_LENGTH).collect())
    }

    /// Returns the `batch` keys for call number `call` of `caller`. Each caller starts at a different offset.
    pub(crate) fn of(&self, caller: usize, call: usize, batch: usize) -> &[String] {
        let turns = SEQUENCE_LENGTH / batch;
        let turn = (caller * 7919 + call) % turns;
        &self.0[turn * batch..(turn + 1) * batch]
    }
}

/// The SplitMix64 finalizer: a pseudorandom permutation of 64-bit integers.
fn mix(number: u64) -> u64 {
    let z = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}
