//! The checks, peeks and reservations of a history, and the comparison of their decisions with the model.

use quorate_core::{Cost, Decision, LimitAnswer, Micros, Mode, Position, Stamp, caps};

use super::{Exposure, History, KEYS, OpenCharge, Tally, pace};
use crate::numbers::Time;
use crate::random::Kind;
use crate::subject::{Extras, LimitSpec, callers_window};

impl History {
    /// Draws a cost for a key whose limit is `max`.
    pub(super) fn cost(&mut self, max: u64) -> Cost {
        let units = match self.random.up_to(23) {
            0 | 1 => 0,
            2..=7 => 1,
            8 | 9 => self.random.up_to(5),
            10..=12 => max,
            13 => max + 1,
            14..=16 => self.random.up_to(max),
            17..=19 => max / 2 + self.random.up_to(1),
            20..=22 => max / 3,
            _ => self.random.spread(caps::UNITS),
        };
        Cost::new(units.min(caps::UNITS)).unwrap()
    }

    pub(super) fn check(&mut self, tally: &mut Tally, reserve: bool) {
        let several = self.policies.len() > 1;
        let mut limits: Vec<LimitSpec> = Vec::new();
        for policy in 0..self.policies.len() {
            let leaky = self.kinds[policy] == Kind::LeakyBucket;
            if (several && self.random.one_in(2)) || (reserve && leaky && !self.has_floors) {
                continue;
            }
            let key = self.random.up_to(KEYS as u64 - 1) as usize;
            let callers = self.callers_limit(policy);
            let max = self.keys[policy][key].with_limit(callers).limit();
            limits.push((policy, key, self.cost(max.try_into().unwrap()), callers));
        }
        if limits.is_empty() {
            return;
        }
        let extras: Vec<Extras> = limits.iter().map(|limit| self.extras(limit, reserve)).collect();
        let is_peek = !reserve && self.random.one_in(6);
        let hour = caps::RESERVATION.0;
        let ttl = self.random.pick(&[1, 1_000, 1_000_000, 60_000_000, hour, hour, hour, hour]);
        let expires = reserve.then(|| self.t().saturating_add(Micros(ttl)));
        let pace = pace(&self.policies[limits[0].0].algorithm);
        let max_delay = match self.random.up_to(3) {
            0 => Some(Micros(
                self.random.pick(&[0, 1, pace, pace * 2, pace * 3, caps::LONGEST_US]).min(caps::LONGEST_US),
            )),
            _ => None,
        };
        self.trace.push(format!(
            "{} check {limits:?} {extras:?} peek {is_peek} max_delay {max_delay:?} expires {expires:?}",
            self.now
        ));

        let peeked = self.peek_at(&limits, self.t(), max_delay);
        let (stamp, t, ttl) = (Stamp(self.stamp), self.t(), reserve.then_some(Micros(ttl)));
        let (receipt, decision) =
            self.subject.check(&self.policies, stamp, t, (&limits, &extras), is_peek, max_delay, ttl);
        let untouched = |answer: &LimitAnswer| LimitAnswer { charged: false, mark: None, ..answer.clone() };
        let brings_limit = limits.iter().any(|limit| limit.3.is_some());
        tally.callers_limits += u64::from(brings_limit);
        let has_options = brings_limit || extras.iter().any(|extras| !extras.floor.is_none());
        if is_peek && !has_options {
            assert_eq!(peeked, decision, "a logged peek must match Shard::evaluate");
        }
        // A block that this check starts is not the reason of its denial.
        for answer in &decision.limits {
            let ordinal = usize::from(answer.ordinal);
            let (policy, key, cost, callers) = limits[ordinal];
            let model = self.keys[policy][key].with_limit(callers);
            let reason = model.reason(cost.get(), extras[ordinal].floor, max_delay.map(|span| span.0.into()));
            assert_eq!(answer.reason(), reason, "the reason differs from the model");
        }
        let starts_block = !is_peek && self.start_blocks(&limits, tally);
        for (a, b) in peeked.limits.iter().zip(&decision.limits).filter(|_| !has_options) {
            let (a, b) = (untouched(a), untouched(b));
            let same = (a.allowed, a.limit, a.delay) == (b.allowed, b.limit, b.delay);
            assert!(
                same && (starts_block || a.retry_after == b.retry_after),
                "a peek must predict the check: {a:?} {b:?}"
            );
        }
        self.compare((&limits, &extras), &decision, is_peek, max_delay, expires, receipt, tally);
        self.verify_waits((&limits, &extras), &decision, max_delay, tally);
    }

