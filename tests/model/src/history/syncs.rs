//! The syncs of a history, and the readings of revisions.
//!
//! The model counts each key's changes. The shard stores a revision only from its reading until the next change.

use quorate_core::{ChangeTime, NextPlan, PlanSync, PolicyDef, ShardVersion, Stamp, reasons};

use super::operations::assert_refused;
use super::plans::PLANS;
use super::{History, KEYS, Reading, Tally, pace};
use crate::key::Key;
use crate::rule::Rule;
use crate::subject::{revision_command, sync_command};

const REVISION_TTL_US: i64 = 3_600_000_000;

impl History {
    /// Adds syncs and erasures. Call it after [`with_subscriptions`](Self::with_subscriptions).
    pub fn with_syncs(mut self) -> Self {
        self.upgrade(ShardVersion::V6);
        self.has_syncs = true;
        self
    }

    /// Reads a key's revision, syncs the key, or does both.
    pub(super) fn sync_event(&mut self, tally: &mut Tally) {
        let key = self.random.up_to(KEYS as u64 - 1) as usize;
        if self.random.one_in(2) {
            let revision = self.operate(revision_command(key).into()).revision().unwrap();
            self.readings[key] = Some(Reading { revision, number: self.revisions[key], at: self.now });
            if self.random.one_in(2) {
                return;
            }
        }
        let reading = if self.random.one_in(2) { self.readings[key] } else { None };
        let sync = self.draw_sync().with_revision(reading.map(|it| it.revision));
        if reading.is_some_and(|it| it.number != self.revisions[key] || self.now - it.at > REVISION_TTL_US) {
            tally.stale_syncs += 1;
            return assert_refused(&self.operate(sync_command(key, sync).into()), reasons::STALE_REVISION);
        }
        self.sync(key, sync.clone(), tally);
        if self.random.one_in(4) {
            let before = self.subscribers[key].clone();
            self.compare_change(
                key,
                &sync_command(key, sync.with_revision(None)).with_top_up(self.tops_up[key]),
                &before,
            );
        }
    }

    fn draw_plan(&mut self) -> Option<&'static str> {
        let plan = self.random.pick(&PLANS);
        let exists = self.policies.iter().any(|policy| policy.plan(plan).is_some());
        (exists && !self.random.one_in(4)).then_some(plan)
    }

    fn draw_sync(&mut self) -> PlanSync {
        let [plan, next_plan] = [self.draw_plan(), self.draw_plan()];
        let [anchor, next_anchor] = [2, 3].map(|odds| self.draw_anchor(odds));
        let mut calendars = self.policies.iter().filter(|policy| policy.algorithm.calendar().is_some());
        let has_period = plan.is_some_and(|plan| calendars.any(|policy| policy.plan(plan).is_some()));
        let wait = self.random.spread(2 * pace(&self.policies[0].algorithm) as u64) as i64;
        let at = match self.random.up_to(5) {
            0 | 1 => None,
            2 if has_period => Some(ChangeTime::PeriodEnd),
            3 => Some(Stamp((self.now - wait).max(0)).into()),
            _ => Some(Stamp(self.now + wait).into()),
        };
        PlanSync::new(plan)
            .with_anchor(anchor)
            .with_next(at.map(|at| NextPlan::new(next_plan, at).with_anchor(next_anchor)))
    }

    fn sync(&mut self, key: usize, sync: PlanSync, tally: &mut Tally) {
        tally.syncs += 1;
        let before = self.subscribers[key].clone();
        let changes = before.changes_of(&sync, self.t(), self.kept_anchor(key));
        for change in &changes {
            for policy in 0..self.policies.len() {
                self.remove_override_unless_valid_with(policy, key, change.assignment());
            }
        }
        self.is_synced[key] = true;
        self.tops_up[key] = self.random.one_in(2);
        for change in &changes {
            assert!(self.request(key, change));
            self.apply_due_change(key, tally);
        }
        // Below version 9, a listing shows whether the next change would end a window of a key without overrides.
        if let Some(next) = &mut self.subscribers[key].0.scheduled {
            let ends_period = |policy: &PolicyDef| {
                let mut plain = Key::new(Rule::from(&policy.algorithm));
                plain.assign_in(None, changes[0].assignment().cloned(), policy, false);
                plain.period_change(&plain.synced(next, policy), policy, &[]).ends
            };
            next.end_period = !self.version.rules().lasting_periods && self.policies.iter().any(ends_period);
        }
        self.compare_change(key, &sync_command(key, sync).with_top_up(self.tops_up[key]), &before);
    }
}
