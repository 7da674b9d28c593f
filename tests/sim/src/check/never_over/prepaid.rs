//! The reference model of a key under a policy with `credits`. It decides each logged check itself, so a wrong verdict, or a
//! unit that comes from or returns to the wrong lot, shows in the totals and lots that the key's customer reads last.

use std::collections::HashMap;

use quorate_core::{PlanChange, PolicyDef, Position, Stamp};
use quorate_law::{Charge, Meter, Subscriber, Time};
use quorate_proto::v1::{KeyCredits, WindowUsage};

use crate::check::CheckResult;
use crate::common::coverage::{Coverage, Fault};

/// The totals, lots and subscription of one key.
#[derive(Clone, Debug)]
pub struct Prepaid {
    pub(super) meter: Meter,
    subscriber: Subscriber,
    /// The charges that have not been corrected.
    open: HashMap<Position, Charge>,
}

impl Prepaid {
    pub(super) fn new(policy: &PolicyDef) -> Prepaid {
        Prepaid { meter: Meter::new(policy), subscriber: Subscriber::new(""), open: HashMap::new() }
    }

    /// Advances to `now`, through a scheduled change that is due.
    pub(super) fn pass(&mut self, now: Time) {
        if let Some(due) = self.subscriber.take_due(Stamp(now as i64)) {
            self.meter.change_plan(&due);
        }
        self.meter.pass(now);
    }

    /// Accepts `change`. The plans must name no other policy with a calendar.
    pub(super) fn change_plan(&mut self, change: &PlanChange, now: Time) {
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

    /// Compares the model with reads that followed the key's last change, in all that time alone does not alter.
    pub(super) fn compare(&self, rows: &[WindowUsage], credits: &KeyCredits) -> CheckResult {
        let totals = self.meter.totals();
        let expected = totals.iter().filter(|it| it.used > 0).map(|it| (it.used as u64, Some(it.from_credits)));
        let has_totals = rows.iter().filter(|it| it.used > 0).map(|it| (it.used, it.from_credits)).eq(expected);

        let lots = self.meter.wallet().lots();
        let expected = lots.iter().map(|it| (&it.id, it.left + it.lost, it.expires, it.voided_at));
        let read = credits.lots.iter();
        let read = read.map(|it| (&it.id, it.left + it.lost, it.expires_us.map(Stamp), it.voided_at_us.map(Stamp)));
        if has_totals && read.eq(expected) {
            return Ok(());
        }
        Err(format!("the key ends with {rows:?} and {credits:?}, but the reference model with {totals:?} and {lots:?}"))
    }
}
