//! Checker `never over`: every decision equals that of the reference model, so no key is granted more than its limit.
//!
//! The reference model uses exact rational numbers and shares no code with the implementation. It executes each shard's
//! log, and each decision that a caller received is compared with it at the position in the receipt: the request, the
//! verdict, and every number of every limit. [`true_waits`] checks the wait times against the same model. An unlogged
//! denial or peek is compared with the model after the entry that its receipt refers to, at the receipt's timestamp.
//! [`alone`](super::alone) checks the decisions that a client made without a shard.
//!
//! Under an escrow, a leader also answers from commands that are not yet committed. A committed early grant has its
//! place in the log by now (see [`cluster_view`](super::cluster_view)). An unlogged denial or peek must match the model
//! at one of the places that its time allows. If the commands before it may have been lost, it must only not report more
//! allowance than the model has. The model charges each forfeit to every key. It also tracks what callers were really
//! granted, lost grants included, and checks that against the limit.
//!
//! The model also executes overrides, assignments, adjustments and renewals, so each decision is held to the numbers that its key had
//! at that time. Units that an adjustment gives back may be granted again.
//!
//! If a table is full, the model skips the commands that were rejected, and follows the shard's
//! [losses](super::losses). It cannot predict which those are, but it accepts only the ones that the semantics allow.

mod decision;
mod key;
mod memory;
mod model;
mod prepaid;
mod total;

use std::collections::{BTreeMap, HashMap, HashSet};

use quorate_core::{Fingerprint, Index, Position, Receipt, ShardId};
use quorate_law::{Key, Time};

use self::model::Model;
pub use self::prepaid::Prepaid;
use super::replay::Replay;
use super::whole::{Full, Whole};
use super::{CheckResult, KeySpace, true_waits};
use crate::common::coverage::{Coverage, Fault};
use crate::workload::billing::{Account, Step, Told};
use crate::workload::history::{LimitResult, Op, Verdict};

/// A position after every entry.
const END: Position = Position { index: Index(u64::MAX), place: 0 };

/// The results of executing all logs in the reference model.
#[derive(Debug, Default)]
pub struct ModelResults {
    /// The positions of the commands that charged at least one limit.
    pub charged: HashSet<(ShardId, Position)>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    pub changed_limits: HashMap<(ShardId, Position), usize>,
    /// The state of the key after each adjustment.
    pub adjusted: HashMap<(ShardId, Position), Key>,
    /// The number of permits that each renewal moved, in log order, by the position of the original charge.
    pub renewed: HashMap<(ShardId, Position), Vec<usize>>,
    /// The end and the total of each window of the keys whose usage is recorded.
    pub totals: HashMap<Fingerprint, Vec<(Time, u128)>>,
    /// The final state of the keys whose policies have credits.
    pub wallets: HashMap<Fingerprint, Prepaid>,
    /// The refunds and rollbacks of each shard's token buckets.
    pub bucket_refunds: BTreeMap<ShardId, Vec<BucketRefund>>,
    /// The rare events that the model met.
    pub coverage: Coverage,
    /// The first incorrect wait time. It is stored instead of returned, so that it does not hide other violations.
    pub wrong_wait: Option<String>,
    /// The first opening of an escrow that earlier forfeits forbid. It is stored for the same reason.
    pub wrong_opening: Option<String>,
}

