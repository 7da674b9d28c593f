//! Checker `never over`: every decision equals that of the reference model, so no key is granted more than its limit.
//!
//! The reference model uses exact rational numbers and shares no code with the implementation. It executes each shard's
//! log, and each decision that a caller received is compared with it at the position in the receipt: the request, the
//! verdict, and every number of every limit. [`true_waits`] checks the wait times against the same model. An unlogged
//! denial is compared with the model's state after the entry that its receipt refers to, at the receipt's timestamp.
//! [`alone`](super::alone) checks the decisions that a client made without a shard.
//!
//! If a table is full, the model skips the commands that were rejected and resets the keys that were evicted. It cannot
//! predict which those are, so it takes them from the real shard's answers, but it accepts evictions only for policies
//! with `on_full = "evict"`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use quorate_core::{
    Answer, Charge, Check, Command, Cost, Decision, Fingerprint, Index, Limit, Micros, Mode, OnFull, Policy, PolicyId,
    PolicySet, Position, Receipt, Refusal, ShardId,
};
use quorate_law::{Limiter, Rule, Time};

use super::replay::Replay;
use super::whole::Whole;
use super::{CheckResult, KeySpace, true_waits};
use crate::workload::history::{Call, LimitRequest, LimitResult, Op, Verdict};

/// The results of executing all logs in the reference model.
#[derive(Debug, Default)]
pub struct ModelResults {
    /// The positions of the commands that charged at least one limit.
    pub charged: HashSet<(ShardId, Position)>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    pub changed_limits: HashMap<(ShardId, Position), usize>,
    /// The first incorrect wait time. It is stored instead of returned, so that it does not hide other violations.
    pub wrong_wait: Option<String>,
}

/// A call's index, the call, and one shard's part of its decision.
type CallPart<'a> = (usize, &'a Op, Part<'a>);

/// The result of comparing a decision with the model. The outer error is a wrong decision; the inner one is a wrong
/// wait time.
type Comparison = Result<CheckResult, String>;

/// Executes all logs in the reference model and compares the callers' decisions with it.
pub fn check(
    ops: &[Op],
    replays: &BTreeMap<ShardId, Replay>,
    wholes: &BTreeMap<ShardId, Whole>,
    key_space: &KeySpace,
) -> Result<ModelResults, String> {
    let mut results = ModelResults::default();
    let mut answers: BTreeMap<(ShardId, Position), CallPart<'_>> = BTreeMap::new();
    for (number, op) in ops.iter().enumerate() {
        // A cached denial is not a new decision; the `remembered` checker covers it.
        let Some(verdict) = op.outcome.verdict().filter(|verdict| !verdict.remembered) else { continue };
        for part in Part::all(verdict) {
            let place = (part.receipt.shard, part.receipt.position());
            if let Some((other, ..)) = answers.insert(place, (number, op, part)) {
                return Err(format!("calls {other} and {number} have the same receipt: {place:?}"));
            }
        }
        if let Err(problem) = true_waits::check_overall(verdict)
            && results.wrong_wait.is_none()
        {
            results.wrong_wait = Some(format!("call {number}, {:?}: {problem}: {verdict:?}", op.call));
        }
    }
    for (shard, replay) in replays {
        let evicts = wholes.get(shard).is_some_and(|whole| whole.evicted > 0);
        let mut model = Model { evicts, ..Model::default() };
        let shard_answers = wholes.get(shard).map(|whole| &whole.answers);
        let of_shard = |from: Position, to: Position| answers.range((*shard, from)..(*shard, to));
        let mut from = Position::default();
        for (position, (now, command)) in &replay.executed {
            for (place, unlogged) in of_shard(from, *position) {
                results.record(*place, Some(unlogged), model.compare_unlogged(unlogged, key_space))?;
            }
            from = Position { place: position.place + 1, ..*position };
            let (place, now) = ((*shard, *position), Time::from(*now));
            let answer = answers.get(&place);
            let comparison = match shard_answers.and_then(|answers| answers.get(position)) {
                Some(Answer::Refused(Refusal::TableFull)) if answer.is_none() => continue,
                Some(Answer::Refused(Refusal::TableFull)) => {
                    Err("the caller got a decision, but the shard rejected the command because its table was full"
                        .to_owned())
                }
                shard_answer => {
                    if let Some(Answer::Decision(decision)) = shard_answer {
                        model.reset_evicted(now, command, decision);
                    }
                    model.execute(place, now, command, answer, key_space)
                }
            };
            results.record(place, answer, comparison)?;
        }
        for (place, unlogged) in of_shard(from, Position { index: Index(u64::MAX), place: 0 }) {
            results.record(*place, Some(unlogged), model.compare_unlogged(unlogged, key_space))?;
        }
        results.charged.extend(model.charged.into_iter().map(|position| (*shard, position)));
        results
            .changed_limits
            .extend(model.changed_limits.into_iter().map(|(position, changed)| ((*shard, position), changed)));
    }
    Ok(results)
}

