//! The generations of one installed policy. [`installed`](super::installed) explains how keys use them.

use std::collections::VecDeque;

use super::default_state::DefaultState;
use crate::caps;
use crate::codec::options::put_past_options;
use crate::codec::state::put_state;
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::limit::State;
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
    /// The number of keys whose state still belongs to this generation.
    pub(crate) keys: u64,
}

impl PastGeneration {
    pub(super) fn is_valid(&self) -> bool {
        self.policy.validate_up_to(caps::EXACT_UNITS).is_ok() && (0..=caps::LONGEST_US).contains(&self.until.0)
    }

    /// Charges the forfeit that ended this generation, if any, to a key's `state`.
    pub(super) fn forfeit(&self, state: &mut State) {
        if self.forfeited.is_zero() || state.is_unlimited() {
            return;
        }
        let algorithm = state.algorithm(&self.policy.algorithm);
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

/// The generation history and key counts of one installed policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyHistory {
    pub(crate) id: PolicyId,
    /// The current generation: the number of forfeits and of changes to the algorithm or its parameters.
    pub(crate) generation: u64,
    /// The number of keys whose state belongs to the current generation.
    pub(crate) keys: u64,
    /// The past generations, oldest first. The last one was replaced by the current policy.
    pub(crate) past: VecDeque<PastGeneration>,
    /// Charges before this log position are void (not refundable), because the algorithm, window or rate changed here.
    pub(crate) void_before: Position,
    /// The state of the keys that are not in the table.
    pub(crate) default: DefaultState,
}

impl PolicyHistory {
    /// Creates the history of a policy that is installed at `position`.
    pub(crate) fn new(id: PolicyId, position: Position) -> Self {
        let (past, default) = (VecDeque::new(), DefaultState::NEW);
        PolicyHistory { id, generation: 0, keys: 0, past, void_before: position, default }
    }

    /// Returns whether any generation has keys.
    pub(super) fn has_keys(&self) -> bool {
        self.keys > 0 || self.past.iter().any(|past| past.keys > 0)
    }

    /// Returns the number of keys in all generations.
    pub(super) fn all_keys(&self) -> u64 {
        self.keys + self.past.iter().map(|past| past.keys).sum::<u64>()
    }

    pub(crate) fn has_past_options(&self) -> bool {
        self.past.iter().any(|past| past.policy != past.policy.without_options())
    }

    /// Returns the past generations that a key of `generation` has missed, oldest first.
    pub(super) fn since(&self, generation: u8) -> impl Iterator<Item = &PastGeneration> + Clone {
        let behind = (self.generation as u8).wrapping_sub(generation);
        self.past.range(self.past.len().saturating_sub(behind.into())..)
    }

    /// Returns the hashes of the parts that release 0.1.0 does not know: forfeits, and the options of past generations.
    pub(super) fn extra_hashes(&self) -> impl Iterator<Item = u128> {
        let forfeits = self.has_forfeits().then(|| {
            let mut default = Vec::new();
            put_state(&mut default, self.default.stored().unwrap_or(&State::NEW));
            let hash = Hash::of(Part::Forfeits).word(self.id.0.into()).bytes(&default);
            let add = |hash: Hash, past: &PastGeneration| match past.forfeited {
                Portion::Units(units) => hash.word(units),
                Portion::Ppm(ppm) => hash.word(0).word(ppm.into()),
            };
            self.past.iter().fold(hash, add).end()
        });
        let options = self.has_past_options().then(|| {
            let mut bytes = Vec::new();
            self.past.iter().for_each(|past| put_past_options(&mut bytes, &past.policy));
            Hash::of(Part::PastOptions).word(self.id.0.into()).bytes(&bytes).end()
        });
        forfeits.into_iter().chain(options)
    }

    /// Replaces the policy `before` by `after`, at `position` and time `t`. Returns whether any key needs migrating.
    pub(super) fn change(&mut self, before: &PolicyDef, after: &PolicyDef, position: Position, t: Stamp) -> bool {
        let (old, new) = (&before.algorithm, &after.algorithm);
        if old == new {
            return false;
        }
        let affects_keys = self.has_keys();
        self.end_generation(before, t, NO_FORFEIT);
        self.default = DefaultState::new(self.default.at(t).clone().migrate(old, new, t), new);
        if crate::planted!(RefundSurvivesRateChange) {
            return affects_keys;
        }
        if !old.has_same_pace(new) {
            self.void_before = position;
        }
        affects_keys
    }

    /// Returns whether a forfeit has left anything here.
    pub(crate) fn has_forfeits(&self) -> bool {
        self.default.stored().is_some() || self.past.iter().any(|past| !past.forfeited.is_zero())
    }

    /// Ends the current generation, that of `policy`, at `t`.
    pub(super) fn end_generation(&mut self, policy: &PolicyDef, t: Stamp, forfeited: Portion) {
        // If the policy has no keys, nothing needs migrating, so the generation advances without a past record.
        if self.has_keys() {
            let (algorithm, block_for) = (policy.algorithm.clone(), policy.block_for);
            let policy = PolicyDef { algorithm, block_for, description: String::new(), ..policy.without_options() };
            self.past.push_back(PastGeneration { policy, until: t, forfeited, keys: self.keys });
        }
        self.generation += 1;
        self.keys = 0;
    }
}