/// The refund or rollback of a token bucket's charge that is neither held nor void.
#[derive(Debug)]
pub struct BucketRefund {
    /// The position of the refund.
    pub at: Position,
    /// The position of the charge.
    pub receipt: Position,
    /// The bucket's key.
    pub key: Fingerprint,
    /// The model's record of the charge.
    pub charge: quorate_law::Charge,
    /// The bucket just before the refund.
    pub before: Key,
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
    // A child has a higher ID than its parent, and continues from the parent's model at the split.
    let mut inherited: BTreeMap<ShardId, Model> = BTreeMap::new();
    for (shard, replay) in replays {
        let (mut model, whole) = (inherited.remove(shard).unwrap_or_default(), wholes.get(shard));
        let wallets = model.keys.iter().filter(|(_, state)| state.prepaid.is_some());
        let moved = wallets.filter(|((_, key), _)| key_space.shard_of(*key) == Some(*shard)).count();
        results.coverage.add(Fault::CreditsSplitOff, moved as u64);
        let mut children = children_of(*shard, replays).into_iter().peekable();
        let of_shard = answers.range((*shard, Position::default())..(*shard, END)).map(|(_, answer)| answer);
        // A logged receipt with no command at its position is reported by `never_forgotten`.
        let mut unlogged = of_shard.filter(|(.., part)| !part.receipt.is_logged()).peekable();
        let mut due = Vec::new();
        for (position, (now, command)) in replay.executed.iter().filter(|(at, _)| replay.is_own(**at)) {
            while let Some((_, child)) = children.next_if(|(first, _)| *first <= position.index.0) {
                inherited.insert(child, model.child());
            }
            due.extend(std::iter::from_fn(|| unlogged.next_if(|(.., part)| part.receipt.position() < *position)));
            due = results.record_unlogged(due, &model, (*position, *now), replay, key_space)?;
            let (place, now) = ((*shard, *position), Time::from(*now));
            model.upgrade(replay.version_at(*position));
            if let Some((period, lost)) = replay.lost_before_forfeit(*position) {
                results.record(place, None, model.forfeit(now, period, lost).map(Ok))?;
            }
            if let Some(Err(problem)) = replay.opened_at(*position).map(|period| model.check_opening(now, period)) {
                results.wrong_opening.get_or_insert(format!("{shard} {position:?}: {problem}"));
            }
            if let Some(policies) = replay.policies.get(position) {
                model.install(policies, now);
            }
            let answer = answers.get(&place);
            let is_refused = whole.is_some_and(|whole| whole.refusals.get(position) == Some(&Full::Table));
            let comparison = match (is_refused, answer) {
                (true, None) => continue,
                (true, Some(_)) => {
                    Err("the caller got a decision, but the shard rejected the command because its table was full"
                        .to_owned())
                }
                (false, _) => {
                    let loss = whole.and_then(|whole| whole.losses.get(position));
                    model
                        .follow_loss(now, command, loss, replay)
                        .and_then(|()| model.execute(*position, now, (command, replay), answer, key_space))
                }
            };
            results.record(place, answer, comparison)?;
        }
        inherited.extend(children.map(|(_, child)| (child, model.child())));
        due.extend(unlogged);
        results.record_unlogged(due, &model, (END, i64::MAX), replay, key_space)?;
        for ((_, key), state) in model.keys.iter().filter(|((_, key), _)| key_space.shard_of(*key) == Some(*shard)) {
            if let Some(prepaid) = state.prepaid.as_deref() {
                results.wallets.insert(*key, prepaid.clone());
            }
            let mut ended = state.total.as_ref().map_or(&state.reference, |total| &total.own).clone();
            if let Some((end, _)) = ended.window_total() {
                ended.pass(end + 60_000_000);
                results.totals.insert(*key, ended.totals().to_vec());
            }
        }
        results.coverage.merge(&model.coverage);
        results.bucket_refunds.insert(*shard, model.bucket_refunds);
        results.adjusted.extend(model.adjusted.into_iter().map(|(position, key)| ((*shard, position), key)));
        results.charged.extend(model.charged.into_iter().map(|position| (*shard, position)));
        for (position, counts) in model.renewed {
            results.renewed.entry(replay.lineage.place(*shard, position)).or_default().extend(counts);
        }
        for (position, changed) in model.changed_limits {
            *results.changed_limits.entry(replay.lineage.place(*shard, position)).or_default() += changed;
        }
    }
    Ok(results)
}

/// Returns the children of `parent`, by the index of their first own entries.
fn children_of(parent: ShardId, replays: &BTreeMap<ShardId, Replay>) -> BTreeMap<u64, ShardId> {
    let origins = replays.iter().filter_map(|(child, replay)| Some((replay.lineage.origin()?, *child)));
    origins.filter(|((of, _), _)| *of == parent).map(|((_, first), child)| (first, child)).collect()
}

impl ModelResults {
    /// Compares the totals and the last lots of each prepaid account with the model, unless a call may have taken effect later.
    pub fn check_wallets(&self, accounts: &[Account], key_space: &KeySpace) -> CheckResult {
        let known = accounts.iter().filter(|account| !account.answers().any(|told| matches!(told, Told::Unknown(_))));
        for Account { policy, key, steps } in known {
            let Some(Step { credits: Some(credits), rows, .. }) = steps.last() else { continue };
            let found = match key_space.fingerprint(policy, key).and_then(|(_, key)| self.wallets.get(&key)) {
                Some(prepaid) => prepaid.compare(rows, credits),
                None => Err("no log has its acknowledged lots".to_owned()),
            };
            found.map_err(|problem| format!("{key} under {policy}: {problem}"))?;
        }
        Ok(())
    }

