//! A past generation of a policy, and the replay of the forfeits and changes that a key has missed.

use crate::caps;
use crate::limit::{EffectiveLimit, ForfeitedFraction, State};
use crate::policy::{PolicyDef, Portion};
use crate::units::Stamp;

/// The forfeit of a generation that a policy change has ended.
pub(crate) const NO_FORFEIT: Portion = Portion::Units(0);

/// A replaced generation of a policy, kept until its keys have been migrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PastGeneration {
    /// The policy without its description, and without the options that affect no state.
    pub(crate) policy: PolicyDef,
    /// The time at which this generation was replaced.
    pub(crate) until: Stamp,
    /// The escrow that was forfeited at `until`, or [`NO_FORFEIT`]. A fraction refers to each key's own limit.
    pub(crate) forfeited: Portion,
    /// Whether that forfeit spares the keys that recover more slowly than the policy's. They have got no early grants.
    pub(crate) spares_slow_keys: bool,
    /// The policy's forfeited fraction during this generation, from shard version 5 on.
    pub(crate) fraction: ForfeitedFraction,
    /// The number of keys whose state still belongs to this generation.
    pub(crate) keys: u64,
}

impl PastGeneration {
    /// Creates a generation of `policy` that a change has ended.
    pub(in crate::shard) fn new(policy: PolicyDef, until: Stamp) -> PastGeneration {
        let fraction = ForfeitedFraction::NONE;
        PastGeneration { policy, until, forfeited: NO_FORFEIT, spares_slow_keys: false, fraction, keys: 0 }
    }

    pub(in crate::shard) fn is_valid(&self) -> bool {
        self.policy.validate_up_to(caps::EXACT_UNITS).is_ok() && (0..=caps::LONGEST_US).contains(&self.until.0)
    }

    /// Charges the forfeit that ended this generation, if any, to a key's `state`.
    fn forfeit(&self, effective: &EffectiveLimit<'_>, state: &mut State) {
        if self.forfeited.is_zero() || effective.is_unlimited(state) {
            return;
        }
        if self.spares_slow_keys && effective.recovers_slowly(state) {
            return;
        }
        let algorithm = effective.algorithm(state);
        if crate::planted!(ForfeitIgnoresOverride) {
            let units = Portion::Units(self.forfeited.of(self.policy.algorithm.size()));
            return state.usage_mut().forfeit(&algorithm, self.until, units);
        }
        state.usage_mut().forfeit(&algorithm, self.until, self.forfeited);
    }

    /// Returns the forfeit as a number of units and as parts per million, at least one of which is 0.
    pub(crate) fn forfeit_parts(&self) -> (u64, u32) {
        match self.forfeited {
            Portion::Units(units) => (units, 0),
            Portion::Ppm(ppm) => (0, ppm),
        }
    }
}

/// Applies what a `state` has missed by `t`, in order: forfeits, policy changes, and the ends of its override and of
/// recorded windows. `current` follows the `missed` generations.
pub(in crate::shard) fn catch_up<'a>(
    missed: impl Iterator<Item = &'a PastGeneration> + Clone,
    current: EffectiveLimit<'a>,
    mut state: State,
    t: Stamp,
) -> State {
    let successors = missed.clone().skip(1).map(|past| &past.policy).chain([current.policy]);
    for (past, next) in missed.zip(successors) {
        let forfeited = (past.fraction.ppm > 0).then_some(&past.fraction);
        let [old, new] = [&past.policy, next].map(|policy| EffectiveLimit { policy, forfeited, ..current });
        old.advance(&mut state, past.until);
        past.forfeit(&old, &mut state);
        let carried = old.carried(&state, past.until);
        state = state.change_policy(&old, &new, past.until);
        if past.policy.algorithm.is_same_kind(&next.algorithm) {
            new.carry(&mut state, carried, past.until);
        }
        if let State::WithMetadata(annotated) = &mut state {
            annotated.record.take_if(|_| !next.record_usage);
            if let Some(record) = &mut annotated.record {
                record.change_policy(&past.policy, next, past.until);
            }
        }
    }
    current.advance(&mut state, t);
    state
}
