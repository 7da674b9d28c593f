//! The state that a policy's keys have while the table holds none for them.

use crate::limit::State;
use crate::policy::AlgorithmDef;
use crate::units::Stamp;

/// The state of a key that no check has ever charged: only forfeits and policy changes affect it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DefaultState {
    state: State,
    /// The cached time at which `state` has fully recovered.
    recovered_at: Stamp,
}

impl DefaultState {
    /// The default of a policy that has had no forfeit.
    pub(crate) const NEW: DefaultState = DefaultState { state: State::NEW, recovered_at: Stamp(0) };

    pub(crate) fn new(state: State, algorithm: &AlgorithmDef) -> Self {
        match state.recovered_at(algorithm) {
            Stamp(0) => DefaultState::NEW,
            recovered_at => DefaultState { state, recovered_at },
        }
    }

    /// Takes `state` from a snapshot. It has no effect yet, because later sections can still change the algorithm.
    pub(crate) fn start_restore(&mut self, state: State) {
        self.state = state;
    }

    /// Puts that state in force. Returns `false` if it is impossible under the policy's `algorithm` at `t`.
    pub(crate) fn finish_restore(&mut self, algorithm: &AlgorithmDef, t: Stamp) -> bool {
        let is_possible = self.state.is_possible_default(algorithm, t);
        *self = DefaultState::new(self.state.clone(), algorithm);
        is_possible
    }

    /// Returns the state as it was last changed, or `None` if it holds no charge.
    pub(crate) fn stored(&self) -> Option<&State> {
        (self.recovered_at > Stamp(0)).then_some(&self.state)
    }

    /// Returns the state for use at `t` or later.
    #[inline]
    pub(crate) fn at(&self, t: Stamp) -> &State {
        if self.recovered_at > t { &self.state } else { &State::NEW }
    }

    /// Returns the time from which a key with `state` can be dropped if it stays idle: when both it and the default have
    /// fully recovered. With `drops_equal`, a state that equals the default can be dropped at once, although a refund
    /// may then need memory to store it again.
    #[inline]
    pub(crate) fn droppable_at(&self, state: &State, algorithm: &AlgorithmDef, drops_equal: bool) -> Stamp {
        let recovered_at = state.recovered_at(algorithm);
        if recovered_at == self.recovered_at && drops_equal && *state == self.state {
            return Stamp(0);
        }
        recovered_at.max(self.recovered_at)
    }
}
