//! The model of a key's assignment and its scheduled change, for syncs and for changes without `as_of`.

use quorate_core::{Anchor, Assignment, ChangeTime, PlanChange, PlanSync, ScheduledChange, Stamp, Subscription};

use crate::numbers::Time;

/// The reference model of one subscription. The caller applies each change that takes effect to the key's limits.
#[derive(Clone, Debug, PartialEq)]
pub struct Subscriber(pub Subscription);

impl Subscriber {
    /// Creates the model of a key without a plan.
    pub fn new(key: &str) -> Subscriber {
        Subscriber(Subscription::new(key, None))
    }

    /// Accepts `change` at `now`. An immediate one is [due](Self::take_due) at once. `period_end` returns the latest end of
    /// the key's windows under the calendar policies of a plan. Returns `false` if the change needs a period and has none.
    pub fn request(&mut self, change: &PlanChange, now: Stamp, period_end: impl Fn(&str) -> Option<Time>) -> bool {
        let (current, new) = (self.0.assignment.as_ref(), change.assignment());
        let plans: Vec<&Assignment> = current.into_iter().chain(new).collect();
        let at = match change.at {
            ChangeTime::Now => Some(now),
            ChangeTime::At { instant, .. } => Some(instant.max(now)),
            ChangeTime::PeriodEnd if !plans.is_empty() => match plans.iter().find_map(|it| period_end(&it.plan)) {
                Some(end) => Some(Stamp(end as i64)),
                None => return false,
            },
            _ => None,
        };
        if at == Some(now) && current == new {
            return true;
        }
        self.0.scheduled = None;
        if let Some(at) = at
            && !plans.is_empty()
        {
            self.0.scheduled.insert(ScheduledChange::new(at, new.cloned())).end_period = change.end_period;
        }
        true
    }

    /// Returns `change` with the key's anchor if it names none, as from version 9 on. `kept` is that of a lost plan.
    pub fn with_kept_anchor(&self, change: &PlanChange, kept: Option<Anchor>) -> PlanChange {
        let Some(new) = change.assignment() else { return change.clone() };
        let new = new.clone().with_anchor(new.anchor.or(self.anchor(kept)));
        PlanChange::assign(new).with_at(change.at).with_end_period(change.end_period).with_as_of(change.as_of)
    }

    fn anchor(&self, kept: Option<Anchor>) -> Option<Anchor> {
        self.0.assignment.as_ref().map_or(kept, |it| it.anchor)
    }

    /// Returns the two [requests](Self::request) that `sync` amounts to at `now`: the present state, and the next change or an
    /// unscheduling. [`Key::synced`](crate::Key::synced) decides which windows they end. `kept` is the anchor of a lost plan.
    pub fn changes_of(&self, sync: &PlanSync, now: Stamp, kept: Option<Anchor>) -> [PlanChange; 2] {
        let key = &*self.0.key;
        let change = |plan: Option<&str>, anchor: Option<Anchor>| match plan {
            Some(plan) => PlanChange::assign(Assignment::new(key, plan).with_anchor(anchor)),
            None => PlanChange::unassign(key),
        };
        let anchor = sync.anchor.or(self.anchor(kept));
        let present = change(sync.plan.as_deref(), anchor);
        let Some(next) = &sync.next else { return [present, PlanChange::unschedule(key)] };
        if next.at == ChangeTime::Now || matches!(next.at, ChangeTime::At { instant, .. } if instant <= now) {
            return [change(next.plan.as_deref(), next.anchor.or(anchor)), PlanChange::unschedule(key)];
        }
        // An anchor that the key loses now does not return with the next plan.
        let kept = if sync.plan.is_some() { anchor } else { sync.anchor };
        [present, change(next.plan.as_deref(), next.anchor.or(kept)).with_at(next.at)]
    }

    /// Puts the scheduled change in force if it is due by `t`. Returns it, unless it changes nothing.
    pub fn take_due(&mut self, t: Stamp) -> Option<ScheduledChange> {
        let due = self.0.scheduled.take_if(|next| next.at <= t)?;
        let before = std::mem::replace(&mut self.0.assignment, due.assignment.clone());
        (before != due.assignment).then_some(due)
    }
}
