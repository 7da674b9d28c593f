//! Applies a trace's events or a log's requests to an in-memory shard, one log entry per command.
//!
//! The shard's results are passed on unchanged, and log indexes count the commands applied. The hashing secrets are
//! fixed because an offline replay has no attacker who could exploit collisions.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use quorate_core::policy::file::{OverrideSpec, PlanSpec};
use quorate_core::{
    Anchor, Answer, Assign, Assignment, Bounds, Charge, Check, CheckKind, Cost, CreditChange, Decision, EntryError,
    Fingerprint, HashRange, Index, Limit, LimitAnswer, LimitOptions, Micros, Mode, PlanChange, PolicyChange, PolicyDef,
    PolicyDefs, PolicyId, PolicyProblems, PolicyVersion, Position, Receipt, Refusal, RingSecret, Shard, ShardCommand,
    ShardEntry, ShardId, ShardVersion, Stamp, TableSecret, Term, caps,
};

use super::error::RunError;
use super::sort::Record;
use super::trace::NamedLimit;
use crate::input::caps::LISTED_NAMES;

const RING: RingSecret = RingSecret(*b"a backtest: ring");
const TABLE: TableSecret = TableSecret(*b"a backtest: keys");

/// The reason why an event cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplayError {
    #[error("unknown {kind} {name:?}; known {kinds}: {known}")]
    Unknown { kind: &'static str, kinds: &'static str, name: String, known: String },
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error(transparent)]
    Override(#[from] PolicyProblems),
    #[error("policy {name:?}: {problems}")]
    Policy { name: String, problems: PolicyProblems },
    #[error("{0}")]
    Plan(String),
    #[error("the shard returned no decision")]
    NoDecision,
}

impl From<ReplayError> for RunError {
    fn from(error: ReplayError) -> Self {
        RunError::Replay(error.to_string())
    }
}

impl ReplayError {
    fn unknown<'a>(kind: &'static str, kinds: &'static str, name: &str, known: impl Iterator<Item = &'a str>) -> Self {
        let known: Vec<&str> = known.take(LISTED_NAMES).collect();
        let known = if known.is_empty() { "none".into() } else { known.join(", ") };
        ReplayError::Unknown { kind, kinds, name: name.chars().take(128).collect(), known }
    }
}

/// Each key with every plan and anchor that it has been given.
pub(super) type Assigned = HashSet<(Box<str>, Arc<str>, Option<Anchor>)>;

/// An in-memory shard, with a lookup of its policies by name.
#[derive(Debug)]
pub(super) struct Replay {
    shard: Shard,
    last_index: u64,
    /// The index of each policy in the shard's set, by name.
    index_by_name: HashMap<String, usize>,
    assigned: Assigned,
}

/// The data needed to refund or renew a granted check.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Granted {
    pub(super) receipt: Position,
    pub(super) at: Stamp,
    pub(super) charges: Vec<Charge>,
}

/// The result of a valid check.
#[derive(Debug)]
pub(super) enum CheckResult {
    Decided(Box<CheckOutcome>),
    /// A cost is above its policy's `max_cost`, so nothing was decided. Holds the limits that are not disabled.
    Refused(Vec<RefusedLimit>),
}

/// One limit of a check that was refused.
#[derive(Debug)]
pub(super) struct RefusedLimit {
    pub(super) limit: NamedLimit,
    /// True if this limit caused the refusal.
    pub(super) above_max_cost: bool,
}

/// A decision, with the policy and key of each limit in it.
#[derive(Debug)]
pub(super) struct CheckOutcome {
    pub(super) decision: Decision,
    /// The limits in order of first mention, with duplicates merged. A limit result's `ordinal` indexes this list.
    pub(super) limits: Vec<NamedLimit>,
    /// The refundable charges, or `None` if nothing was charged.
    pub(super) granted: Option<Granted>,
}

impl Replay {
    /// Creates a shard with `policies` installed.
    pub(super) fn new(policies: Vec<PolicyDef>) -> Result<Replay, ReplayError> {
        Replay::at_version(policies, ShardVersion::NEWEST)
    }

    /// Like [`new`](Self::new), with the rules of `version`.
    pub(super) fn at_version(policies: Vec<PolicyDef>, version: ShardVersion) -> Result<Replay, ReplayError> {
        let mut shard = Shard::new(ShardId(1), HashRange::WHOLE);
        shard.sweep_by_commands_only();
        let mut replay = Replay { shard, last_index: 0, index_by_name: HashMap::new(), assigned: Assigned::new() };
        replay.apply_entry(&ShardEntry::Upgrade(version))?;
        // Lift the shard's capacity limits: only the machine's memory bounds a backtest.
        let bounds = Bounds { keys: u64::MAX, log_bytes: u64::MAX, ..Bounds::default() };
        replay.apply(Stamp(0), &ShardCommand::Bounds(bounds))?;
        replay.install(Stamp(0), policies)?;
        Ok(replay)
    }

