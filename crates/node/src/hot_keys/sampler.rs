//! Chooses the checks that a sketch sees: all of them at first in each second, and then ever fewer.
//!
//! At n checks per second it picks about u (1 + ln (n / u)), where u is [`caps::HOT_KEY_UNSAMPLED_CHECKS`]. The gaps
//! are pseudo-random, so that no periodic load can hide a key.

use crate::caps;
use crate::clock::Monotonic;

#[derive(Debug, Default)]
pub(super) struct Sampler {
    second: i64,
    /// The number of checks in `second`, including those that are about to be skipped.
    seen: u32,
    /// The number of checks to skip before the next sample.
    skip: u32,
    /// The highest mean gap between samples so far, less one.
    max_gap: u32,
    random: u64,
}

impl Sampler {
    /// Returns whether the next check is a sample.
    #[inline]
    pub(super) fn pick(&mut self, now: Monotonic) -> bool {
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        let second = now.0.div_euclid(1_000_000);
        if second != self.second {
            (self.second, self.seen) = (second, 0);
        }
        let gap = (self.seen / caps::HOT_KEY_UNSAMPLED_CHECKS).min(caps::HOT_KEY_MAX_STRIDE - 1);
        // Knuth's MMIX generator, of which only the high bits are good.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.skip = (((self.random >> 32) * u64::from(2 * gap + 1)) >> 32) as u32;
        self.seen = self.seen.saturating_add(1 + self.skip);
        self.max_gap = self.max_gap.max(gap);
        true
    }

    /// Returns a generous estimate of how often a key occurred, given the number of its samples that a sketch has kept.
    pub(super) fn upper_estimate(&self, samples: u64) -> u64 {
        (2 * samples + 3) * u64::from(self.max_gap + 1)
    }
}
