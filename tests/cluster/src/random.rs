//! Seeded random numbers, and the environment variables that control randomized tests.

/// A splitmix64 generator.
#[derive(Clone, Debug)]
pub struct SeededRng(pub u64);

impl SeededRng {
    /// Returns a number in `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// Returns the seed for randomized tests: `QUORATE_SEED`, or 1.
pub fn seed() -> u64 {
    number("QUORATE_SEED").unwrap_or(1)
}

/// Returns a test's iteration count: `long` if `QUORATE_LONG=1`, and `short` otherwise.
pub fn times(short: u64, long: u64) -> u64 {
    if number("QUORATE_LONG").is_some_and(|is_long| is_long > 0) { long } else { short }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|value| value.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {value:?}")))
}