    /// Compares unlogged decisions with the model as it is before the next command, which has the given position and
    /// time. Returns those that the leader may have made after that command.
    fn record_unlogged<'a>(
        &mut self,
        due: Vec<&'a CallPart<'a>>,
        model: &Model,
        (next, next_time): (Position, i64),
        replay: &Replay,
        key_space: &KeySpace,
    ) -> Result<Vec<&'a CallPart<'a>>, String> {
        let mut later = Vec::new();
        for answer @ (.., part) in due {
            let (position, at) = (part.receipt.position(), part.receipt.stamp.0);
            let period = replay.period_after(position.index.0).filter(|_| model.has_escrow(answer, key_space));
            let may_be_later = period.is_some_and(|period| next.index.0 < period.ended && next_time <= at);
            // A denial may ignore uncommitted charges, but any other decision must include them.
            if may_be_later && next_time < at && part.allowed {
                later.push(answer);
                continue;
            }
            let is_lost = replay.lost.contains_key(&position);
            let exact = (!is_lost).then(|| model.compare_unlogged(answer, replay, key_space));
            let may_follow_lost = period.is_some_and(|period| period.forfeited_at.is_some() && period.last_time <= at);
            let comparison = match exact {
                Some(Ok(Ok(()))) => continue,
                _ if may_be_later => {
                    later.push(answer);
                    continue;
                }
                Some(comparison) if !may_follow_lost => comparison,
                _ => model.check_not_above(answer, key_space).map(Ok),
            };
            self.record((part.receipt.shard, position), Some(answer), comparison)?;
        }
        Ok(later)
    }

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

#[cfg(test)]
mod tests {
    use quorate_core::{
        AlgorithmDef, Charge, Check, Cost, Limit, Micros, OnFull, PolicyDef, PolicyDefs, PolicyId, PolicyVersion,
        RingSecret, ShardCommand, Stamp, TableSecret,
    };

    use super::*;
    use crate::check::losses::Loss;
    use crate::workload::history::{Call, LimitRequest, Outcome};

    const SHARD: ShardId = ShardId(1);
    const WINDOW: Micros = Micros(60_000_000);

    fn place(place: u32) -> Position {
        Position { index: Index(1), place }
    }

    /// Returns a key space with one policy, which grants 5 units per window.
    fn key_space(on_full: OnFull) -> KeySpace {
        let mut window =
            PolicyDef::new("window", AlgorithmDef::FixedWindow { limit: 5, window: WINDOW }).with_id(PolicyId(1));
        window.on_full = on_full;
        KeySpace {
            ring: RingSecret([1; 16]),
            table: TableSecret([2; 16]),
            shards: vec![(SHARD, quorate_core::HashRange::WHOLE)],
            policies: PolicyDefs::new(PolicyVersion(1), [window]),
            lineages: BTreeMap::new(),
        }
    }

    /// Returns a limit of cost 1 for the key "alice".
    fn unit(key_space: &KeySpace) -> Limit {
        let (policy, key) = key_space.fingerprint("window", "alice").unwrap();
        Limit { policy, key, cost: Cost::ONE }
    }

    /// Returns a log that installs the policy, checks one unit, and then executes `command` at time `at`.
    fn replay(key_space: &KeySpace, at: i64, command: ShardCommand) -> BTreeMap<ShardId, Replay> {
        let install = quorate_law::log_generator::install(&key_space.policies);
        let check = ShardCommand::Check(Check { limits: [unit(key_space)].into_iter().collect(), ..Check::default() });
        let executed = (0..).map(place).zip([(0, install), (0, check), (at, command)]).collect();
        let policies = [(place(0), key_space.policies.clone())].into();
        [(SHARD, Replay { executed, policies, ..Replay::default() })].into()
    }

