//! The events of a history with subscriptions: changes of plans with options, and splits.
//!
//! The model applies a scheduled change at its instant. The shard computes its effect for reads, and stores it later.

use quorate_core::{Answer, Assign, ChangeTime, PlanChange, Refusal, ShardVersion, Stamp, reasons};

use super::operations::assert_refused;
use super::{History, Tally, pace};
use crate::subject::plan_command;
use crate::subscriber::Subscriber;

impl History {
    /// Adds scheduled changes, ends of periods and splits. Call it after [`with_plans`](Self::with_plans).
    pub fn with_subscriptions(mut self) -> Self {
        self.upgrade(ShardVersion::V5);
        self.has_subscriptions = true;
        self
    }

    pub(super) fn split(&mut self) {
        self.trace.push(format!("{} split", self.now));
        self.subject.split(self.t(), self.random.one_in(2));
    }

    /// Gives `change` random options.
    pub(super) fn draw_timing(&mut self, change: PlanChange) -> PlanChange {
        let change = change.with_end_period(self.random.one_in(2));
        match self.random.up_to(9) {
            0 => PlanChange::unschedule(change.key()),
            1 | 2 => change,
            3 | 4 => change.with_at(ChangeTime::PeriodEnd),
            _ => {
                let wait = self.random.spread(2 * pace(&self.policies[0].algorithm) as u64) as i64 - 1;
                change.with_at(Stamp((self.now + wait).max(0)))
            }
        }
    }

    /// Sends `change` to the shard and to the model, and compares the key.
    pub(super) fn change_plan(&mut self, key: usize, change: PlanChange, top_up: bool, tally: &mut Tally) {
        let before = self.subscribers[key].clone();
        let command = plan_command(change.clone()).with_top_up(top_up);
        let keeps_anchor = self.version.rules().lasting_periods;
        let change = if keeps_anchor { before.with_kept_anchor(&change, self.kept_anchor(key)) } else { change };
        let is_unknown = |plan: &str| self.policies.iter().all(|policy| policy.plan(plan).is_none());
        let is_other = change.assignment() != before.0.assignment.as_ref();
        if is_other && change.assignment().is_some_and(|new| is_unknown(&new.plan)) {
            return assert_refused(&self.operate(command.into()), reasons::UNKNOWN_PLAN);
        }
        (0..self.policies.len())
            .for_each(|policy| self.remove_override_unless_valid_with(policy, key, change.assignment()));
        if !self.request(key, &change) {
            let answer = self.operate(command.into());
            return assert!(
                matches!(answer, Answer::Refused(Refusal::Invalid(text)) if text.contains("period")),
                "{answer:?}"
            );
        }
        tally.assignments += 1;
        if is_other {
            self.tops_up[key] = top_up;
            self.is_synced[key] = false;
        }
        self.apply_due_change(key, tally);
        self.compare_change(key, &command, &before);
    }

    /// Gives `change` to the model. Returns `false` if it needs a period and has none.
    pub(super) fn request(&mut self, key: usize, change: &PlanChange) -> bool {
        let period_end = |plan: &str| {
            let named = self.policies.iter().zip(&self.keys).filter(|(policy, _)| policy.plan(plan).is_some());
            named.filter_map(|(_, keys)| keys[key].period_end()).max()
        };
        self.subscribers[key].request(change, Stamp(self.now), period_end)
    }

    /// Sends the shard a `command` that the model has accepted in the state `before`, and compares the key.
    pub(super) fn compare_change(&mut self, key: usize, command: &Assign, before: &Subscriber) {
        let t = self.t();
        self.revisions[key] += 1;
        assert_eq!(self.operate(command.clone().into()), Answer::Undone((self.subscribers[key] != *before).into()));
        assert_eq!(self.subject.shard().billing().subscription(t, command), self.subscribers[key].0);
        (0..self.policies.len()).for_each(|policy| self.compare_key(policy, key));
        if let Some(next) = &self.subscribers[key].0.scheduled {
            self.waits.insert(0, next.at.0 - t.0);
        }
    }

    /// Applies the key's scheduled change to the model, if it is due. Returns whether the key has another assignment.
    pub(super) fn apply_due_change(&mut self, key: usize, tally: &mut Tally) -> bool {
        let Some(due) = self.subscribers[key].take_due(Stamp(self.now)) else { return false };
        for policy in 0..self.policies.len() {
            self.note_other_limit(policy, key);
            if self.policies[policy].plans.is_empty() {
                self.exposures(policy, key).for_each(|it| it.precedes_assignment = true);
            }
            let model = &mut self.keys[policy][key];
            let due = if self.is_synced[key] { model.synced(&due, &self.policies[policy]) } else { due.clone() };
            let had_state = model.has_state();
            let has_ended = model.change_plan(&due, &self.policies[policy], &self.policies, self.tops_up[key]);
            tally.periods_ended += u64::from(had_state && has_ended);
            tally.own_periods += u64::from(model.has_own_period());
            tally.suspensions +=
                u64::from(model.overridden().map(|it| it.settings()) != model.whole_override().map(|it| it.settings()));
        }
        true
    }
}
