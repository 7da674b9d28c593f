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
    Answer, Charge, Check, Command, Cost, Decision, Fingerprint, Index, Limit, Mode, OnFull, Policy, PolicyId,
    PolicySet, Position, Receipt, Refusal, ShardId, Span,
};
use quorate_law::{self as law, Limiter, Rule, Time};

use super::replay::Replay;
use super::whole::Whole;
use super::{Found, Secrets, true_waits};
use crate::history::{Asked, Call, Op, Told, Verdict};

/// The results of executing all logs in the reference model.
#[derive(Debug, Default)]
pub struct Lawful {
    /// The positions of the commands that charged at least one limit.
    pub charged: HashSet<(ShardId, Position)>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    pub undone: HashMap<(ShardId, Position), usize>,
    /// The first incorrect wait time. It is stored instead of returned, so that it does not hide other violations.
    pub untrue: Option<String>,
}

/// A call's index, the call, and one shard's part of its decision.
type Answered<'a> = (usize, &'a Op, Part<'a>);

/// The result of comparing a decision with the model. The outer error is a wrong decision; the inner one is a wrong
/// wait time.
type Held = Result<Found, String>;

/// Executes all logs in the reference model and compares the callers' decisions with it.
pub fn check(
    ops: &[Op],
    replays: &BTreeMap<ShardId, Replay>,
    wholes: &BTreeMap<ShardId, Whole>,
    secrets: &Secrets,
) -> Result<Lawful, String> {
    let mut lawful = Lawful::default();
    let mut answers: BTreeMap<(ShardId, Position), Answered<'_>> = BTreeMap::new();
    for (number, op) in ops.iter().enumerate() {
        // A cached denial is not a new decision; the `remembered` checker covers it.
        let Some(verdict) = op.outcome.verdict().filter(|verdict| !verdict.remembered) else { continue };
        for part in Part::all(verdict) {
            let place = (part.receipt.shard, part.receipt.position());
            if let Some((other, ..)) = answers.insert(place, (number, op, part)) {
                return Err(format!("calls {other} and {number} have the same receipt: {place:?}"));
            }
        }
        if let Err(what) = true_waits::as_a_whole(verdict)
            && lawful.untrue.is_none()
        {
            lawful.untrue = Some(format!("call {number}, {:?}: {what}: {verdict:?}", op.call));
        }
    }
    for (shard, replay) in replays {
        let evicts = wholes.get(shard).is_some_and(|whole| whole.evicted > 0);
        let mut model = Model { evicts, ..Model::default() };
        let own = wholes.get(shard).map(|whole| &whole.answers);
        let of_shard = |from: Position, to: Position| answers.range((*shard, from)..(*shard, to));
        let mut from = Position::default();
        for (position, (now, command)) in &replay.executed {
            for (place, unlogged) in of_shard(from, *position) {
                lawful.take_in(*place, Some(unlogged), model.look(unlogged, secrets))?;
            }
            from = Position { place: position.place + 1, ..*position };
            let (place, now) = ((*shard, *position), Time::from(*now));
            let answer = answers.get(&place);
            let held = match own.and_then(|own| own.get(position)) {
                Some(Answer::Refused(Refusal::TableFull)) if answer.is_none() => continue,
                Some(Answer::Refused(Refusal::TableFull)) => {
                    Err("the caller got a decision, but the shard rejected the command because its table was full"
                        .to_owned())
                }
                own => {
                    if let Some(Answer::Decision(decision)) = own {
                        model.begin_anew(now, command, decision);
                    }
                    model.execute(place, now, command, answer, secrets)
                }
            };
            lawful.take_in(place, answer, held)?;
        }
        for (place, unlogged) in of_shard(from, Position { index: Index(u64::MAX), place: 0 }) {
            lawful.take_in(*place, Some(unlogged), model.look(unlogged, secrets))?;
        }
        lawful.charged.extend(model.charged.into_iter().map(|position| (*shard, position)));
        lawful.undone.extend(model.undone.into_iter().map(|(position, changed)| ((*shard, position), changed)));
    }
    Ok(lawful)
}

impl Lawful {
    /// Adds the log position and the call to any violation in `comparison`. Returns a wrong decision as an error, and
    /// stores the first wrong wait time.
    fn take_in(&mut self, place: (ShardId, Position), answer: Option<&Answered<'_>>, held: Held) -> Found {
        let told = |what: String| {
            let call = answer.map(|(number, op, part)| format!("; call {number}, {:?}: {part:?}", op.call));
            format!("{} {:?}: {what}{}", place.0, place.1, call.unwrap_or_default())
        };
        if let Err(what) = held.map_err(told)?
            && self.untrue.is_none()
        {
            self.untrue = Some(told(what));
        }
        Ok(())
    }
}

