//! The events of a history with plans: assignments, and changes of a plan's numbers.
//!
//! The model converts every key's usage at the change itself. The shard does so lazily when a plan is edited.

use quorate_core::{Anchor, Answer, Assignment, Override, PlanLimit, ShardVersion, reasons};

use super::{History, KEYS, Tally};
use crate::random::Random;
use crate::subject::{assign, key_text};

const PLANS: [&str; 2] = ["free", "pro"];

/// Draws an anchor, often at the end of a month and at the hours at which clocks change.
pub(super) fn random_anchor(random: &mut Random) -> Anchor {
    let date = random.pick(&["2024-01-31", "2024-02-29", "2023-08-30", "2025-03-30", "2030-11-01", "2019-06-15"]);
    let time = random.pick(&["00:00:00", "00:30:00", "01:30:00", "02:15:00", "23:59:59", "12:00:01"]);
    format!("{date}T{time}{}", random.pick(&["", "Z"])).parse().unwrap()
}

impl History {
    /// Adds plans, assignments, anchors and quarters. Call it after [`with_operations`](Self::with_operations).
    pub fn with_plans(mut self) -> Self {
        let is_older = self.random.one_in(4);
        self.upgrade(if is_older { ShardVersion::SHARES } else { ShardVersion::NEWEST });
        self.has_plans = true;
        for policy in 0..self.policies.len() {
            self.draw_options(policy);
            PLANS.into_iter().for_each(|plan| self.edit_plan(policy, plan));
        }
        self
    }

    pub(super) fn plan_event(&mut self, tally: &mut Tally) {
        let plan = self.random.pick(&PLANS);
        if self.random.one_in(3) {
            tally.plan_edits += 1;
            let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
            return self.edit_plan(policy, plan);
        }
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        let anchor = self.random.one_in(2).then(|| random_anchor(&mut self.random));
        let assignment = (!self.random.one_in(4)).then(|| Assignment::new(key_text(key), plan).with_anchor(anchor));
        let top_up = self.random.one_in(2);
        let (command, is_change) = (assign(key, assignment.clone(), top_up), assignment != self.assignments[key]);
        if is_change && assignment.is_some() && self.policies.iter().all(|policy| policy.plan(plan).is_none()) {
            return super::operations::assert_refused(&self.operate(command), reasons::UNKNOWN_PLAN);
        }
        tally.assignments += 1;
        self.assignments[key].clone_from(&assignment);
        for policy in 0..self.policies.len() {
            self.remove_override_unless_valid(policy, key);
            self.note_other_limit(policy, key);
            self.keys[policy][key].assign(assignment.clone(), &self.policies[policy], top_up);
        }
        assert_eq!(self.operate(command), Answer::Undone(is_change.into()));
        (0..self.policies.len()).for_each(|policy| self.compare_key(policy, key));
    }

    /// Gives `plan` other numbers under `policy`, or the policy's own, or takes the policy out of it.
    fn edit_plan(&mut self, policy: usize, plan: &str) {
        let mut numbers = self.random_override(policy, 0);
        (numbers.key, numbers.until) = (String::new(), None);
        match self.random.up_to(7) {
            0 => self.policies[policy].plans.retain(|limit| limit.plan != plan),
            1 => self.policies[policy].set_plan(PlanLimit::new(plan, Override::default())),
            _ => self.policies[policy].set_plan(PlanLimit::new(plan, numbers)),
        }
        (0..KEYS).for_each(|key| self.note_other_limit(policy, key));
        self.install(policy);
    }
}
