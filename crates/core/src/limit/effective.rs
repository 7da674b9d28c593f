//! Everything that decides one limit of a check: the policy, the caller's limit, window and floor, and the key's plan,
//! override and block. The numbers of each replace those before it.
//!
//! Most limits have only a policy. Each method tests for that first, and then calls the algorithm directly.

use std::borrow::Cow;

use super::billing::lots::Moment;
use super::forfeited::{ForfeitedFraction, fraction_of};
use super::state::{State, token_bucket};
use super::verdict::{LimitStatus, Verdict};
use crate::answer::LimitAnswer;
use crate::answer::mark::{DenialReason, Mark};
use crate::command::LimitOptions;
use crate::floor::Floor;
use crate::ids::Position;
use crate::policy::{AlgorithmDef, Assignment, Mode, Override, PolicyDef};
use crate::units::{Cost, Micros, Stamp};
use crate::version::ShardVersion;

/// The policy of one limit, with what the check adds to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EffectiveLimit<'a> {
    pub(crate) policy: &'a PolicyDef,
    pub(crate) options: LimitOptions,
    /// The policy's forfeited fraction, if it has one.
    pub(crate) forfeited: Option<&'a ForfeitedFraction>,
    /// The key's assignment. Its plan need not name the policy.
    pub(crate) assignment: Option<&'a Assignment>,
    /// The shard's version, which decides what an answer states and what a change leaves behind.
    pub(crate) version: ShardVersion,
}

impl<'a> EffectiveLimit<'a> {
    /// Creates the limit that applies to a key outside any check.
    #[inline]
    pub(crate) fn of(policy: &'a PolicyDef, assignment: Option<&'a Assignment>) -> Self {
        EffectiveLimit {
            policy,
            options: LimitOptions::default(),
            forfeited: None,
            assignment,
            version: ShardVersion::FIRST,
        }
    }

    #[inline]
    fn is_plain(&self, state: &State) -> bool {
        self.has_policy_numbers() && self.forfeited.is_none() && state.annotations().is_none()
    }

    #[inline]
    fn has_policy_numbers(&self) -> bool {
        self.options.limit.is_none() && self.options.window.is_none() && self.assignment.is_none()
    }