/// One shard's part of a decision.
#[derive(Debug)]
struct Part<'a> {
    receipt: Receipt,
    allowed: bool,
    limits: Vec<&'a Told>,
    /// Whether this shard granted its part but another shard denied the check, so that this part was or is being
    /// refunded.
    taken_back: bool,
}

impl Part<'_> {
    fn all(verdict: &Verdict) -> impl Iterator<Item = Part<'_>> {
        verdict.parts().into_iter().map(|(receipt, limits)| {
            let allowed = limits.iter().all(|limit| limit.allowed || limit.shadow);
            let taken_back = allowed && !verdict.allowed;
            Part { receipt, allowed, limits, taken_back }
        })
    }
}

/// The model's state of one key under one policy. `generation` counts the key's resets.
struct Key {
    law: Limiter,
    era: u64,
}

/// A charge that can still be refunded or settled, with the generations of its policy and key at the time of the
/// charge.
struct Open {
    law: law::Charge,
    era: (u64, u64),
}

/// The reference model of one shard.
#[derive(Default)]
struct Model {
    set: Arc<PolicySet>,
    /// The number of times that each policy's algorithm, window or rate has changed.
    courses: HashMap<PolicyId, u64>,
    keys: HashMap<(PolicyId, Fingerprint), Key>,
    open: HashMap<(Position, PolicyId, Fingerprint), Open>,
    /// The positions of the commands that charged at least one limit.
    charged: HashSet<Position>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    undone: HashMap<Position, usize>,
    events: u64,
    /// Whether the real shard evicted any key during the run.
    evicts: bool,
}

