//! The output of the `quorate plan` and `quorate usage` commands.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use quorate_client::admin::{KeyUsage, Plan, PlanChangeResult};
use quorate_core::text::escape;
use quorate_core::{Assignment, ScheduledChange, Stamp, Subscription};
use serde::Serialize;

use super::overrides::NumbersView;
use super::{DRY_RUN, or_dash};
use crate::assignments;
use crate::human::count;
use crate::listing::{Row, guarded};
use crate::output::{View, table};

/// A key's assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct AssignmentView {
    key: String,
    plan: String,
    anchor: Option<String>,
}

impl From<&Assignment> for AssignmentView {
    fn from(assignment: &Assignment) -> Self {
        let anchor = assignment.anchor.map(|anchor| anchor.to_string());
        AssignmentView { key: assignment.key.to_string(), plan: assignment.plan.to_string(), anchor }
    }
}

impl AssignmentView {
    pub(super) fn summary(&self) -> String {
        summary(&self.plan, self.anchor.as_deref())
    }
}

impl Row for AssignmentView {
    const NAME: &str = assignments::ARRAY;
    const FIELDS: &[&str] = &["key", "plan", "anchor"];
    const COLUMNS: &[&str] = &["KEY", "PLAN", "ANCHOR"];
    const NUMBERS: &[&str] = &[];

    fn fields(&self) -> Vec<String> {
        vec![guarded(&self.key), guarded(&self.plan), self.anchor.clone().unwrap_or_default()]
    }

    fn cells(&self) -> Vec<String> {
        vec![self.key.clone(), self.plan.clone(), or_dash(self.anchor.clone())]
    }

    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

fn summary(plan: &str, anchor: Option<&str>) -> String {
    anchor.map_or(plan.to_owned(), |anchor| format!("{plan}, anchor {anchor}"))
}

fn plan_and_anchor(assignment: Option<&Assignment>) -> (Option<String>, Option<String>) {
    (assignment.map(|it| it.plan.to_string()), assignment.and_then(|it| it.anchor).map(|it| it.to_string()))
}

/// Formats an instant in RFC 3339.
pub(crate) fn time(at: Stamp) -> String {
    jiff::Timestamp::from_microsecond(at.0).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// A scheduled change. `plan` is null for a removal.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ScheduledView {
    at: String,
    plan: Option<String>,
    anchor: Option<String>,
    end_period: bool,
}

impl From<&ScheduledChange> for ScheduledView {
    fn from(change: &ScheduledChange) -> Self {
        let (plan, anchor) = plan_and_anchor(change.assignment.as_ref());
        ScheduledView { at: time(change.at), plan, anchor, end_period: change.end_period }
    }
}

impl ScheduledView {
    pub(crate) fn summary(&self) -> String {
        let plan = self.plan.as_ref().map(|plan| format!("plan {},", summary(plan, self.anchor.as_deref())));
        let end = if self.end_period { ", ending the period" } else { "" };
        format!("{} from {}{end}", plan.as_deref().unwrap_or("no plan"), self.at)
    }
}

/// A row of `plan members`. `plan` is null for a key that is only scheduled to get one.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct MemberView {
    key: String,
    plan: Option<String>,
    anchor: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    scheduled: Option<ScheduledView>,
}

impl From<&Subscription> for MemberView {
    fn from(member: &Subscription) -> Self {
        let (plan, anchor) = plan_and_anchor(member.assignment.as_ref());
        MemberView { key: member.key.to_string(), plan, anchor, scheduled: member.scheduled.as_ref().map(Into::into) }
    }
}

impl Row for MemberView {
    const NAME: &str = assignments::ARRAY;
    const FIELDS: &[&str] = &assignments::FIELDS;
    const COLUMNS: &[&str] = &["KEY", "PLAN", "ANCHOR", "SCHEDULED"];
    const NUMBERS: &[&str] = &[];

    fn fields(&self) -> Vec<String> {
        let next = self.scheduled.clone().unwrap_or_default();
        vec![
            guarded(&self.key),
            guarded(self.plan.as_deref().unwrap_or_default()),
            self.anchor.clone().unwrap_or_default(),
            next.at,
            guarded(&next.plan.unwrap_or_default()),
            next.anchor.unwrap_or_default(),
            self.scheduled.as_ref().map(|next| next.end_period.to_string()).unwrap_or_default(),
        ]
    }

    fn cells(&self) -> Vec<String> {
        let scheduled = self.scheduled.as_ref().map(ScheduledView::summary);
        vec![self.key.clone(), or_dash(self.plan.clone()), or_dash(self.anchor.clone()), or_dash(scheduled)]
    }