    pub(super) fn peek_at(&self, limits: &[LimitSpec], t: Stamp, max_delay: Option<Micros>) -> Decision {
        self.subject.peek_at(&self.policies, t, limits, max_delay)
    }

    /// Decides the check in the reference model, charges it there, and compares every field with the shard's
    /// `decision`.
    #[allow(clippy::too_many_arguments, reason = "the comparison needs every parameter of the check")]
    fn compare(
        &mut self,
        (limits, extras): (&[LimitSpec], &[Extras]),
        decision: &Decision,
        is_peek: bool,
        max_delay: Option<Micros>,
        expires: Option<Stamp>,
        receipt: Position,
        tally: &mut Tally,
    ) {
        let late = max_delay.map(|span| Time::from(span.0));
        let mut verdicts = Vec::new();
        let mut enforced = true;
        for ((policy, key, cost, callers), extras) in limits.iter().zip(extras) {
            let model = self.keys[*policy][*key].with_limit(*callers);
            let (granted, delay) =
                (model.grants(model.with_floor(cost.get(), extras.floor), late), model.delay(cost.get()));
            tally.floor_denials += u64::from(!granted && model.grants(cost.get(), late));
            let mode = model.mode_for(self.policies[*policy].mode, cost.get());
            enforced &= granted || mode != Mode::Enforce;
            verdicts.push((granted, delay, mode));
        }
        assert_eq!(decision.allowed, enforced, "the overall verdict differs from the model");
        let alone = limits.len() == 1 && verdicts[0].2 == Mode::Shadow;
        assert_eq!(decision.shadow_denied, alone && !verdicts[0].0);

        let mut answers = decision.limits.iter();
        let mut longest_delay = None;
        for ((i, limit), (granted, delay, mode)) in limits.iter().enumerate().zip(verdicts) {
            if mode == Mode::Disabled {
                continue;
            }
            let answer = answers.next().expect("every limit that is not disabled has an answer");
            let (policy, key, cost, callers) = *limit;
            assert_eq!(usize::from(answer.ordinal), i);
            assert_eq!(answer.allowed, granted, "the limit's verdict differs from the model");
            let delay = delay.filter(|_| granted && enforced).map(|delay| i64::try_from(delay).unwrap());
            assert_eq!(answer.delay.map(|span| span.0), delay, "the limit's delay differs from the model");
            longest_delay = longest_delay.max(delay);
            if mode == Mode::Enforce {
                tally.asked += u64::from(cost > Cost::ZERO);
                tally.denied += u64::from(!granted);
            }
            let expires = expires.filter(|_| !extras[i].is_fixed);
            if granted && enforced && !is_peek && (cost > Cost::ZERO || expires.is_some()) {
                assert!(answer.charged);
                let window = callers_window(&self.policies[policy], callers);
                tally.callers_windows += u64::from(window.is_some());
                self.keys[policy][key].supply_window(window.map(|window| window.0.into()));
                let model = self.keys[policy][key].charge(self.events, cost.get(), expires.map(|stamp| stamp.0.into()));
                tally.reservations += u64::from(expires.is_some());
                tally.fixed_parts += u64::from(extras[i].is_fixed);
                // The end of an override may lower the limit.
                let (mark, is_limit_lowered) = (answer.mark, self.keys[policy][key].overridden().is_some());
                let exposure = Exposure::new(&self.keys[policy][key]);
                self.open.push(OpenCharge { policy, key, receipt, cost, mark, is_limit_lowered, exposure, model });
            } else {
                assert!(!answer.charged);
            }
            self.compare_status(policy, key, callers, answer);
        }
        assert!(answers.next().is_none());
        assert_eq!(
            decision.delay.map(|span| span.0),
            longest_delay,
            "the decision's delay must be the longest delay of its limits"
        );
        if self.open.len() > 64 {
            self.open.drain(..32);
        }
    }

