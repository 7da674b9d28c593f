//! The events of a history with plans: assignments, and changes of a plan's numbers.
//!
//! The model converts every key's usage at the change itself. The shard does so lazily when a plan is edited.

use quorate_core::{Anchor, Assignment, Override, PlanChange, PlanLimit, ShardVersion};

use super::{History, KEYS, Tally};
use crate::random::Random;
use crate::subject::key_text;

pub(super) const PLANS: [&str; 2] = ["free", "pro"];

/// Draws an anchor, often at the end of a month and at the hours at which clocks change.
pub(super) fn random_anchor(random: &mut Random) -> Anchor {
    let date = random.pick(&["2024-01-31", "2024-02-29", "2023-08-30", "2025-03-30", "2030-11-01", "2019-06-15"]);
    let time = random.pick(&["00:00:00", "00:30:00", "01:30:00", "02:15:00", "23:59:59", "12:00:01"]);
    format!("{date}T{time}{}", random.pick(&["", "Z"])).parse().unwrap()
}

impl History {
    /// Adds plans, assignments, anchors and quarters. Call it after [`with_operations`](Self::with_operations).
    pub fn with_plans(mut self) -> Self {
        let version = match self.random.up_to(3) {
            0 => ShardVersion::V4,
            1 => ShardVersion::for_cluster(7 + self.random.up_to(1) as u32),
            _ => ShardVersion::NEWEST,
        };
        self.upgrade(version);
        self.has_plans = true;
        for policy in 0..self.policies.len() {
            self.draw_options(policy);
            PLANS.into_iter().for_each(|plan| self.edit_plan(policy, plan));
        }
        self
    }

    /// Draws an anchor once in `odds`. Half of them are near the present, where they may start a period.
    pub(super) fn draw_anchor(&mut self, odds: u64) -> Option<Anchor> {
        if !self.random.one_in(odds) {
            return None;
        }
        let seconds = self.random.pick(&[-90_000, -3_600, -61, -1, 0, 1, 60, 61, 3_599, 3_601, 90_000]);
        let near =
            Anchor::new(self.now / 1_000_000 + seconds, true).filter(|_| self.now < 1 << 52 && self.random.one_in(2));
        near.or_else(|| Some(random_anchor(&mut self.random)))
    }

    /// Returns the anchor that a key has kept from a lost plan.
    pub(super) fn kept_anchor(&self, key: usize) -> Option<Anchor> {
        let planned = self.policies.iter().zip(&self.keys).filter(|(policy, _)| !policy.plans.is_empty());
        planned.filter_map(|(_, keys)| keys[key].kept_anchor()).next()
    }

    pub(super) fn plan_event(&mut self, tally: &mut Tally) {
        let plan = self.random.pick(&PLANS);
        if self.random.one_in(3) {
            tally.plan_edits += 1;
            let policy = self.random.up_to(self.policies.len() as u64 - 1) as usize;
            return self.edit_plan(policy, plan);
        }
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        let mut anchor = self.draw_anchor(2);
        if self.random.one_in(4) {
            anchor = self.policies.iter().find_map(|policy| policy.algorithm.calendar()?.anchor()).or(anchor);
        }
        let assignment = (!self.random.one_in(4)).then(|| Assignment::new(key_text(key), plan).with_anchor(anchor));
        let top_up = self.random.one_in(2);
        let mut change = assignment.map_or_else(|| PlanChange::unassign(key_text(key)), PlanChange::assign);
        if self.has_subscriptions {
            change = self.draw_timing(change);
        }
        self.change_plan(key, change, top_up, tally);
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
