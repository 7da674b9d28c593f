//! Decides one check in the reference model, and compares the caller's decision with it.

use quorate_core::{Check, Cost, Fingerprint, LimitOptions, Micros, Mode, PolicyDef, Position};
use quorate_law::{Key, Time};

use super::model::Model;
use super::{Comparison, Part};
use crate::check::true_waits;
use crate::common::coverage::Fault;
use crate::workload::history::LimitResult;

/// A check or reservation.
pub(super) struct Request<'a> {
    pub(super) check: &'a Check,
    /// The options of each limit, by ordinal. It may be empty.
    pub(super) options: &'a [LimitOptions],
    /// The time to live of a reservation.
    pub(super) ttl: Option<Micros>,
}

/// The model's verdict on one limit of a check.
struct Expected<'p> {
    policy: &'p PolicyDef,
    key: Fingerprint,
    cost: Cost,
    /// The cost with the floor.
    needed: u64,
    is_fixed: bool,
    callers: Option<u64>,
    window: Option<Time>,
    /// The policy's mode for this key.
    mode: Mode,
    granted: bool,
    delay: Option<i64>,
}

impl Model {
    /// Executes `request`, and compares the result with `part` if that reached a caller.
    pub(super) fn check(
        &mut self,
        at: Position,
        now: Time,
        Request { check, options, ttl }: Request<'_>,
        part: Option<&Part<'_>>,
    ) -> Comparison {
        let max_delay = check.max_delay.map(|duration| Time::from(duration.0));
        let known = check.limits.iter().all(|limit| self.policy(limit.policy).is_some());
        if !known {
            let violation = || Err("the decision used a policy that is not installed on the shard".to_owned());
            return if part.is_some() { violation() } else { Ok(Ok(())) };
        }
        let set = self.set.clone();
        let mut brought = check.limits.iter().zip(options).filter(|(_, options)| options.limit.is_some());
        if brought.any(|(limit, _)| !set.get(limit.policy).is_some_and(|policy| policy.caller_limit)) {
            let violation = || Err("the caller brought a limit, which the policy does not allow".to_owned());
            return if part.is_some() { violation() } else { Ok(Ok(())) };
        }
        self.coverage.add(Fault::CallersLimitUsed, options.iter().filter_map(|it| it.limit).count() as u64);
        self.coverage.add(Fault::CallersWindowUsed, options.iter().filter_map(|it| it.window).count() as u64);
        let mut expectations = Vec::new();
        for (ordinal, limit) in check.limits.iter().enumerate() {
            let (Some(policy), Some(key)) = (set.get(limit.policy), self.key(limit.policy, limit.key, now)) else {
                continue;
            };
            let LimitOptions { limit: callers, window, floor, is_fixed } =
                options.get(ordinal).copied().unwrap_or_default();
            let (cost, window) = (limit.cost, window.map(|window| Time::from(window.0)));
            if policy.caller_limit {
                key.note_limit(callers);
            }
            let seen = key.reference.with_limit(callers);
            let needed = seen.with_floor(cost.get(), floor);
            let (mode, granted) = (seen.mode_for(policy.mode, cost.get()), seen.grants(needed, max_delay));
            let granted = key.prepaid.as_ref().map_or(granted, |it| it.meter.denial(cost.get(), floor).is_none());
            let delay = seen.delay(cost.get()).and_then(|delay| i64::try_from(delay).ok());
            if let Some(block_for) = policy.block_for.filter(|_| mode == Mode::Enforce && !check.peek) {
                let is_blocked = key.update(|key| key.block_if_denied(cost.get(), callers, block_for.0.into()));
                if is_blocked && part.is_some_and(|part| !part.receipt.is_logged()) {
                    return Err(format!("a denial that blocks a key of {} is not in the log", policy.name));
                }
                self.coverage.add(Fault::KeyBlocked, is_blocked.into());
            }
            self.coverage
                .add(Fault::DeniedByFloor, (!granted && !policy.credits && seen.grants(cost.get(), max_delay)).into());
            expectations.push(Expected {
                policy,
                key: limit.key,
                cost,
                needed,
                is_fixed,
                callers,
                window,
                mode,
                granted,
                delay,
            });
        }
        let allowed = expectations.iter().all(|expected| expected.granted || expected.mode != Mode::Enforce);
        let mismatch = |problem: &str, reference: &dyn std::fmt::Debug| {
            Err(format!("{problem}: the reference model expects {reference:?}"))
        };
        if let Some(part) = part
            && part.allowed != allowed
        {
            return mismatch("wrong overall verdict", &allowed);
        }
        let (mut answers, mut waits) = (part.map(|part| part.limits.iter()), Ok(()));
        for expected in &expectations {
            if expected.mode == Mode::Disabled {
                continue;
            }
            let place = (expected.policy.id, expected.key);
            let ttl = ttl.filter(|_| !expected.is_fixed);
            let charges = allowed && expected.granted && !check.peek && (expected.cost > Cost::ZERO || ttl.is_some());
            let charges = charges && !self.skipped.contains(&place);
            if charges {
                self.events += 1;
                self.charged.insert(at);
                self.coverage.add(Fault::FixedPartCharged, expected.is_fixed.into());
                let expires = ttl.map(|ttl| now + Time::from(ttl.0));
                if let Some(key) = self.keys.get_mut(&place) {
                    if !key.has_room_for(expected.cost.get()) {
                        return Err(format!(
                            "with the lost early grants, a key of {} is over its limit",
                            expected.policy.name
                        ));
                    }
                    key.update(|key| key.supply_window(expected.window));
                    let charge = key.update(|key| key.charge(self.events, expected.cost.get(), expires));
                    if let Some(total) = &mut key.total {
                        total.charges.push(charge.id);
                    }
                    if let Some(prepaid) = &mut key.prepaid {
                        prepaid.charge(at, charge.id, charge.cost, expires);
                    }
                    self.open.insert((at, place.0, place.1), charge);
                }
            }
            let (Some(answers), Some(part)) = (&mut answers, part) else { continue };
            let (Some(answer), Some(key)) = (answers.next(), self.keys.get(&place)) else {
                return mismatch("the decision lacks the result for a limit", &expected.policy.name);
            };
            let context = CheckContext { allowed, charged: charges, rolled_back: part.rolled_back, now, max_delay };
            waits = waits.and(compare_limit(expected, &key.reference.with_limit(expected.callers), answer, &context)?);
        }
        if let Some(extra) = answers.and_then(|mut answers| answers.next()) {
            return Err(format!("the decision has a result for a disabled policy or an unlimited key: {extra:?}"));
        }
        Ok(waits)
    }
}

