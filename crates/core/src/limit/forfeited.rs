//! The forfeits of a policy that has both an escrow and caller-supplied limits.
//!
//! The shard does not know a key's limit until a check brings it. So a forfeit changes no key, and adds to one fraction
//! that every check counts as used. Fractions are added before they are rounded: rounding each forfeit down by itself
//! would let a key exceed its limit.
//!
//! The policy's fraction counts for the keys in the policy's window. From shard version 5 on, a key can also have a
//! fraction of its own, which moves from window to window as its usage does.
//!
//! Invariant: no change of a key's numbers lowers the sum of the two.

use super::effective::EffectiveLimit;
use super::state::State;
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
    pub(crate) const NONE: ForfeitedFraction = ForfeitedFraction { ppm: 0, until: Stamp(0) };

    /// Returns the fraction, or [`NONE`](Self::NONE) if it has ended by `t`.
    fn at(self, t: Stamp) -> ForfeitedFraction {
        if t < self.until { self } else { Self::NONE }
    }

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
            _ if t >= self.until => *self = Self::NONE,
            (AlgorithmDef::FirstUseWindow { window, .. }, _) => self.until = self.until.min(Stamp(t.0 + window.0)),
            (_, Some(until)) => self.until = until,
            (_, None) => *self = Self::NONE,
        }
    }
}

impl State {
    /// Returns the key's own fraction, which may have ended.
    pub(crate) fn own_fraction(&self) -> ForfeitedFraction {
        self.annotations().map_or(ForfeitedFraction::NONE, |annotated| annotated.fraction)
    }
}

impl EffectiveLimit<'_> {
    /// Returns the key's numbers without the caller's.
    fn own_algorithm(&self, state: &State) -> AlgorithmDef {
        EffectiveLimit::of(self.policy, self.assignment).algorithm(state)
    }

    /// Returns the policy's fraction at `t`, if the key is in the policy's window.
    fn policy_fraction(&self, state: &State, t: Stamp) -> ForfeitedFraction {
        match self.forfeited.filter(|_| state.own_period().is_none()) {
            Some(fraction) if self.own_algorithm(state).has_same_pace(&self.policy.algorithm) => fraction.at(t),
            _ => ForfeitedFraction::NONE,
        }
    }

    /// Returns the part of the key's limit that counts as used at `t`.
    pub(crate) fn fraction(&self, state: &State, t: Stamp) -> ForfeitedFraction {
        let own = state.own_fraction().at(t);
        let shared = self.policy_fraction(state, t);
        ForfeitedFraction { ppm: own.ppm.saturating_add(shared.ppm).min(WHOLE_PPM), until: own.until.max(shared.until) }
    }

    /// Carries the key's [`fraction`](Self::fraction) from `before` a change at `t` into its new window. `self` and
    /// `state` have the new numbers.
    pub(super) fn carry_fraction(&self, state: &mut State, before: ForfeitedFraction, t: Stamp) {
        if crate::planted!(ForfeitStaysWithPolicy) {
            return;
        }
        if before.ppm == 0 {
            return;
        }
        let ppm = before.ppm.saturating_sub(self.policy_fraction(state, t).ppm);
        let mut own = if ppm == 0 { ForfeitedFraction::NONE } else { ForfeitedFraction { ppm, ..before } };
        own.migrate(&self.own_algorithm(state), t);
        if crate::planted!(CarriedForfeitEndsEarly) {
            own.until = own.until.min(before.until);
        }
        if own != state.own_fraction() {
            state.annotate().fraction = own;
        }
        debug_assert!(self.fraction(state, t).ppm >= before.ppm, "a change of a key's numbers dropped a forfeit");
    }
}