    /// Compares a limit's `limit`, `remaining` and `reset_after` with the reference model.
    pub(super) fn compare_status(&mut self, policy: usize, key: usize, callers: Option<u64>, answer: &LimitAnswer) {
        let now = Time::from(self.now);
        let model = self.keys[policy][key].with_limit(callers);
        assert_eq!(model.limit(), answer.limit.into(), "limit differs from the model");
        assert_eq!(model.remaining(), answer.remaining.into(), "remaining differs from the model");
        let reset = Time::from(answer.reset_after.0);
        assert!(reset >= 0);
        let saturated = answer.reset_after.0 == caps::LONGEST_US;
        assert!(
            saturated || model.forecast(now + reset).is_new(),
            "the key must have fully recovered after {reset} us"
        );
        assert!(
            reset == 0 || !model.forecast(now + reset - 1).is_new(),
            "the key must not have fully recovered before {reset} us"
        );
        assert_eq!(answer.reset_after.0 == 0, model.is_new());
        if reset > 0 && !saturated {
            self.waits.insert(0, answer.reset_after.0);
        }
        self.waits.truncate(4);
    }

    /// Verifies each `retry_after`: if nothing else happens, both the model and the shard grant the check exactly then
    /// and not earlier.
    fn verify_waits(
        &mut self,
        (limits, extras): (&[LimitSpec], &[Extras]),
        decision: &Decision,
        max_delay: Option<Micros>,
        tally: &mut Tally,
    ) {
        let late = max_delay.map(|span| Time::from(span.0));
        let now = Time::from(self.now);
        let mut longest = Some(Micros(0));
        for answer in &decision.limits {
            let (policy, key, cost, callers) = limits[usize::from(answer.ordinal)];
            if answer.allowed {
                assert_eq!(answer.retry_after, None);
                continue;
            }
            let model = self.keys[policy][key].with_limit(callers);
            let needed = model.with_floor(cost.get(), extras[usize::from(answer.ordinal)].floor);
            let grants = |t: Time| model.forecast(t).grants(needed, late);
            let never = !model.can_ever_grant(needed);
            assert_eq!(
                answer.retry_after.is_none(),
                never,
                "retry_after must be None exactly if the cost can never be granted"
            );
            if let Some(wait) = answer.retry_after {
                tally.waits += 1;
                assert!(wait.0 > 0);
                assert!(!grants(now + Time::from(wait.0) - 1), "the model must deny one microsecond before {wait:?}");
                assert!(
                    wait.0 == caps::LONGEST_US || grants(now + Time::from(wait.0)),
                    "the model must grant after {wait:?}"
                );
                self.waits.insert(0, wait.0);
            } else {
                tally.never += 1;
            }
            if self.policies[policy].mode == Mode::Enforce {
                longest = longest.and_then(|longest| Some(longest.max(answer.retry_after?)));
            }
        }
        self.waits.truncate(4);
        if decision.allowed {
            assert_eq!(decision.retry_after, None);
            return;
        }
        assert_eq!(decision.retry_after, longest, "retry_after must be the longest wait of the denying limits");
        let Some(then) = longest.and_then(|wait| self.now.checked_add(wait.0)).filter(|then| *then <= caps::LONGEST_US)
        else {
            return;
        };
        // A wait does not look past the end of an override or a scheduled change, and a later peek has no options.
        let is_unobservable = |(policy, key, _, callers): &LimitSpec| {
            callers.is_some()
                || self.subscribers[*key].0.scheduled.as_ref().is_some_and(|next| next.at.0 <= then)
                || self.keys[*policy][*key].override_end().is_some_and(|end| end <= then.into())
        };
        if limits.iter().any(is_unobservable) || extras.iter().any(|extras| !extras.floor.is_none()) {
            return;
        }
        assert!(
            !self.peek_at(limits, Stamp(then - 1), max_delay).allowed,
            "the shard must deny until retry_after has elapsed"
        );
        assert!(
            self.peek_at(limits, Stamp(then), max_delay).allowed,
            "the shard must grant once retry_after has elapsed"
        );
    }
}
