//! The operations of a history: overrides, adjustments, renewals, and resets that report what they cleared.

use std::sync::Arc;

use quorate_core::{
    AlgorithmDef, Answer, Assignment, Check, Cost, Limit, LimitAnswer, Micros, Override, PolicyDef, Refusal,
    ShardCommand, Stamp, caps, reasons,
};

use super::plans::random_anchor;
use super::{History, KEYS, Tally, pace, plain};
use crate::numbers::Time;
use crate::random::{self, Kind};
use crate::subject::{callers_window, fingerprint};

impl History {
    /// Runs one random operation.
    pub(super) fn operation(&mut self, tally: &mut Tally) {
        let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        match self.random.up_to(15) {
            0..=3 => {
                tally.overrides += 1;
                self.set_override(policy, key);
            }
            4 | 5 => {
                tally.overrides += 1;
                self.remove_override(policy, key);
            }
            6 => self.refused_checks(policy, key),
            7 => self.renew(tally),
            8 => self.adjust(policy, key, tally),
            _ if self.policies[policy].algorithm.is_concurrency() => self.renew(tally),
            _ => self.adjust(policy, key, tally),
        }
        self.compare_key(policy, key);
    }

    pub(super) fn operate(&mut self, operation: ShardCommand) -> Answer {
        self.trace.push(format!("{} {operation:?}", self.now));
        self.subject.operate(self.t(), operation).1
    }

    /// Draws an override that sets some of the policy's numbers, or is unlimited.
    pub(super) fn random_override(&mut self, policy: usize, key: usize) -> Override {
        let (own, mut value) = (plain(&self.policies[policy].algorithm), Override::new(format!("key {key}")));
        let fields = if self.policies[policy].algorithm.is_concurrency() { 0 } else { self.random.up_to(2) };
        let (amount, pace_too) = (fields != 1, fields != 0);
        match random::changed(&mut self.random, &own, self.kinds[policy]) {
            AlgorithmDef::TokenBucket { capacity, refill } => {
                (value.capacity, value.refill) = (amount.then_some(capacity), pace_too.then_some(refill));
            }
            AlgorithmDef::LeakyBucket { queue, rate } => {
                (value.queue, value.rate) = (amount.then_some(queue), pace_too.then_some(rate));
            }
            windowed => {
                (value.limit, value.window) =
                    (amount.then_some(windowed.size()), windowed.window().filter(|_| pace_too));
            }
        }
        if self.random.one_in(8) || PolicyDef::new("p", own.overridden(&value)).validate().is_err() {
            value = Override::new(value.key);
            value.unlimited = true;
        }
        if self.has_plans && self.policies[policy].algorithm.calendar().is_some() && self.random.one_in(3) {
            (value.window, value.anchor) = (None, Some(random_anchor(&mut self.random)));
        }
        if !self.random.one_in(3) {
            let lasts = self.random.spread(3 * pace(&own) as u64) as i64;
            value.until = Some(Stamp(self.now.saturating_add(lasts).min(caps::LONGEST_US)));
            self.waits.insert(0, lasts);
        }
        value
    }

    fn set_override(&mut self, policy: usize, key: usize) {
        let value = self.random_override(policy, key);
        if !self.is_in_bounds(policy, key, &value) {
            return;
        }
        let top_up = self.random.one_in(2);
        self.note_other_limit(policy, key);
        self.keys[policy][key].set_override(Some(value.clone()), top_up);
        let (id, value) = (self.policies[policy].id, Arc::new(value));
        let answer =
            self.operate(ShardCommand::SetOverride { policy: id, key: fingerprint(policy, key), value, top_up });
        let Answer::Decision(decision) = answer else { panic!("a valid override was answered with {answer:?}") };
        decision.limits.iter().for_each(|answer| self.compare_status(policy, key, None, answer));
    }

    /// Returns whether the numbers that `value` gives the key, on top of its plan and of the scheduled one, would be
    /// valid in a policy.
    fn is_in_bounds(&self, policy: usize, key: usize, value: &Override) -> bool {
        let subscription = &self.subscribers[key].0;
        let next = subscription.scheduled.iter().map(|next| &next.assignment);
        next.chain([&subscription.assignment]).all(|it| self.is_in_bounds_with(policy, it.as_ref(), value))
    }

    fn is_in_bounds_with(&self, policy: usize, assignment: Option<&Assignment>, value: &Override) -> bool {
        let def = &self.policies[policy];
        let base = assignment.map_or_else(|| def.algorithm.clone(), |assignment| def.algorithm_for(assignment));
        PolicyDef::new("p", base.overridden(value)).validate().is_ok()
    }

    /// The semantics do not cover an override that a change of its policy or plan takes out of bounds.
    pub(super) fn remove_override_unless_valid(&mut self, policy: usize, key: usize) {
        if self.keys[policy][key].whole_override().is_some_and(|value| !self.is_in_bounds(policy, key, value)) {
            self.remove_override(policy, key);
        }
    }

    /// Like [`remove_override_unless_valid`](Self::remove_override_unless_valid), for a key that is to get `assignment`.
    pub(super) fn remove_override_unless_valid_with(
        &mut self,
        policy: usize,
        key: usize,
        assignment: Option<&Assignment>,
    ) {
        if self.keys[policy][key]
            .whole_override()
            .is_some_and(|value| !self.is_in_bounds_with(policy, assignment, value))
        {
            self.remove_override(policy, key);
        }
    }