    /// Returns the installed policies.
    pub(super) fn policies(&self) -> &[PolicyDef] {
        self.shard.policy_defs().as_slice()
    }

    /// Returns the index of the policy `name` in [`policies`](Self::policies).
    pub(super) fn index_of(&self, name: &str) -> Option<usize> {
        self.index_by_name.get(name).copied()
    }

    pub(super) fn find(&self, name: &str) -> Option<&PolicyDef> {
        self.index_of(name).map(|index| &self.policies()[index])
    }

    /// Like [`find`](Self::find), with an error that lists the policies.
    fn get(&self, name: &str) -> Result<&PolicyDef, ReplayError> {
        self.find(name).ok_or_else(|| unknown_policy(name, self.policies().iter()))
    }

    /// Returns the time of the latest event, in microseconds.
    pub(super) fn now(&self) -> u64 {
        self.shard.stamp().0.unsigned_abs()
    }

    /// Applies `command` as the shard's next log entry.
    fn submit(&mut self, at: Stamp, command: &ShardCommand) -> (Receipt, Answer) {
        self.last_index += 1;
        let result = self.shard.apply_command(Term(1), Index(self.last_index), at, command);
        (result.receipt, result.answer)
    }

    /// Applies a command. Fails if the shard refuses it.
    fn apply(&mut self, at: Stamp, command: &ShardCommand) -> Result<Answer, ReplayError> {
        match self.submit(at, command) {
            (_, Answer::Refused(refusal)) => Err(refusal.into()),
            (_, answer) => Ok(answer),
        }
    }

    /// Like [`apply`](Self::apply), for an entry that is not a batch of commands.
    fn apply_entry(&mut self, entry: &ShardEntry) -> Result<(), ReplayError> {
        self.last_index += 1;
        let applied = self.shard.apply_log_entry(Term(1), Index(self.last_index), entry, true)?;
        match applied.groups.iter().flatten().next().map(|result| &result.answer) {
            Some(Answer::Refused(refusal)) => Err(refusal.clone().into()),
            _ => Ok(()),
        }
    }

    /// Forfeits the escrow, as a leader does that finds it open.
    pub(super) fn forfeit(&mut self, stamp: Stamp) -> Result<(), ReplayError> {
        self.apply_entry(&ShardEntry::OpenEscrow { stamp })?;
        self.apply_entry(&ShardEntry::Forfeit { stamp })
    }

    /// Installs `policies`, replacing those with the same names. Returns warnings about key state that is discarded.
    pub(super) fn install(&mut self, at: Stamp, policies: Vec<PolicyDef>) -> Result<Vec<String>, ReplayError> {
        let (mut all, mut warnings) = (self.policies().to_vec(), Vec::new());
        for policy in policies {
            let index = *self.index_by_name.entry(policy.name.clone()).or_insert(all.len());
            let policy = policy.with_id(PolicyId(index as u32 + 1));
            match all.get_mut(index) {
                Some(old) => {
                    warnings.extend(policy.change_warning(old));
                    *old = policy;
                }
                None => all.push(policy),
            }
        }
        let old = self.shard.policy_defs();
        let change = PolicyChange::new(old, &PolicyDefs::new(PolicyVersion(old.version().0 + 1), all));
        self.apply_entry(&ShardEntry::Policies { stamp: at, change })?;
        Ok(warnings)
    }

    /// Sets or replaces a key's override, or removes it if `spec` sets nothing. No tokens are added.
    pub(super) fn set_override(&mut self, at: Stamp, spec: &OverrideSpec) -> Result<(), ReplayError> {
        let target = self.get(&spec.policy)?;
        let (policy, key) = (target.id, fingerprint(target.id, &spec.value.key));
        if spec.value.is_empty() {
            return self.apply(at, &ShardCommand::RemoveOverride { policy, key }).map(drop);
        }
        target.validate_override(&spec.value)?;
        let value = Arc::new(spec.value.clone());
        self.apply(at, &ShardCommand::SetOverride { policy, key, value, top_up: false }).map(drop)
    }

    /// Makes or schedules a change of a key's plan. With `top_up`, a bucket that grows gets the difference.
    pub(super) fn assign(&mut self, at: Stamp, change: PlanChange, top_up: bool) -> Result<(), ReplayError> {
        if let Some(new) = change.assignment() {
            if !self.has_plan(&new.plan) {
                return Err(ReplayError::unknown(
                    "plan",
                    "plans",
                    &new.plan,
                    self.shard.policy_defs().plans().into_iter(),
                ));
            }
            self.assigned.insert((new.key.clone(), Arc::clone(&new.plan), new.anchor));
        }
        self.apply(at, &Assign::new(&RING, &TABLE, change).with_top_up(top_up).into()).map(drop)
    }