    fn order(&self, other: &Self) -> Ordering {
        self.key.cmp(&other.key)
    }
}

/// The output of `plan sync`, `plan assign`, `plan unassign` and `plan unschedule`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AssignedView {
    key: String,
    current: Option<AssignmentView>,
    previous: Option<AssignmentView>,
    scheduled: Option<ScheduledView>,
    /// The scheduled change that this one has removed or replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    dropped: Option<ScheduledView>,
    ignored: bool,
    pub(crate) warnings: Vec<WarningView>,
    #[serde(skip)]
    keeps_schedule: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ended_period: bool,
    #[serde(skip)]
    ended_policies: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct WarningView {
    code: String,
    policy: Option<String>,
    pub(crate) message: String,
}

impl From<PlanChangeResult> for AssignedView {
    fn from(PlanChangeResult { previous, current, ignored, ended_periods, warnings, .. }: PlanChangeResult) -> Self {
        let keeps_schedule = previous.scheduled == current.scheduled;
        let warnings =
            warnings.into_iter().map(|it| WarningView { code: it.code, policy: it.policy, message: it.message });
        AssignedView {
            key: current.key.into(),
            current: current.assignment.as_ref().map(Into::into),
            previous: previous.assignment.as_ref().map(Into::into),
            scheduled: current.scheduled.as_ref().map(Into::into),
            dropped: if keeps_schedule { None } else { previous.scheduled.as_ref().map(Into::into) },
            ignored,
            warnings: warnings.collect(),
            keeps_schedule,
            ended_period: !ended_periods.is_empty(),
            ended_policies: ended_periods,
            dry_run: false,
        }
    }
}

impl AssignedView {
    /// Adds a warning that the cluster does not give.
    pub(crate) fn warn(&mut self, code: &str, message: String) {
        self.warnings.push(WarningView { code: code.into(), policy: None, message });
    }
}

impl View for AssignedView {
    fn table(&self) -> String {
        let describe =
            |it: &Option<AssignmentView>| it.as_ref().map_or("no plan".into(), |it| format!("plan {}", it.summary()));
        let before = if self.ignored {
            "the change was ignored: the key has a newer one".into()
        } else if self.current == self.previous {
            "unchanged".into()
        } else {
            format!("before: {}", describe(&self.previous))
        };
        let mut text = format!("{}: {} ({before})\n", escape::line(&self.key), describe(&self.current));
        if self.ended_period {
            let policies = self.ended_policies.join(", ");
            text += &format!("ended the running period under {policies}, and started one with a whole allowance\n");
        }
        if let Some(dropped) = &self.dropped {
            text += &format!("dropped the scheduled change: {}\n", dropped.summary());
        }
        if let Some(next) = &self.scheduled {
            let label = if self.keeps_schedule { "kept the scheduled change" } else { "scheduled" };
            text += &format!("{label}: {}\n", next.summary());
        }
        if self.dry_run {
            text += DRY_RUN;
        }
        text
    }
}

/// The output of `plan revision`. Its text is only the revision, for a shell's variable.
#[derive(Debug, Serialize)]
pub(crate) struct RevisionView {
    pub(crate) key: String,
    pub(crate) revision: String,
}

impl View for RevisionView {
    fn table(&self) -> String {
        format!("{}\n", self.revision)
    }
}

/// The output of `plan import`.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct ImportedView {
    pub(crate) dry_run: bool,
    pub(crate) keys: u64,
    pub(crate) added: u64,
    pub(crate) changed: u64,
    /// The keys whose running period ends.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ended_periods: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl View for ImportedView {
    fn table(&self) -> String {
        let [keys, added, changed] = [self.keys, self.added, self.changed].map(count);
        let unchanged = count(self.keys - self.added - self.changed);
        let mut text = format!("{added} added, {changed} changed, {unchanged} unchanged\n");
        if self.ended_periods > 0 {
            let keys = count(self.ended_periods);
            text += &format!("keys that start a new period, with a whole allowance: {keys}\n");
        }
        if self.dry_run {
            text += &format!("nothing was changed: this was a dry run; valid keys: {keys}\n");
        }
        text
    }
}

/// The output of `plan ls`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct PlansView {
    plans: Vec<PlanView>,
}

#[derive(Clone, Debug, Serialize)]
struct PlanView {
    name: String,
    keys: u64,
    limits: BTreeMap<String, NumbersView>,
    /// The number of keys that are scheduled to get the plan.
    scheduled_keys: u64,
}