    /// Returns the key's assignment, if its plan names the policy.
    pub(crate) fn planned(&self) -> Option<&'a Assignment> {
        self.assignment.filter(|assignment| self.policy.plan(&assignment.plan).is_some())
    }

    /// Returns whether the limit is neither evaluated nor reported in a check of `cost` at `t`.
    #[inline]
    pub(crate) fn is_left_out(&self, state: &State, cost: Cost, t: Stamp) -> bool {
        self.policy.mode == Mode::Disabled
            || (self.is_unlimited(state) && !self.policy.record_usage && self.unlimited_verdict(state, cost, t).allowed)
    }

    /// Returns the verdict for an unlimited key, which only a block can deny.
    pub(super) fn unlimited_verdict(&self, state: &State, cost: Cost, t: Stamp) -> Verdict {
        if crate::planted!(UnlimitedKeyEscapesBlock) {
            return Verdict::granted();
        }
        let applies = self.version.rules().unlimited_blocks && self.policy.mode == Mode::Enforce && cost > Cost::ZERO;
        match state.blocked_until(t) {
            Some(until) if applies => Verdict::denied(Some(Micros(until.0 - t.0))),
            _ => Verdict::granted(),
        }
    }

    #[inline]
    pub(crate) fn is_unlimited(&self, state: &State) -> bool {
        !self.is_plain(state) && self.is_unlimited_with(state.overridden().map(|value| &**value))
    }

    /// Returns whether the key is unlimited if it has the override `value`.
    #[inline(never)]
    pub(crate) fn is_unlimited_with(&self, value: Option<&Override>) -> bool {
        match value {
            Some(value) if value.unlimited || value.has_limits() => value.unlimited,
            _ => self.assignment.and_then(|it| self.policy.plan(&it.plan)).is_some_and(|numbers| numbers.unlimited),
        }
    }

    /// Returns the key's numbers without its override.
    #[inline]
    pub(crate) fn base(&self) -> Cow<'a, AlgorithmDef> {
        if self.has_policy_numbers() {
            return Cow::Borrowed(&self.policy.algorithm);
        }
        let algorithm = self.options.limit.into_iter().fold(self.policy.algorithm.clone(), AlgorithmDef::with_units);
        let algorithm = self.options.window.into_iter().fold(algorithm, AlgorithmDef::with_first_use_window);
        Cow::Owned(self.assignment.into_iter().fold(algorithm, |algorithm, it| self.policy.planned(algorithm, it)))
    }

    /// Returns the key's numbers without its override, in its own period if it has one.
    pub(crate) fn own(&self, state: &State) -> AlgorithmDef {
        self.base().into_owned().with_own_period(state.own_period())
    }

    /// Returns whether the key recovers more slowly than one with its policy's numbers.
    pub(crate) fn recovers_slowly(&self, state: &State) -> bool {
        (self.assignment.is_some() || state.overridden().is_some())
            && self.algorithm(state).recovers_slower_than(&self.policy.algorithm)
    }

    /// Returns the key's effective algorithm.
    pub(crate) fn algorithm(&self, state: &State) -> AlgorithmDef {
        state.algorithm(&self.base())
    }

    /// Returns whether the key's plan, override or own period gives it a window or a rate of its own.
    pub(crate) fn has_own_pace(&self, state: &State) -> bool {
        let sets_pace =
            |it: &Assignment| it.anchor.is_some() || self.policy.plan(&it.plan).is_some_and(Override::sets_pace);
        self.planned().is_some_and(sets_pace)
            || state.overridden().is_some_and(|value| value.sets_pace())
            || state.own_period().is_some()
    }

    /// Returns the usage that counts at `t` under the key's `algorithm`: its own, and the forfeited part of its limit.
    fn counted<'s>(&self, state: &'s State, algorithm: &AlgorithmDef, t: Stamp) -> Cow<'s, State> {
        let forfeited = self.fraction(state, t);
        if forfeited.ppm == 0 {
            return Cow::Borrowed(state.usage());
        }
        let mut usage = state.usage().clone();
        let units = fraction_of(algorithm.size(), forfeited.ppm);
        usage.adjust(&algorithm.clone().with_first_use_window(Micros(forfeited.until.0 - t.0)), t, units as i64);
        Cow::Owned(usage)
    }

    /// Returns the units that count at `t`, even past the limit. The algorithm must not be a bucket.
    pub(crate) fn used_units(&self, state: &State, t: Stamp) -> u64 {
        let algorithm = self.algorithm(state);
        self.counted(state, &algorithm, t).used_units(&algorithm, t)
    }

    /// Applies what time alone changes by `t`, in order: the ends of the key's override, of a recorded window and of its
    /// own period.
    pub(crate) fn advance(&self, state: &mut State, t: Stamp) {
        if let Some(end) = state.override_end().filter(|end| *end <= t) {
            self.end_window(state, end);
            state.end_own_period(end);
            let carried = self.carried(state, end);
            state.end_override((&self.base(), self.version), t);
            self.carry(state, carried, end);
        }
        self.end_window(state, t);
        state.end_own_period(t);
    }

    /// Copies the limit's status at `t` into `answer`.
    #[inline]
    pub(crate) fn report(&self, answer: &mut LimitAnswer, state: &State, t: Stamp) {
        let status = self.status(state, t);
        (answer.limit, answer.remaining, answer.reset_after) = (status.limit, status.remaining, status.reset_after);
        let is_only_counted = self.policy.record_usage && answer.allowed && self.is_unlimited(state);
        if is_only_counted {
            (answer.limit, answer.remaining) = (u64::MAX, u64::MAX);
        }
        if (status.remaining == 0 || is_only_counted)
            && self.version.rules().shares
            && self.policy.algorithm.reports_used()
        {
            answer.mark = answer.mark_for(self.used_units(state, t));
        }
        if self.policy.credits || (!answer.allowed && (state.is_boxed() || !self.options.floor.is_none())) {
            self.report_details(answer, state, t);
        }
    }

    #[inline(never)]
    fn report_details(&self, answer: &mut LimitAnswer, state: &State, t: Stamp) {
        if self.policy.credits {
            answer.mark = Some(Mark::Used(self.used_units(state, t)).encode());
            if self.takes_credits(state) {
                answer.set_credits(state.balance(t));
            }
        }
        if !(answer.allowed || answer.charged)
            && let Some(reason) = self.stated_reason(state, answer.cost, t)
        {
            answer.set_stated_reason(Some(reason));
        }
    }

    /// Returns the reason why `state` denies `cost`, unless that follows from the answer's numbers.
    pub(super) fn stated_reason(&self, state: &State, cost: Cost, t: Stamp) -> Option<DenialReason> {
        if !self.version.rules().denial_reasons {
            return None;
        }
        if state.blocked_until(t).is_some() {
            return Some(DenialReason::Block);
        }
        if !self.options.floor.is_none() && cost.get() <= self.status(state, t).remaining {
            return Some(DenialReason::Floor);
        }
        if state.holds(t) > 0
            && let algorithm @ AlgorithmDef::TokenBucket { capacity, refill } = self.algorithm(state)
        {
            let full_at = state.usage().view(token_bucket(capacity, refill), t).full_at();
            let without_holds = State::TokenBucket { full_at }.verdict(&algorithm, t, cost, None);
            return without_holds.allowed.then_some(DenialReason::Reserved);
        }
        None
    }

    #[inline]
    pub(super) fn verdict(&self, state: &State, t: Stamp, cost: Cost, max_delay: Option<Micros>) -> Verdict {
        if self.is_plain(state) && self.options.floor.is_none() {
            return state.verdict(&self.policy.algorithm, t, cost, max_delay);
        }
        self.general_verdict(state, t, cost, self.options.floor, max_delay)
    }

    #[inline(never)]
    fn general_verdict(&self, state: &State, t: Stamp, cost: Cost, floor: Floor, max_delay: Option<Micros>) -> Verdict {
        let algorithm = self.algorithm(state);
        let mut needed = if cost > Cost::ZERO { cost.get() + floor.of(algorithm.size()) } else { 0 };
        if crate::planted!(FloorIgnoresOwnLimit) && cost > Cost::ZERO {
            needed = cost.get() + floor.of(self.policy.algorithm.size());
        }
        // No limit is above the largest exact cost.
        let Some(needed) = Cost::exact(needed) else { return Verdict::denied(None) };
        let mut usual = self.counted(state, &algorithm, t).verdict(&algorithm, t, needed, max_delay);
        if !usual.allowed && self.counts_credits(state) {
            usual = self.verdict_with_credits(state, needed.get(), t);
        }
        if crate::planted!(WaitOmitsFloor) && usual.retry_after.is_some() {
            let alone = self.counted(state, &algorithm, t).verdict(&algorithm, t, cost, max_delay);
            usual.retry_after = alone.retry_after.or(usual.retry_after);
        }
        let Some(until) = state.blocked_until(t).filter(|_| cost > Cost::ZERO) else { return usual };
        let usual_wait = if usual.allowed { Some(Micros(0)) } else { usual.retry_after };
        Verdict::denied(usual_wait.map(|wait| wait.max(Micros(until.0 - t.0))))
    }

    #[inline]
    pub(crate) fn status(&self, state: &State, t: Stamp) -> LimitStatus {
        if self.is_plain(state) {
            return state.status(&self.policy.algorithm, t);
        }
        self.general_status(state, t)
    }

    #[inline(never)]
    fn general_status(&self, state: &State, t: Stamp) -> LimitStatus {
        let algorithm = self.algorithm(state);
        let mut usual = self.counted(state, &algorithm, t).status(&algorithm, t);
        if self.counts_credits(state) {
            usual = self.status_with_credits(state, usual, t);
        }
        let Some(until) = state.blocked_until(t) else { return usual };
        LimitStatus { remaining: 0, reset_after: usual.reset_after.max(Micros(until.0 - t.0)), ..usual }
    }

    /// Charges `cost` for the check at `position`, which is a reservation if it `expires`. Returns the mark of a leaky
    /// bucket's charge.
    #[inline]
    pub(super) fn charge(
        &self,
        state: &mut State,
        t: Stamp,
        cost: Cost,
        position: Position,
        expires: Option<Stamp>,
    ) -> Option<i128> {
        if self.is_plain(state) {
            return state.charge(&self.policy.algorithm, t, cost, position, expires);
        }
        let algorithm = self.algorithm(state);
        let window = self.window_of_new_log(state, &algorithm, t);
        let total = self.debug_total(state, t);
        let mark = state.usage_mut().charge(&algorithm, t, cost, position, expires);
        if let Some(window) = window.filter(|_| cost > Cost::ZERO) {
            state.usage_mut().log().set_window(window);
        }
        self.spend_credits(state, Moment { time: t, position }, cost.get());
        self.count(state, t, cost.get() as i64, Some(position));
        self.debug_assert_total(state, t, total, cost.get() as i64);
        mark
    }

    /// Returns the caller's window, if an entry at `t` would start the key's sliding log with it. The window of a plan
    /// or an override wins.
    fn window_of_new_log(&self, state: &State, algorithm: &AlgorithmDef, t: Stamp) -> Option<Micros> {
        let window = self.options.window?;
        let is_empty = matches!(algorithm, AlgorithmDef::SlidingLog { .. }) && state.usage().is_recovered(algorithm, t);
        let planned = self.assignment.and_then(|it| self.policy.plan(&it.plan)?.window);
        let overridden = state.overridden().and_then(|value| value.window);
        if crate::planted!(LaterCallSetsLogWindow) && matches!(algorithm, AlgorithmDef::SlidingLog { .. }) {
            return planned.or(overridden).is_none().then_some(window);
        }
        (is_empty && planned.or(overridden).is_none()).then_some(window)
    }

    /// Returns the units that the key's usage takes from its limit at `t`, even past it.
    pub(crate) fn taken_units(&self, state: &State, t: Stamp) -> u64 {
        let (usage, algorithm) = (state.usage(), self.algorithm(state));
        let status = usage.status(&algorithm, t);
        (status.limit - status.remaining).saturating_add(usage.debt(&algorithm, t))
    }

    /// Records `units` of usage at `t`, or gives them back if they are negative, for the command at `position`.
    pub(crate) fn adjust(&self, state: &mut State, t: Stamp, units: i64, position: Position) {
        let algorithm = self.algorithm(state);
        let before = state.usage().recovered_at(&algorithm);
        let window = self.window_of_new_log(state, &algorithm, t);
        let total = self.debug_total(state, t);
        state.usage_mut().adjust(&algorithm, t, units);
        if let Some(window) = window.filter(|_| units > 0) {
            state.usage_mut().log().set_window(window);
        }
        let now = Moment { time: t, position };
        let paid = self.takes_credits(state).then_some(now);
        self.correct_credits(state, now, units, paid);
        self.count(state, t, units, None);
        self.debug_assert_total(state, t, total, units);
        self.give_back_aside(state, t, units);
        // A later refund may take the last units while other charges remain. A reset must still void those.
        let may_end_early =
            units < 0 && t < before && (algorithm.is_first_use() || self.version.rules().kept_boundaries);
        if may_end_early || state.usage().recovered_at(&algorithm).max(t) < before {
            let annotated = state.annotate();
            annotated.refundable_until = annotated.refundable_until.max(before);
        }
    }

    /// Returns the length of the block that `answer` starts at `t`, unless it answers a peek or the key is already
    /// blocked. `state` is called only for a denial with a floor, which counts only if its cost alone is denied.
    #[inline]
    pub(crate) fn block_after<'s>(
        &self,
        answer: &LimitAnswer,
        state: impl FnOnce() -> Cow<'s, State>,
        t: Stamp,
    ) -> Option<Micros> {
        let span = self.policy.block_for.filter(|_| !answer.allowed && !answer.shadow)?;
        if crate::planted!(FloorStartsBlock) {
            return answer.retry_after.and(Some(span));
        }
        if self.options.floor.is_none() {
            return answer.retry_after.and(Some(span));
        }
        self.general_verdict(&state(), t, answer.cost, Floor::NONE, None).retry_after.and(Some(span))
    }
}
