//! The forfeits of a policy that has both an escrow and caller-supplied limits.
//!
//! The shard does not know a key's limit until a check brings it. So a forfeit changes no key, and adds to one fraction
//! that every check counts as used. Fractions are added before they are rounded: rounding each forfeit down by itself
//! would let a key exceed its limit.

use crate::policy::AlgorithmDef;
use crate::units::Stamp;

const WHOLE_PPM: u32 = 1_000_000;

/// Returns `ppm` parts per million of `limit`, rounded down.
pub(crate) fn fraction_of(limit: u64, ppm: u32) -> u64 {
    (u128::from(limit) * u128::from(ppm.min(WHOLE_PPM)) / u128::from(WHOLE_PPM)) as u64
}

/// The part of every limit that forfeits have taken in one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ForfeitedFraction {
    pub(crate) ppm: u32,
    /// The end of the window.
    pub(crate) until: Stamp,
}

impl ForfeitedFraction {
    pub(crate) fn ppm_at(&self, t: Stamp) -> u32 {
        if t < self.until { self.ppm } else { 0 }
    }

    pub(crate) fn is_all_at(&self, t: Stamp) -> bool {
        self.ppm_at(t) >= WHOLE_PPM
    }

    /// Adds a forfeit at `t`, under a policy with `algorithm`.
    pub(crate) fn add(&mut self, algorithm: &AlgorithmDef, t: Stamp, ppm: u32) {
        let until = if t < self.until { self.until } else { algorithm.next_reset(t).unwrap_or(t) };
        *self = ForfeitedFraction { ppm: self.ppm_at(t).saturating_add(ppm).min(WHOLE_PPM), until };
    }

    /// Moves the fraction into the window of the algorithm `new`, which takes effect at `t`, as a key's usage moves.
    pub(crate) fn migrate(&mut self, new: &AlgorithmDef, t: Stamp) {
        match (new, new.next_reset(t)) {
            _ if t >= self.until => *self = ForfeitedFraction::default(),
            (AlgorithmDef::FirstUseWindow { window, .. }, _) => self.until = self.until.min(Stamp(t.0 + window.0)),
            (_, Some(until)) => self.until = until,
            (_, None) => *self = ForfeitedFraction::default(),
        }
    }
}