impl ModelResults {
    /// Adds the log position and the call to any violation in `comparison`. Returns a wrong decision as an error, and
    /// stores the first wrong wait time.
    fn record(
        &mut self,
        place: (ShardId, Position),
        answer: Option<&CallPart<'_>>,
        comparison: Comparison,
    ) -> CheckResult {
        let describe = |problem: String| {
            let call = answer.map(|(number, op, part)| format!("; call {number}, {:?}: {part:?}", op.call));
            format!("{} {:?}: {problem}{}", place.0, place.1, call.unwrap_or_default())
        };
        if let Err(problem) = comparison.map_err(describe)?
            && self.wrong_wait.is_none()
        {
            self.wrong_wait = Some(describe(problem));
        }
        Ok(())
    }
}

/// One shard's part of a decision.
#[derive(Debug)]
struct Part<'a> {
    receipt: Receipt,
    allowed: bool,
    limits: Vec<&'a LimitResult>,
    /// Whether this shard granted its part but another shard denied the check, so that this part was or is being
    /// refunded.
    rolled_back: bool,
}

impl Part<'_> {
    fn all(verdict: &Verdict) -> impl Iterator<Item = Part<'_>> {
        verdict.parts().into_iter().map(|(receipt, limits)| {
            let allowed = limits.iter().all(|limit| limit.allowed || limit.shadow);
            let rolled_back = allowed && !verdict.allowed;
            Part { receipt, allowed, limits, rolled_back }
        })
    }
}

/// The model's state of one key under one policy. `generation` counts the key's resets.
struct KeyState {
    reference: Limiter,
    generation: u64,
}

/// A charge that can still be refunded or settled, with the generations of its policy and key at the time of the
/// charge.
struct OpenCharge {
    reference: quorate_law::Charge,
    generation: (u64, u64),
}

/// The reference model of one shard.
#[derive(Default)]
struct Model {
    set: Arc<PolicySet>,
    /// The number of times that each policy's algorithm, window or rate has changed.
    policy_generations: HashMap<PolicyId, u64>,
    keys: HashMap<(PolicyId, Fingerprint), KeyState>,
    open: HashMap<(Position, PolicyId, Fingerprint), OpenCharge>,
    /// The positions of the commands that charged at least one limit.
    charged: HashSet<Position>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    changed_limits: HashMap<Position, usize>,
    events: u64,
    /// Whether the real shard evicted any key during the run.
    evicts: bool,
}

/// The model's verdict on one limit of a check.
struct Expected<'p> {
    policy: &'p Policy,
    key: Fingerprint,
    cost: Cost,
    granted: bool,
    delay: Option<i64>,
}

