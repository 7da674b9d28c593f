//! The generations of one installed policy. [`installed`](super::installed) explains how keys use them.

use std::collections::VecDeque;
use std::sync::Arc;

use super::default_state::DefaultState;
use crate::caps;
use crate::codec::options::put_options;
use crate::codec::put_optional;
use crate::codec::state::put_state;
use crate::digest::{Hash, Part};
use crate::ids::{PolicyId, Position};
use crate::limit::{Rule, State};
use crate::policy::{Policy, PolicyOptions, Portion};
use crate::units::Stamp;

/// The options of a policy that affect its keys' states, or `None` if it has no such option.
pub(crate) type StateOptions = Option<Arc<PolicyOptions>>;

pub(super) fn state_options(options: &PolicyOptions) -> StateOptions {
    let PolicyOptions { ref calendar, block_for, concurrency, .. } = *options;
    let options = PolicyOptions { calendar: calendar.clone(), block_for, concurrency, ..PolicyOptions::default() };
    (!options.is_empty()).then(|| Arc::new(options))
}

/// The forfeit of a generation that a policy change has ended.
pub(crate) const NO_FORFEIT: Portion = Portion::Units(0);

/// A replaced generation of a policy, kept until its keys have been migrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PastGeneration {
    pub(crate) policy: Policy,
    pub(crate) options: StateOptions,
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

    pub(super) fn rule(&self) -> Rule<'_> {
        Rule::new(&self.policy.algorithm, self.options.as_deref())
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
    /// The current options, kept here so that a check need not search the catalog.
    pub(crate) options: StateOptions,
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
        PolicyHistory { id, options: None, generation: 0, keys: 0, past, void_before: position, default }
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
        self.past.iter().any(|past| past.options.is_some())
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
            self.past.iter().for_each(|past| put_optional(&mut bytes, past.options.as_deref(), put_options));
            Hash::of(Part::PastOptions).word(self.id.0.into()).bytes(&bytes).end()
        });
        forfeits.into_iter().chain(options)
    }

    /// Replaces the policy `before` by `after` with these `options`, at `position` and time `t`. Returns whether any
    /// key needs migrating.
    pub(super) fn change(
        &mut self,
        before: &Policy,
        after: &Policy,
        options: StateOptions,
        position: Position,
        t: Stamp,
    ) -> bool {
        let old_options = self.options.clone();
        let old = Rule::new(&before.algorithm, old_options.as_deref());
        let new = Rule::new(&after.algorithm, options.as_deref());
        let affects_keys = old != new && self.has_keys();
        if old != new {
            self.end_generation(before, t, NO_FORFEIT);
            self.default = DefaultState::new(old.migrate(&new, self.default.at(t).clone(), t), &after.algorithm);
            if !old.has_same_pace(&new) && !crate::planted!(OldPaceRefunded) {
                self.void_before = position;
            }
        }
        self.options = options;
        affects_keys
    }

    /// Returns whether a forfeit has left anything here.
    pub(crate) fn has_forfeits(&self) -> bool {
        self.default.stored().is_some() || self.past.iter().any(|past| !past.forfeited.is_zero())
    }

    /// Ends the current generation, that of `policy`, at `t`.
    pub(super) fn end_generation(&mut self, policy: &Policy, t: Stamp, forfeited: Portion) {
        // If the policy has no keys, nothing needs migrating, so the generation advances without a past record.
        if self.has_keys() {
            let policy = Policy { description: String::new(), ..policy.clone() };
            let options = self.options.clone();
            self.past.push_back(PastGeneration { policy, options, until: t, forfeited, keys: self.keys });
        }
        self.generation += 1;
        self.keys = 0;
    }
}