impl PlansView {
    pub(crate) fn new(plans: &[Plan]) -> PlansView {
        let plan = |plan: &Plan| PlanView {
            name: plan.name.clone(),
            keys: plan.keys,
            scheduled_keys: plan.scheduled_keys,
            limits: plan.limits.iter().map(|(policy, numbers)| (policy.clone(), numbers.into())).collect(),
        };
        PlansView { plans: plans.iter().map(plan).collect() }
    }
}

impl View for PlansView {
    fn table(&self) -> String {
        let width = if self.plans.iter().any(|plan| plan.scheduled_keys > 0) { 4 } else { 3 };
        let header = &["PLAN", "KEYS", "LIMITS", "SCHEDULED"][..width];
        let row = |plan: &PlanView| {
            let limits = Vec::from_iter(plan.limits.iter().map(|(policy, it)| format!("{policy}: {}", it.summary())));
            let limits = if limits.is_empty() { "none: the plan was removed".into() } else { limits.join("; ") };
            [plan.name.clone(), count(plan.keys), limits, count(plan.scheduled_keys)].into_iter().take(width)
        };
        match self.plans.is_empty() {
            true => String::new(),
            false => table(header, &["KEYS", "SCHEDULED"], self.plans.iter().map(row)),
        }
    }
}

/// The usage of one key in one window. Times are in RFC 3339, and `limit` is null if the key is unlimited.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct UsageView {
    key: String,
    plan: Option<String>,
    start: String,
    end: String,
    used: u64,
    limit: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    incomplete: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    closing: bool,
    /// The part of `used` that credits have paid for, or that is owed. Only a policy with credits has this column.
    #[serde(skip_serializing_if = "Option::is_none")]
    from_credits: Option<u64>,
    /// The part of `from_credits` that no lot has paid yet. Only `--owed` shows this column.
    #[serde(skip_serializing_if = "Option::is_none")]
    owed: Option<u64>,
}

impl From<KeyUsage> for UsageView {
    fn from(usage: KeyUsage) -> Self {
        let KeyUsage { key, plan, start, end, used, limit, incomplete, closing, from_credits, owed, .. } = usage;
        UsageView {
            key,
            plan,
            start: time(start),
            end: time(end),
            used,
            limit,
            incomplete,
            closing,
            from_credits,
            owed,
        }
    }
}

impl UsageView {
    /// Returns the used part of the limit in parts per million, if there is a limit above 0.
    fn share(&self) -> Option<u128> {
        (u128::from(self.used) * 1_000_000).checked_div(self.limit?.into())
    }
}

impl Row for UsageView {
    const NAME: &str = "usage";
    const FIELDS: &[&str] = &["key", "plan", "start", "end", "used", "limit", "from_credits", "owed", "incomplete"];
    const COLUMNS: &[&str] = &["KEY", "PLAN", "START", "END", "USED", "LIMIT", "SHARE", "FROM CREDITS", "OWED"];
    const NUMBERS: &[&str] = &["USED", "LIMIT", "SHARE", "FROM CREDITS", "OWED"];

    fn fields(&self) -> Vec<String> {
        let (plan, limit) = (self.plan.as_deref().unwrap_or_default(), self.limit.map(|limit| limit.to_string()));
        let (start, end) = (self.start.clone(), self.end.clone());
        let from_credits = self.from_credits.map(|units| units.to_string()).unwrap_or_default();
        vec![
            guarded(&self.key),
            guarded(plan),
            start,
            end,
            self.used.to_string(),
            limit.unwrap_or_default(),
            from_credits,
            self.owed.map(|units| units.to_string()).unwrap_or_default(),
            self.incomplete.to_string(),
        ]
    }

    fn cells(&self) -> Vec<String> {
        let (start, end, limit) = (self.start.clone(), self.end.clone(), self.limit.map_or("unlimited".into(), count));
        let end = end + if self.closing { " (closing)" } else { "" };
        let share = or_dash(self.share().map(|ppm| format!("{}%", ppm / 10_000)));
        let used = count(self.used) + if self.incomplete { "?" } else { "" };
        vec![
            self.key.clone(),
            or_dash(self.plan.clone()),
            start,
            end,
            used,
            limit,
            share,
            or_dash(self.from_credits.map(count)),
            or_dash(self.owed.map(count)),
        ]
    }

    fn order(&self, other: &Self) -> Ordering {
        (&self.key, &self.end).cmp(&(&other.key, &other.end))
    }
}