impl Model {
    fn execute(
        &mut self,
        (shard, at): (ShardId, Position),
        now: Time,
        command: &Command,
        answer: Option<&CallPart<'_>>,
        key_space: &KeySpace,
    ) -> Comparison {
        if let Some((_, op, _)) = answer {
            self.check_request(command, &op.call, shard, key_space)?;
        }
        let part = answer.map(|(_, _, part)| part);
        match command {
            Command::Check(check) => return self.check(at, now, check, None, part),
            Command::Reserve { check, ttl } => return self.check(at, now, check, Some(*ttl), part),
            Command::Refund { receipt, charges, .. } => {
                for charge in charges {
                    self.correct(*receipt, charge, now, |reference, open, is_void| {
                        if !is_void {
                            reference.refund(open);
                        }
                    });
                }
            }
            Command::Settle { receipt, charges, actual, .. } => {
                for (charge, actual) in charges.iter().zip(actual) {
                    self.correct(*receipt, charge, now, |reference, open, is_void| {
                        reference.settle(now, open, actual.get(), is_void)
                    });
                }
            }
            Command::Reset { policy, key } => {
                if let Some(new) = self.new_key(*policy, now)
                    && let Some(key) = self.key(*policy, *key, now)
                {
                    *key = KeyState { reference: new, generation: key.generation + 1 };
                }
            }
            Command::Install(set) => self.install(set, now),
            Command::OpenNextSession | Command::OpenSession | Command::CloseSession(_) => {}
            // `replay` has already replaced each effective amendment with an `Install` of the resulting set.
            Command::Tick | Command::Bounds(_) | Command::Amend(_) => {}
        }
        Ok(Ok(()))
    }

    /// Resets the keys that the real shard evicted since their last use. An eviction shows in `decision` as the result
    /// that a new key would give. A key with any charge never gives that result, because even a fraction of a unit
    /// lowers `remaining` by one.
    fn reset_evicted(&mut self, now: Time, command: &Command, decision: &Decision) {
        let (Command::Check(check) | Command::Reserve { check, .. }) = command else { return };
        for answer in &decision.limits {
            let Some(limit) = check.limits.get(usize::from(answer.ordinal)) else { continue };
            if self.evictable(limit.policy).is_none() {
                continue;
            }
            let Some(new) = self.new_key(limit.policy, now) else { continue };
            let mut charged = new.clone();
            if answer.charged {
                charged.charge(now, 0, limit.cost.get(), None);
            }
            if charged.remaining() == answer.remaining.into()
                && let Some(key) = self.key(limit.policy, limit.key, now)
            {
                key.reference = new;
            }
        }
    }

    /// Returns the policy if its keys may have been evicted.
    fn evictable(&self, id: PolicyId) -> Option<&Policy> {
        self.policy(id).filter(|policy| self.evicts && policy.on_full == OnFull::Evict)
    }

    /// Returns the limits of `call` that belong to `shard`, resolved with the current policy set.
    fn requested_limits(&self, call: &Call, shard: ShardId, key_space: &KeySpace) -> Vec<Limit> {
        let limit = |one: &LimitRequest| {
            let (policy, key) = key_space.fingerprint_in(&self.set, one.policy, &one.key)?;
            Some(Limit { policy, key, cost: Cost::new(one.cost).unwrap_or(Cost::ZERO) })
        };
        let limits = call.limits().iter().filter_map(limit);
        limits.filter(|limit| key_space.shard_of(limit.key) == Some(shard)).collect()
    }

    /// Checks that `command` has exactly the limits that `call` requested from `shard`.
    fn check_request(&self, command: &Command, call: &Call, shard: ShardId, key_space: &KeySpace) -> CheckResult {
        let (Command::Check(check) | Command::Reserve { check, .. }) = command else { return Ok(()) };
        let requested = self.requested_limits(call, shard, key_space);
        if check.limits[..] == requested[..] {
            return Ok(());
        }
        Err(format!("the caller requested {requested:?}, but the log has {:?}", check.limits))
    }

