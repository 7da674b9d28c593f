//! Keys generated in advance, so that formatting them is not measured.

use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Length of the key sequence. It exceeds the number of callers times the batch size in every case.
const SEQUENCE_LENGTH: usize = 1 << 17;

/// A sequence of keys in the order in which they are checked. Clones share the storage.
#[derive(Clone)]
pub(crate) struct KeySequence {
    keys: Rc<[String]>,
    /// The number of calls that each caller skips.
    skipped: usize,
}

impl KeySequence {
    fn new(keys: Rc<[String]>) -> KeySequence {
        KeySequence { keys, skipped: 0 }
    }

    /// Draws the sequence uniformly from `keys` distinct keys.
    pub(crate) fn drawn(keys: u64) -> KeySequence {
        KeySequence::new((1..=SEQUENCE_LENGTH as u64).map(|draw| format!("user:{:08}", mix(draw) % keys)).collect())
    }

    /// Draws the sequence from `keys` distinct keys by Zipf's law: the key of rank n has a share of about 1/n.
    pub(crate) fn zipf(keys: u64) -> KeySequence {
        let rank = |draw| (keys as f64 + 1.0).powf((mix(draw) >> 11) as f64 / (1_u64 << 53) as f64) as u64;
        KeySequence::new((1..=SEQUENCE_LENGTH as u64).map(|draw| format!("user:{:08}", rank(draw))).collect())
    }

    /// Returns a sequence that repeats a single key.
    pub(crate) fn one() -> KeySequence {
        KeySequence::new(std::iter::repeat_n("user:flooded".to_owned(), SEQUENCE_LENGTH).collect())
    }

    /// Lets each caller skip `calls` more calls, so that a later measurement continues with other keys.
    pub(crate) fn skip(&mut self, calls: usize) {
        self.skipped += calls;
    }

    /// Returns the `batch` keys for call number `call` of `caller`. Each caller starts at a different offset.
    pub(crate) fn of(&self, caller: usize, call: usize, batch: usize) -> &[String] {
        let turns = SEQUENCE_LENGTH / batch;
        let turn = (caller * 7919 + self.skipped + call) % turns;
        &self.keys[turn * batch..(turn + 1) * batch]
    }
}

/// Returns a request ID that this process has not used, with as many digits as a UUID.
pub(crate) fn unique_id() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{:016x}{number:016x}", mix(number))
}

/// The SplitMix64 finalizer: a pseudorandom permutation of 64-bit integers.
pub(crate) fn mix(number: u64) -> u64 {
    let z = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}