/// The facts about a whole check that determine the expected result of each of its limits.
struct CheckContext {
    allowed: bool,
    charged: bool,
    rolled_back: bool,
    now: Time,
    max_delay: Option<Time>,
}

/// Compares one limit's result with the reference model.
fn compare_limit(expected: &Expected<'_>, reference: &Key, answer: &LimitResult, context: &CheckContext) -> Comparison {
    let CheckContext { allowed, charged, rolled_back, now, max_delay } = *context;
    let differs = |field: &str, reference: &dyn std::fmt::Debug| {
        Err(format!(
            "wrong {field} of {}: the reference model expects {reference:?}, but the result was {answer:?}",
            expected.policy.name
        ))
    };
    if answer.allowed != expected.granted {
        return differs("verdict", &expected.granted);
    }
    // A part that is rolled back is reported as not charged once its refund has completed.
    if answer.charged != charged && (answer.charged || !rolled_back) {
        return differs("charged flag", &charged);
    }
    if reference.limit() != answer.limit.into() {
        return differs("limit", &reference.limit());
    }
    let refunded = if rolled_back && charged && !answer.charged { expected.cost.get() } else { 0 };
    let remaining = (reference.remaining() + Time::from(refunded)).min(reference.limit());
    if remaining != answer.remaining.into() {
        return differs("remaining", &remaining);
    }
    let allowed = allowed && !rolled_back;
    let delay = expected.delay.filter(|_| expected.granted && allowed);
    if answer.delay != delay {
        return differs("delay", &delay);
    }
    let query = true_waits::WaitQuery { now, cost: expected.needed, max_delay, granted: expected.granted };
    let waits = true_waits::check_limit(reference, answer, &query);
    Ok(waits.map_err(|problem| format!("policy {}: {problem}", expected.policy.name)))
}