    /// Compares an unlogged denial with a peek at the model's current state, at the denial's timestamp.
    fn compare_unlogged(&self, (_, op, part): &CallPart<'_>, key_space: &KeySpace) -> Comparison {
        if part.receipt.is_logged() {
            // A logged receipt with no command at its position is reported by `never_forgotten`.
            return Ok(Ok(()));
        }
        if part.allowed {
            return Err("a check was granted without a log entry".to_owned());
        }
        // The maximum delay that an acquire sent is not recorded, so the model cannot repeat the decision.
        if matches!(op.call, Call::Acquire(_)) {
            return Ok(Ok(()));
        }
        let limits = self.requested_limits(&op.call, part.receipt.shard, key_space).into();
        let check = Check { limits, peek: true, max_delay: None };
        let mut model = Model { set: Arc::clone(&self.set), ..Model::default() };
        let is_reported_as_new = |policy: &Policy| {
            part.limits.iter().any(|result| *result.policy == *policy.name && result.remaining == result.limit)
        };
        for limit in check.limits.iter().filter(|limit| !self.evictable(limit.policy).is_some_and(is_reported_as_new)) {
            if let Some(key) = self.keys.get(&(limit.policy, limit.key)) {
                model.keys.insert(
                    (limit.policy, limit.key),
                    KeyState { reference: key.reference.clone(), generation: key.generation },
                );
            }
        }
        model.check(part.receipt.position(), Time::from(part.receipt.stamp.0), &check, None, Some(part))
    }

    fn policy(&self, id: PolicyId) -> Option<&Policy> {
        self.set.get(id)
    }

    /// Returns the state of a key that has never been charged under `policy`.
    fn new_key(&self, policy: PolicyId, now: Time) -> Option<Limiter> {
        let mut new = Limiter::new(Rule::from(&self.policy(policy)?.algorithm));
        new.pass(now);
        Some(new)
    }

    fn key(&mut self, policy: PolicyId, key: Fingerprint, now: Time) -> Option<&mut KeyState> {
        let rule = Rule::from(&self.set.get(policy)?.algorithm);
        let key =
            self.keys.entry((policy, key)).or_insert_with(|| KeyState { reference: Limiter::new(rule), generation: 0 });
        key.reference.pass(now);
        Some(key)
    }

    /// Applies `correction` to the key that `charge` was made to, and counts whether the key changed. The flag passed
    /// to `correction` says whether the charge is void.
    fn correct(
        &mut self,
        receipt: Position,
        charge: &Charge,
        now: Time,
        correction: impl FnOnce(&mut Limiter, &quorate_law::Charge, bool),
    ) {
        let Some((open, is_void)) = self.take(receipt, charge, now) else { return };
        let Some(key) = self.key(charge.policy, charge.key, now) else { return };
        let before = key.reference.clone();
        correction(&mut key.reference, &open.reference, is_void);
        let changed = key.reference != before;
        *self.changed_limits.entry(receipt).or_default() += usize::from(changed);
    }

    /// Removes and returns the open charge, and whether it is void. A charge is void if the key no longer holds it as a
    /// reservation, and the key was reset or the policy's algorithm, window or rate changed since.
    fn take(&mut self, receipt: Position, charge: &Charge, now: Time) -> Option<(OpenCharge, bool)> {
        let open = self.open.remove(&(receipt, charge.policy, charge.key))?;
        let is_held = self.key(charge.policy, charge.key, now).is_some_and(|key| key.reference.holds(&open.reference));
        let is_void = !is_held && open.generation != self.generation(charge.policy, charge.key);
        Some((open, is_void))
    }

    fn generation(&self, policy: PolicyId, key: Fingerprint) -> (u64, u64) {
        let policy_generation = self.policy_generations.get(&policy).copied().unwrap_or(0);
        (policy_generation, self.keys.get(&(policy, key)).map_or(0, |key| key.generation))
    }

    fn install(&mut self, set: &PolicySet, now: Time) {
        if set.version <= self.set.version {
            return;
        }
        let old = std::mem::replace(&mut self.set, Arc::new(set.clone()));
        for policy in &set.policies {
            let Some(before) = old.get(policy.id).filter(|before| before.algorithm != policy.algorithm) else {
                continue;
            };
            if !Rule::from(&before.algorithm).preserves_charges_under(&Rule::from(&policy.algorithm)) {
                *self.policy_generations.entry(policy.id).or_default() += 1;
            }
            for ((_, _), key) in self.keys.iter_mut().filter(|((id, _), _)| *id == policy.id) {
                key.reference.pass(now);
                key.reference = key.reference.clone().change(now, Rule::from(&policy.algorithm));
            }
        }
        self.keys.retain(|(id, _), _| set.get(*id).is_some());
    }

