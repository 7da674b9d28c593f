//! The reference model of one shard, which executes its log.

use std::collections::{HashMap, HashSet};

use quorate_core::{
    Assign, Charge, Check, CheckKind, Cost, Erase, Fingerprint, Limit, LimitOptions, Mode, Override, PolicyDef,
    PolicyDefs, PolicyId, Position, Receipt, ScheduledChange, ShardCommand, ShardVersion, Stamp, Subscription,
};
use quorate_law::{Key, Rule, Subscriber, Time};

use super::decision::Request;
use super::key::KeyState;
use super::prepaid::Prepaid;
use super::total::Total;
use super::{BucketRefund, CallPart, Comparison};
use crate::check::periods::Period;
use crate::check::replay::{LostGrant, Replay};
use crate::check::traffic::limit_of;
use crate::check::{CheckResult, KeySpace, options_of};
use crate::common::coverage::{Coverage, Fault};
use crate::workload::history::{Call, LimitRequest, Op};
use crate::workload::plans::{METERED, PLANNED};
use crate::workload::policies::LEASED;

/// The reference model of one shard.
#[derive(Default)]
pub(super) struct Model {
    pub(super) set: PolicyDefs,
    /// The shard's version at the last command.
    version: Option<ShardVersion>,
    /// The time of the last command.
    now: Time,
    pub(super) keys: HashMap<(PolicyId, Fingerprint), KeyState>,
    /// The state of the keys that were never used, for each policy that has had a forfeit.
    defaults: HashMap<PolicyId, KeyState>,
    /// The charges. [`never_twice`](crate::check::never_twice) checks that none is corrected twice.
    pub(super) open: HashMap<(Position, PolicyId, Fingerprint), quorate_law::Charge>,
    /// The positions of the commands that charged at least one limit.
    pub(super) charged: HashSet<Position>,
    /// The number of limits that a refund or settlement changed, by the position of the original charge.
    pub(super) changed_limits: HashMap<Position, usize>,
    /// The state of the key after each adjustment.
    pub(super) adjusted: HashMap<Position, Key>,
    /// The number of permits that each renewal moved, by the position of the original charge.
    pub(super) renewed: HashMap<Position, Vec<usize>>,
    pub(super) bucket_refunds: Vec<BucketRefund>,
    pub(super) coverage: Coverage,
    pub(super) events: u64,
    /// The keys that have ever been evicted.
    pub(super) evicted: HashSet<(PolicyId, Fingerprint)>,
    /// The keys that the current command must not change, because the shard has no memory for them.
    pub(super) skipped: Vec<(PolicyId, Fingerprint)>,
}

impl Model {
    /// Returns the model of a child that is split off now. It has all state, but none of the results so far.
    pub(super) fn child(&self) -> Model {
        Model {
            set: self.set.clone(),
            version: self.version,
            now: self.now,
            keys: self.keys.clone(),
            defaults: self.defaults.clone(),
            open: self.open.clone(),
            events: self.events,
            evicted: self.evicted.clone(),
            ..Model::default()
        }
    }

    /// Makes all keys follow the rules of `version` from now on.
    pub(super) fn upgrade(&mut self, version: ShardVersion) {
        if self.version.replace(version) != Some(version) {
            for key in self.keys.values_mut().chain(self.defaults.values_mut()) {
                key.update(|key| key.pass(self.now));
                key.update(|key| key.upgrade(version));
                if let Some(prepaid) = &mut key.prepaid {
                    prepaid.upgrade(version, self.now);
                }
            }
        }
    }

