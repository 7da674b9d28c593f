//! The reference model of a key under a policy with `credits`. It decides each logged check itself, so a wrong verdict, or a
//! unit that comes from or returns to the wrong lot, shows in the totals and lots that the key's customer reads last.

use std::collections::HashMap;

use quorate_core::{ChangeTime, PlanChange, PlanSync, PolicyDef, Position, Revision, ShardVersion, Stamp};
use quorate_law::{Charge, Meter, Subscriber, Time, Total};
use quorate_proto::v1::{KeyCredits, WindowUsage};

use crate::check::CheckResult;
use crate::common::coverage::{Coverage, Fault};

/// The totals, lots and subscription of one key.
#[derive(Clone, Debug)]
pub struct Prepaid {
    pub(super) meter: Meter,
    policy: PolicyDef,
    version: ShardVersion,
    subscriber: Subscriber,
    /// Whether the pending change of the plan comes from a sync.
    is_synced: bool,
    /// The revisions that were read since the last change of the subscription. No run outlasts one.
    pub(super) revisions: Vec<Revision>,
    /// The charges that have not been corrected.
    open: HashMap<Position, Charge>,
}

impl Prepaid {
    pub(super) fn new(policy: &PolicyDef, version: ShardVersion) -> Prepaid {
        let mut meter = Meter::new(policy);
        meter.set_version(version);
        Prepaid {
            meter,
            policy: policy.clone(),
            version,
            subscriber: Subscriber::new(""),
            is_synced: false,
            revisions: Vec::new(),
            open: HashMap::new(),
        }
    }

    pub(super) fn change_policy(&mut self, policy: &PolicyDef) {
        self.meter.change_policy(policy);
        self.policy = policy.clone();
    }

    /// Follows the rules of `version` from `now` on.
    pub(super) fn upgrade(&mut self, version: ShardVersion, now: Time) {
        self.pass(now);
        self.meter.set_version(version);
        self.version = version;
    }

    /// Advances to `now`, through a scheduled change that is due.
    pub(super) fn pass(&mut self, now: Time) {
        if let Some(due) = self.subscriber.take_due(Stamp(now as i64)) {
            let all = std::slice::from_ref(&self.policy);
            if self.is_synced { self.meter.sync_plan(&due, all) } else { self.meter.change_plan(&due, all) }
        }
        self.meter.pass(now);
    }

    /// Accepts `change`. The plans must name no other policy with a calendar.
    pub(super) fn change_plan(&mut self, change: &PlanChange, now: Time) {
        let change = &match self.version.rules().lasting_periods {
            true => self.subscriber.with_kept_anchor(change, self.meter.key().kept_anchor()),
            false => change.clone(),
        };
        let is_immediate = match change.at {
            ChangeTime::At { instant, .. } => Time::from(instant.0) <= now,
            at => at == ChangeTime::Now,
        };
        // Only an immediate change that changes nothing keeps the scheduled one.
        self.is_synced &= is_immediate && change.assignment() == self.subscriber.0.assignment.as_ref();
        self.request(change, now);
    }

    /// Replaces the subscription of `key`, unless the revision of `sync` is stale.
    pub(super) fn sync(&mut self, key: &str, sync: &PlanSync, now: Time) {
        if sync.revision.is_some_and(|revision| !self.revisions.contains(&revision)) {
            return;
        }
        self.subscriber.0.key = key.into();
        self.is_synced = true;
        for change in self.subscriber.changes_of(sync, Stamp(now as i64), self.meter.key().kept_anchor()) {
            self.request(&change, now);
        }
    }

    /// Returns whether the key has totals or a balance.
    pub(super) fn needs_force(&self) -> bool {
        self.meter.totals().iter().any(|total| total.used > 0)
            || self.meter.wallet().lots().iter().any(|lot| lot.left > 0)
    }

    pub(super) fn erase(&mut self) {
        self.meter.erase();
        self.subscriber = Subscriber::new("");
        self.revisions.clear();
    }

    fn request(&mut self, change: &PlanChange, now: Time) {
        self.revisions.clear();
        let period_end = self.meter.key().period_end();
        self.subscriber.request(change, Stamp(now as i64), |_| period_end);
        self.pass(now);
    }

    pub(super) fn charge(&mut self, at: Position, id: u64, cost: u64, expires: Option<Time>) {
        let charge = self.meter.check(id, cost, expires).expect("the model has granted the cost");
        self.open.insert(at, charge);
    }

    /// Settles the charge with `receipt` at `actual`, or else refunds it. Returns whether a total has changed.
    pub(super) fn correct(&mut self, receipt: Position, actual: Option<u64>, now: Time, coverage: &Coverage) -> bool {
        let Some(charge) = self.open.remove(&receipt) else { return false };
        if actual.is_some() && charge.expires.is_some_and(|expires| expires <= now) {
            return false;
        }
        let is_late = actual.is_some() && !self.meter.is_running(&charge);
        let before = self.meter.wallet().balance(now);
        let changed = self.meter.correct(&charge, actual.unwrap_or(0));
        let has_returned = self.meter.wallet().balance(now) > before;
        coverage.add(Fault::CreditsSettledAcrossPeriods, (is_late && has_returned).into());
        changed
    }

    /// Returns whether as many totals are final as in `rows`, unless a period has ended between the model's time and the read.
    fn has_final_totals_of(&self, rows: &[WindowUsage]) -> bool {
        let is_same_period = rows.last().is_some_and(|running| u128::from(running.used) == self.meter.running().used);
        let finals = self.meter.totals().iter().filter(|total| total.is_final).count();
        !is_same_period || finals == rows.iter().filter(|row| row.ended).count()
    }

    /// Compares the model with reads that followed the key's last change, in all that time alone does not alter.
    pub(super) fn compare(&self, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let totals = self.meter.totals();
        let expected = totals.iter().filter(|it| it.used > 0).map(|it| (it.used as u64, Some(it.from_credits)));
        let has_totals = rows.iter().filter(|it| it.used > 0).map(|it| (it.used, it.from_credits)).eq(expected);

        let has_plan = |(total, row): (&Total, &WindowUsage)| total.plan.as_deref().unwrap_or_default() == row.plan;
        let has_totals = has_totals && totals[..totals.len() - 1].iter().zip(rows).all(has_plan);

        let lots = self.meter.wallet().lots();
        let expected = lots.iter().map(|it| (&it.id, it.left + it.lost, it.expires, it.voided_at));
        let read = credits.lots.iter();
        let read = read.map(|it| (&it.id, it.left + it.lost, it.expires_us.map(Stamp), it.voided_at_us.map(Stamp)));
        if has_totals && self.has_final_totals_of(rows) && read.eq(expected) {
            return Ok(());
        }
        Err(format!("the key ends with {rows:?} and {credits:?}, but the reference model with {totals:?} and {lots:?}"))
    }
}
