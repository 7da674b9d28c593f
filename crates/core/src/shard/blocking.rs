//! Blocking, which locks a key out after a denial. It is the one case in which a denial changes state.

use super::Shard;
use super::keys::resolved::ResolvedLimit;
use super::keys::space::Space;
use super::keys::states::Loaded;
use crate::answer::{Decision, LimitAnswer};
use crate::limit::composite::longest_wait;
use crate::units::{Micros, Stamp};

impl Shard {
    /// Returns the length of the block that `answer` starts, if it answers a check at `t` that is not a peek.
    #[inline]
    pub(super) fn block_started_by(
        &self,
        resolved: &[ResolvedLimit],
        answer: &LimitAnswer,
        t: Stamp,
    ) -> Option<Micros> {
        let resolved = &resolved[usize::from(answer.ordinal)];
        let span = self.keys.effective(resolved).block_after(answer)?;
        if crate::planted!(DenialExtendsBlock) {
            return Some(span);
        }
        self.keys.view_state(resolved, t).blocked_until(t).is_none().then_some(span)
    }

    /// Starts the blocks that a denied check earns, and shows them in its decision. If the shard has no capacity for
    /// one, the decision is degraded instead.
    pub(super) fn start_blocks(&mut self, resolved: &[ResolvedLimit], decision: &mut Decision) {
        let mut has_blocked = false;
        for answer in &mut decision.limits {
            let Some(span) = self.block_started_by(resolved, answer, self.stamp()) else { continue };
            let resolved = &resolved[usize::from(answer.ordinal)];
            if !self.keys.secure_annotation(resolved, Space::Share) {
                decision.degraded = true;
                continue;
            }
            let Loaded { mut state, origin } = self.keys.load(resolved);
            state.annotate().blocked_until = Stamp(self.stamp().0 + span.0);
            self.keys.store(resolved, state, origin);
            answer.remaining = 0;
            answer.retry_after = answer.retry_after.max(Some(span));
            answer.reset_after = answer.reset_after.max(span);
            has_blocked = true;
        }
        if has_blocked {
            decision.retry_after = longest_wait(&decision.limits);
        }
    }
}