    pub(super) fn execute(
        &mut self,
        at: Position,
        now: Time,
        (command, replay): (&ShardCommand, &Replay),
        answer: Option<&CallPart<'_>>,
        key_space: &KeySpace,
    ) -> Comparison {
        self.now = now;
        let operation = replay.operations.get(&at);
        let options = &operation.map(options_of).unwrap_or_default();
        if let Some((_, op, part)) = answer {
            self.check_request(command, options, op, &part.receipt, key_space)?;
        }
        if operation.is_some_and(|operation| !self.operate(at, operation, replay)) {
            return Ok(Ok(()));
        }
        let part = answer.map(|(_, _, part)| part);
        match command {
            ShardCommand::Check(check) => {
                return self.check(at, now, Request { check, options, ttl: None }, part);
            }
            ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(ttl), .. } => {
                return self.check(at, now, Request { check, options, ttl: Some(*ttl) }, part);
            }
            ShardCommand::Refund { receipt, charges, .. } => {
                for charge in charges {
                    self.refund(at, *receipt, charge, replay.rollbacks.get(&(at, charge.key)).copied())?;
                }
            }
            ShardCommand::Settle { receipt, charges, actual, .. } => {
                for (charge, actual) in charges.iter().zip(actual) {
                    self.correct(*receipt, charge, Some(actual.get()), None);
                }
            }
            ShardCommand::Reset { policy, key } => {
                let is_forced = matches!(operation, Some(ShardCommand::Clear { force: true, .. }));
                self.reset(*policy, *key, is_forced);
            }
            ShardCommand::OpenNextSession | ShardCommand::OpenSession | ShardCommand::CloseSession(_) => {}
            // The replay lists the policies that these commands put in force, with their options.
            ShardCommand::ChangePolicies(_) => {}
            ShardCommand::Tick | ShardCommand::Bounds(_) => {}
            other => return Err(format!("the reference model does not know {other:?}")),
        }
        Ok(Ok(()))
    }

    /// Resets a key, unless that would clear a recorded total without being forced.
    fn reset(&mut self, policy: PolicyId, key: Fingerprint, is_forced: bool) {
        let (is_guarded, coverage) = (self.version().rules().guarded_resets && !is_forced, self.coverage.clone());
        let Some(key) = self.key(policy, key, self.now) else { return };
        if is_guarded && key.total.as_ref().is_some_and(|total| total.own.used() > Some(0)) {
            return coverage.count(Fault::ResetRefused);
        }
        key.give_back(Key::reset);
    }

    fn version(&self) -> ShardVersion {
        self.version.unwrap_or(ShardVersion::FIRST)
    }

    /// Gives a key of [`PLANNED`] the assignment of `change`, which is immediate.
    fn assign(&mut self, change: &Assign) {
        let (set, now, coverage) = (self.set.clone(), self.now, self.coverage.clone());
        let planned = || set.iter().filter(|policy| PLANNED.contains(&policy.name.as_str()));
        let (mut present, mut kept) = (None, None);
        for policy in planned() {
            let Some(key) = self.key(policy.id, change.fingerprint_under(policy.id), now) else { continue };
            present = present.or(key.reference.assignment().cloned());
            kept = kept.or(key.reference.kept_anchor());
        }
        let subscriber = Subscriber(Subscription::new(change.key(), present));
        let meant = match self.version().rules().lasting_periods {
            true => subscriber.with_kept_anchor(change.change(), kept).assignment().cloned(),
            false => change.assignment(),
        };
        if meant == subscriber.0.assignment {
            return;
        }
        coverage.add(Fault::AnchorKept, (meant != change.assignment()).into());
        let due = ScheduledChange::new(Stamp(now as i64), meant);
        for policy in planned() {
            let Some(key) = self.key(policy.id, change.fingerprint_under(policy.id), now) else { continue };
            let had_usage = key.reference.has_state();
            let has_ended = key.update(|key| key.change_plan(&due, policy, set.as_slice(), change.tops_up()));
            coverage.add(Fault::AnchorStartedPeriod, (had_usage && has_ended).into());
            coverage
                .add(Fault::PeriodOutlastedPlan, (due.assignment.is_none() && key.reference.has_own_period()).into());
            let [whole, part] =
                [key.reference.whole_override(), key.reference.overridden()].map(|it| it.map(Override::settings));
            coverage.add(Fault::OverrideSuspended, (whole != part).into());
        }
    }

    /// Executes the part of `operation` that its stand-in lacks. Returns `false` if the shard must refuse it.
    fn operate(&mut self, at: Position, operation: &ShardCommand, replay: &Replay) -> bool {
        let (now, coverage) = (self.now, self.coverage.clone());
        match operation {
            ShardCommand::GeneralCheck { check, kind: CheckKind::Lease(_), .. } => {
                let is_overridden = |limit: &Limit| {
                    self.key(limit.policy, limit.key, now).is_some_and(|key| key.reference.overridden().is_some())
                };
                let is_refused = check.limits.iter().any(is_overridden);
                coverage.add(Fault::LeaseRefused, is_refused.into());
                return !is_refused;
            }
            ShardCommand::Adjust { policy, key, units, .. } => {
                let Some(key) = self.key(*policy, *key, now) else { return false };
                match units {
                    ..0 => key.give_back(|key| _ = key.adjust(*units)),
                    _ => _ = key.update(|key| key.adjust(*units)),
                }
                if let Some(prepaid) = &mut key.prepaid {
                    prepaid.meter.adjust(*units);
                }
                let after = key.reference.clone();
                self.adjusted.insert(at, after);
                coverage.count(Fault::Adjusted);
            }
            ShardCommand::Block { policy, key, duration, .. } => {
                let Some(mode) = self.policy(*policy).map(|policy| policy.mode) else { return false };
                let Some(key) = self.key(*policy, *key, now) else { return false };
                key.update(|key| key.block(duration.0.into(), mode));
                coverage.count(Fault::BlockRequested);
            }
            ShardCommand::Renew { receipt, charges } => {
                let renews = |charge: &&Charge| {
                    let open = self.open.get(&(*receipt, charge.policy, charge.key)).cloned();
                    let key = self.key(charge.policy, charge.key, now);
                    open.zip(key).is_some_and(|(open, key)| key.update(|key| key.renew(&open)))
                };
                let renewed = charges.iter().filter(renews).count();
                self.renewed.entry(*receipt).or_default().push(renewed);
                coverage.count(if renewed > 0 { Fault::PermitRenewed } else { Fault::RenewalRefused });
            }
            ShardCommand::SetOverride { policy, key, value, top_up } => {
                let Some(key) = self.key(*policy, *key, now) else { return false };
                key.update(|key| key.set_override(Some((**value).clone()), *top_up));
                coverage.count(Fault::OverrideSet);
            }
            ShardCommand::RemoveOverride { policy, key } => {
                let Some(key) = self.key(*policy, *key, now) else { return false };
                coverage.add(Fault::OverrideRemoved, key.reference.overridden().is_some().into());
                key.update(|key| key.set_override(None, false));
            }
            // Only prepaid customers are synced or erased.
            ShardCommand::Assign(change) if change.reads_revision() || change.as_sync().is_some() => {
                for policy in self.set.clone().iter().filter(|policy| !policy.plans.is_empty()) {
                    let Some(prepaid) = self.prepaid(policy.id, change.fingerprint_under(policy.id)) else { continue };
                    match change.as_sync() {
                        Some(sync) => prepaid.sync(change.key(), sync, now),
                        None => prepaid.revisions.extend(replay.revisions.get(&at)),
                    }
                }
            }
            ShardCommand::Erase(erase) => return self.erase(erase),
            ShardCommand::Assign(change) => {
                let (set, assignment) = (self.set.clone(), change.assignment());
                if assignment.as_ref().is_some_and(|new| !set.plans().contains(&*new.plan)) {
                    return false;
                }
                self.assign(change);
                for policy in set.iter().filter(|policy| !policy.plans.is_empty()) {
                    if let Some(prepaid) = self.prepaid(policy.id, change.fingerprint_under(policy.id)) {
                        prepaid.change_plan(change.change(), now);
                    }
                }
                coverage.count(Fault::KeyAssigned);
            }
            ShardCommand::Credit(credit) => {
                let Some(prepaid) = self.prepaid(credit.policy, credit.key) else { return false };
                return prepaid.meter.credit(&credit.change).is_some();
            }
            _ => {}
        }
        true
    }

    /// Erases a key under the policies with credits. Returns `false` if that needs `force`.
    fn erase(&mut self, erase: &Erase) -> bool {
        let keys = Vec::from_iter(self.set.iter().map(|policy| (policy.id, erase.fingerprint_under(policy.id))));
        let has_force = *erase == erase.clone().with_force(true);
        if !has_force && keys.iter().any(|(policy, key)| self.prepaid(*policy, *key).is_some_and(|it| it.needs_force()))
        {
            return false;
        }
        for (policy, key) in keys {
            if let Some(prepaid) = self.prepaid(policy, key) {
                prepaid.erase();
            }
        }
        true
    }

    /// Returns the limits of `op` that `receipt` is for, resolved with the current policy set, and their options. These
    /// lack the window, which follows from the caller's limit.
    fn requested_limits(&self, op: &Op, receipt: &Receipt, key_space: &KeySpace) -> (Vec<Limit>, Vec<LimitOptions>) {
        let limit = |one: &LimitRequest| {
            let (policy, key) = key_space.fingerprint_in(&self.set, one.policy, &one.key)?;
            let options =
                LimitOptions { limit: one.limit, window: None, floor: one.extras.floor, is_fixed: one.extras.is_fixed };
            Some((Limit { policy, key, cost: Cost::new(one.cost).unwrap_or(Cost::ZERO) }, options))
        };
        // A leased policy is always enforced, so its result is missing only if a lease gave it.
        let results = op.outcome.verdict().map_or(&[][..], |verdict| &verdict.limits);
        let was_sent =
            |one: &&LimitRequest| !LEASED.contains(&one.policy) || results.iter().any(|it| *it.policy == *one.policy);
        let limits = op.call.limits().iter().filter(was_sent).filter_map(limit);
        limits.filter(|(limit, _)| key_space.was_owned(receipt, limit.key)).unzip()
    }

    /// Checks that `command` has exactly the limits that `op` requested from the shard of `receipt`.
    fn check_request(
        &self,
        command: &ShardCommand,
        options: &[LimitOptions],
        op: &Op,
        receipt: &Receipt,
        key_space: &KeySpace,
    ) -> CheckResult {
        let (ShardCommand::Check(check) | ShardCommand::GeneralCheck { check, kind: CheckKind::Reserve(_), .. }) =
            command
        else {
            return Ok(());
        };
        let requested = self.requested_limits(op, receipt, key_space);
        let logged = |at| LimitOptions { window: None, ..options.get(at).copied().unwrap_or_default() };
        if check.limits[..] == requested.0[..] && (0..check.limits.len()).map(logged).eq(requested.1.iter().copied()) {
            return Ok(());
        }
        Err(format!("the caller requested {requested:?}, but the log has {:?} with {options:?}", check.limits))
    }

    /// Returns whether a policy of this part of a call has an escrow.
    pub(super) fn has_escrow(&self, (_, op, part): &CallPart<'_>, key_space: &KeySpace) -> bool {
        let (limits, _) = self.requested_limits(op, &part.receipt, key_space);
        limits.iter().any(|limit| self.policy(limit.policy).is_some_and(|policy| policy.escrow.is_some()))
    }

    /// Compares an unlogged decision that charged nothing with the model's current state, at the decision's timestamp.
    pub(super) fn compare_unlogged(
        &self,
        (_, op, part): &CallPart<'_>,
        replay: &Replay,
        key_space: &KeySpace,
    ) -> Comparison {
        let position = part.receipt.position();
        if part.allowed && !replay.is_peek(position) && replay.period_after(position.index.0).is_none() {
            return Err("a check was granted without a log entry or an open escrow".to_owned());
        }
        // The maximum delay that an acquire sent is not recorded, so the model cannot repeat the decision.
        if matches!(op.call, Call::Acquire(_)) && !part.allowed {
            return Ok(Ok(()));
        }
        let (limits, options) = self.requested_limits(op, &part.receipt, key_space);
        let check = Check { limits: limits.into(), peek: replay.is_peek(position), max_delay: None };
        let mut model = Model { set: self.set.clone(), ..Model::default() };
        for limit in &check.limits {
            model.keys.extend(self.state(limit.policy, limit.key).map(|key| ((limit.policy, limit.key), key.clone())));
        }
        let request = Request { check: &check, options: &options, ttl: None };
        model.check(position, Time::from(part.receipt.stamp.0), request, Some(part))
    }

    /// Checks that a decision that may rest on lost charges reports no more allowance than the model has without them.
    pub(super) fn check_not_above(&self, (.., part): &CallPart<'_>, key_space: &KeySpace) -> CheckResult {
        for result in &part.limits {
            let Some((policy, key)) = key_space.fingerprint_in(&self.set, &result.policy, &result.key) else {
                return Err("the decision used a policy that is not installed on the shard".to_owned());
            };
            let Some(key) = self.state(policy, key) else { continue };
            let mut key = key.reference.clone();
            key.pass(Time::from(part.receipt.stamp.0));
            let takes_limit = self.policy(policy).is_some_and(|policy| policy.caller_limit);
            let remaining = key.with_limit(takes_limit.then_some(result.limit)).remaining();
            if remaining < result.remaining.into() {
                return Err(format!(
                    "even without the lost commands, only {remaining} units of {} remain",
                    result.policy
                ));
            }
        }
        Ok(())
    }

    /// Adds the early grants that were `lost`, and then charges the forfeit to every key of the period's
    /// policies, with or without state.
    pub(super) fn forfeit<'a>(
        &mut self,
        now: Time,
        period: &Period,
        lost: impl Iterator<Item = &'a LostGrant>,
    ) -> CheckResult {
        for grant in lost {
            // `escrow` reports a grant whose time is outside this range.
            let at = Time::from(grant.at).clamp(self.now, now);
            self.now = at;
            for Limit { policy, key, cost } in &grant.charged {
                let takes_limit = self.policy(*policy).is_some_and(|policy| policy.caller_limit);
                let Some(state) = self.key(*policy, *key, at) else { continue };
                if takes_limit {
                    state.note_limit(limit_of(&grant.callers, *key));
                }
                if !state.add_lost_grant(at, cost.get()) {
                    return Err(format!("a lost early grant exceeded its limit: {grant:?}"));
                }
            }
        }
        let set = self.set.clone();
        for policy in set.iter().filter(|policy| policy.mode != Mode::Disabled) {
            if let Some(escrow) = period.escrow(&set, policy.id) {
                let new = || KeyState::new(Key::new(Rule::from(&policy.algorithm)), self.version);
                self.defaults.entry(policy.id).or_insert_with(new);
                self.states_of(policy.id).for_each(|key| key.forfeit(now, escrow));
                self.coverage.add(Fault::FractionForfeited, escrow.has_caller_limits.into());
                let is_suspended = self.unused(policy.id, now).is_some_and(|unused| !unused.allows_opening(escrow));
                self.coverage.add(Fault::EscrowSuspended, (is_suspended && escrow.is_per_key).into());
            }
        }
        Ok(())
    }

    /// Checks that `period` opens no policy whose unused keys have forfeited too much.
    pub(super) fn check_opening(&self, now: Time, period: &Period) -> CheckResult {
        let policies = self.set.iter().filter(|policy| policy.mode != Mode::Disabled);
        for policy in policies.filter(|_| period.version.rules().shares) {
            let Some((escrow, unused)) = period.escrow(&self.set, policy.id).zip(self.unused(policy.id, now)) else {
                continue;
            };
            if !unused.allows_opening(escrow) {
                return Err(format!(
                    "the escrow of {} is opened, although its unused keys are at {unused:?}",
                    policy.name
                ));
            }
        }
        Ok(())
    }

    /// Returns the state of the unused keys of `policy` at `now`.
    pub(super) fn unused(&self, policy: PolicyId, now: Time) -> Option<Key> {
        let forfeited = self.defaults.get(&policy).map(|default| default.reference.clone());
        let mut unused = forfeited.unwrap_or(Key::new(Model::rule(&self.set, policy)?));
        unused.pass(now);
        Some(unused)
    }

    /// Returns the state of a key, or `None` if nothing has ever charged it.
    fn state(&self, policy: PolicyId, key: Fingerprint) -> Option<&KeyState> {
        self.keys.get(&(policy, key)).or_else(|| self.defaults.get(&policy))
    }

    /// Returns the states of all keys of `policy`, including the one for the keys that were never used.
    fn states_of(&mut self, policy: PolicyId) -> impl Iterator<Item = &mut KeyState> {
        let used = self.keys.iter_mut().filter(move |((id, _), _)| *id == policy).map(|(_, key)| key);
        used.chain(self.defaults.get_mut(&policy))
    }

    pub(super) fn policy(&self, id: PolicyId) -> Option<&PolicyDef> {
        self.set.get(id)
    }

    fn rule(set: &PolicyDefs, id: PolicyId) -> Option<Rule> {
        Some(Rule::from(&set.get(id)?.algorithm))
    }

    /// Returns the state of a key, advanced to `now`.
    pub(super) fn key(&mut self, policy: PolicyId, key: Fingerprint, now: Time) -> Option<&mut KeyState> {
        let (def, version) = (self.set.get(policy)?, self.version());
        let is_metered = def.name == METERED;
        let new = || {
            let key = Key::under(def, version);
            KeyState::new(if is_metered { key.with_totals() } else { key }, self.version)
        };
        let unused = || self.defaults.get(&policy).cloned().unwrap_or_else(new);
        let key = self.keys.entry((policy, key)).or_insert_with(unused);
        if key.reference.override_end().is_some_and(|end| end <= now) {
            self.coverage.count(Fault::OverrideEnded);
        }
        let is_used_quota = matches!(key.reference.rule(), Rule::Calendar { .. }) && !key.reference.is_new();
        key.update(|key| key.pass(now));
        if is_metered && self.set.records_usage() && self.version >= Some(ShardVersion::V5) {
            key.total.get_or_insert_with(|| Total::of(&mut key.reference));
        }
        if let Some(policy) = self.set.get(policy).filter(|policy| policy.credits) {
            key.prepaid.get_or_insert_with(|| Box::new(Prepaid::new(policy, version))).pass(now);
        }
        if is_used_quota && key.reference.is_new() {
            self.coverage.count(Fault::CalendarWindowEnded);
        }
        Some(key)
    }

    /// Returns the state of a key at the time of the last command, if its policy has credits.
    fn prepaid(&mut self, policy: PolicyId, key: Fingerprint) -> Option<&mut Prepaid> {
        if !self.policy(policy)?.credits {
            return None;
        }
        self.key(policy, key, self.now)?.prepaid.as_deref_mut()
    }

    /// Executes the refund `at` that position. With the leader's bound `taken`, it is a rollback.
    fn refund(&mut self, at: Position, receipt: Position, charge: &Charge, taken: Option<u64>) -> CheckResult {
        let place = (charge.policy, charge.key);
        let open = self.open.get(&(receipt, charge.policy, charge.key)).cloned();
        if let Some(open) = open.filter(|_| !self.skipped.contains(&place))
            && let Some(before) = self.key(charge.policy, charge.key, self.now).map(|key| key.reference.clone())
            && let Some(exact) = before.taken_since(&open)
        {
            if taken.is_some_and(|taken| taken < exact) {
                return Err(format!(
                    "the rollback of {open:?} allows for {taken:?} later units, but {exact} were charged"
                ));
            }
            self.bucket_refunds.push(BucketRefund { at, receipt, key: charge.key, charge: open, before });
        }
        self.correct(receipt, charge, None, taken);
        Ok(())
    }

    /// Settles `charge` at `actual`, rolls it back with `taken`, or else refunds it, and counts whether the key changed.
    fn correct(&mut self, receipt: Position, charge: &Charge, actual: Option<u64>, taken: Option<u64>) {
        let (now, coverage) = (self.now, self.coverage.clone());
        // A key with credits is never skipped for lack of memory.
        if let Some(prepaid) = self.prepaid(charge.policy, charge.key) {
            let changed = prepaid.correct(receipt, actual, now, &coverage);
            *self.changed_limits.entry(receipt).or_default() += usize::from(changed);
            return;
        }
        let Some(open) = self.open.get(&(receipt, charge.policy, charge.key)).cloned() else { return };
        if self.skipped.contains(&(charge.policy, charge.key)) {
            return;
        }
        let has_expired = actual.is_some() && open.expires.is_some_and(|expires| expires <= self.now);
        let units = if has_expired { 0 } else { actual.unwrap_or(0) as i64 - open.cost as i64 };
        let usual = |key: &mut Key| match (actual, taken) {
            (Some(actual), _) => key.settle(&open, actual),
            (None, Some(taken)) => key.roll_back(&open, taken),
            (None, None) => key.refund(&open),
        };
        let Some(key) = self.key(charge.policy, charge.key, self.now) else { return };
        let changed = if let Some(total) = &mut key.total {
            total.correct(&mut key.reference, &open, (units, now), usual)
        } else {
            let before = key.reference.clone();
            key.update(usual);
            key.reference != before
        };
        *self.changed_limits.entry(receipt).or_default() += usize::from(changed);
    }

    pub(super) fn install(&mut self, set: &PolicyDefs, now: Time) {
        let old = std::mem::replace(&mut self.set, set.clone());
        for policy in set.iter().filter(|policy| old.get(policy.id) != Some(*policy)) {
            for key in self.states_of(policy.id) {
                key.update(|key| key.pass(now));
                key.update(|key| key.change_policy(policy));
                if let Some(prepaid) = &mut key.prepaid {
                    prepaid.pass(now);
                    prepaid.change_policy(policy);
                }
            }
        }
        self.keys.retain(|(id, _), _| set.get(*id).is_some());
    }
}
