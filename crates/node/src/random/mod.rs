//! Injectable sources of randomness: the operating system's generator, or a seeded one.
//!
//! Secrets and IDs are generated through [`Random`], so that a simulation is reproducible from its seed.

mod seeded;

use std::fmt::Debug;

use rand::TryRng;
use rand::rngs::SysRng;

pub use self::seeded::SeededRandom;

/// A source of random bytes.
pub trait Random: Debug + Send + Sync + 'static {
    /// Fills all of `bytes`.
    fn fill(&self, bytes: &mut [u8]);

    /// Returns a uniformly distributed `u64`.
    fn next_u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}

/// The operating system's random number generator. Suitable for secrets.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SystemRandom;

impl Random for SystemRandom {
    fn fill(&self, bytes: &mut [u8]) {
        SysRng.try_fill_bytes(bytes).expect("the operating system's random number generator failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_output_depends_only_on_the_seed() {
        let draw = |seed| {
            let source = SeededRandom::new(seed);
            [source.next_u64(), source.next_u64()]
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }

    #[test]
    fn system_output_is_not_all_zeros() {
        assert_ne!((SystemRandom.next_u64(), SystemRandom.next_u64()), (0, 0));
    }
}
