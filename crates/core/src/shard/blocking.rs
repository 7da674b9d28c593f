//! Blocking, which locks a key out on request or after a denial. That is the one case in which a denial changes state.

use super::Shard;
use super::keys::resolved::ResolvedLimit;
use super::keys::space::Space;
use super::keys::states::Loaded;
use crate::answer::mark::DenialReason;
use crate::answer::{Decision, LimitAnswer, Refusal};
use crate::ids::PolicyId;
use crate::key::Fingerprint;
use crate::limit::composite::longest_wait;
use crate::policy::Mode;
use crate::policy::PolicyDefs;
use crate::units::{Cost, Micros, Stamp};
use crate::{caps, reasons};

impl DenialReason {
    /// Returns whether a denial for this reason may start a block, under a policy with `block_for`.
    #[doc(hidden)]
    pub fn may_start_block(self) -> bool {
        !matches!(self, DenialReason::Block | DenialReason::Floor)
    }
}

impl Decision {
    /// Returns whether a check may start a block under `policies`, if its peek got this decision.
    #[doc(hidden)]
    pub fn may_start_block(&self, policies: &PolicyDefs) -> bool {
        self.limits.iter().any(|limit| {
            !limit.shadow
                && limit.reason().is_some_and(DenialReason::may_start_block)
                && policies.get(limit.policy).is_some_and(|policy| policy.block_for.is_some())
        })
    }
}

impl Shard {
    /// Executes a [`Block`](crate::ShardCommand::Block).
    pub(super) fn block(&mut self, policy: PolicyId, key: Fingerprint, duration: Micros) -> Result<Decision, Refusal> {
        let (resolved, t) = (self.keys.resolve_key(policy, key)?, self.stamp());
        if !(0..=caps::SPAN_MAX_US).contains(&duration.0) {
            return Err(Refusal::Invalid(reasons::BLOCK_RANGE));
        }
        let (effective, state) = (self.keys.effective(&resolved), self.keys.stored_state(&resolved, t));
        let is_enforced = effective.policy.mode == Mode::Enforce
            && (self.version().rules().unlimited_blocks || !effective.is_unlimited(&state));
        let until = Stamp((t.0 + duration.0).min(caps::LONGEST_US));
        let mut is_longer = until > state.blocked_until(t).unwrap_or(t);
        if crate::planted!(BlockShortened) {
            is_longer = until > t;
        }
        if crate::planted!(BlockNeedsBlockFor) {
            is_longer &= effective.policy.block_for.is_some();
        }
        if is_enforced && is_longer {
            if !self.keys.secure_annotation(&resolved, Space::Share) {
                return Err(Refusal::TableFull);
            }
            self.block_until(&resolved, until);
        }
        let state = self.keys.stored_state(&resolved, t);
        let mut decision = self.report(&resolved, &state, Cost::ZERO);
        let until = state.blocked_until(t).filter(|_| is_enforced);
        decision.limits[0].retry_after = until.map(|until| Micros(until.0 - t.0));
        Ok(decision)
    }

    /// Lifts a key's block. Returns whether it had one.
    pub(super) fn unblock(&mut self, policy: PolicyId, key: Fingerprint) -> Result<bool, Refusal> {
        let resolved = self.keys.resolve_key(policy, key)?;
        let is_blocked = self.keys.stored_state(&resolved, self.stamp()).blocked_until(self.stamp()).is_some();
        if is_blocked {
            self.block_until(&resolved, Stamp(0));
        }
        Ok(is_blocked)
    }

    /// Blocks a key that has the memory for it.
    fn block_until(&mut self, resolved: &ResolvedLimit, until: Stamp) {
        let Loaded { mut state, origin } = self.keys.load(resolved);
        state.annotate().blocked_until = until;
        self.keys.store(resolved, state, origin);
    }

    /// Returns the length of the block that `answer` starts, if it answers a check at `t` that is not a peek.
    #[inline]
    pub(super) fn block_started_by(
        &self,
        resolved: &[ResolvedLimit],
        answer: &LimitAnswer,
        t: Stamp,
    ) -> Option<Micros> {
        let resolved = &resolved[usize::from(answer.ordinal)];
        let span = self.keys.effective(resolved).block_after(answer, || self.keys.view_state(resolved, t), t)?;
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
            self.block_until(resolved, Stamp(self.stamp().0 + span.0));
            answer.remaining = 0;
            // More credits would no longer help.
            if answer.credits().is_some() {
                answer.set_stated_reason(Some(DenialReason::Block));
            }
            answer.retry_after = answer.retry_after.map(|wait| wait.max(span));
            answer.reset_after = answer.reset_after.max(span);
            has_blocked = true;
        }
        if has_blocked {
            decision.retry_after = longest_wait(&decision.limits);
        }
    }
}
