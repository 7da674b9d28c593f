//! Generates the same keys for every limiter under test.
//!
//! Keys are generated in advance and laid out in the order in which they are checked, like keys arriving from the
//! network. The benchmarks thus measure the limiter's memory accesses, not the load generator's.

/// The distribution of checks over keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spread {
    /// All checks go to the same 100 keys.
    Hot,
    /// Checks are spread uniformly over all keys.
    Cold,
}

/// Number of keys used by [`Spread::Hot`].
const HOT_KEYS: u64 = 100;

/// Returns the text of key number `number`.
pub fn text(number: u64) -> String {
    format!("user:{number:08}")
}

/// The SplitMix64 finalizer: a pseudorandom permutation of 64-bit integers, the same in every run.
pub fn mix(number: u64) -> u64 {
    let z = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

/// Returns a sequence of `draws` keys, drawn from those numbered 0 to `keys - 1`.
pub fn drawn(keys: u64, spread: Spread, draws: u64) -> Vec<String> {
    let among = match spread {
        Spread::Hot => keys.min(HOT_KEYS),
        Spread::Cold => keys,
    };
    // Space the hot keys evenly over the whole range, so that they are not neighbors.
    let step = keys / among;
    (1..=draws).map(|draw| text(mix(draw) % among * step)).collect()
}