    pub(super) fn remove_override(&mut self, policy: usize, key: usize) {
        let had_one = self.keys[policy][key].overridden().is_some();
        self.note_other_limit(policy, key);
        self.keys[policy][key].set_override(None, false);
        let remove = ShardCommand::RemoveOverride { policy: self.policies[policy].id, key: fingerprint(policy, key) };
        assert_eq!(self.operate(remove), Answer::Undone(had_one.into()));
    }

    pub(super) fn note_other_limit(&mut self, policy: usize, key: usize) {
        let of_key = self.open.iter_mut().filter(|open| (open.policy, open.key) == (policy, key));
        of_key.for_each(|open| open.is_limit_lowered = true);
    }

    fn adjust(&mut self, policy: usize, key: usize, tally: &mut Tally) {
        let max = self.keys[policy][key].limit().try_into().unwrap();
        let units = self.cost(max).get() as i64 * self.random.pick(&[1, -1]);
        let window = callers_window(&self.policies[policy], Some(units.unsigned_abs()).filter(|units| units % 2 == 1));
        self.keys[policy][key].supply_window(window.map(|window| window.0.into()));
        let is_applied = self.keys[policy][key].adjust(units);
        let adjust =
            ShardCommand::Adjust { policy: self.policies[policy].id, key: fingerprint(policy, key), units, window };
        let answer = self.operate(adjust);
        if !is_applied {
            let is_log = self.kinds[policy] == Kind::SlidingLog && !self.policies[policy].algorithm.is_concurrency();
            return assert_refused(&answer, if is_log { reasons::LOG_OVERFLOW } else { reasons::NOT_ADJUSTABLE });
        }
        tally.adjustments += 1;
        let Answer::Decision(decision) = answer else { panic!("a valid adjustment was answered with {answer:?}") };
        self.compare_status(policy, key, None, &decision.limits[0]);
        if units < 0 && self.keys[policy][key].has_state() {
            self.exposures(policy, key).for_each(|it| it.is_adjusted = true);
        }
    }

    /// Renews any charge, whether or not it is a permit that still counts.
    fn renew(&mut self, tally: &mut Tally) {
        let Some(open) = self.take_open() else { return };
        self.trace.push(format!("{} renewal of {:?}", self.now, open.receipt));
        let (t, (policy, key)) = (self.t(), (open.policy, open.key));
        let model = &mut self.keys[policy][key];
        let is_renewed = model.renew(&open.model);
        assert_eq!(self.subject.renew(&self.policies, t, &open.undo(model)), is_renewed, "the renewal differs");
        tally.renewals += u64::from(is_renewed);
        self.open.push(open);
        self.compare_key(policy, key);
    }

    /// Sends the checks that the policy or the key's override rules out.
    fn refused_checks(&mut self, policy: usize, key: usize) {
        let limit = Limit { policy: self.policies[policy].id, key: fingerprint(policy, key), cost: Cost::ONE };
        let check = Check { limits: [limit].into_iter().collect(), ..Check::default() };
        if !self.policies[policy].caller_limit {
            let answer = self.operate(ShardCommand::from_check(
                check.clone(),
                quorate_core::CheckKind::Check,
                &[quorate_core::LimitOptions { limit: Some(1), ..Default::default() }],
            ));
            assert_refused(&answer, reasons::NO_CALLER_LIMIT);
        }
        let model = &self.keys[policy][key];
        if (model.overridden().is_some() || model.assignment().is_some() || model.has_own_period())
            && self.kinds[policy] != Kind::LeakyBucket
        {
            assert_refused(&self.operate(ShardCommand::lease(check, Micros(1_000))), reasons::LEASE_OVERRIDDEN);
        }
    }

    pub(super) fn reset_with_report(&mut self, policy: usize, key: usize, had_state: bool) {
        let (policy, key) = (self.policies[policy].id, fingerprint(policy, key));
        let reset = if self.has_subscriptions {
            ShardCommand::clear(policy, key)
        } else {
            ShardCommand::ResetAndCount { policy, key }
        };
        assert_eq!(self.operate(reset), Answer::Undone(had_state.into()));
    }

    /// Compares what `explain` would show of a key with the model. This also observes keys that no check reports.
    pub(super) fn compare_explanation(&mut self, policy: usize, key: usize) {
        let (status, model) = (self.subject.status(&self.policies, self.t(), policy, key), &self.keys[policy][key]);
        assert_eq!(status.overridden.as_deref(), model.whole_override(), "the override differs from the model");
        assert_eq!(status.in_force.as_deref(), model.overridden(), "the override in force differs from the model");
        assert_eq!(status.assignment.as_ref(), model.assignment(), "the assignment differs from the model");
        // A block ends at the latest time that a shard can represent.
        let blocked_until = model.blocked_until().map(|until| until.min(caps::LONGEST_US.into()));
        assert_eq!(status.blocked_until.map(|until| Time::from(until.0.min(caps::LONGEST_US))), blocked_until);
        assert_eq!(status.has_state, model.has_state(), "has_state differs from the model");
        let (limit, remaining, reset_after) = (status.limit, status.remaining, status.reset_after);
        self.compare_status(
            policy,
            key,
            None,
            &LimitAnswer { limit, remaining, reset_after, ..LimitAnswer::default() },
        );
    }
}

pub(super) fn assert_refused(answer: &Answer, reason: &str) {
    assert!(
        matches!(answer, Answer::Refused(Refusal::Invalid(text)) if *text == reason),
        "{answer:?} is not {reason:?}"
    );
}