    /// Runs the checker on a log of two one-unit checks. The history says that the second caller requested `cost` and
    /// received `remaining` and `reset_after`. With an `evicted` policy, the shard evicts the key in between.
    fn check_result_with_reset(
        reset_after: i64,
        evicted: Option<OnFull>,
        cost: u64,
        remaining: u64,
    ) -> Result<ModelResults, String> {
        let key_space = key_space(evicted.unwrap_or(OnFull::Evict));
        let limits = [unit(&key_space)].into_iter().collect();
        let replays = replay(&key_space, 0, ShardCommand::Check(Check { limits, ..Check::default() }));
        let Limit { policy, key, .. } = unit(&key_space);
        let loss = evicted.map(|_| (place(2), Loss { evicted: vec![(policy, key)], skipped: Vec::new() }));
        let (digests, refusals, denials) = Default::default();
        let (shrunk, losses) = (Default::default(), loss.into_iter().collect());
        let whole = Whole {
            digests,
            within: Ok(()),
            refusals,
            denials,
            revisions: BTreeMap::new(),
            shrunk,
            losses,
            evicted: 1,
            resizes: 0,
            spent_while_full: 0,
        };

        let receipt = Receipt { shard: SHARD, index: Index(1), place: 2, ..Receipt::default() };
        let result = LimitResult {
            policy: "window".into(),
            key: "alice".to_owned(),
            allowed: true,
            charged: true,
            shadow: false,
            leased: false,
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
        let call = Call::Check(vec![LimitRequest {
            policy: "window",
            key: "alice".to_owned(),
            cost,
            limit: None,
            extras: Default::default(),
        }]);
        let op =
            Op { client: 0, started_at: 0, ended_at: Some(1), call, tag: None, outcome: Outcome::Decided(verdict) };
        check(&[op], &replays, &[(SHARD, whole)].into(), &key_space)
    }

    fn check_result(evicted: Option<OnFull>, cost: u64, remaining: u64) -> Result<ModelResults, String> {
        check_result_with_reset(WINDOW.0, evicted, cost, remaining)
    }

    /// Runs the checker on a log that charges one unit, and an unlogged denial of another under the caller's `limit`.
    fn check_unlogged_denial(limit: u64, reported_limit: u64) -> Result<ModelResults, String> {
        let mut key_space = key_space(OnFull::Refuse);
        let mut policy = key_space.policies.as_slice()[0].clone();
        policy.caller_limit = true;
        let mut replays = replay(&key_space, 0, ShardCommand::Tick);
        key_space.policies = PolicyDefs::new(PolicyVersion(1), [policy]);
        replays.get_mut(&SHARD).unwrap().policies.insert(place(0), key_space.policies.clone());

        let receipt = Receipt { shard: SHARD, index: Index(1), place: Receipt::UNLOGGED, ..Receipt::default() };
        let result = LimitResult {
            policy: "window".into(),
            key: "alice".to_owned(),
            allowed: false,
            charged: false,
            shadow: false,
            leased: false,
            limit: reported_limit,
            remaining: 0,
            retry_after: Some(WINDOW.0),
            reset_after: WINDOW.0,
            delay: None,
            receipt,
        };
        let verdict = Verdict {
            allowed: false,
            retry_after: Some(WINDOW.0),
            receipt,
            remembered: false,
            policies: PolicyVersion(1),
            is_partial: false,
            limits: vec![result],
        };
        let key = "alice".to_owned();
        let one = LimitRequest { policy: "window", key, cost: 1, limit: Some(limit), extras: Default::default() };
        let outcome = Outcome::Decided(verdict);
        let op = Op { client: 0, started_at: 0, ended_at: Some(1), call: Call::Check(vec![one]), tag: None, outcome };
        check(&[op], &replays, &BTreeMap::new(), &key_space)
    }

    #[test]
    fn unlogged_denial_is_judged_by_the_callers_limit() {
        assert_eq!(check_unlogged_denial(1, 1).unwrap().wrong_wait, None);
        assert!(check_unlogged_denial(2, 2).unwrap_err().contains("wrong overall verdict"));
        assert!(check_unlogged_denial(1, 5).unwrap_err().contains("wrong limit of window"));
    }

    #[test]
    fn wrong_wait_does_not_stop_other_comparisons() {
        let results = check_result_with_reset(WINDOW.0 - 1, None, 1, 3).unwrap();
        assert!(results.wrong_wait.unwrap().contains("policy window: reset_after is too short"));
        assert_eq!(results.charged.len(), 2);
    }

    #[test]
    fn logged_command_must_match_request() {
        assert_eq!(check_result(None, 1, 3).unwrap().charged.len(), 2);
        assert!(check_result(None, 2, 3).unwrap_err().contains("the caller requested"));
    }

    #[test]
    fn key_restarts_only_if_it_was_evicted_and_its_policy_allows_that() {
        assert!(check_result(None, 1, 4).unwrap_err().contains("remaining of window"));
        assert!(check_result(Some(OnFull::Refuse), 1, 4).unwrap_err().contains("was evicted"));
        assert!(check_result(Some(OnFull::Evict), 1, 4).is_ok());
        assert!(check_result(Some(OnFull::Evict), 1, 3).unwrap_err().contains("remaining of window"));
    }

    #[test]
    fn refund_counts_only_limits_that_it_changes() {
        let key_space = key_space(OnFull::Refuse);
        let Limit { policy, key, cost } = unit(&key_space);
        let charges = [Charge { policy, key, cost, mark: None }].into_iter().collect();
        let refund = ShardCommand::Refund { receipt: place(1), at: Stamp(0), charges };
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