    fn check(
        &mut self,
        at: Position,
        now: Time,
        check: &Check,
        ttl: Option<Micros>,
        part: Option<&Part<'_>>,
    ) -> Comparison {
        let max_delay = check.max_delay.map(|duration| Time::from(duration.0));
        let known = check.limits.iter().all(|limit| self.policy(limit.policy).is_some());
        if !known {
            let violation = || Err("the decision used a policy that is not installed on the shard".to_owned());
            return if part.is_some() { violation() } else { Ok(Ok(())) };
        }
        let set = Arc::clone(&self.set);
        let mut expectations = Vec::new();
        for limit in &check.limits {
            let (Some(policy), Some(key)) = (set.get(limit.policy), self.key(limit.policy, limit.key, now)) else {
                continue;
            };
            let granted = key.reference.grants(limit.cost.get(), max_delay);
            let delay = key.reference.delay(limit.cost.get()).and_then(|delay| i64::try_from(delay).ok());
            expectations.push(Expected { policy, key: limit.key, cost: limit.cost, granted, delay });
        }
        let allowed = expectations.iter().all(|expected| expected.granted || expected.policy.mode != Mode::Enforce);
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
            if expected.policy.mode == Mode::Disabled {
                continue;
            }
            let place = (expected.policy.id, expected.key);
            let charges = allowed && expected.granted && !check.peek && (expected.cost > Cost::ZERO || ttl.is_some());
            if charges {
                self.events += 1;
                self.charged.insert(at);
                let expires = ttl.map(|ttl| now + Time::from(ttl.0));
                let generation = self.generation(place.0, place.1);
                if let Some(key) = self.keys.get_mut(&place) {
                    let reference = key.reference.charge(now, self.events, expected.cost.get(), expires);
                    self.open.insert((at, place.0, place.1), OpenCharge { reference, generation });
                }
            }
            let (Some(answers), Some(part)) = (&mut answers, part) else { continue };
            let (Some(answer), Some(key)) = (answers.next(), self.keys.get(&place)) else {
                return mismatch("the decision lacks the result for a limit", &expected.policy.name);
            };
            let context = CheckContext { allowed, charged: charges, rolled_back: part.rolled_back, now, max_delay };
            waits = waits.and(compare_limit(expected, &key.reference, answer, &context)?);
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
fn compare_limit(
    expected: &Expected<'_>,
    reference: &Limiter,
    answer: &LimitResult,
    context: &CheckContext,
) -> Comparison {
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
    let query = true_waits::WaitQuery { now, cost: expected.cost.get(), max_delay, granted: expected.granted };
    let rule = Rule::from(&expected.policy.algorithm);
    let waits = true_waits::check_limit(reference, rule, answer, &query);
    Ok(waits.map_err(|problem| format!("policy {}: {problem}", expected.policy.name)))
}

#[cfg(test)]
mod tests {
    use quorate_core::{Algorithm, LimitAnswer, PolicyVersion, RingSecret, Stamp, TableSecret};

    use super::*;
    use crate::workload::history::Outcome;

    const SHARD: ShardId = ShardId(1);
    const WINDOW: Micros = Micros(60_000_000);

    fn place(place: u32) -> Position {
        Position { index: Index(1), place }
    }

    /// Returns a key space with one policy, which grants 5 units per window.
    fn key_space(on_full: OnFull) -> KeySpace {
        let window = Policy::new("window", Algorithm::FixedWindow { limit: 5, window: WINDOW });
        let policies = vec![Policy { id: PolicyId(1), on_full, ..window }];
        KeySpace {
            ring: RingSecret([1; 16]),
            table: TableSecret([2; 16]),
            shards: vec![(SHARD, quorate_core::HashRange::WHOLE)],
            policies: PolicySet { version: PolicyVersion(1), policies }.into(),
        }
    }

    /// Returns a limit of cost 1 for the key "alice".
    fn unit(key_space: &KeySpace) -> Limit {
        let (policy, key) = key_space.fingerprint("window", "alice").unwrap();
        Limit { policy, key, cost: Cost::ONE }
    }

    /// Returns a log that installs the policy, checks one unit, and then executes `command` at time `at`.
    fn replay(key_space: &KeySpace, at: i64, command: Command) -> BTreeMap<ShardId, Replay> {
        let install = Command::Install(PolicySet::clone(&key_space.policies));
        let check = Command::Check(Check { limits: [unit(key_space)].into_iter().collect(), ..Check::default() });
        let executed = (0..).map(place).zip([(0, install), (0, check), (at, command)]).collect();
        [(SHARD, Replay { executed, ..Replay::default() })].into()
    }

    /// Runs the checker on a log of two one-unit checks. The history says that the second caller requested `cost` and
    /// received `remaining` and `reset_after`.
    fn check_result_with_reset(
        reset_after: i64,
        on_full: OnFull,
        cost: u64,
        remaining: u64,
    ) -> Result<ModelResults, String> {
        let key_space = key_space(on_full);
        let limits = [unit(&key_space)].into_iter().collect();
        let replays = replay(&key_space, 0, Command::Check(Check { limits, ..Check::default() }));
        let answer = LimitAnswer { policy: PolicyId(1), allowed: true, charged: true, remaining, ..Default::default() };
        let decision = Decision { allowed: true, limits: [answer].into_iter().collect(), ..Decision::default() };
        let answers = [(place(2), Answer::Decision(decision))].into();
        let whole = Whole { digests: BTreeMap::new(), within: Ok(()), answers, evicted: 1 };

        let receipt = Receipt { shard: SHARD, index: Index(1), place: 2, ..Receipt::default() };
        let result = LimitResult {
            policy: "window".into(),
            key: "alice".to_owned(),
            allowed: true,
            charged: true,
            shadow: false,
            limit: 5,
            remaining,
            retry_after: None,
            reset_after,
            delay: None,
            receipt,
        };
        let verdict = Verdict {
            allowed: true,
            retry_after: None,
            receipt,
            remembered: false,
            policies: PolicyVersion(1),
            is_partial: false,
            limits: vec![result],
        };
        let call = Call::Check(vec![LimitRequest { policy: "window", key: "alice".to_owned(), cost }]);
        let op =
            Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome: Outcome::Decided(verdict) };
        check(&[op], &replays, &[(SHARD, whole)].into(), &key_space)
    }

    fn check_result(on_full: OnFull, cost: u64, remaining: u64) -> Result<ModelResults, String> {
        check_result_with_reset(WINDOW.0, on_full, cost, remaining)
    }

    #[test]
    fn wrong_wait_does_not_stop_other_comparisons() {
        let results = check_result_with_reset(WINDOW.0 - 1, OnFull::Refuse, 1, 3).unwrap();
        assert!(results.wrong_wait.unwrap().contains("policy window: reset_after is too short"));
        assert_eq!(results.charged.len(), 2);
    }

    #[test]
    fn logged_command_must_match_request() {
        assert_eq!(check_result(OnFull::Refuse, 1, 3).unwrap().charged.len(), 2);
        assert!(check_result(OnFull::Refuse, 2, 3).unwrap_err().contains("the caller requested"));
    }

    #[test]
    fn key_may_restart_only_if_its_policy_evicts() {
        assert!(check_result(OnFull::Refuse, 1, 4).unwrap_err().contains("remaining of window"));
        assert!(check_result(OnFull::Evict, 1, 3).is_ok() && check_result(OnFull::Evict, 1, 4).is_ok());
        assert!(check_result(OnFull::Evict, 1, 5).unwrap_err().contains("remaining of window"));
    }

    #[test]
    fn refund_counts_only_limits_that_it_changes() {
        let key_space = key_space(OnFull::Refuse);
        let Limit { policy, key, cost } = unit(&key_space);
        let charges = [Charge { policy, key, cost, mark: None }].into_iter().collect();
        let refund = Command::Refund { receipt: place(1), at: Stamp(0), charges };
        let changed = |at| {
            let replays = replay(&key_space, at, refund.clone());
            check(&[], &replays, &BTreeMap::new(), &key_space).unwrap().changed_limits[&(SHARD, place(1))]
        };
        assert_eq!(
            [WINDOW.0 - 1, WINDOW.0].map(changed),
            [1, 0],
            "a refund after the window has ended changes nothing"
        );
    }
}
