//! Draws that a seed repeats.

/// A generator that anyone can follow: splitmix64.
#[derive(Clone, Debug)]
pub struct Draw(pub u64);

impl Draw {
    /// A number below the bound.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// What a test draws from: `QUORATE_SEED`, or 1.
pub fn seed() -> u64 {
    number("QUORATE_SEED").unwrap_or(1)
}

/// How often a test does what it does: `short`, or `long` with `QUORATE_LONG=1`.
pub fn times(short: u64, long: u64) -> u64 {
    if number("QUORATE_LONG").is_some_and(|is_long| is_long > 0) { long } else { short }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is a number, not {value:?}")))
}