/// The model's verdict on one limit of a check.
struct Ruling<'p> {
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
        answer: Option<&Answered<'_>>,
        secrets: &Secrets,
    ) -> Held {
        if let Some((_, op, _)) = answer {
            self.is_what_was_asked(command, &op.call, shard, secrets)?;
        }
        let part = answer.map(|(_, _, part)| part);
        match command {
            Command::Check(check) => return self.check(at, now, check, None, part),
            Command::Reserve { check, ttl } => return self.check(at, now, check, Some(*ttl), part),
            Command::Refund { receipt, charges, .. } => {
                for charge in charges {
                    self.correct(*receipt, charge, now, |law, open, gone| {
                        if !gone {
                            law.refund(open);
                        }
                    });
                }
            }
            Command::Settle { receipt, charges, actual, .. } => {
                for (charge, actual) in charges.iter().zip(actual) {
                    self.correct(*receipt, charge, now, |law, open, gone| law.settle(now, open, actual.get(), gone));
                }
            }
            Command::Reset { policy, key } => {
                if let Some(new) = self.new_key(*policy, now)
                    && let Some(key) = self.key(*policy, *key, now)
                {
                    *key = Key { law: new, era: key.era + 1 };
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
    fn begin_anew(&mut self, now: Time, command: &Command, decision: &Decision) {
        let (Command::Check(check) | Command::Reserve { check, .. }) = command else { return };
        for answer in &decision.limits {
            let Some(limit) = check.limits.get(usize::from(answer.ordinal)) else { continue };
            if self.evictable(limit.policy).is_none() {
                continue;
            }
            let Some(new) = self.new_key(limit.policy, now) else { continue };
            let mut asked = new.clone();
            if answer.charged {
                asked.charge(now, 0, limit.cost.get(), None);
            }
            if asked.remaining() == answer.remaining.into()
                && let Some(key) = self.key(limit.policy, limit.key, now)
            {
                key.law = new;
            }
        }
    }

    /// Returns the policy if its keys may have been evicted.
    fn evictable(&self, id: PolicyId) -> Option<&Policy> {
        self.policy(id).filter(|policy| self.evicts && policy.on_full == OnFull::Evict)
    }

    /// Returns the limits of `call` that belong to `shard`, resolved with the current policy set.
    fn asked(&self, call: &Call, shard: ShardId, secrets: &Secrets) -> Vec<Limit> {
        let limit = |one: &Asked| {
            let (policy, key) = secrets.print_under(&self.set, one.policy, &one.key)?;
            Some(Limit { policy, key, cost: Cost::new(one.cost).unwrap_or(Cost::ZERO) })
        };
        let limits = call.asked().iter().filter_map(limit);
        limits.filter(|limit| secrets.shard_of(limit.key) == Some(shard)).collect()
    }

    /// Checks that `command` has exactly the limits that `call` requested from `shard`.
    fn is_what_was_asked(&self, command: &Command, call: &Call, shard: ShardId, secrets: &Secrets) -> Found {
        let (Command::Check(check) | Command::Reserve { check, .. }) = command else { return Ok(()) };
        let asked = self.asked(call, shard, secrets);
        if check.limits[..] == asked[..] {
            return Ok(());
        }
        Err(format!("the caller requested {asked:?}, but the log has {:?}", check.limits))
    }

    /// Compares an unlogged denial with a peek at the model's current state, at the denial's timestamp.
    fn look(&self, (_, op, part): &Answered<'_>, secrets: &Secrets) -> Held {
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
        let limits = self.asked(&op.call, part.receipt.shard, secrets).into();
        let check = Check { limits, peek: true, max_delay: None };
        let mut model = Model { set: Arc::clone(&self.set), ..Model::default() };
        let is_told_new =
            |policy: &Policy| part.limits.iter().any(|told| *told.of.0 == *policy.name && told.remaining == told.limit);
        for limit in check.limits.iter().filter(|limit| !self.evictable(limit.policy).is_some_and(is_told_new)) {
            if let Some(key) = self.keys.get(&(limit.policy, limit.key)) {
                model.keys.insert((limit.policy, limit.key), Key { law: key.law.clone(), era: key.era });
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

    fn key(&mut self, policy: PolicyId, key: Fingerprint, now: Time) -> Option<&mut Key> {
        let rule = Rule::from(&self.set.get(policy)?.algorithm);
        let key = self.keys.entry((policy, key)).or_insert_with(|| Key { law: Limiter::new(rule), era: 0 });
        key.law.pass(now);
        Some(key)
    }

    /// Applies `correction` to the key that `charge` was made to, and counts whether the key changed. The flag passed
    /// to `correction` says whether the charge is void.
    fn correct(
        &mut self,
        receipt: Position,
        charge: &Charge,
        now: Time,
        correction: impl FnOnce(&mut Limiter, &law::Charge, bool),
    ) {
        let Some((open, gone)) = self.take(receipt, charge, now) else { return };
        let Some(key) = self.key(charge.policy, charge.key, now) else { return };
        let before = key.law.clone();
        correction(&mut key.law, &open.law, gone);
        let changed = key.law != before;
        *self.undone.entry(receipt).or_default() += usize::from(changed);
    }

    /// Removes and returns the open charge, and whether it is void. A charge is void if the key no longer holds it as a
    /// reservation, and the key was reset or the policy's algorithm, window or rate changed since.
    fn take(&mut self, receipt: Position, charge: &Charge, now: Time) -> Option<(Open, bool)> {
        let open = self.open.remove(&(receipt, charge.policy, charge.key))?;
        let is_held = self.key(charge.policy, charge.key, now).is_some_and(|key| key.law.holds(&open.law));
        let gone = !is_held && open.era != self.era(charge.policy, charge.key);
        Some((open, gone))
    }

    fn era(&self, policy: PolicyId, key: Fingerprint) -> (u64, u64) {
        let course = self.courses.get(&policy).copied().unwrap_or(0);
        (course, self.keys.get(&(policy, key)).map_or(0, |key| key.era))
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
            if !Rule::from(&before.algorithm).is_same_course_as(&Rule::from(&policy.algorithm)) {
                *self.courses.entry(policy.id).or_default() += 1;
            }
            for ((_, _), key) in self.keys.iter_mut().filter(|((id, _), _)| *id == policy.id) {
                key.law.pass(now);
                key.law = key.law.clone().change(now, Rule::from(&policy.algorithm));
            }
        }
        self.keys.retain(|(id, _), _| set.get(*id).is_some());
    }

    fn check(&mut self, at: Position, now: Time, check: &Check, ttl: Option<Span>, part: Option<&Part<'_>>) -> Held {
        let late = check.max_delay.map(|span| Time::from(span.0));
        let known = check.limits.iter().all(|limit| self.policy(limit.policy).is_some());
        if !known {
            let strange = || Err("the decision used a policy that is not installed on the shard".to_owned());
            return if part.is_some() { strange() } else { Ok(Ok(())) };
        }
        let set = Arc::clone(&self.set);
        let mut rulings = Vec::new();
        for limit in &check.limits {
            let (Some(policy), Some(key)) = (set.get(limit.policy), self.key(limit.policy, limit.key, now)) else {
                continue;
            };
            let granted = key.law.grants(limit.cost.get(), late);
            let delay = key.law.delay(limit.cost.get()).and_then(|delay| i64::try_from(delay).ok());
            rulings.push(Ruling { policy, key: limit.key, cost: limit.cost, granted, delay });
        }
        let allowed = rulings.iter().all(|ruling| ruling.granted || ruling.policy.mode != Mode::Enforce);
        let told =
            |problem: &str, law: &dyn std::fmt::Debug| Err(format!("{problem}: the reference model expects {law:?}"));
        if let Some(part) = part
            && part.allowed != allowed
        {
            return told("wrong overall verdict", &allowed);
        }
        let (mut answers, mut waits) = (part.map(|part| part.limits.iter()), Ok(()));
        for ruling in &rulings {
            if ruling.policy.mode == Mode::Disabled {
                continue;
            }
            let place = (ruling.policy.id, ruling.key);
            let charges = allowed && ruling.granted && !check.peek && (ruling.cost > Cost::ZERO || ttl.is_some());
            if charges {
                self.events += 1;
                self.charged.insert(at);
                let expires = ttl.map(|ttl| now + Time::from(ttl.0));
                let era = self.era(place.0, place.1);
                if let Some(key) = self.keys.get_mut(&place) {
                    let law = key.law.charge(now, self.events, ruling.cost.get(), expires);
                    self.open.insert((at, place.0, place.1), Open { law, era });
                }
            }
            let (Some(answers), Some(part)) = (&mut answers, part) else { continue };
            let (Some(answer), Some(key)) = (answers.next(), self.keys.get(&place)) else {
                return told("the decision lacks the result for a limit", &ruling.policy.name);
            };
            let situation = Situation { allowed, charged: charges, taken_back: part.taken_back, now, late };
            waits = waits.and(stands(ruling, &key.law, answer, &situation)?);
        }
        Ok(waits)
    }
}

/// The facts about a whole check that determine the expected result of each of its limits.
struct Situation {
    allowed: bool,
    charged: bool,
    taken_back: bool,
    now: Time,
    late: Option<Time>,
}

/// Compares one limit's result with the reference model.
fn stands(ruling: &Ruling<'_>, law: &Limiter, answer: &Told, situation: &Situation) -> Held {
    let Situation { allowed, charged, taken_back, now, late } = *situation;
    let differs = |what: &str, law: &dyn std::fmt::Debug| {
        Err(format!(
            "wrong {what} of {}: the reference model expects {law:?}, but the result was {answer:?}",
            ruling.policy.name
        ))
    };
    if answer.allowed != ruling.granted {
        return differs("verdict", &ruling.granted);
    }
    // A part that is rolled back is reported as not charged once its refund has completed.
    if answer.charged != charged && (answer.charged || !taken_back) {
        return differs("charged flag", &charged);
    }
    if law.limit() != answer.limit.into() {
        return differs("limit", &law.limit());
    }
    let back = if taken_back && charged && !answer.charged { ruling.cost.get() } else { 0 };
    let remaining = (law.remaining() + Time::from(back)).min(law.limit());
    if remaining != answer.remaining.into() {
        return differs("remaining", &remaining);
    }
    let allowed = allowed && !taken_back;
    let delay = ruling.delay.filter(|_| ruling.granted && allowed);
    if answer.delay != delay {
        return differs("delay", &delay);
    }
    let asked = true_waits::Asked { now, cost: ruling.cost.get(), late, granted: ruling.granted };
    let rule = Rule::from(&ruling.policy.algorithm);
    let waits = true_waits::of_limit(law, rule, answer, &asked);
    Ok(waits.map_err(|what| format!("policy {}: {what}", ruling.policy.name)))
}

#[cfg(test)]
mod tests {
    use quorate_core::{Algorithm, LimitAnswer, PolicyVersion, RingSecret, Stamp, TableSecret};

    use super::*;
    use crate::history::Outcome;

    const SHARD: ShardId = ShardId(1);
    const WINDOW: Span = Span(60_000_000);

    fn place(place: u32) -> Position {
        Position { index: Index(1), place }
    }

    /// Returns a key space with one policy, which grants 5 units per window.
    fn secrets(on_full: OnFull) -> Secrets {
        let window = Policy::new("window", Algorithm::FixedWindow { limit: 5, window: WINDOW });
        let policies = vec![Policy { id: PolicyId(1), on_full, ..window }];
        Secrets {
            ring: RingSecret([1; 16]),
            table: TableSecret([2; 16]),
            shards: vec![(SHARD, quorate_core::Arc::WHOLE)],
            policies: PolicySet { version: PolicyVersion(1), policies }.into(),
        }
    }

    /// Returns a limit of cost 1 for the key "alice".
    fn unit(secrets: &Secrets) -> Limit {
        let (policy, key) = secrets.print("window", "alice").unwrap();
        Limit { policy, key, cost: Cost::ONE }
    }

    /// Returns a log that installs the policy, checks one unit, and then executes `command` at time `at`.
    fn replay(secrets: &Secrets, at: i64, command: Command) -> BTreeMap<ShardId, Replay> {
        let install = Command::Install(PolicySet::clone(&secrets.policies));
        let check = Command::Check(Check { limits: [unit(secrets)].into_iter().collect(), ..Check::default() });
        let executed = (0..).map(place).zip([(0, install), (0, check), (at, command)]).collect();
        [(SHARD, Replay { executed, ..Replay::default() })].into()
    }

    /// Runs the checker on a log of two one-unit checks. The history says that the second caller requested `cost` and
    /// received `remaining` and `reset_after`.
    fn told_until(reset_after: i64, on_full: OnFull, cost: u64, remaining: u64) -> Result<Lawful, String> {
        let secrets = secrets(on_full);
        let limits = [unit(&secrets)].into_iter().collect();
        let replays = replay(&secrets, 0, Command::Check(Check { limits, ..Check::default() }));
        let answer = LimitAnswer { policy: PolicyId(1), allowed: true, charged: true, remaining, ..Default::default() };
        let decision = Decision { allowed: true, limits: [answer].into_iter().collect(), ..Decision::default() };
        let answers = [(place(2), Answer::Decision(decision))].into();
        let whole = Whole { digests: BTreeMap::new(), within: Ok(()), answers, evicted: 1 };

        let receipt = Receipt { shard: SHARD, index: Index(1), place: 2, ..Receipt::default() };
        let told = Told {
            of: ("window".into(), "alice".to_owned()),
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
            limits: vec![told],
        };
        let call = Call::Check(vec![Asked { policy: "window", key: "alice".to_owned(), cost }]);
        let op = Op { client: 0, asked: 0, answered: Some(1), call, tag: None, outcome: Outcome::Decided(verdict) };
        check(&[op], &replays, &[(SHARD, whole)].into(), &secrets)
    }

    fn told(on_full: OnFull, cost: u64, remaining: u64) -> Result<Lawful, String> {
        told_until(WINDOW.0, on_full, cost, remaining)
    }

    #[test]
    fn wrong_wait_does_not_stop_other_comparisons() {
        let lawful = told_until(WINDOW.0 - 1, OnFull::Refuse, 1, 3).unwrap();
        assert!(lawful.untrue.unwrap().contains("policy window: reset_after is too short"));
        assert_eq!(lawful.charged.len(), 2);
    }

    #[test]
    fn logged_command_must_match_request() {
        assert_eq!(told(OnFull::Refuse, 1, 3).unwrap().charged.len(), 2);
        assert!(told(OnFull::Refuse, 2, 3).unwrap_err().contains("the caller requested"));
    }

    #[test]
    fn key_may_restart_only_if_its_policy_evicts() {
        assert!(told(OnFull::Refuse, 1, 4).unwrap_err().contains("remaining of window"));
        assert!(told(OnFull::Evict, 1, 3).is_ok() && told(OnFull::Evict, 1, 4).is_ok());
        assert!(told(OnFull::Evict, 1, 5).unwrap_err().contains("remaining of window"));
    }

    #[test]
    fn refund_counts_only_limits_that_it_changes() {
        let secrets = secrets(OnFull::Refuse);
        let Limit { policy, key, cost } = unit(&secrets);
        let charges = [Charge { policy, key, cost, mark: None }].into_iter().collect();
        let refund = Command::Refund { receipt: place(1), at: Stamp(0), charges };
        let undone = |at| {
            let replays = replay(&secrets, at, refund.clone());
            check(&[], &replays, &BTreeMap::new(), &secrets).unwrap().undone[&(SHARD, place(1))]
        };
        assert_eq!([WINDOW.0 - 1, WINDOW.0].map(undone), [1, 0], "a refund after the window has ended changes nothing");
    }
}