    /// Makes a change as `plan import` does. A plan that names none of the policies in this replay counts as no plan.
    pub(super) fn import(&mut self, at: Stamp, change: PlanChange) -> Result<(), ReplayError> {
        if change.assignment().is_some_and(|new| self.has_plan(&new.plan)) {
            return self.assign(at, change, true);
        }
        self.assign(at, PlanChange::unassign(change.key()).with_at(change.at).with_end_period(change.end_period), false)
    }

    fn has_plan(&self, name: &str) -> bool {
        self.shard.policy_defs().plan(name).next().is_some()
    }

    /// Returns whether any policy has a plan.
    pub(super) fn has_plans(&self) -> bool {
        self.policies().iter().any(|policy| !policy.plans.is_empty())
    }

    /// Returns the assignment that `key` has at `at`.
    pub(super) fn assignment(&self, at: Stamp, key: &str) -> Option<Assignment> {
        if self.assigned.is_empty() {
            return None;
        }
        self.shard.billing().subscription(at, &Assign::remove(&RING, &TABLE, key)).assignment
    }

    /// Frees the shard, and returns the assignments that were made.
    pub(super) fn into_assigned(self) -> Assigned {
        self.assigned
    }

    /// Adds or replaces a plan.
    pub(super) fn set_plan(&mut self, at: Stamp, plan: &PlanSpec) -> Result<(), ReplayError> {
        let mut policies = self.policies().to_vec();
        plan.apply_to(&mut policies).map_err(|problem| ReplayError::Plan(problem.message))?;
        policies.iter().try_for_each(validate_plans)?;
        self.install(at, policies).map(drop)
    }

    /// Records `units` of usage, or gives them back if negative. Returns the key's state afterwards.
    pub(super) fn adjust(
        &mut self,
        at: Stamp,
        policy: &str,
        key: &str,
        units: i64,
        window: Option<Micros>,
    ) -> Result<LimitAnswer, ReplayError> {
        let PolicyDef { id: policy, credits, .. } = *self.get(policy)?;
        let command = ShardCommand::Adjust { policy, key: fingerprint(policy, key), units, window };
        match self.apply(at, &command.named(|_, _| credits.then_some(key.as_bytes())))? {
            Answer::Decision(decision) => decision.limits.into_iter().next(),
            _ => None,
        }
        .ok_or(ReplayError::NoDecision)
    }

    /// Adds or voids a lot. Returns the key's balance afterwards.
    pub(super) fn credit(&mut self, at: Stamp, policy: &str, change: CreditChange) -> Result<i64, ReplayError> {
        let policy = self.get(policy)?.id;
        let key = fingerprint(policy, &change.key);
        let answer = self.apply(at, &ShardCommand::credit(policy, key, change))?;
        Ok(answer.credited().ok_or(ReplayError::NoDecision)?.balance)
    }

    /// Renews the permits of a check. Returns false if none of them still counts.
    pub(super) fn renew(&mut self, at: Stamp, granted: Option<Granted>) -> Result<bool, ReplayError> {
        let Some(Granted { receipt, charges, .. }) = granted else {
            return self.apply(at, &ShardCommand::Tick).map(|_| false);
        };
        Ok(matches!(self.apply(at, &ShardCommand::Renew { receipt, charges })?, Answer::Undone(1..)))
    }

    /// Checks one request against the policy with the index `policy`. The request's limit counts only if the policy
    /// accepts one. Returns `None` if the cost is above the policy's `max_cost`.
    pub(super) fn check_request(
        &mut self,
        policy: usize,
        request: &Record<'_>,
    ) -> Result<Option<Decision>, ReplayError> {
        let caller_limit = request.limit.filter(|_| self.policies()[policy].caller_limit);
        let (policy, cost) = (self.policies()[policy].id, Cost::exact(request.value).unwrap_or(Cost::MAX));
        let limits = [Limit { policy, key: fingerprint(policy, request.key), cost }].into();
        let check = Check { limits, peek: false, max_delay: None };
        let options = LimitOptions { limit: caller_limit, ..LimitOptions::default() };
        let command = ShardCommand::from_check(check, CheckKind::Check, &[options]);
        decision(self.submit(Stamp(request.order as i64), &command).1)
    }

