//! Keeps a key's count while an override gives it another window. A shorter window would otherwise forget the count, and
//! the key would get a new allowance when the override ends or is removed.
//!
//! This is for policies that record nothing. A record sets its [total](super::billing::total) aside instead.

use super::effective::EffectiveLimit;
use super::state::State;
use crate::policy::AlgorithmDef;
use crate::units::Stamp;

impl EffectiveLimit<'_> {
    /// Returns whether an override changes the key's window or rate.
    pub(crate) fn has_overridden_pace(&self, state: &State) -> bool {
        state.overridden().is_some() && !self.algorithm(state).has_same_pace(&self.base())
    }

    /// Returns the key's usage in its own window, if an override that is about to be set may have to set it aside.
    pub(crate) fn count_to_set_aside(&self, state: &State, t: Stamp) -> Option<State> {
        let may_need = self.version.rules().counts_set_aside
            && self.policy.algorithm.reports_used()
            && !self.policy.record_usage
            && state.annotations().is_none_or(|it| it.aside.is_none());
        may_need.then(|| state.usage().clone().migrate(&self.algorithm(state), &self.own(state), t))
    }

    /// Sets `count` aside, if the key's new override changes its window.
    pub(crate) fn set_count_aside(&self, state: &mut State, count: State, t: Stamp) {
        if crate::planted!(ShortOverrideForgetsCount) {
            return;
        }
        if self.has_overridden_pace(state) && !count.is_recovered(&self.own(state), t) {
            state.annotate().aside = Some(Box::new(count));
        }
    }

    /// Takes the count that is aside from the key's `old` own numbers through a change at `t`. If the override no longer
    /// changes the window, the key gets that count back, unless it has a larger one.
    pub(super) fn carry_aside(&self, state: &mut State, old: &AlgorithmDef, t: Stamp) {
        let Some(aside) = state.annotate().aside.take().filter(|_| !self.policy.record_usage) else { return };
        if self.has_overridden_pace(state) {
            state.annotate().aside = Some(Box::new(aside.migrate(old, &self.own(state), t)));
            return;
        }
        let algorithm = self.algorithm(state);
        let count = aside.migrate(old, &algorithm, t);
        if crate::planted!(AsideCountReplacesLarger) {
            *state.usage_mut() = count;
            return;
        }
        if count.used_units(&algorithm, t) > state.usage().used_units(&algorithm, t) {
            *state.usage_mut() = count;
        }
    }

    /// Lets an adjustment by `units` lower the count that is aside too.
    pub(super) fn give_back_aside(&self, state: &mut State, t: Stamp, units: i64) {
        if units < 0 && state.annotations().is_some_and(|it| it.aside.is_some()) {
            let own = self.own(state);
            state.annotate().aside.iter_mut().for_each(|aside| aside.adjust(&own, t, units));
        }
    }
}