    /// Runs a check. Fails if a policy is unknown or the check is invalid.
    pub(super) fn check(
        &mut self,
        at: Stamp,
        named: Vec<NamedLimit>,
        options: &[LimitOptions],
        peek: bool,
        max_delay: Option<Micros>,
    ) -> Result<CheckResult, ReplayError> {
        let limits = named.iter().map(|limit| self.limit(limit)).collect::<Result<_, _>>()?;
        let check = Check { limits, peek, max_delay };
        let command = self.with_names(ShardCommand::from_check(check, CheckKind::Check, options), &named);
        let (receipt, answer) = self.submit(at, &command);
        let limits = merge_duplicates(named);
        let Some(decision) = decision(answer)? else { return Ok(CheckResult::Refused(self.refused(limits))) };
        let charged = decision.limits.iter().filter(|answer| answer.charged);
        let charges: Vec<Charge> = charged
            .map(|answer| {
                let limit = &limits[usize::from(answer.ordinal)];
                let key = fingerprint(answer.policy, &limit.key);
                Charge { policy: answer.policy, key, cost: answer.cost, mark: answer.mark }
            })
            .collect();
        let granted =
            (!charges.is_empty()).then_some(Granted { receipt: receipt.position(), at: receipt.stamp, charges });
        Ok(CheckResult::Decided(Box::new(CheckOutcome { decision, limits, granted })))
    }

    /// Adds the text of the keys under policies with credits. It starts their totals, through which refunds return credits.
    fn with_names(&self, check: ShardCommand, limits: &[NamedLimit]) -> ShardCommand {
        check.named(|policy, key| {
            if !self.policies()[policy.0 as usize - 1].credits {
                return None;
            }
            limits.iter().find(|limit| fingerprint(policy, &limit.key) == key).map(|limit| limit.key.as_bytes())
        })
    }

    /// Finds the limits that caused a refusal, which the shard's answer does not name.
    fn refused(&self, limits: Vec<NamedLimit>) -> Vec<RefusedLimit> {
        let refused = |limit: NamedLimit| {
            let policy = self.find(&limit.policy).filter(|policy| policy.mode != Mode::Disabled)?;
            let above_max_cost = policy.mode == Mode::Enforce && policy.max_cost.is_some_and(|max| limit.cost > max);
            Some(RefusedLimit { limit, above_max_cost })
        };
        limits.into_iter().filter_map(refused).collect()
    }

    fn limit(&self, named: &NamedLimit) -> Result<Limit, ReplayError> {
        let policy = self.get(&named.policy)?.id;
        Ok(Limit { policy, key: fingerprint(policy, &named.key), cost: named.cost })
    }

    /// Refunds the part of a charge that has not expired. If `granted` is `None`, only advances time to `at`.
    pub(super) fn refund(&mut self, at: Stamp, granted: Option<Granted>) -> Result<(), ReplayError> {
        let command = granted.map_or(ShardCommand::Tick, |Granted { receipt, at, charges }| ShardCommand::Refund {
            receipt,
            at,
            charges: charges.into(),
        });
        self.apply(at, &command).map(drop)
    }
}

/// Checks that a policy's plans suit it.
pub(super) fn validate_plans(policy: &PolicyDef) -> Result<(), ReplayError> {
    match policy.plans.is_empty() {
        true => Ok(()),
        false => policy
            .validate_up_to(caps::EXACT_UNITS)
            .map_err(|problems| ReplayError::Policy { name: policy.name.clone(), problems }),
    }
}

fn fingerprint(policy: PolicyId, key: &str) -> Fingerprint {
    Fingerprint::new(&RING, &TABLE, policy, key.as_bytes())
}

/// Returns the decision of a check, or `None` if its cost is above a `max_cost`.
fn decision(answer: Answer) -> Result<Option<Decision>, ReplayError> {
    match answer {
        Answer::Decision(decision) => Ok(Some(decision)),
        Answer::Refused(Refusal::CostAboveMax { .. }) => Ok(None),
        Answer::Refused(refusal) => Err(refusal.into()),
        _ => Err(ReplayError::NoDecision),
    }
}

/// Returns the error for a policy `name` that is not among `known`.
pub(super) fn unknown_policy<'a>(name: &str, known: impl Iterator<Item = &'a PolicyDef>) -> ReplayError {
    ReplayError::unknown("policy", "policies", name, known.map(|policy| policy.name.as_str()))
}

/// Merges limits with the same policy and key as the shard does: the first keeps its position and the costs add up.
fn merge_duplicates(named: Vec<NamedLimit>) -> Vec<NamedLimit> {
    let mut merged: Vec<NamedLimit> = Vec::with_capacity(named.len());
    for limit in named {
        match merged.iter_mut().find(|other| (&other.policy, &other.key) == (&limit.policy, &limit.key)) {
            Some(other) => other.cost = other.cost.checked_add(limit.cost).unwrap_or(Cost::MAX),
            None => merged.push(limit),
        }
    }
    merged
}
